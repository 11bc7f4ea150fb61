#!/usr/bin/env bash
# Installs the dependencies of the end-to-end tests and runs the tests.
#
#   tests/e2e/run.sh                             build the release binary and run all tests
#   tests/e2e/run.sh --binary PATH               test this binary instead of building one
#   tests/e2e/run.sh tests/e2e/cli               other arguments are passed to pytest
#   tests/e2e/run.sh -m 'not exclusive'          only the first pass
#   tests/e2e/run.sh -m exclusive                only the second pass
#   tests/e2e/run.sh -m gate                     only the tests of .ci/run, which need fewer programs
#   tests/e2e/run.sh --install-only [-m gate]
#
# The first pass runs modules in parallel. The second runs the tests marked `exclusive` one at a time: they measure
# latency or memory, and need an otherwise idle machine. E2E_WORKERS=0 runs the first pass serially, for `-s` or `--pdb`.
#
# Missing programs are installed with apt. Python and npm packages go under target/e2e. Needs Python 3.11 or newer.
# Debian has no package for OpenTofu, so micromamba installs it there too, but only if test_opentofu.py is among the arguments.
set -euo pipefail
here=$(realpath "$(dirname "$0")")
root=$(realpath "$here/../..")
tools=$root/target/e2e
# HAProxy and nginx are in sbin, which is not on the PATH of an ordinary Debian user.
PATH=$PATH:/usr/sbin
# Packages are installed without bytecode. Unless Python may cache it, every process compiles every module it imports.
unset PYTHONDONTWRITEBYTECODE

install_programs() {
  local entry missing=() sudo=()
  local programs=(cc:build-essential chromium curl haproxy ip:iproute2 jq npm openssl pkill:procps)
  if [ "$markers" != gate ]; then
    programs+=(buildah busybox javac:default-jdk-headless nginx:nginx-light php:php-cli promtool:prometheus ruby)
    [ -d /usr/share/php/GuzzleHttp ] || missing+=(php-guzzlehttp-guzzle php-mbstring)
    compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null || command -v postgres >/dev/null || missing+=(postgresql)
    ruby -e 'require "typhoeus"' 2>/dev/null || missing+=(ruby-typhoeus)
    [ -d /usr/share/php/Symfony/Component/Messenger/Bridge/AmazonSqs ] || missing+=(php-symfony-amazon-sqs-messenger)
    perl -MAmazon::SQS::Simple -MLWP::Protocol::https -e1 2>/dev/null || missing+=(libamazon-sqs-simple-perl liblwp-protocol-https-perl)
  fi
  for entry in "${programs[@]}"; do
    command -v "${entry%:*}" >/dev/null || missing+=("${entry#*:}")
  done
  python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
  [ ${#missing[@]} -gt 0 ] || return 0
  echo "Installing with apt: ${missing[*]}"
  [ "$(id -u)" = 0 ] || sudo=(sudo)
  "${sudo[@]}" apt-get update -q
  "${sudo[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends ca-certificates "${missing[@]}"
}

# install_packages LISTS PREFIX: a copy of each package list records what has been installed.
install_packages() {
  local lists=$1 prefix=$2
  mkdir -p "$prefix"
  if ! cmp -s "$lists/requirements.txt" "$prefix/venv/requirements.txt"; then
    python3 -m venv --clear "$prefix/venv"
    "$prefix/venv/bin/python" -m pip install -q --disable-pip-version-check --no-compile -r "$lists/requirements.txt"
    cp "$lists/requirements.txt" "$prefix/venv"
  fi
  if ! cmp -s "$lists/package.json" "$prefix/node_modules/.installed.json"; then
    cp "$lists/package.json" "$prefix"
    npm install --prefix "$prefix" --loglevel error --no-audit --no-fund --no-package-lock --ignore-scripts
    cp "$lists/package.json" "$prefix/node_modules/.installed.json"
  fi
}

# install_from_conda NAME PACKAGE...
install_from_conda() {
  local prefix=$tools/$1
  shift
  [ "$(cat "$prefix/.installed" 2>/dev/null)" != "$*" ] || return 0
  rm -rf "$prefix"
  micromamba create -qy -p "$prefix" -c conda-forge "$@"
  echo "$*" >"$prefix/.installed"
}

args=() markers= binary= install_only=false opentofu=false paths=("$here")
while [ $# -gt 0 ]; do
  case $1 in
    --install-only) install_only=true ;;
    --binary) binary=${2:?--binary needs a path}; shift ;;
    --binary=*) binary=${1#*=} ;;
    -m) markers=${2:?-m needs an expression}; shift ;;
    --ignore | --deselect) args+=("$1=${2:?$1 needs a path}"); shift ;;
    *)
      args+=("$1")
      # An argument that names tests replaces the default, which is all of them.
      if [[ $(realpath -qe -- "${1%%::*}") == "$here"* ]]; then paths=(); fi
      if [[ ${1%%::*} -ef $here/aws/test_opentofu.py ]]; then opentofu=true; fi
      ;;
  esac
  shift
done

install_programs
install_packages "$here" "$tools"
"$root/.ci/book" install
if [ "$markers" != gate ]; then install_packages "$here/aws/frameworks" "$tools/frameworks"; fi
if $opentofu; then install_from_conda opentofu opentofu=1.11.5 terraform-provider-aws=6.46.0; fi
if $install_only; then exit; fi
if [ -z "$binary" ]; then
  (cd "$root" && cargo build --release --locked)
  binary=${CARGO_TARGET_DIR:-$root/target}/release/tertulia
fi

# pytest exits with 5 if it selects no test. That is an error only if it happens in both passes.
status=5
run_pass() {
  local code=0
  "$tools/venv/bin/python" -m pytest -c "$here/../pytest.ini" "${paths[@]}" --binary="$binary" \
    -m "$1${markers:+ and ($markers)}" "${args[@]}" --numprocesses "$2" || code=$?
  case $code in
    0) [ $status != 5 ] || status=0 ;;
    1) status=1 ;;
    5) ;;
    *) exit $code ;;
  esac
}
[ "$markers" = exclusive ] || run_pass 'not exclusive' "${E2E_WORKERS:-4}"
[ "$markers" = 'not exclusive' ] || run_pass exclusive 0
exit $status

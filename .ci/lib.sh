# The stage runner of .ci/run and .ci/full, and the commands that both use. A script declares its stages, then calls `main`.
# shellcheck shell=bash
set -u -o pipefail
script=.ci/$(basename "$0")
cd "$(dirname "$0")/.." || exit 1
export CI=true CARGO_TERM_COLOR=never CARGO_INCREMENTAL=0 RUST_BACKTRACE=1
# The broker under test would read TERTULIA_* as settings.
unset "${!TERTULIA_@}" CARGO_TARGET_DIR
out=$PWD/target/ci/${script#.ci/}
tools=$PWD/target/tools
PATH=$PATH:$tools/bin:/usr/sbin
# Builds overwrite each other's binary, so the stages use copies. Only the test build has the test switches.
test_binary=$out/bin/test/tertulia
plain_binary=$out/bin/plain/tertulia

# A script may set `notice` to lines that are printed before the first stage, and again in the summary.
stages=() parts=() current_part='' summary='' notice='' total_passed=0 total_failed=0
declare -A part_of=() minutes_of=() needs_of=() command_of=() in_background=() selected=() running=() result_of=()

# part NAME: the stages that follow belong to this part.
part() {
  parts+=("$1")
  current_part=$1
}

# stage NAME DEADLINE_MINUTES 'EARLIER STAGES THAT MUST PASS' [VARIABLE=VALUE...] COMMAND...
stage() {
  stages+=("$1")
  part_of[$1]=$current_part
  minutes_of[$1]=$2
  needs_of[$1]=$3
  command_of[$1]=$(printf '%q ' "${@:4}")
}

# Like `stage`, but later stages wait for this one only if they need it.
background_stage() {
  stage "$@"
  in_background[$1]=1
}

list_stages() {
  local name
  for name in "${stages[@]}"; do
    printf '%-24s%s\n' "$name" "${part_of[$name]:+part ${part_of[$name]}}"
  done
}

# Selects a stage or all stages of a part, with their prerequisites.
select_stages() {
  local name need found=false
  for name in "${stages[@]}"; do
    [[ $1 == "$name" || $1 == "${part_of[$name]:-$name}" ]] || continue
    found=true
    selected[$name]=1
    for need in ${needs_of[$name]}; do select_stages "$need"; done
  done
  $found && return
  echo "$script: unknown name '$1'. The stages are:" >&2
  list_stages >&2
  exit 2
}

# Each stage is a separate process group, which `timeout` can stop as a whole.
start_stage() {
  local name=$1 need
  rm -f "$out/$name".{log,count,time}
  for need in ${needs_of[$name]}; do
    finish_stage "$need"
    [ "${result_of[$need]}" = ok ] || { record "$name" "NOT RUN: needs $need"; return; }
  done
  echo "==> $name"
  timeout --kill-after 60 "${minutes_of[$name]}m" bash "$script" --execute "$name" </dev/null &>"$out/$name.log" &
  running[$name]=$!
}

execute_stage() {
  local TIMEFORMAT='%0R %0U %0S'
  log=$out/$1.log
  # At the deadline, the command gets the signal too. Outlive it to report the time.
  trap : TERM
  { time { (eval "${command_of[$1]}") 2>&1; }; } 2>"$out/$1.time"
}

finish_stage() {
  local name=$1 code result
  [ -n "${running[$name]-}" ] || return 0
  wait "${running[$name]}"
  code=$?
  unset "running[$name]"
  case $code in
    0) result=ok ;;
    124) result="FAILED: exceeded ${minutes_of[$name]} min" ;;
    *) result="FAILED: exit $code" ;;
  esac
  if [ $code != 0 ]; then
    tail -n 150 "$out/$name.log" | cut -c1-400
    # Cargo continues after a failed target, so a panic can be far from the end.
    grep -aA 4 panicked "$out/$name.log" | tail -n 40 | cut -c1-400
    echo "The full log is $out/$name.log"
  fi
  record "$name" "$result"
}

# record NAME RESULT: prints a stage's result and the notes in its log, and adds them to the summary.
record() {
  local name=$1 wall=0 user=0 system=0 passed=0 failed=0 counts='' lines
  result_of[$name]=$2
  [ -s "$out/$name.time" ] && read -r wall user system < <(tail -n 1 "$out/$name.time")
  [ -s "$out/$name.count" ] && read -r passed failed <"$out/$name.count" && counts=" ($passed passed, $failed failed)"
  [[ $2 == ok || $failed != 0 ]] || failed=1
  total_passed=$((total_passed + passed))
  total_failed=$((total_failed + failed))
  lines=$(
    printf '%-24s%5d s %6d CPU s  %s\n' "$name" "$wall" $((user + system)) "$2$counts"
    grep -asE '^(NOT CHECKED|coverage|inventory|recovery|simulation):' "$out/$name.log" | sed 's/^/    /'
  )
  echo "$lines"
  summary+=$lines$'\n'
}

main() {
  local name
  case ${1-} in
    -h | --help) sed -n '2,/^[^#]/s/^# \?//p' "$script"; exit ;;
    --list) list_stages; exit ;;
    # These three are for the scheduled workflow, inventory.py and `start_stage`.
    --parts) printf '%s\n' "${parts[@]}"; exit ;;
    --commands) printf '%s\n' "${command_of[@]}"; exit ;;
    --execute) execute_stage "$2"; exit ;;
  esac
  [ $# -gt 0 ] || set -- "${stages[@]}"
  for name; do select_stages "$name"; done
  mkdir -p "$out"
  printf %s "$notice"
  trap 'kill "${running[@]}" 2>/dev/null; wait; exit 130' INT TERM HUP
  for name in "${stages[@]}"; do
    [ -n "${selected[$name]-}" ] || continue
    start_stage "$name"
    [ -n "${in_background[$name]-}" ] || finish_stage "$name"
  done
  for name in "${!running[@]}"; do finish_stage "$name"; done
  printf '\n%s%s%s took %d s; the logs are in %s\n' "$summary" "$notice" "$script" $SECONDS "${out#"$PWD"/}"
  echo "$total_passed passed, $total_failed failed"
  exit $((total_failed > 0))
}

# Commands for stages. Their output goes to the file $log.

have() { command -v "$1" >/dev/null; }

apt_install() { apt-get update -q && DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends "$@"; }

install_compiler() {
  have gcc && have python3 && have jq || apt_install gcc libc6-dev python3 jq || return
  cargo clippy --version && cargo fmt --version || rustup component add clippy rustfmt || return
  cargo fetch -q --locked
}

# Clippy compiles the unoptimized builds, which saves a separate pass over the code.
with_clippy() { RUSTC_WORKSPACE_WRAPPER=clippy-driver "$@"; }

# build_binary EXISTING OUTPUT COPY COMMAND...: runs COMMAND and copies its OUTPUT, unless EXISTING names a binary to use.
build_binary() {
  [ -n "$1" ] || "${@:4}" || return
  # Another part may be using the copy, so it must never be missing.
  install -D "${1:-$2}" "$3.$$" && mv "$3.$$" "$3"
}

plain_build() { build_binary "${CI_PLAIN_BINARY-}" target/debug/tertulia "$plain_binary" with_clippy cargo build --locked; }

# no_test_switches BINARY: looking in the test build too proves that the search works.
no_test_switches() {
  local switch
  for switch in TERTULIA_TEST_WITHOUT TEST_CHEAP_PASSWORDS TEST_FORMAT_LEVEL TEST_PORTABLE_OS TEST_TASK_PANICS; do
    grep -qa $switch "$test_binary" || { echo "the test build lacks $switch"; return 1; }
    ! grep -qa $switch "$1" || { echo "$1 contains $switch"; return 1; }
  done
}

# counted AWK_PROGRAM COMMAND...: runs tests, and fails if there were none. The program computes `passed` and `failed` from the log.
counted() {
  local code count=${log%.log}.count
  "${@:2}"
  code=$?
  awk "$1"' END { print passed + 0, failed + 0 }' "$log" >"$count" || return
  [ "$(<"$count")" != '0 0' ] || { echo 'no tests ran'; return 1; }
  return $code
}

# cargo_test ARGUMENT...: only the last result of each target counts, because some tests print those of their subprocesses.
cargo_test() {
  counted '/^ +(Running|Doc-tests) / { p = passed; f = failed } /^test result: / { passed = p + $4; failed = f + $6 }' \
    cargo test --locked --no-fail-fast "$@"
}

# counted_pytest COMMAND...
counted_pytest() {
  counted '/^=+ .* in [0-9.]+s/ {
    for (i = 2; i < NF; i++) if ($i ~ /^passed/) passed += $(i - 1); else if ($i ~ /^(failed|error)/) failed += $(i - 1)
  }' "$@"
}

# e2e BINARY PYTEST_ARGUMENT...
e2e() { counted_pytest tests/e2e/run.sh --binary "$@" --durations 40; }

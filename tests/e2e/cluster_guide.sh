#!/usr/bin/env bash
# Runs cluster/README.md: three nodes behind HAProxy, one of them killed. Every block tagged `sh`, in
# order, in one shell, in a copy of that folder.
#
#   tests/e2e/cluster_guide.sh path/to/tertulia [PORT]
#
# The ports from 7500 up are moved to PORT, a multiple of 100. The first block that fails ends the run.
set -u -o pipefail
bin=$(realpath "${1:?the path of the binary}")
folder=$(realpath "$(dirname "$0")/../../cluster")
port=${2:-17500}
work=$(mktemp -d)

# Only processes that run from here are ours to end.
clean() {
  local file pid
  for file in "$work"/node-*/pid; do
    pid=$(cat "$file" 2>/dev/null) || continue
    [ "$(readlink "/proc/$pid/exe")" = "$bin" ] && kill -KILL "$pid"
  done
  pkill -KILL -f "^haproxy -f $work/haproxy.cfg" 2>/dev/null
  rm -rf "$work"
}
trap clean EXIT
trap 'exit 130' INT TERM

for file in "$folder"/*; do
  sed "s/\b75\([0-4][01]\)\b/$((port / 100))\1/g" "$file" >"$work/$(basename "$file")"
done
mkdir "$work/bin"
ln -s "$bin" "$work/bin/tertulia"
{
  cat <<'HEAD'
set -e -o pipefail
ends() {
  local code=$?
  [ $code = 0 ] || echo "cluster: the block at README.md:$line failed with exit code $code" >&2
  exit $code
}
trap ends EXIT
HEAD
  awk '
    /^```sh$/ { inside = 1; print "line=" NR; next }
    /^```$/ && inside { inside = 0; next }
    inside { print }
  ' "$work/README.md" | sed "s|^haproxy -f haproxy.cfg|haproxy -f $work/haproxy.cfg|"
} >"$work/script"
blocks=$(grep -c '^line=' "$work/script")
[ "$blocks" -gt 0 ] || { echo "cluster: README.md has no block tagged sh" >&2; exit 1; }

cd "$work" || exit 1
PATH=$work/bin:$PATH timeout 120 bash "$work/script" </dev/null >out 2>&1
code=$?
[ $code = 0 ] || { tail -n 40 out >&2; exit $code; }
sent=$(grep -c '^true$' out)
[ "$sent" -gt 0 ] || { echo 'cluster: nothing was sent around the kill' >&2; exit 1; }
echo "cluster: $blocks blocks, all ran; $sent sends around the kill"

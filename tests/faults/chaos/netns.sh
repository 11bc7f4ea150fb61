#!/usr/bin/env bash
# Runs chaos tests on up to five emulated hosts. Each node has its own network namespace. Another namespace holds the
# bridge that connects them, runs the clients and injects the faults. Requires root on Linux, and ip, tc, nft, jq, cc
# and libfaketime (Debian: iproute2 nftables jq gcc faketime).
#
#   tests/faults/chaos/netns.sh RESULTS [SECONDS [LANES]]
#
# Runs each workload under each kind of fault for SECONDS (default 20), with LANES combinations in parallel
# (default 1). Each combination appends one line of JSON to RESULTS, and a rerun skips those already in that file.
#
# CHAOS_ONLY='TERM...' runs only the combinations whose workload and fault names contain every term.
# CHAOS_ONLY=degraded runs only those in which one node stays partly broken. They ignore SECONDS.
# CHAOS_GROWN=1 starts each cluster as a single node, and then adds the other two nodes.
# CHAOS_EXECUTABLE=FILE runs an existing build of the chaos test instead of calling cargo. The broker binary must still
# be where that build put it.
set -eu -o pipefail
results=$(realpath "${1:?missing path of the results file}")
test=${CHAOS_EXECUTABLE:+$(realpath -e "$CHAOS_EXECUTABLE")}
cd "$(dirname "$0")/../../.."
for tool in ip tc nft jq cc; do
  command -v $tool >/dev/null || { echo "netns: $tool is missing" >&2; exit 1; }
done
if [[ -z $test ]]; then
  test=$(cargo test --release --test chaos --no-run --message-format=json |
    jq -r 'select(.target.name == "chaos" and .executable) | .executable')
fi

export TMPDIR
TMPDIR=$(mktemp -d)
# Periodic kernel writeback is disabled below, so that only synced data survives a simulated power loss.
writeback=/proc/sys/vm/dirty_writeback_centisecs
saved_writeback=$(cat $writeback)
namespaces() { ip netns list | awk '/^tertulia-/ { print $1 }'; }
cleanup() {
  local name
  echo "$saved_writeback" >$writeback
  for name in $(namespaces); do ip netns pids "$name" | xargs -r kill -9 || true; done
  findmnt -rno TARGET | grep -F "$TMPDIR/" | xargs -r umount -l || true
  for name in $(namespaces); do ip netns del "$name" || true; done
  rm -rf "$TMPDIR"
}
trap cleanup EXIT
trap 'exit 130' INT TERM

# Creates the namespaces for five hosts and the bridge that connects them.
create_network() {
  local prefix=tertulia-$1 host
  ip netns add $prefix-lan
  lan() { ip netns exec $prefix-lan "$@"; }
  lan ip link set lo up
  lan ip link add lan type bridge
  lan ip addr add 10.77.0.100/24 dev lan
  lan ip link set lan up
  for host in 0 1 2 3 4; do
    ip netns add $prefix-$host
    lan ip link add port-$host type veth peer name eth0 netns $prefix-$host
    lan ip link set port-$host master lan up
    ip netns exec $prefix-$host ip link set lo up
    ip netns exec $prefix-$host ip addr add 10.77.0.$((host + 1))/24 dev eth0
    ip netns exec $prefix-$host ip link set eth0 up
  done
}

export CHAOS_FAULT_LIBRARY=$TMPDIR/faults.so
cc -shared -fPIC -o "$CHAOS_FAULT_LIBRARY" tests/harness/faults.c -ldl
echo 0 >$writeback
export CHAOS_RESULTS=$results CHAOS_SECONDS=${2:-20} CHAOS_LANES=${3:-1}
pids=()
for ((lane = 0; lane < CHAOS_LANES; lane++)); do
  create_network $lane
  CHAOS_LANE=$lane ip netns exec tertulia-$lane-lan "$test" --exact cells::cells --nocapture &
  pids+=($!)
done
failed=0
for pid in "${pids[@]}"; do wait "$pid" || failed=1; done
exit $failed

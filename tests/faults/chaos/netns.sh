#!/usr/bin/env bash
# Chaos on three hosts made of this machine: each node in a network namespace of its own, joined by a
# bridge in a fourth, where the clients are and the faults are made. As root, on Linux with ip, nft
# and libfaketime (Debian: iproute2 nftables faketime).
#
#   tests/faults/chaos/netns.sh RESULTS [SECONDS [LANES]]
#
# Runs each workload under each kind of fault for SECONDS (20), LANES cells at once (1), and appends a line
# of JSON about each to RESULTS. Run again, it goes on where it was ended. CHAOS_ONLY=WORDS runs those cells
# alone whose workload and fault have all these words; CHAOS_GROWN=1 begins each cell with a node that was
# born alone and has taken the two others in.
set -eu -o pipefail
results=$(realpath "${1:?the file of results}")
cd "$(dirname "$0")/../../.."
for tool in ip nft jq; do
  command -v $tool >/dev/null || { echo "netns: $tool is missing" >&2; exit 1; }
done
test=$(cargo test --release --test chaos --no-run --message-format=json |
  jq -r 'select(.target.name == "chaos" and .executable) | .executable')

export TMPDIR
TMPDIR=$(mktemp -d)
# Where the power goes only what was synced is to be there: the kernel writes nothing by itself.
writeback=/proc/sys/vm/dirty_writeback_centisecs
before=$(cat $writeback)
namespaces() { ip netns list | awk '/^tertulia-/ { print $1 }'; }
clean() {
  local name
  echo "$before" >$writeback
  for name in $(namespaces); do ip netns pids "$name" | xargs -r kill -9 || true; done
  findmnt -rno TARGET | grep -F "$TMPDIR/" | xargs -r umount -l || true
  for name in $(namespaces); do ip netns del "$name" || true; done
  rm -rf "$TMPDIR"
}
trap clean EXIT
trap 'exit 130' INT TERM

# Three hosts and what joins them.
join() {
  local prefix=tertulia-$1 host
  ip netns add $prefix-lan
  lan() { ip netns exec $prefix-lan "$@"; }
  lan ip link set lo up
  lan ip link add lan type bridge
  lan ip addr add 10.77.0.100/24 dev lan
  lan ip link set lan up
  for host in 0 1 2; do
    ip netns add $prefix-$host
    lan ip link add port-$host type veth peer name eth0 netns $prefix-$host
    lan ip link set port-$host master lan up
    ip netns exec $prefix-$host ip link set lo up
    ip netns exec $prefix-$host ip addr add 10.77.0.$((host + 1))/24 dev eth0
    ip netns exec $prefix-$host ip link set eth0 up
  done
}

echo 0 >$writeback
export CHAOS_RESULTS=$results CHAOS_SECONDS=${2:-20} CHAOS_LANES=${3:-1}
running=()
for ((lane = 0; lane < CHAOS_LANES; lane++)); do
  join $lane
  CHAOS_LANE=$lane ip netns exec tertulia-$lane-lan "$test" --exact cells::cells --nocapture &
  running+=($!)
done
failed=0
for lane in "${running[@]}"; do wait "$lane" || failed=1; done
exit $failed

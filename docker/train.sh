#!/usr/bin/env bash
# Runs the load from which release.sh takes the profile for profile-guided optimization.
#
#   docker/train.sh BINARY
#
# Code that never runs here is optimized for size, so the load includes HTTP/2, WebSockets, keys, topics and SQS.
# It leaves out the other workloads of the benchmark, so that they show what an unknown workload gains.
set -euo pipefail
binary=$(realpath "${1:?usage: docker/train.sh BINARY}")
cd "$(dirname "$0")/.."
workloads=separate-acks,end-to-end,batches-end-to-end,64k,binary,200-per-second,fan-out
workloads=$workloads,receive-one-websocket,sends-http2,python
python3 tests/bench/compare.py "$binary" --without-rabbitmq --without-counters --parts throughput --workloads "$workloads" \
  --rounds 1 --output target/bench/training
python3 tests/bench/sqs.py "$binary" --rounds 1 --requests 640

#!/usr/bin/env bash
# Installs the dependencies of the soak test and runs it. Requires root. See `tests/soak/run.sh --help`.
set -euo pipefail
tests=$(realpath "$(dirname "$0")/..")
# HAProxy and mkfs.ext4 are in sbin.
PATH=$PATH:/usr/sbin
"$tests/e2e/run.sh" --install-only -m gate
PYTHONPATH=$tests:$tests/e2e exec "$tests/../target/e2e/venv/bin/python" -m soak "$@"

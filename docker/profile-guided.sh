#!/usr/bin/env bash
# Builds the program for a release, optimized with a profile of how it runs under load.
#
#   docker/profile-guided.sh        makes target/profile-guided/tertulia; some 25 minutes on two cores
#
# Needs Linux, Python 3, and an llvm-profdata of the LLVM version that `rustc -vV` names: on the PATH, or from
# `rustup component add llvm-tools`.
set -euo pipefail
cd "$(dirname "$0")/.."
host=$(rustc -vV | sed -n 's/^host: //p')
PATH=$(rustc --print sysroot)/lib/rustlib/$host/bin:$PATH
command -v llvm-profdata >/dev/null || { echo "llvm-profdata is missing: rustup component add llvm-tools" >&2; exit 1; }
work=$PWD/target/profile-guided
binary=$work/$host/dist/tertulia

# With --target the flags leave build scripts and macros alone.
build() { RUSTFLAGS=$1 cargo build --locked --profile dist --target "$host" --target-dir "$work"; }

build "-Cprofile-generate=$work/runs"
rm -rf "$work/runs"
python3 tests/costs.py train "$binary"
llvm-profdata merge --output "$work/merged.profdata" "$work/runs"
build "-Cprofile-use=$work/merged.profdata"
cp "$binary" "$work/tertulia"
echo "$work/tertulia"

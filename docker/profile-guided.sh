#!/usr/bin/env bash
# Builds the program for a release, optimized with a profile of how it runs under load.
#
#   docker/profile-guided.sh        makes target/profile-guided/tertulia; some 45 minutes on two cores
#
# Nothing else should run meanwhile: on a busy machine the load is too small to learn from.
# Needs Linux, Python 3, and an llvm-profdata of the LLVM version that `rustc -vV` names: on the PATH, or from
# `rustup component add llvm-tools`.
set -euo pipefail
cd "$(dirname "$0")/.."
host=$(rustc -vV | sed -n 's/^host: //p')
PATH=$(rustc --print sysroot)/lib/rustlib/$host/bin:$PATH
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
if [[ $(llvm-profdata merge --version 2>&1) != *"LLVM version $llvm."* ]]; then
  echo "llvm-profdata of LLVM $llvm is missing: rustup component add llvm-tools" >&2
  exit 1
fi
work=$PWD/target/profile-guided
binary=$work/$host/dist/tertulia

# With --target the flags leave build scripts and macros alone.
build() { RUSTFLAGS=$1 cargo build --locked --profile dist --target "$host" --target-dir "$work"; }

build "-Cprofile-generate=$work/runs"
rm -rf "$work/runs"
python3 tests/bench/costs.py train "$binary"
llvm-profdata merge --output "$work/merged.profdata" "$work/runs"
build "-Cprofile-use=$work/merged.profdata"
cp "$binary" "$work/tertulia"
echo "$work/tertulia"

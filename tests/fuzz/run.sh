#!/usr/bin/env bash
# Searches for inputs that violate an invariant. Fuzzes each given target (default: all) for SECONDS (default 60).
#
#   tests/fuzz/run.sh [SECONDS] [TARGET...]
#
# Requires `cargo install cargo-fuzz` and a C++ compiler. Failing inputs are written to tests/fuzz/artifacts. The
# corpus is saved in tests/fuzz/corpus, and the next run continues from it. FUZZ_SEED replaces the random seed.
set -eu
cd "$(dirname "$0")/../.."
seconds=${1:-60}
[ $# -eq 0 ] || shift
[ $# -gt 0 ] || set -- $(ls tests/fuzz/seeds)
# Sanitizers are disabled because they require a nightly compiler and the broker has no unsafe code.
cargo fuzz build --fuzz-dir tests/fuzz --sanitizer none
for target; do
  echo "==> $target"
  mkdir -p "tests/fuzz/corpus/$target"
  cargo fuzz run --fuzz-dir tests/fuzz --sanitizer none "$target" \
    "tests/fuzz/corpus/$target" "tests/fuzz/seeds/$target" -- \
    -seed="${FUZZ_SEED:-0}" -max_total_time="$seconds" -print_final_stats=1 -verbosity=0
done

#!/usr/bin/env bash
#
# Runs libFuzzer on the decoders and the state machine: [FUZZ_SECONDS=300] tools/fuzz.sh [TARGET...]
#
# Runs the named targets in turn, or all targets by default. New inputs are kept in target/fuzz/corpus for the next run.
#
# A failing input ends the run, and is saved in target/fuzz/findings. Commit it to fuzz/corpus together with the fix, so
# that the tests replay it.
#
# Sanitizers are disabled, because they need a nightly toolchain. The targets check their own memory use instead.

source "$(dirname "$0")/../scripts/lib.sh"

cargo_install cargo-fuzz 0.13.2
directory=$target/fuzz
# shellcheck disable=SC2046 # One word for each target.
[ $# != 0 ] || set -- $(cargo fuzz list)

for name; do
  step "$name"
  mkdir -p "$directory/corpus/$name" "$directory/findings/$name"
  scripts/cargo.sh fuzz run --release --sanitizer none --target-dir "$directory/build" "$name" \
    "$directory/corpus/$name" "fuzz/corpus/$name" -- -max_total_time="${FUZZ_SECONDS:-300}" -timeout=10 -rss_limit_mb=2048 \
    -verbosity=0 -print_final_stats=1 -artifact_prefix="$directory/findings/$name/"
done

#!/usr/bin/env bash
#
# The Rust tests: scripts/test.sh [ARGUMENT...]
#
# Runs cargo-nextest if it is installed, else `cargo test`, and passes the arguments on: a part of a test's name,
# `-p PACKAGE`, `--test NAME`, `--release`. The last line counts the tests.

source "$(dirname "$0")/lib.sh"

keep_temporary_files_in_memory
output=$(mktemp)
trap 'rm -f "$output"' EXIT
[ ! -t 1 ] || export CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-always}

runner=(test)
if cargo nextest --version >/dev/null 2>&1; then runner=(nextest run); fi
code=0
scripts/cargo.sh "${runner[@]}" --locked --no-fail-fast "$@" 2>&1 | tee "$output" || code=$?

# nextest prints one summary, and `cargo test` one for each binary.
sed $'s/\x1b\\[[0-9;]*m//g' "$output" | awk '
  function count(word) { return match($0, "[0-9]+ " word) ? substr($0, RSTART, RLENGTH) + 0 : 0 }
  /^ *Summary \[/ { passed = failed = skipped = 0 }
  /^ *Summary \[|^test result: / {
    ran = 1
    passed += count("passed")
    failed += count("failed") + count("exec failed") + count("timed out")
    skipped += count("skipped") + count("ignored") + count("filtered out")
  }
  END { if (ran) printf "%d passed, %d failed, %d skipped\n", passed, failed, skipped; else exit 1 }
' || fail "the tests did not run"
exit "$code"

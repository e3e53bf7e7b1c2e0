#!/usr/bin/env bash
#
# Runs the Rust tests, with cargo-nextest if it is installed, and otherwise with `cargo test`.
#
#   scripts/test.sh                      the short run, which reuses the build of scripts/cluster.sh
#   scripts/test.sh ARGUMENT...          the tests that the arguments select among all tests, with the same build
#   scripts/test.sh --all [ARGUMENT...]  all tests, or the selected ones, with the optimised profile `full`
#
# The arguments are passed to the test runner, and may be part of a test's name, `--lib`, `--test NAME` or `--release`.
# Selecting no test is an error. The last line of output gives the numbers of passed, failed and skipped tests.

source "$(dirname "$0")/lib.sh"

# Without arguments, the script builds only `short_programs`, and skips the tests in `long_modules`.
short_programs=(--lib --bins --test cluster --test offline --test verify)
long_modules=(operations resilience audit::alterations audit::archive_export audit::witnesses join::model)
left_out="Left out: the simulation, the model checks of joining, malformed input, the Rust client's integration tests, and
the cluster tests of operations, resilience, tampering, archive exports and witnesses. To run all tests: scripts/test.sh --all"

arguments=()
if [ $# = 0 ]; then
  arguments=("${short_programs[@]}" --)
  for module in "${long_modules[@]}"; do arguments+=(--skip "$module::"); done
fi

runner=(test)
profile_option=--profile
if cargo nextest --version >/dev/null 2>&1; then
  runner=(nextest run)
  profile_option=--cargo-profile
else
  say "cargo-nextest is not installed, so the tests run one at a time: https://nexte.st"
fi

for argument; do
  if [ "$argument" != --all ]; then
    arguments+=("$argument")
  elif [[ " $* " != *" --release "* ]]; then
    runner+=("$profile_option" full)
  fi
done

# Link-time optimisation would take minutes for each test program.
export CARGO_PROFILE_RELEASE_LTO=false CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16

# A macro turns each golden script into a test, and cargo does not notice when a script is added or removed.
golden=src/machine/tests/golden/mod.rs
[ -z "$(find src/machine/tests/scripts -type d -newer "$golden")" ] || touch "$golden"

keep_temporary_files_in_memory
output=$(mktemp)
trap 'rm -f "$output"' EXIT
[ ! -t 1 ] || export CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-always}

code=0
scripts/cargo.sh "${runner[@]}" --locked --no-fail-fast "${arguments[@]}" 2>&1 | tee "$output" || code=$?
[ $# != 0 ] || echo "$left_out"

# Add up the test counts in the output. nextest prints one summary, while `cargo test` prints one per test binary.
sed $'s/\x1b\\[[0-9;]*m//g' "$output" | awk '
  function count(word) { return match($0, "[0-9]+ " word) ? substr($0, RSTART, RLENGTH) + 0 : 0 }
  /^ *Summary \[/ { passed = failed = skipped = 0 }
  /^ *Summary \[|^test result: / {
    passed += count("passed")
    failed += count("failed") + count("exec failed") + count("timed out")
    skipped += count("skipped") + count("ignored") + count("filtered out")
  }
  END {
    if (passed + failed == 0) exit 1
    printf "%d passed, %d failed, %d skipped\n", passed, failed, skipped
  }
' || fail "no test ran: the build failed, or the arguments select no test"
exit "$code"

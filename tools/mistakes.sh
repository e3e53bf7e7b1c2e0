#!/usr/bin/env bash
#
# Makes incompatible changes in a copy of the source, and checks that the tests of released formats catch each one.

source "$(dirname "$0")/../scripts/lib.sh"

export CARGO_TARGET_DIR=$target/mistakes
copy=$CARGO_TARGET_DIR/source
rm -rf "$copy"
mkdir -p "$copy"
git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T - | tar -xm -C "$copy"
cd "$copy"

run_tests() { cargo test --locked --package tallykeep-machine --lib "tests::releases::$1"; }

# Edits the file $3 with the sed script $4, and expects a test in the module $2 to fail. $1 describes the mistake.
plant() {
  step "$1"
  sed -i.original "$4" "$3"
  ! cmp -s "$3" "$3.original" || fail "the edit no longer applies to $3"
  run_tests "$2" >output 2>&1 || true
  grep -A 2 "^thread 'tests::releases::.* panicked" output | cut -c 1-300 || fail "no test caught $1" "$(cat output)"
  cp "$3.original" "$3"
}

run_tests ""
plant "a new field in a row" values src/machine/lib.rs 's/^struct Registers {/& added: Option<u64>,/'
plant "a new field without a version" values src/machine/description.rs 's/ entry.is_some()/ false/'
plant "a changed billing rule" logs src/machine/limits/billing/meter.rs 's/= amount.min(paid.overage);/= amount.saturating_sub(paid.credits).min(paid.overage);/'
plant "a changed constant" definitions src/machine/format.rs 's/const TERMS_MAX: u64 = /&2 * /'

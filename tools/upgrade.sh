#!/usr/bin/env bash
#
# Upgrades a cluster under load from an earlier build to the working tree: tools/upgrade.sh [COMMIT]
#
# One node at a time, it upgrades with `version_max`, goes back, and upgrades for good. Meanwhile each build sends the other
# a snapshot. No request may fail, and no answer change. The default is the last tag `v…` before HEAD or, without one, the
# commit that has written the samples of 0.1.0 in tests/formats. Builds before 0.1.0 have other formats.

source "$(dirname "$0")/../scripts/lib.sh"

[ $# -le 1 ] || fail "usage: tools/upgrade.sh [COMMIT]"
commit=${1:-$(git describe --tags --abbrev=0 --match 'v*' HEAD^ 2>/dev/null ||
  git log -1 --format=%H -- tests/formats/0.1.0)}
commit=$(git rev-parse --verify --quiet "$commit^{commit}") || fail "there is no such commit: ${1:-the last release}"
folder=$target/upgrade
export TALLYKEEP_OLD_BIN=$folder/tallykeep-$commit

if [ ! -x "$TALLYKEEP_OLD_BIN" ]; then
  step "building $(git log -1 --format='%h %s' "$commit")"
  # Outside the repository, where cargo finds neither this workspace nor its configuration.
  sources=$(mktemp -d)
  trap 'rm -rf "$sources"' EXIT
  git archive "$commit" | tar -C "$sources" --touch -x
  mkdir -p "$folder/build" "$tools"
  ln -sfn "$tools" "$folder/build/tools"
  # There is only one prebuilt RocksDB, and each build must run its own version.
  rocksdb() { grep -A1 '^name = "librocksdb-sys"' "$1/Cargo.lock"; }
  kind=${TALLYKEEP_ROCKSDB:-}
  [ "$(rocksdb .)" = "$(rocksdb "$sources")" ] || kind=source
  TALLYKEEP_ROCKSDB=$kind CARGO_TARGET_DIR=$folder/build "$sources/scripts/cargo.sh" build --locked --bin tallykeep
  cp "$folder/build/debug/tallykeep" "$TALLYKEEP_OLD_BIN"
fi

step "upgrading"
NEXTEST_SUCCESS_OUTPUT=immediate scripts/test.sh --test cluster upgrade::from_an_earlier_build

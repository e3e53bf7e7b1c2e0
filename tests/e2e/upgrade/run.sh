#!/usr/bin/env bash
#
# Tests a rolling upgrade under load: [TALLYKEEP_OLD_BIN=PROGRAM] tests/e2e/upgrade/run.sh
#
# Simulates the next release by building the working tree with next.patch, which adds a Raft command. Then upgrades a
# cluster to that build. The cluster starts with TALLYKEEP_OLD_BIN (an absolute path), or else with the unpatched
# working tree.

source "$(dirname "$0")/../../../scripts/lib.sh"

# Copy the sources to a directory outside the repository, so that cargo does not pick up this workspace or its
# configuration from a parent directory.
sources=$(mktemp -d)
trap 'rm -rf "$sources"' EXIT
git ls-files -z --cached --others --exclude-standard | tar --null --files-from=- --ignore-failed-read -c | tar -C "$sources" -x
git -C "$sources" apply tests/e2e/upgrade/next.patch

mkdir -p "$target/upgrade" "$tools"
ln -sfn "$tools" "$target/upgrade/tools"
CARGO_TARGET_DIR=$target/upgrade "$sources/scripts/cargo.sh" build --locked --bin tallykeep

# Use a debug build for the old binary too. If the old nodes were optimised, an upgraded node would be too slow to catch
# up with them.
if [ -z "${TALLYKEEP_OLD_BIN:-}" ]; then
  TALLYKEEP_BIN='' need_program dev
  export TALLYKEEP_OLD_BIN=$target/upgrade/tallykeep-unpatched
  cp "$target/debug/tallykeep" "$TALLYKEEP_OLD_BIN"
fi

TALLYKEEP_NEXT_BIN=$target/upgrade/debug/tallykeep scripts/test.sh --test cluster rolling_upgrade_and_rollback -- --ignored

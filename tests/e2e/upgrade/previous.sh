# shellcheck shell=bash disable=SC2154 # scripts/lib.sh sets $target.
#
# Builds the previous minor release with its clients, and the earliest release whose data must open, from the repository's
# history, once. scripts/suite.sh sources this file. TALLYKEEP_OLD_BIN and TALLYKEEP_EARLIEST_BIN replace the programs.

# Releases 0.6.0 and 0.3.0.
previous_commit=a3a006db
earliest_commit=fdd95f04

extract_release() {
  local sources=$target/previous/$1
  [ ! -e "$sources/extracted" ] || return 0
  git cat-file -e "$1" || fail "the commit $1 is needed: run git fetch --unshallow"
  mkdir -p "$sources"
  # Without --touch, cargo would consider any earlier build with the same version number up to date.
  git archive "$1" | tar --extract --touch --directory "$sources"
  touch "$sources/extracted"
}

# Builds the program of the commit $1, and exports its path as the variable $2.
build_release() {
  local sources=$target/previous/$1
  extract_release "$1"
  export "$2=$sources/target/debug/tallykeep"
  # The releases share their tools and compiled dependencies. Their own crates do not replace each other, because their
  # version numbers differ.
  [ -e "${!2}" ] ||
    CARGO_TARGET_DIR=$target CARGO_BUILD_BUILD_DIR=$target "$sources/scripts/cargo.sh" build \
      --locked --bin tallykeep --example start --target-dir "$sources/target"
}

export TALLYKEEP_OLD_SOURCES=$target/previous/$previous_commit
if [ ! -e "$TALLYKEEP_OLD_SOURCES/installed" ]; then
  extract_release "$previous_commit"
  npm_install "$TALLYKEEP_OLD_SOURCES/clients/js"
  touch "$TALLYKEEP_OLD_SOURCES/installed"
fi
[ -n "${TALLYKEEP_OLD_BIN:-}" ] || build_release "$previous_commit" TALLYKEEP_OLD_BIN
[ -n "${TALLYKEEP_EARLIEST_BIN:-}" ] || build_release "$earliest_commit" TALLYKEEP_EARLIEST_BIN

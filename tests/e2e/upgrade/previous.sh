# shellcheck shell=bash disable=SC2154 # scripts/lib.sh sets $target.
#
# Builds the previous minor release and its clients from the repository's history, once. scripts/suite.sh sources this
# file. If TALLYKEEP_OLD_BIN is set, only the clients are built.

# Release 0.5.0.
commit=d48e00f0
export TALLYKEEP_OLD_SOURCES=$target/previous/$commit

if [ ! -e "$TALLYKEEP_OLD_SOURCES/installed" ]; then
  git cat-file -e "$commit" || fail "the commit $commit is needed: run git fetch --unshallow"
  mkdir -p "$TALLYKEEP_OLD_SOURCES"
  # Without --touch, cargo would consider any earlier build with the same version number up to date.
  git archive "$commit" | tar --extract --touch --directory "$TALLYKEEP_OLD_SOURCES"
  npm_install "$TALLYKEEP_OLD_SOURCES/clients/js"
  touch "$TALLYKEEP_OLD_SOURCES/installed"
fi

if [ -z "${TALLYKEEP_OLD_BIN:-}" ]; then
  export TALLYKEEP_OLD_BIN=$TALLYKEEP_OLD_SOURCES/target/debug/tallykeep
  # Share the tools and the compiled dependencies with the working tree, by building the same targets as `need_program`.
  # The crates of the two releases do not replace each other, because their version numbers differ.
  [ -e "$TALLYKEEP_OLD_BIN" ] ||
    CARGO_TARGET_DIR=$target CARGO_BUILD_BUILD_DIR=$target "$TALLYKEEP_OLD_SOURCES/scripts/cargo.sh" build \
      --locked --bin tallykeep --example start --target-dir "$TALLYKEEP_OLD_SOURCES/target"
fi

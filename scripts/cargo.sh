#!/usr/bin/env bash
#
# Runs cargo with one RocksDB library for all profiles: scripts/cargo.sh build|test|clippy|... [ARGUMENT...]
#
# Plain cargo compiles RocksDB for each profile. This script links the first available of:
#   1. the library in ROCKSDB_LIB_DIR;
#   2. the system's, if it has the version in Cargo.lock;
#   3. conda-forge's, installed into target/tools, if there is micromamba, mamba or conda;
#   4. one that is compiled from the crate's source into target/tools, once.
# Release builds always use the last option, which is static, so that the program runs on other machines.
# TALLYKEEP_ROCKSDB=source selects it for every build.

source "$(dirname "$0")/lib.sh"

version=$(sed -n '/^name = "librocksdb-sys"/{n;s/.*+\(.*\)"/\1/p;}' Cargo.lock)
compiled=$tools/rocksdb-$version-zstd-${CARGO_BUILD_TARGET:-source}

# Finds libclang, which bindgen needs to read RocksDB's header. If libclang is missing, installs it from PyPI.
find_libclang() {
  local file
  for file in "$tools"/libclang/clang/native/libclang.so /usr/lib/llvm*/lib/libclang.so* /usr/lib*/libclang.so*; do
    [ ! -e "$file" ] || { echo "$file" && return; }
  done
  say "Installing libclang from PyPI into $tools/libclang"
  python3 -m pip install --quiet --disable-pip-version-check --target "$tools/libclang" libclang==18.1.1 >&2 ||
    fail "libclang is needed: install it (Debian: libclang-dev, Fedora: clang-devel), or set LIBCLANG_PATH"
  echo "$tools/libclang/clang/native/libclang.so"
}

# Prints the directory of a prebuilt library, or fails.
find_rocksdb() {
  if [ -n "${ROCKSDB_LIB_DIR:-}" ]; then
    echo "$ROCKSDB_LIB_DIR"
  elif pkg-config --exact-version="$version" rocksdb 2>/dev/null; then
    pkg-config --variable=libdir rocksdb
  else
    # Install RocksDB from conda-forge. Skip the installation if an earlier run has compiled RocksDB, or if $tools
    # contains a space (linker flags are split at spaces).
    [[ $tools != *" "* ]] && { [ -e "$tools/rocksdb/installed" ] || [ ! -e "$compiled/librocksdb.a" ]; } &&
      conda_install rocksdb "rocksdb=$version=*_default" && echo "$tools/rocksdb/lib"
  fi
}

compile_rocksdb() {
  # An old compiler would fail only after minutes, with pages of errors.
  echo '#include <concepts>' | "${CXX:-c++}" -std=c++20 -x c++ -fsyntax-only - ||
    fail "RocksDB needs a C++20 compiler: install g++ 11 or clang 14, or later"
  say "Compiling RocksDB $version into $compiled, once: about 10 minutes on two cores."
  export ROCKSDB_CXX=${CXX:-c++}
  CXX=$PWD/scripts/rocksdb-c++ ROCKSDB_COMPILE=1 \
    cargo build --release --locked --package librocksdb-sys --target-dir "$compiled/build"
  mv "$compiled/build/${CARGO_BUILD_TARGET:-}"/release/build/librocksdb-sys/*/out/librocksdb.a "$compiled"
  rm -rf "$compiled/build"
}

have cargo || fail "Rust is needed: https://rustup.rs"
have cc || fail "a C compiler is needed (Debian: build-essential, Fedora: gcc-c++)"
LIBCLANG_PATH=${LIBCLANG_PATH:-$(find_libclang)}
# A standalone libclang lacks stddef.h and stdbool.h, so use the C compiler's headers.
BINDGEN_EXTRA_CLANG_ARGS=${BINDGEN_EXTRA_CLANG_ARGS:--idirafter $(cc -print-file-name=include)}
export LIBCLANG_PATH BINDGEN_EXTRA_CLANG_ARGS

if [[ ${TALLYKEEP_ROCKSDB:-} != source && ! " $* " =~ \ (--release|-r|--profile[\ =]release)\  ]] &&
  directory=$(find_rocksdb); then
  # Add an rpath, so that the program finds the shared library at run time. If RUSTFLAGS is set, cargo ignores the
  # per-target variable, so the flag must go into RUSTFLAGS.
  flags=CARGO_TARGET_$(rustc --print host-tuple | tr a-z- A-Z_)_RUSTFLAGS
  [ -z "${RUSTFLAGS+set}" ] || flags=RUSTFLAGS
  export ROCKSDB_LIB_DIR=$directory "$flags=${!flags:-} -Clink-arg=-Wl,-rpath,$directory"
else
  [ -e "$compiled/librocksdb.a" ] || compile_rocksdb >&2
  export ROCKSDB_LIB_DIR=$compiled ROCKSDB_STATIC=1
fi
exec cargo "$@"

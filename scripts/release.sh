#!/usr/bin/env bash
#
# Builds the files of a release into target/dist: scripts/release.sh [x86_64|aarch64]...
#
#   tallykeep-VERSION-ARCH-linux.tar.gz   the program, the verifier, manual pages, completions and a systemd unit
#   tallykeep_VERSION-1_ARCH.deb          a Debian package with the same contents
#   SHA256SUMS
#
# Without arguments, it builds both architectures. The programs need only glibc 2.28 or later, and run on any processor of
# their architecture. This script needs Debian or a derivative on x86-64, and micromamba, mamba or conda to install the
# compilers. Each architecture takes about 20 minutes on two cores.

source "$(dirname "$0")/lib.sh"

[ $# != 0 ] || set -- x86_64 aarch64
for arch; do [[ $arch =~ ^(x86_64|aarch64)$ ]] || fail "usage: scripts/release.sh [x86_64|aarch64]..."; done

# Ensures that Rust's standard library is available for the target $1.
need_rust_std() {
  local version
  [ ! -d "$(rustc --print target-libdir --target "$1")" ] && ! rustup target add "$1" 2>/dev/null || return 0
  say "rustup cannot install the standard library for $1. Compiling it from its source."
  version=$(rustc --version | cut -d' ' -f2)
  conda_install rust "rust=$version" "rust-src=$version" || fail "cannot install Rust $version from conda-forge"
  export PATH=$tools/rust/bin:$PATH RUSTC_BOOTSTRAP=1 CARGO_UNSTABLE_BUILD_STD=std,panic_unwind
}

# Builds the program for the architecture $1.
build() (
  export CARGO_BUILD_TARGET=$1-unknown-linux-gnu
  need_cross_tools "$1"
  need_rust_std "$CARGO_BUILD_TARGET"

  # Remove the rpath that conda-forge's GCC adds, or the program would search the compiler's directory on users' machines.
  sed -i 's/%{!static:-rpath [^}]*}//' "$("${cross}gcc" -print-file-name=specs)"
  # Link libstdc++ and the unwinder statically: the linker searches this directory first, and finds only static versions.
  static=$tools/gcc-$1/static
  mkdir -p "$static"
  ln -sf "$("${cross}g++" -print-file-name=libstdc++.a)" "$static/"
  echo 'GROUP(-lgcc_eh -lgcc)' >"$static/libgcc_s.a"

  export CC=${cross}gcc CXX=${cross}g++ AR=${cross}ar
  export RUSTFLAGS="-Clinker=$CC -Lnative=$static"
  BINDGEN_EXTRA_CLANG_ARGS="--sysroot=$sysroot -idirafter $("$CC" -print-file-name=include)" \
    scripts/cargo.sh build --release --locked --bin tallykeep --bin tallykeep-verify --target-dir "$target/portable"
)

rm -rf "$target/dist" "$target"/debian/*.deb "$target"/package/*-linux.tar.gz
for arch; do
  step "$arch"
  build "$arch"
  built=$target/portable/$arch-unknown-linux-gnu/release
  RELEASE_ARCH=$arch TALLYKEEP_BIN=$built/tallykeep TALLYKEEP_VERIFY_BIN=$built/tallykeep-verify scripts/package.sh archive deb
done
mkdir "$target/dist"
mv "$target"/debian/*.deb "$target"/package/*-linux.tar.gz "$target/dist"
cd "$target/dist"
sha256sum tallykeep* | tee SHA256SUMS

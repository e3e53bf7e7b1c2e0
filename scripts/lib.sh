# shellcheck shell=bash
#
# Functions that the scripts share. Sourcing this file changes to the repository's root. Tools are installed into `target`.

set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
tools=$target/tools
# A shell that was started before rustup was installed does not have cargo on its PATH.
PATH=$PATH:${CARGO_HOME:-$HOME/.cargo}/bin

say() { printf '%s\n' "$@" >&2; }
have() { command -v "$1" >/dev/null; }
listens() { (exec 3<>"/dev/tcp/${1%:*}/${1##*:}") 2>/dev/null; }
step() { printf '\n== %d:%02d %s\n' $((SECONDS / 60)) $((SECONDS % 60)) "$*"; }

fail() {
  say "error: $1" "${@:2}"
  exit 1
}

# Prints that a check was skipped because this machine cannot run it. .ci/run lists all skipped checks when it finishes.
not_checked() { echo "NOT CHECKED: $*" | tee -a "${NOT_CHECKED:-/dev/null}"; }

# Exports TALLYKEEP_BIN as an absolute path. If the variable is not set, first builds the program with the cargo profile
# $1.
need_program() {
  if [ -z "${TALLYKEEP_BIN:-}" ]; then
    local targets=(--bin tallykeep)
    # Building an example makes cargo enable the features that the tests need, so the tests reuse these libraries. A
    # release must not have those features.
    [ "$1" = release ] || targets+=(--example start)
    scripts/cargo.sh build --locked --profile "$1" "${targets[@]}"
    TALLYKEEP_BIN=$target/${1/#dev/debug}/tallykeep
  fi
  [ -x "$TALLYKEEP_BIN" ] || fail "TALLYKEEP_BIN is $TALLYKEEP_BIN, which is not an executable file"
  TALLYKEEP_BIN=$(realpath "$TALLYKEEP_BIN")
  export TALLYKEEP_BIN
}

# Speeds up tests by pointing TMPDIR at /dev/shm, because nodes spend most of their time waiting for disk syncs. Does
# nothing if /dev/shm has less than 4 GiB free, or is mounted noexec, as is common in containers.
keep_temporary_files_in_memory() {
  if [ -z "${TMPDIR:-}" ] && [ -w /dev/shm ] && ! grep -q ' /dev/shm .*noexec' /proc/mounts &&
    [ "$(df -Pk /dev/shm | awk 'END { print $4 }')" -gt $((4 << 20)) ]; then
    export TMPDIR=/dev/shm
  fi
}

# Installs the conda-forge packages $2... into $tools/$1 if they are missing. Needs micromamba, mamba or conda.
conda_install() {
  local folder=$tools/$1 conda
  shift
  [ "$*" != "$(cat "$folder/installed" 2>/dev/null)" ] || return 0
  conda=$(type -P micromamba || type -P mamba || type -P conda) || return 1
  say "Installing $* from conda-forge into $folder"
  rm -rf "$folder"
  "$conda" create --quiet --yes --prefix "$folder" --override-channels --channel conda-forge "$@" >&2 &&
    echo "$*" >"$folder/installed"
}

# Creates a virtual environment in the folder $1 from the requirements file $2. Reuses an up-to-date environment.
python_install() {
  local wanted
  python3 -c 'import sys; sys.exit(sys.version_info < (3, 11))' || fail "Python 3.11 or later is needed"
  # Include the checkout's path in the cache key, because the environment imports tallykeep_testing from that path.
  wanted=$(python3 --version && pwd && cat "$2")
  [ "$wanted" != "$(cat "$1/installed" 2>/dev/null)" ] || return 0
  say "Installing $2 into $1"
  python3 -m venv --clear "$1"
  "$1/bin/pip" install --quiet --disable-pip-version-check --no-deps --no-compile --requirement "$2"
  echo "$wanted" >"$1/installed"
}

# Installs the dependencies of the npm project in the folder $1, skipping install scripts. Then builds the project.
npm_install() {
  have npm || fail "Node 26 or later is needed: https://nodejs.org"
  (cd "$1" && npm ci --ignore-scripts --no-audit --no-fund --loglevel=error && npm run --silent --if-present build)
}

# Downloads the Debian packages $2... and extracts their files into $tools/$1. Does nothing if that folder exists.
debian_unpack() (
  folder=$tools/$1
  [ ! -d "$folder" ] || exit 0
  have apt-get && rm -rf "$folder.partial" && mkdir -p "$folder.partial" && cd "$folder.partial" &&
    apt-get download -qq "${@:2}" 2>/dev/null || exit 1
  for file in *.deb; do dpkg-deb -x "$file" . && rm "$file" || exit 1; done
  mv "$folder.partial" "$folder"
)

# Prints the path of a program. If the program is not on the PATH, extracts it from the Debian package $1. $2 is the
# program's path inside the package.
debian_program() { type -P "${2##*/}" || { debian_unpack "$1" "$1" && echo "$tools/$1/$2"; }; }

# Installs version $2 of the crate $1, and puts its program on the PATH. Builds in debug mode, because optimising would
# take more time than it saves.
cargo_install() {
  cargo install "$1" --version "$2" --locked --quiet --debug --root "$tools" --target-dir "$tools/build"
  PATH=$tools/bin:$PATH
}

# Installs GCC and glibc 2.28 for the architecture $1 (x86_64 or aarch64) into $tools/gcc-$1, once. Sets these
# variables:
# - $sysroot is the root directory of that glibc.
# - $cross is the path prefix of the toolchain's programs, as in "${cross}gcc".
# - $emulate is a command that runs a program with that glibc, on an old processor model that qemu emulates.
# shellcheck disable=SC2034 # The callers use these variables.
need_cross_tools() {
  local platform=linux-${1/x86_64/64} cpu=cortex-a53 qemu
  conda_install "gcc-$1" "gxx_impl_$platform=14" "sysroot_$platform=2.28" || fail "micromamba, mamba or conda is needed"
  qemu=$(debian_program qemu-user-static "usr/bin/qemu-$1-static") || fail "qemu is needed (Debian: qemu-user-static)"
  sysroot=$tools/gcc-$1/$1-conda-linux-gnu/sysroot
  cross=$tools/gcc-$1/bin/$1-conda-linux-gnu-
  [ "$1" != x86_64 ] || cpu=qemu64
  # Invoke the sysroot's dynamic loader directly. qemu's own sysroot option falls back to this machine's libraries,
  # which would hide a missing dependency.
  emulate=("$qemu" -cpu "$cpu" "$sysroot/lib64/ld-2.28.so" --inhibit-cache --library-path "$sysroot/lib64")
}

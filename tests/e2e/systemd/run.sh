#!/usr/bin/env bash
#
# Tests the Debian package under a real systemd, in a virtual machine: tests/e2e/systemd/run.sh [PACKAGE]
#
# Boots a minimal Debian, in which tests/e2e/systemd/checks.sh installs the package and uses it as the manual says.
# If PACKAGE is omitted, a package is built first, using TALLYKEEP_BIN if set. The virtual machine has no network.
#
# Needs root, on Debian for amd64. Nothing is installed: qemu, the kernel and the machine's files are fetched from this
# machine's apt sources into target/tools, once. The journal and the console of the last run are in target/systemd.

package=${1:+$(realpath "$1")}
source "$(dirname "$0")/../../../scripts/lib.sh"

timeout_s=3600
# The Debian packages that tallykeep and checks.sh need. procps is left out to prove that tallykeep works without it.
packages=adduser,curl,iproute2,jq,libstdc++6,systemd

if [ "$(id -u)" != 0 ] || ! have apt-get || [ "$(dpkg --print-architecture)" != amd64 ]; then
  not_checked "the systemd unit: the test needs root, on Debian for amd64"
  exit
fi

qemu=$tools/qemu
debian=$tools/debian-${packages//,/-}
run=$target/systemd

# Creates the virtual machine's root file system. It uses the host's Debian release, because the package is built for
# that release.
make_debian() {
  local release mirror mmdebstrap kernel
  # shellcheck source=/dev/null
  release=$(source /etc/os-release && echo "$VERSION_CODENAME")
  # shellcheck disable=SC2016 # apt expands it.
  mirror=$(apt-get indextargets --format '$(REPO_URI)' "Codename: $release" | sed -n 1p)
  mmdebstrap=$(debian_program mmdebstrap usr/bin/mmdebstrap)
  rm -rf "$debian.partial"
  mkdir -p "$debian.partial"
  "$mmdebstrap" --quiet --variant=essential --include="$packages" "$release" "$debian.partial/root" "deb $mirror $release main"
  # This kernel has NVMe and ext4 built in, so it needs neither modules nor an initrd.
  kernel=$(apt-cache depends linux-image-cloud-amd64 | awk '$1 == "Depends:" { print $2 }')
  (
    cd "$debian.partial"
    apt-get download -qq "$kernel" 2>/dev/null
    dpkg-deb --fsys-tarfile "$kernel"_*.deb | tar -xO --wildcards './boot/vmlinuz-*' >vmlinuz
    rm "$kernel"_*.deb
  )
  mv "$debian.partial" "$debian"
}

make_disk() {
  local root=$run/root
  cp -a "$debian/root" "$root"
  mkdir "$root/test"
  cp tests/e2e/systemd/checks.sh "$root/test/"
  cp "$package" "$root/test/tallykeep.deb"
  cp "$prometheus" "$root/usr/local/bin/"
  # Copy any non-system libraries that the binary links, such as a prebuilt RocksDB, into the virtual machine.
  dpkg-deb -x "$package" "$run/package"
  ldd "$run/package/usr/bin/tallykeep" | awk '$3 ~ /^\// && $3 !~ /^(\/usr)?\/lib/ { print $3 }' |
    xargs --no-run-if-empty cp -L -t "$root/usr/local/lib"
  ldconfig -r "$root"
  # Use a large disk, because a node requires a minimum of free space. The image is sparse, so it stays small.
  mke2fs -q -t ext4 -d "$root" "$run/disk" 16G >/dev/null
  rm -rf "$root" "$run/package"
}

[ -d "$qemu" ] && [ -d "$debian" ] || apt-get update -qq || say "apt-get update failed; trying with the lists at hand"
wanted=(qemu-system-x86 qemu-system-common qemu-system-data seabios)
mapfile -t missing < <(apt-get --simulate install --no-install-recommends "${wanted[@]}" | awk '$1 == "Inst" { print $2 }')
debian_unpack qemu "${wanted[@]}" "${missing[@]}" || fail "cannot download qemu"
[ -d "$debian" ] || make_debian
prometheus=$(debian_program prometheus usr/bin/prometheus)
if [ -z "$package" ]; then
  scripts/package.sh deb
  package=$(echo "$target"/debian/tallykeep_*.deb)
fi

rm -rf "$run"
mkdir -p "$run"
trap 'rm -f "$run/disk"' EXIT
make_disk

options="root=/dev/nvme0n1 rw console=ttyS0 panic=-1 mitigations=off init=/lib/systemd/systemd systemd.firstboot=off"
options+=" systemd.run=/test/checks.sh systemd.run_success_action=poweroff-force systemd.run_failure_action=poweroff-force"
# Emulate Westmere, the oldest processor that tallykeep supports. -icount ties the guest's clock to the number of
# executed instructions, so that a slow host cannot cause timeouts in the guest.
LD_LIBRARY_PATH=$qemu/usr/lib/x86_64-linux-gnu:$qemu/lib/x86_64-linux-gnu QEMU_MODULE_DIR=$qemu/usr/lib/x86_64-linux-gnu/qemu \
  timeout --foreground "$timeout_s" "$qemu/usr/bin/qemu-system-x86_64" -L "$qemu/usr/share/qemu" -L "$qemu/usr/share/seabios" \
  -nodefaults -display none -no-reboot -accel tcg -icount shift=0 -cpu Westmere -m 3G \
  -kernel "$debian/vmlinuz" -append "$options" \
  -drive "file=$run/disk,format=raw,if=none,id=root,cache=unsafe" -device nvme,drive=root,serial=root \
  -serial "file:$run/console" -serial stdio -serial "file:$run/journal" </dev/null | tee "$run/checks"

grep -q '^all checks passed' "$run/checks" || fail "a check failed; see $run/journal and $run/console"

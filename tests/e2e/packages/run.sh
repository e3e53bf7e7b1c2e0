#!/usr/bin/env bash
#
# Tests the package files that scripts/package.sh builds: .ci/full packages
#
# Each package is unpacked or installed in a temporary directory, and its program must serve a check. Nothing is
# installed on this machine.

source "$(dirname "$0")/../../../scripts/lib.sh"

umoci=$(debian_program umoci usr/bin/umoci) || not_checked "the container image: install umoci"
scripts/package.sh deb npm ${umoci:+image}

packages=$PWD/target/package
folder=$(mktemp -d)
pid=
trap '[ -z "$pid" ] || kill "$pid"; wait; rm -rf "$folder"' EXIT

# Starts a node, sends it a rate limit check, and stops it. $1 is the package's name for messages. The remaining
# arguments are the command that starts the node.
assert_serves_check() {
  local port response
  # Find a free HTTP port below the ephemeral range. The node also listens for peers on that port plus 100.
  for ((port = 10000 + RANDOM % 9000; ; port++)); do listens "127.0.0.1:$port" || listens "127.0.0.1:$((port + 100))" || break; done
  TALLYKEEP__SNAPSHOT_LOG_BYTES=1048576 "${@:2}" --http-listen "127.0.0.1:$port" >"$folder/log" 2>&1 &
  pid=$!
  response=$(curl -sf --retry 30 --retry-delay 1 --retry-all-errors -H 'Idempotency-Key: k' "http://127.0.0.1:$port/check" \
    -d '{"identifier":"u","config":{"requests":2,"windowMs":60000},"type":"t"}') || true
  [[ $response == '{"allowed":true,"remaining":1,'* ]] || fail "the node of $1 responded with '$response'" "$(tail -n 20 "$folder/log")"
  kill "$pid"
  wait "$pid"
  pid=
  echo "$1: its node served a check, and stopped on SIGTERM"
}

dpkg-deb -x "$target"/debian/tallykeep_*.deb "$folder/deb"
"$folder/deb/usr/bin/tallykeep" config check "$folder/deb/usr/share/doc/tallykeep/node.toml" >/dev/null
"$folder/deb/usr/bin/tallykeep-verify" --version >/dev/null
test -s "$folder/deb/usr/share/man/man1/tallykeep.1.gz"
assert_serves_check "the Debian package" "$folder/deb/usr/bin/tallykeep" dev --data "$folder/deb/data"

mkdir "$folder/npm"
(cd "$folder/npm" && npm init -y >/dev/null && npm install --offline --no-audit --no-fund --silent "$packages"/tallykeep-*.tgz)
assert_serves_check "the npm package" "$folder/npm/node_modules/.bin/tallykeep" dev --data "$folder/npm/data"

[ -n "$umoci" ] || exit 0
mkdir "$folder/image"
tar -C "$folder/image" -xf "$packages"/tallykeep-*-oci.tar
tag=$("$umoci" ls --layout "$folder/image")
if [ "$(id -u)" = 0 ]; then
  "$umoci" unpack --image "$folder/image:$tag" "$folder/bundle"
  inside=(chroot --userspec=65532:65532 "$folder/bundle/rootfs")
else
  "$umoci" unpack --rootless --image "$folder/image:$tag" "$folder/bundle"
  inside=(unshare --map-root-user chroot "$folder/bundle/rootfs")
fi
assert_serves_check "the container image" "${inside[@]}" /usr/bin/tallykeep dev --data /var/lib/tallykeep

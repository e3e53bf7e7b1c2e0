#!/usr/bin/env bash
#
# The packages of scripts/package.sh, each from its file: .ci/full packages
#
# Each is taken apart or installed in a folder of its own, and its program runs a node that answers a check. Nothing is
# installed on this machine.

source "$(dirname "$0")/../../../scripts/lib.sh"

umoci=$(debian_program umoci usr/bin/umoci) || not_checked "the container image: install umoci"
scripts/package.sh deb npm ${umoci:+image}

made=$PWD/target/package
folder=$(mktemp -d)
pid=
trap '[ -z "$pid" ] || kill "$pid"; wait; rm -rf "$folder"' EXIT

# Starts a node by the command $2…, which is of the package $1, asks it, and stops it.
answers() {
  local port answer
  # The peers' port is 100 above. Both are below the ports of outgoing connections.
  for ((port = 10000 + RANDOM % 9000; ; port++)); do listens "127.0.0.1:$port" || listens "127.0.0.1:$((port + 100))" || break; done
  "${@:2}" --http-listen "127.0.0.1:$port" >"$folder/log" 2>&1 &
  pid=$!
  answer=$(curl -sf --retry 30 --retry-delay 1 --retry-all-errors -H 'Idempotency-Key: k' "http://127.0.0.1:$port/check" \
    -d '{"identifier":"u","config":{"requests":2,"windowMs":60000},"type":"t"}') || true
  [[ $answer == '{"allowed":true,"remaining":1,'* ]] || fail "the node of $1 answers '$answer'" "$(tail -n 20 "$folder/log")"
  kill "$pid"
  wait "$pid"
  pid=
  echo "$1: its node answered a check, and stopped on SIGTERM"
}

dpkg-deb -x "$target"/debian/tallykeep_*.deb "$folder/deb"
"$folder/deb/usr/bin/tallykeep" config check "$folder/deb/usr/share/doc/tallykeep/node.toml" >/dev/null
"$folder/deb/usr/bin/tallykeep-verify" --version >/dev/null
test -s "$folder/deb/usr/share/man/man1/tallykeep.1.gz"
answers "the Debian package" "$folder/deb/usr/bin/tallykeep" dev --data "$folder/deb/data"

mkdir "$folder/npm"
(cd "$folder/npm" && npm init -y >/dev/null && npm install --offline --no-audit --no-fund --silent "$made"/tallykeep-*.tgz)
answers "the npm package" "$folder/npm/node_modules/.bin/tallykeep" dev --data "$folder/npm/data"

[ -n "$umoci" ] || exit 0
mkdir "$folder/image"
tar -C "$folder/image" -xf "$made"/tallykeep-*-oci.tar
tag=$("$umoci" ls --layout "$folder/image")
if [ "$(id -u)" = 0 ]; then
  "$umoci" unpack --image "$folder/image:$tag" "$folder/bundle"
  inside=(chroot --userspec=65532:65532 "$folder/bundle/rootfs")
else
  "$umoci" unpack --rootless --image "$folder/image:$tag" "$folder/bundle"
  inside=(unshare --map-root-user chroot "$folder/bundle/rootfs")
fi
answers "the container image" "${inside[@]}" /usr/bin/tallykeep dev --data /var/lib/tallykeep

#!/usr/bin/env bash
#
# Runs a typical load on a local cluster, for profile-guided optimisation: TALLYKEEP_BIN=PROGRAM scripts/train.sh
#
# scripts/release.sh calls it with an instrumented program. The compiler optimises code for size if this load does not
# reach it, so add any request whose speed matters. The nodes use TLS and tokens, as in production. They need the ports
# of scripts/cluster.sh.

source "$(dirname "$0")/lib.sh"

need_program release
TALLYKEEP_DATA=$(mktemp -d)
export TALLYKEEP_DATA
trap 'scripts/cluster.sh stop; rm -rf "$TALLYKEEP_DATA"' EXIT
scripts/cluster.sh start --tls >/dev/null

unset TALLYKEEP_URL
export TALLYKEEP_CA=$TALLYKEEP_DATA/certs/ca.crt TALLYKEEP_TOKEN_FILE=$TALLYKEEP_DATA/certs/operator.token
export TALLYKEEP_ENDPOINT=https://127.0.0.1:7001,https://127.0.0.1:7002,https://127.0.0.1:7003

bench() { "$TALLYKEEP_BIN" bench --duration 8s "$@" >/dev/null; }

# Requests the path $1 from a random node, and prints the response. The remaining arguments are options for curl.
request() {
  curl --silent --show-error --fail --noproxy '*' --cacert "$TALLYKEEP_CA" --oauth2-bearer "$(<"$TALLYKEEP_TOKEN_FILE")" \
    "https://127.0.0.1:$((7001 + RANDOM % 3))$1" "${@:2}"
}

# Sends the body $2 to the path $1. The remaining arguments are options for curl.
post() { request "$1" --data-binary "$2" "${@:3}" >/dev/null; }

# Reserves with the body $2 at the path $1, and prints the ids of the reservations.
reserve() { request "$1" --data "$2" | grep -o '"reservation":"[^"]*' | cut -d'"' -f4; }

# Prints a JSON array of 100 items. In the item $1, `%d` stands for the item's number.
# shellcheck disable=SC2059 # The item is the format.
repeat() { echo "[$(printf "$1\n" {1..100} | paste -sd,)]"; }

for connections in 1 16 256; do bench --connections $connections; done
# Most of these checks are denied, and their counts expire.
bench --distribution zipf --limit 2/1s
bench --mix check=60,log=38,query=2

"$TALLYKEEP_BIN" policy put plain 1000000/1h >/dev/null
"$TALLYKEEP_BIN" policy put web/user 1000000/1h >/dev/null
"$TALLYKEEP_BIN" policy put prepaid tokens=0/month,metered >/dev/null
for customer in {1..100}; do
  post /grants '{"type":"prepaid","identifier":"c'"$customer"'","id":"payment","limit":"tokens","amount":1000000000}'
done
checks=$(repeat '{"type":"plain","identifier":"c%d"}')
debits=$(repeat '{"type":"prepaid","identifier":"c%d","cost":{"tokens":7}}')
entries=$(repeat '{"type":"api","action":"call","userId":"c%d","ip":"192.0.2.7","details":{"path":"/api/content"}}')
debit='{"type":"prepaid","identifier":"c1","cost":{"tokens":7}}'
# A gRPC frame with Envoy's RateLimitRequest for the domain `web` and the descriptor `user=c1`.
printf '\x00\x00\x00\x00\x13\x0a\x03web\x12\x0c\x0a\x0a\x0a\x04user\x12\x02c1' >"$TALLYKEEP_DATA/frame"
for round in {1..20}; do
  post /check '{"type":"plain","identifier":"c1"}' --header "Idempotency-Key: check-$round"
  post /check/batch "{\"checks\":$checks}" --header "Idempotency-Key: batch-$round"
  # curl sends one request for each number in the fragment.
  post "/check/batch#[1-100]" "{\"checks\":$checks}"
  post "/check/batch#[1-100]" "{\"checks\":$debits}"
  post "/log/batch#[1-30]" "{\"entries\":$entries}"
  post "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit#[1-100]" "@$TALLYKEEP_DATA/frame" \
    --header 'Content-Type: application/grpc'
  reservations=$(reserve "/reserve#[1-50]" "$debit" | paste -sd,)
  # curl sends one request for each value in the braces.
  post "/reservations/{$reservations}/commit" '{"cost":{"tokens":5}}'
  for _ in {1..5}; do
    settlements=$(reserve /reserve/batch "{\"reservations\":$debits}" |
      sed 's/.*/{"reservation":"&","action":"commit","cost":{"tokens":5}}/' | paste -sd,)
    post /settle/batch "{\"settlements\":[$settlements]}"
  done
done

request /ledger/tlog/policy >"$TALLYKEEP_DATA/policy"
"$TALLYKEEP_BIN" export --bundle --binding AUDIT_LOGGER --object "$(date -u +%F)" "$TALLYKEEP_DATA/day.bundle"
"$TALLYKEEP_BIN" export --bundle "$TALLYKEEP_DATA/ledger.bundle"
"$TALLYKEEP_BIN" verify --trust-policy "$TALLYKEEP_DATA/policy" "$TALLYKEEP_DATA"/*.bundle >/dev/null

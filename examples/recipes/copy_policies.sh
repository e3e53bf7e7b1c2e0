#!/usr/bin/env bash
#
# Copies policies and plans from one cluster to another. Needs jq, curl, and API tokens with the scope `admin`.
#
#   TALLYKEEP_URL=STAGING_URL examples/recipes/copy_policies.sh save >policies.txt
#   PRODUCTION=https://HOST:PORT TOKEN=TOKEN CURL_CA_BUNDLE=ca.crt examples/recipes/copy_policies.sh send <policies.txt

set -euo pipefail

case ${1:-} in
  save)
    tallykeep policy list --json | jq -r '.policies[]
      | "/admin/policies/\(.type | @uri)" as $path | "?binding=\(.binding | @uri)" as $query
      | "\($path)\($query) \({limits} | tojson)",
        (.plans[] | "\($path)/plans/\(.name | @uri)\($query) \({limits} | tojson)")'
    ;;
  send)
    while read -r path body; do
      curl -sS --fail-with-body -w '\n' -X PUT "$PRODUCTION$path" -d "$body" \
        -H "Authorization: Bearer $TOKEN" -H 'Content-Type: application/json'
    done
    ;;
  *)
    echo "usage: $0 save|send" >&2
    exit 2
    ;;
esac

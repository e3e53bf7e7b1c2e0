#!/usr/bin/env bash
#
# Compares tallykeep with the two Durable Objects whose API it has, answer by answer. See --help.
#
# This file prepares: it installs and builds, and looks at the command line. clients/js/conformance/
# does it.

set -euo pipefail

caller=$0
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=scripts/lib/toolchain.sh
source scripts/lib/toolchain.sh
# shellcheck source=scripts/lib/clients.sh
source scripts/lib/clients.sh

usage() {
  cat <<'USAGE'
usage: scripts/conformance.sh [OPTION]...

Starts the original RateLimiter and AuditLogger (docs/reference/compatibility.md) in workerd, and three tallykeep
nodes. Sends the same calls to both and compares status, headers and bodies. Takes under a minute.

  --seed N      repeat the calls of an earlier run, which printed its seed
  --calls N     at least N calls instead of 3000
  --episode N   only the calls of this episode; reported differences have its number
  --objects F   other objects to compare with: a JavaScript module with both classes
  --document    write the summary into docs/reference/compatibility.md
  --help        show this text

Each difference must be explained by a row of docs/reference/compatibility.md. Exits 1 if one is not, if that page
and clients/js/conformance/rules.js have different rows, or if a rule explained nothing in 3000 calls or
more.

  TALLYKEEP_BIN     a tallykeep binary to ask instead of target/release/tallykeep, which is built if
                    it is missing
USAGE
}

# Ends with the usage error $1.
misuse() {
  say "error: $1"
  say "Try: $caller --help"
  exit 2
}

options=()
while [ $# -gt 0 ]; do
  option=$1
  shift
  case $option in
    --help | -h)
      usage
      exit 0
      ;;
    --document) options+=("$option") ;;
    --seed | --calls | --episode)
      [[ ${1:-} =~ ^[0-9]{1,9}$ ]] || misuse "$option: '${1:-}' is no number"
      options+=("$option" "$1")
      shift
      ;;
    --objects)
      [ -r "${1:-}" ] || misuse "$option: there is no file '${1:-}'"
      options+=("$option" "$(realpath "$1")")
      shift
      ;;
    *) misuse "there is no option '$option'" ;;
  esac
done

ensure_node && ensure_binary && build_js_client || exit 1
cd clients/js
exec node conformance/main.js "${options[@]}"

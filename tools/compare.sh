#!/usr/bin/env bash
#
# Measures tallykeep beside its peers, in one run on this machine. See --help.
#
# This file prepares: it installs what a run needs, and builds. tools/compare/ measures: it starts,
# loads and stops the systems, and makes the tables. tools/compare/applications/ has the applications that it measures.

set -euo pipefail

caller=$0
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=scripts/lib/toolchain.sh
source scripts/lib/toolchain.sh
# shellcheck source=scripts/lib/clients.sh
source scripts/lib/clients.sh
# shellcheck source=scripts/lib/python.sh
source scripts/lib/python.sh
# shellcheck source=scripts/lib/peers.sh
source scripts/lib/peers.sh

usage() {
  cat <<'USAGE'
usage: tools/compare.sh [OPTION]...

Measures what applications get from three tallykeep nodes, beside Valkey, etcd and workerd, in turns of
a few seconds. Prints tables, and writes them to docs/reference/benchmarks.md and README.md. Under 10 minutes
after the build. With any option but --scale and --ceiling, it only prints.

  --only NAME,...  only these scenarios:
                     node    our JavaScript client, also with TLS and a token, beside ioredis
                     python  our Python clients beside redis-py
                     server  /check with and without a key, batches, Envoy's gRPC, the log
                     apart   nodes with a round trip of 20 ms between them, beside etcd
  --rounds N       rounds (5; with --scale and --ceiling 3)
  --seconds N      seconds a row (2; with --scale and --ceiling 6)
  --quick          one round of short rows
  --scale          measure the cost of 10^4 to 10^7 identifiers and log entries instead: about an
                   hour, up to 32 GiB of disk; with --quick up to 10^5, in 4 minutes
  --rows N,...     with --scale: these numbers of identifiers and entries
  --ceiling        compute what three, five and seven larger machines can do, from what each node
                   takes for a check: 3 minutes; writes to docs/internals/performance.md
  --write          write the documents in spite of --rounds, --seconds, --quick or --rows
  --help           show this text

Exits 1, and writes no document, if a request fails or a client's fallback decides a check. What it
installs, the servers' data and the single measurements are under target/, which must be on a disk.

  TALLYKEEP_BIN    a tallykeep binary to measure instead of building one
USAGE
}

# Ends with the usage error $1.
misuse() {
  say "error: $1"
  say "Try: $caller --help"
  exit 2
}

# Fails unless the value $2 of the option $1 matches the pattern $3, which $4 puts in words.
check_value() { [[ $2 =~ ^$3$ ]] || misuse "$1: '$2' is not $4"; }

scenario='(node|python|server|apart)'
row_count='[1-9][0-9]{3,7}'
run=peers
only='' rows='' rounds='' seconds='' quick='' write=''

while [ $# -gt 0 ]; do
  option=$1
  shift
  case $option in
    --only | --rounds | --seconds | --rows)
      [ $# -gt 0 ] || misuse "$option needs a value"
      value=$1
      shift
      ;;
  esac
  case $option in
    --only) only=$value && check_value "$option" "$value" "$scenario(,$scenario)*" "a list of $scenario" ;;
    --rounds) rounds=$value && check_value "$option" "$value" '[1-9][0-9]{0,4}' "a number from 1 to 99999" ;;
    --seconds) seconds=$value && check_value "$option" "$value" '[1-9][0-9]{0,4}' "a number from 1 to 99999" ;;
    --rows) rows=$value && check_value "$option" "$value" "$row_count(,$row_count)*" "numbers from 1000 to 99999999" ;;
    --quick) quick=1 ;;
    --write) write=1 ;;
    --scale | --ceiling)
      [ "$run" = peers ] || misuse "only one of --scale and --ceiling"
      run=${option#--}
      ;;
    --help | -h)
      usage
      exit 0
      ;;
    *) misuse "there is no option '$option'" ;;
  esac
done

[ -z "$only" ] || [ "$run" = peers ] || misuse "--only is not for --$run"
[ -z "$only" ] || [ -z "$write" ] || misuse "--write needs all scenarios"
[ -z "$rows" ] || [ "$run" = scale ] || misuse "--rows is for --scale"
[ -n "$only$rows$rounds$seconds$quick" ] || write=1

if [ -n "$quick" ]; then
  rows=${rows:-10000,100000}
  measure=(--rounds "${rounds:-1}" --seconds "${seconds:-2}" --warm-up 1)
elif [ "$run" = peers ]; then
  measure=(--rounds "${rounds:-5}" --seconds "${seconds:-2}" --warm-up 3)
else
  measure=(--rounds "${rounds:-3}" --seconds "${seconds:-6}" --warm-up 2)
fi

[ -r /proc/self/stat ] || { say "error: CPU time is read from /proc, which Linux has"; exit 1; }
ensure_python
[ -n "${TALLYKEEP_BIN:-}" ] || build_program
ensure_binary
measure+=(--binary "$TALLYKEEP_BIN" ${write:+--write})
output=$(target_dir)/bench

case $run in
  scale)
    ensure_toolchain
    # The yardstick of exports is built as tallykeep is, in the same profile.
    cargo build --release --locked --quiet --example echo
    exec python3 -B tools/compare/scale.py "${measure[@]}" --output "$output/scale" \
      --rows "${rows:-10000,100000,1000000,10000000}" --echo "$(target_dir)/release/examples/echo"
    ;;
  ceiling)
    install_programs
    exec python3 -B tools/compare/ceiling.py "${measure[@]}" --output "$output"
    ;;
  peers)
    ensure_node
    install_programs
    install_node_application "$output/node"
    install_python_application "$output/python"
    exec python3 -B tools/compare "${measure[@]}" --output "$output" ${only:+--only "$only"} \
      --node-application "$output/node" --python "$output/python/bin/python"
    ;;
esac

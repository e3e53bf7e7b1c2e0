#!/usr/bin/env bash
#
# Breaks three real nodes and checks what clients saw. See --help.
#
# This file prepares: it builds, and looks at the command line. tools/chaos/ does it.

set -euo pipefail

caller=$0
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cd "$root"
# shellcheck source=scripts/lib/toolchain.sh
source scripts/lib/toolchain.sh

usage() {
  cat <<'USAGE'
usage: tools/chaos.sh [OPTION]...

Starts three nodes, injects one fault after the other, and checks every answer that clients got
meanwhile. Without options: each fault once, about 15 minutes.

  --minutes N       repeat all faults in a random order for N minutes
  --quick           four faults of the leader and of all nodes, under a minute
  --only FAULT,...  only these faults, once each, or repeated with --minutes
  --seed N          repeat the order, nodes and severity of the faults of an earlier run, which printed
                    its seed. The exact timing still differs
  --list            list the faults
  --document FILE   write the table between the marks <!-- chaos --> and <!-- /chaos --> of FILE
  --keep            keep the nodes' data and logs, even if all is well
  --loopback        all nodes on 127.0.0.1, without network faults
  --help            show this text

Each node runs in a network namespace of its own, and a program forwards their packets, and loses,
delays or blocks them. This needs root, or permission to create user namespaces, and /dev/net/tun.
Without it the nodes run on loopback (ports 7001 to 7003 and 7101 to 7103), and the table says which
faults were skipped. Clock faults and slow disks need a C compiler. Namespaces, mounts and processes
end with the run, however it ends.

24 clients check, reset, reserve, log and query on all nodes all the time. After each fault it is verified, from
every call and its time, that
  - the answers of each limiter are linearizable: some order that agrees with real time explains them,
    without exceeding the limit, a stale count or a lost reset;
  - each reservation is settled exactly once, and nothing is held after its time;
  - each acknowledged entry is in the log once, in order, on all nodes, and no refused one is;
  - each query saw the log as it was at one moment between its request and its answer;
  - the hashes of the nodes' states are equal, and no node panicked;
  - while a majority is healthy and connected, its nodes take writes, and terms stay few.
All nodes must recover by themselves, and a rolling restart must not fail a request.

In the table, the longest pause is the longest time without a good answer to any client from any node,
until two seconds after the fault; "of changes" ignores reads and refused checks. Failed requests changed
nothing, and the node said so. Unknown ones got no answer.

Exits 1 if a check failed. Each round is in target/chaos/chaos-*.json.

  TALLYKEEP_BIN     a tallykeep binary to break instead of building one
USAGE
}

# Ends with the usage error $1.
misuse() {
  say "error: $1"
  say "Try: $caller --help"
  exit 2
}

# Fails unless each of the words $2, with commas between, is a fault.
check_faults() {
  local word known
  [ -n "$2" ] || misuse "$1 needs a name"
  known=$(python3 -B tools/chaos --list)
  for word in ${2//,/ }; do
    grep -q "^$word " <<<"$known" || misuse "$1: '$word' is none of the faults of --list"
  done
}

[ -r /proc/self/stat ] || { say "error: this needs Linux"; exit 1; }
have python3 || { say "error: no python3, which tools/chaos/ is written in"; exit 1; }
python3 -c 'import sys; sys.exit(sys.version_info < (3, 11))' ||
  { say "error: python3 is older than 3.11"; exit 1; }

options=()
building=1
while [ $# -gt 0 ]; do
  option=$1
  shift
  case $option in
    --help | -h)
      usage
      exit 0
      ;;
    --quick | --keep | --loopback) options+=("$option") ;;
    --list)
      options+=("$option")
      building=0
      ;;
    --minutes | --seed | --only | --document)
      [ $# -gt 0 ] || misuse "$option needs a value"
      case $option in
        --minutes)
          [[ $1 =~ ^[0-9]{1,5}(\.[0-9]+)?$ ]] || misuse "$option: '$1' is no number of minutes"
          ;;
        --seed) [[ $1 =~ ^[0-9]{1,18}$ ]] || misuse "$option: '$1' is no number" ;;
        --only) check_faults "$option" "$1" ;;
        --document) [ -w "$1" ] || misuse "$option: there is no file $1 that can be written" ;;
      esac
      options+=("$option" "$1")
      shift
      ;;
    *) misuse "there is no option '$option'" ;;
  esac
done

binary=${TALLYKEEP_BIN:-$(target_dir)/release/tallykeep}
if [ "$building" = 1 ]; then
  [ -n "${TALLYKEEP_BIN:-}" ] || build_program
  [ -x "$binary" ] || { say "error: $binary is not an executable file"; exit 1; }
fi

exec python3 -B tools/chaos "${options[@]}" --binary "$binary" --output "$(target_dir)/chaos"

#!/usr/bin/env bash
#
# Installs and controls a cluster with TLS and tokens, using `tallykeep init` and `join`. All application tests use it.
#
#   tests/support/installed.sh DIR create COUNT [OPTION...]   installs COUNT machines; the options go to `init`
#   tests/support/installed.sh DIR replace ID                 joins a new machine in place of ID, and prints the new id
#   tests/support/installed.sh DIR add_standby                joins a new machine as a standby, and prints its id
#   tests/support/installed.sh DIR run ARGUMENT...            runs `tallykeep` as the operator
#   tests/support/installed.sh DIR leader                     prints the leader's id
#   tests/support/installed.sh DIR signal ID NAME             sends a signal; after KILL or TERM, waits for the node to exit
#   tests/support/installed.sh DIR start ID...                starts stopped nodes, and waits until they are ready
#   tests/support/installed.sh DIR destroy                    kills all nodes, and removes DIR
#
# Each simulated machine is just a directory, DIR/ID, and a loopback address, so the script needs no root privileges.
# `create` also writes DIR/ca.crt, DIR/operator.token and DIR/ID/endpoint. Variables such as TALLYKEEP__RETENTION reach
# the nodes as settings.

set -euo pipefail

program=${TALLYKEEP_BIN:-$(dirname "$0")/../../target/debug/tallykeep}
dir=$(realpath "$1")
unset TALLYKEEP_URL TALLYKEEP_ENDPOINT TALLYKEEP_TOKEN
export TALLYKEEP_CA=$dir/ca.crt TALLYKEEP_TOKEN_FILE=$dir/operator.token
# Use a small Raft log to save disk space. By default, a node preallocates 145 MiB of write-ahead logs at each start.
export TALLYKEEP__SNAPSHOT_LOG_BYTES=${TALLYKEEP__SNAPSHOT_LOG_BYTES:-1048576}

wait_until() {
  local deadline_s=$((SECONDS + 60))
  until "$@"; do
    ((SECONDS < deadline_s)) || { echo "timed out: $*" >&2 && exit 1; }
    sleep 0.05
  done
}

# Creates the machine with id $1. The remaining arguments are the `init` or `join` command that installs its node.
install_machine() {
  local id=$1 network port
  read -r network port <"$dir/network"
  mkdir "$dir/$id"
  echo "https://$network.$id:$port" >"$dir/$id/endpoint"
  "$program" "${@:2}" --address "$network.$id" --http-port "$port" --peer-port $((port + 1)) \
    --config "$dir/$id/etc/node.toml" --data "$dir/$id/lib/data" 2>"$dir/$id/errors" ||
    { tail -n 30 "$dir/$id/errors" "$dir/$id/lib/tallykeep.log" >&2 && exit 1; }
}

create() {
  local id=1 address token
  # Choose a random loopback network and port, so that parallel clusters do not collide. The port is below the ephemeral
  # range, and below the ports that tests/cluster uses.
  echo "127.$((RANDOM % 254 + 1)).$((RANDOM % 256)) $((RANDOM % 1999 + 10000))" >"$dir/network"
  # The nodes are daemons and would outlive a crashed test, so start a watchdog that kills them when the test exits.
  # `set -m` gives the watchdog its own process group, so that signals to the test's group do not reach it.
  set -m
  (while kill -0 "$PPID" && [ -d "$dir" ]; do sleep 1; done && destroy) </dev/null &>/dev/null &
  set +m
  install_machine 1 init --nodes "$@" >"$dir/printed"
  cp "$dir"/1/etc/{ca.crt,operator.token} "$dir"
  while read -r _ _ address token; do
    install_machine $((++id)) join "$address" "$token" >/dev/null
  done < <(grep '^ *tallykeep join ' "$dir/printed")
  run status --wait-ready 60s >/dev/null
}

# Joins a new machine, and prints its id. $1 is a command from `members join-token`, and the other arguments go to `join`.
join_machine() {
  local machines=("$dir"/*/endpoint) address token
  local id=$((${#machines[@]} + 1))
  read -r _ _ address token <<<"$1"
  install_machine "$id" join "$address" "$token" "${@:2}" >/dev/null
  echo "$id"
}

replace() {
  join_machine "$(run members join-token --replace "$1")"
  signal "$1" KILL
}

add_standby() { join_machine "$(run members join-token)" --standby; }

# Prints the ids of the machines whose nodes are running.
list_running() {
  local machine
  for machine in "$dir"/*/; do [ ! -e "$machine/lib/tallykeep.pid" ] || basename "$machine"; done
}

list_endpoints() { for id; do cat "$dir/$id/endpoint"; done | paste -sd,; }

# shellcheck disable=SC2046 # One argument for each id.
run() { TALLYKEEP_ENDPOINT=$(list_endpoints $(list_running)) "$program" "$@"; }

print_leader() {
  local id
  for id in $(list_running); do
    curl -sfi --max-time 1 --noproxy '*' --cacert "$TALLYKEEP_CA" "$(list_endpoints "$id")/readyz" |
      grep -i '^tallykeep-leader' >/dev/null && echo "$id" && return
  done
  return 1
}

leader() { wait_until print_leader; }

# A zombie counts as exited, because a container may have no init process that reaps orphans.
has_exited() { ! grep -qs '^State:\s*[^[:space:]ZX]' /proc/"$1"/task/*/status; }

signal() {
  local file=$dir/$1/lib/tallykeep.pid pid
  [ -e "$file" ] || return 0
  pid=$(<"$file")
  has_exited "$pid" || kill -s "$2" "$pid"
  if [[ $2 =~ KILL|TERM ]]; then wait_until has_exited "$pid" && rm "$file"; fi
}

start() {
  local id
  for id; do
    "$program" serve --config "$dir/$id/etc/node.toml" </dev/null &>>"$dir/$id/lib/tallykeep.log" &
    echo $! >"$dir/$id/lib/tallykeep.pid"
  done
  "$program" status --wait-ready 60s --endpoint "$(list_endpoints "$@")" >/dev/null
}

destroy() {
  local id
  [ -e "$dir/network" ] || return 0
  for id in $(list_running); do signal "$id" KILL; done
  rm -rf "$dir"
}

"${@:2}"

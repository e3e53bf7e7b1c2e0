#!/usr/bin/env bash
#
# Replaces systemctl for the runbooks, on hosts without systemd: systemctl start|stop|restart tallykeep
#
# It uses the same pid file and log file as `tallykeep init` and `tallykeep join`, which start a node in the background.
# Unlike systemd, it does not restart a node that exits, so the test notices a crash.

set -euo pipefail
home=/var/lib/tallykeep

start() {
  setpriv --reuid tallykeep --regid tallykeep --clear-groups tallykeep serve --config /etc/tallykeep/node.toml \
    &>>$home/tallykeep.log &
  echo $! >$home/tallykeep.pid
}

stop() {
  local pid
  pid=$(<$home/tallykeep.pid)
  kill "$pid"
  # Treat a zombie as stopped, because a simulated host has no init process to reap the node.
  while grep -qs '^State:\s*[^[:space:]ZX]' /proc/"$pid"/task/*/status; do sleep 0.1; done
}

restart() { stop && start; }

"$1"

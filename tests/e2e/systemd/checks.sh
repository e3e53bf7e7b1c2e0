#!/bin/bash
#
# Runs as root in the virtual machine of tests/e2e/systemd/run.sh, and uses the package as docs/operations/install.md and
# package.md say.
# Each check begins where the one before has ended, so the first that fails ends the run.

set -eEuo pipefail
exec >/dev/ttyS1 2>&1
trap 'echo "FAILED in line $LINENO: $BASH_COMMAND"' ERR
trap 'journalctl --no-pager --output=short-monotonic >/dev/ttyS2' EXIT
cd /root

patience_s=120
configuration=/etc/tallykeep/node.toml
curl_options=()

eventually() {
  local deadline=$((SECONDS + patience_s))
  until "$@" >/run/attempt 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "not within $patience_s s: $*" && tail /run/attempt && return 1; }
    sleep 1
  done
}

fails() { ! "$@"; }
unit() { systemctl show --value --property "$1" tallykeep; }
ask() { curl --silent --show-error --fail --max-time 30 "${curl_options[@]}" "$TALLYKEEP_ENDPOINT$1" "${@:2}"; }
is_ready() { ask /readyz; }
has_the_entry() { ask /query -d '{"action":"kept"}' | jq -e '.count == 1'; }

# Whether the unit's journal has the text $1, since the last call of forget_journal.
journal_has() { journalctl -u tallykeep --cursor "$cursor" | grep -F -- "$1" >/dev/null; }
forget_journal() {
  systemd-cat --identifier checks echo "a check begins"
  journalctl --sync
  cursor=$(journalctl -n 1 --show-cursor | sed -n 's/^-- cursor: //p')
}

kill_the_node() {
  kill -KILL "$(unit MainPID)"
  eventually journal_has 'status=9/KILL'
  eventually is_ready
}

reload_keeps_the_process() {
  local before
  before=$(unit MainPID)
  systemctl reload tallykeep
  eventually is_ready
  [ "$(unit MainPID)" = "$before" ]
}

# --- init and join: the unit's node, and one without systemd that stands for another machine --------------------------

the_package_installs_and_starts_nothing() {
  dpkg -i /test/tallykeep.deb >/dev/null
  [ "$(unit ActiveState)" = inactive ]
}

other=(--address 127.0.0.1 --http-port 7002 --peer-port 7102 --config /root/other/node.toml --data /root/other/data)
has_voters() { [ "$(tallykeep members list | grep -c ' yes ')" = "$1" ]; }
has_a_backup() { find /var/lib/tallykeep/backups -name '*.tar' | grep .; }

forget_both_nodes() {
  systemctl disable --quiet --now tallykeep
  kill -KILL "$(cat other/tallykeep.pid)"
  rm -r other /etc/tallykeep/{node.toml,ca.*,operator.token} /var/lib/tallykeep/*
  rm -f /etc/tallykeep/recovery.toml
}

init_starts_the_unit() {
  # The emulated machine is slow.
  export TALLYKEEP__RAFT__HEARTBEAT_MS=1000 TALLYKEEP__RAFT__ELECTION_MIN_MS=4000 TALLYKEEP__RAFT__ELECTION_MAX_MS=4900
  env | grep ^TALLYKEEP__ >/etc/default/tallykeep
  tallykeep init --address 127.0.0.1 --nodes 2 >printed
  [ "$(unit ActiveState) $(unit UnitFileState)" = 'active enabled' ]
  eval "$(grep 'tallykeep join' printed) ${other[*]}"
  has_voters 2
  eventually has_a_backup
  forget_both_nodes
}

join_starts_the_unit() {
  tallykeep init --nodes 2 "${other[@]}" >printed
  eval "$(grep 'tallykeep join' printed)"
  [ "$(unit ActiveState) $(unit UnitFileState)" = 'active enabled' ]
  has_voters 2
  forget_both_nodes
  rm /etc/default/tallykeep
  unset "${!TALLYKEEP__@}"
}

# --- one node, with the example of the package ------------------------------------------------------------------------

the_log_is_in_the_journal() {
  export TALLYKEEP_ENDPOINT=http://127.0.0.1:7001
  cp /usr/share/doc/tallykeep/node.toml $configuration
  systemctl enable --quiet --now tallykeep
  eventually is_ready
  eventually journal_has 'INFO tallykeep::server: serving'
  ask /log -d '{"type":"test","action":"kept"}' >/dev/null
}

reload_needs_no_procps() {
  [ ! -e /bin/kill ]
  reload_keeps_the_process
}

a_killed_node_comes_back() {
  kill_the_node
  eventually has_the_entry
}

# systemd takes SIGHUP for a regular end. It ends a node that is reloaded before it has begun to handle signals.
a_node_that_ends_without_an_error_comes_back() {
  kill -TERM "$(unit MainPID)"
  eventually journal_has 'serving'
  eventually is_ready
}

an_upgrade_restarts_the_node() {
  dpkg -i /test/tallykeep.deb >/dev/null
  eventually journal_has 'serving'
  eventually has_the_entry
}

a_stop_is_graceful() {
  tallykeep backup /var/backups/tallykeep.tar >/dev/null 2>&1
  systemctl stop tallykeep
  [ "$(unit Result) $(unit ExecMainStatus) $(unit ActiveState)" = 'success 0 inactive' ]
  eventually journal_has 'stopping: transferring leadership'
}

a_mistake_in_the_configuration_is_visible() {
  sed -i 's/^data =/date =/' $configuration
  fails systemctl start tallykeep 2>/dev/null
  eventually journal_has 'date'
  fails systemctl is-active --quiet tallykeep
  systemctl stop tallykeep
  sed -i 's/^date =/data =/' $configuration
}

# With a /tmp of its own the node would start, and lose its data at each stop.
data_in_a_temporary_folder_is_refused() {
  sed -i 's|^data = .*|data = "/var/tmp/tallykeep"|' $configuration
  systemctl start tallykeep
  eventually journal_has 'the data in /var/tmp/tallykeep'
  systemctl stop tallykeep
}

a_backup_is_restored_to_another_folder() {
  install -d -o tallykeep -g tallykeep -m 0700 /srv/tallykeep
  sed -i 's|^data = .*|data = "/srv/tallykeep"|' $configuration
  chown tallykeep /var/backups/tallykeep.tar
  runuser -u tallykeep -- tallykeep restore /var/backups/tallykeep.tar --successor --config $configuration >/dev/null 2>&1
  systemctl start tallykeep
  eventually has_the_entry
}

the_node_starts_after_recover() {
  systemctl stop tallykeep
  runuser -u tallykeep -- tallykeep recover --config $configuration --unsafe-forget-others >/dev/null 2>&1
  systemctl start tallykeep
  eventually has_the_entry
  systemctl stop tallykeep
}

# --- three nodes with TLS and tokens: node 1 is the unit's, the others stand for other machines -----------------------

# The configuration of node $1, with its data in $2.
secured() {
  cat <<END
cluster = "prod"
id = $1
data = "$2"
nodes = [
  { id = 1, http = "one.example:7001", peer = "one.example:7101" },
  { id = 2, http = "127.0.0.1:7002", peer = "127.0.0.1:7102" },
  { id = 3, http = "127.0.0.1:7003", peer = "127.0.0.1:7103" },
]
raft = { heartbeat_ms = 1000, election_min_ms = 4000, election_max_ms = 4900 }
archive = { url = "file:///mnt/audit-logs" }
ledger.witnesses = [{ url = "http://127.0.0.1:1", key = "wit/w1+339a5652+BAMx3FI2U6JVe/td/V1XnrVB4nMzad3Oy3Oc6BS6+Tp6" }]
quotas = [{ binding = "RATE_LIMITER", objects_max = 1000 }]
tls.peers = { ca = "certs/ca.crt", certificate = "certs/node$1.crt", key = "certs/node$1.key" }
tls.clients = { certificate = "certs/node$1.crt", key = "certs/node$1.key" }
END
  cat auth.toml
}

install_certificates() { install -m 0640 -g tallykeep certs/{ca.crt,node1.crt,node1.key} /etc/tallykeep/certs; }
has_restarted_often() { [ "$(unit NRestarts)" -gt 6 ]; }

a_certificate_gets_another_name() {
  tallykeep certs init certs --cluster prod --node 1=old.example --node 2=127.0.0.1 --node 3=127.0.0.1 >/dev/null
  rm certs/node1.{crt,key}
  tallykeep certs issue certs --node 1=one.example >/dev/null
  tallykeep certs show certs/node1.crt | grep -F one.example >/dev/null
}

the_node_waits_for_its_clock_its_name_and_its_address() {
  install_certificates
  tallykeep tokens operator operator.token >auth.toml 2>/dev/null
  rm -r /var/lib/tallykeep
  secured 1 /var/lib/tallykeep >$configuration
  mkdir /mnt/audit-logs

  date --set '30 days ago' >/dev/null
  fails systemctl start tallykeep 2>/dev/null
  eventually journal_has 'the certificate for peers'
  date --set '30 days' >/dev/null
  eventually journal_has 'failed to lookup address'
  echo '10.0.0.1 one.example' >>/etc/hosts
  eventually journal_has 'Cannot assign requested address'
  eventually has_restarted_often
  ip address add 10.0.0.1/32 dev lo
  eventually journal_has 'serving'
}

the_cluster_forms() {
  for id in 2 3; do
    secured $id "/root/data$id" >"node$id.toml"
    systemd-run --quiet --unit "node$id" tallykeep serve --config "/root/node$id.toml"
  done
  export TALLYKEEP_ENDPOINT=https://one.example:7001 TALLYKEEP_CA=certs/ca.crt TALLYKEEP_TOKEN_FILE=operator.token
  curl_options=(--cacert certs/ca.crt --header "Authorization: Bearer $(cat operator.token)")
  eventually is_ready
  eventually tallykeep members transfer-leader 1
}

reload_takes_new_certificates() {
  tallykeep certs renew certs --id 1 >/dev/null
  install_certificates
  reload_keeps_the_process
  eventually journal_has 'new certificates are in use'
}

has_archived() { find /mnt/audit-logs -name '*.ndjson.gz' | grep .; }

the_archive_waits_for_its_mount() {
  echo "{\"id\":\"old\",\"timestamp\":$(date -d '3 days ago' +%s000),\"type\":\"test\",\"action\":\"old\"}" >old.ndjson
  eventually tallykeep import old.ndjson
  eventually journal_has 'is not archived yet'
  mount -t tmpfs -o uid=tallykeep,gid=tallykeep,mode=0700 shared /mnt/audit-logs
  eventually has_archived
}

prometheus() { curl --silent --show-error --fail "http://127.0.0.1:9090/api/v1/$1" "${@:2}"; }
finds() { prometheus query --data-urlencode "query=$1" | jq -e '.data.result != []'; }
all_rules_are_evaluated() {
  prometheus rules | jq -e --argjson count "$(grep -c -- '- alert:' rules.yml)" \
    '[.data.groups[].rules[] | select(.health == "ok")] | length == $count'
}

prometheus_evaluates_every_rule() {
  for file in /usr/share/doc/tallykeep/prometheus/*; do zcat -f "$file" >"$(basename "$file" .gz)"; done
  eventually tallykeep tokens create prometheus --scope metrics --to /root/tallykeep-token
  cp certs/ca.crt tallykeep-ca.crt
  sed -i -E -e 's/# ( *(scheme|tls_config|ca_file|authorization|credentials_file):)/\1/' -e 's|/etc/prometheus|/root|' \
    -e 's/127.0.0.1:7001/one.example:7001/' prometheus.yml
  systemd-run --quiet --unit prometheus prometheus --config.file /root/prometheus.yml --storage.tsdb.path /root/prometheus
  eventually ask /check -d '{"identifier":"u","config":{"requests":100,"windowMs":60000}}'
  eventually all_rules_are_evaluated
  eventually finds 'sum(up) == 3'
}

has_all_metrics() {
  local names
  names=$(prometheus label/__name__/values --get --data-urlencode 'match[]={instance="one.example:7001"}' | jq -r '.data[]')
  ! grep -oE '\b(tallykeep|process)_[a-z_]+' rules.yml | sort -u | grep -vxF "$names"
}

the_node_has_every_metric_of_the_rules() {
  eventually has_all_metrics
  eventually finds 'time() - process_start_time_seconds{instance="one.example:7001"} < 3600'
  eventually finds 'process_max_fds{instance="one.example:7001"} == 65536'
  # Those about speed may be right on this machine, and the witness does not exist.
  eventually finds 'absent(ALERTS{alertname!~".*Slow|.*Unstable|.*Errors|.*ExportsFail", finding!="witness_unavailable"})'
}

restarts_raise_their_alert() {
  for count in 1 2 3; do
    forget_journal
    kill_the_node
    eventually finds "changes(process_start_time_seconds{instance=\"one.example:7001\"}[30m]) >= $count"
  done
  eventually finds 'ALERTS{alertname="TallykeepUnstable", alertstate="firing", instance="one.example:7001"}'
}

# The node finds this while it runs, and then executes its program anew.
a_damaged_node_rebuilds_itself() {
  systemctl stop tallykeep
  for table in /var/lib/tallykeep/state/*/*.sst; do
    printf damage | dd of="$table" bs=1 seek=10 conv=notrunc status=none
  done
  systemctl start tallykeep
  eventually finds 'ALERTS{alertname="TallykeepIntegrity", alertstate="firing", finding="data_quarantined"}'
  eventually is_ready
  [ "$(unit NRestarts)" = 0 ]
}

a_lost_majority_raises_one_alert() {
  systemctl stop node2 node3
  fails ask /export 2>/dev/null
  eventually finds 'tallykeep_http_requests_total{endpoint="/export", status=~"5.."}'
  eventually finds 'tallykeep_health_finding{finding="not_ready", instance="one.example:7001"} == 1'
  eventually finds 'ALERTS{alertname="TallykeepQuorumLost", alertstate="firing"}'
  eventually finds 'absent(ALERTS{alertname=~".*NodeDown|.*Errors|.*ExportsFail|.*Critical"})'
}

purge_keeps_data_and_keys() {
  dpkg --purge tallykeep >/dev/null 2>&1
  fails systemctl is-active --quiet tallykeep
  [ -d /var/lib/tallykeep/log ]
  [ -f /etc/tallykeep/certs/node1.key ]
}

for check in \
  the_package_installs_and_starts_nothing \
  init_starts_the_unit \
  join_starts_the_unit \
  the_log_is_in_the_journal \
  reload_needs_no_procps \
  a_killed_node_comes_back \
  a_node_that_ends_without_an_error_comes_back \
  an_upgrade_restarts_the_node \
  a_stop_is_graceful \
  a_mistake_in_the_configuration_is_visible \
  data_in_a_temporary_folder_is_refused \
  a_backup_is_restored_to_another_folder \
  the_node_starts_after_recover \
  a_certificate_gets_another_name \
  the_node_waits_for_its_clock_its_name_and_its_address \
  the_cluster_forms \
  reload_takes_new_certificates \
  the_archive_waits_for_its_mount \
  prometheus_evaluates_every_rule \
  the_node_has_every_metric_of_the_rules \
  restarts_raise_their_alert \
  a_damaged_node_rebuilds_itself \
  a_lost_majority_raises_one_alert \
  purge_keeps_data_and_keys; do
  echo "$SECONDS s: ${check//_/ }"
  forget_journal
  $check
done
echo "all checks hold"

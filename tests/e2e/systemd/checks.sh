#!/bin/bash
#
# Runs as root in the virtual machine of tests/e2e/systemd/run.sh, and uses the package as docs/operations/install.md and
# package.md say.
# Each check depends on the state that the previous one left, so the first failure ends the run.

set -eEuo pipefail
exec >/dev/ttyS1 2>&1
trap 'echo "FAILED in line $LINENO: $BASH_COMMAND"' ERR
trap 'journalctl --no-pager --output=short-monotonic >/dev/ttyS2' EXIT
cd /root

timeout_s=120
configuration=/etc/tallykeep/node.toml
curl_options=()

eventually() {
  local deadline=$((SECONDS + timeout_s))
  until "$@" >/run/attempt 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "not within $timeout_s s: $*" && tail /run/attempt && return 1; }
    sleep 1
  done
}

fails() { ! "$@"; }
unit() { systemctl show --value --property "$1" tallykeep; }
request() { curl --silent --show-error --fail --max-time 30 "${curl_options[@]}" "$TALLYKEEP_ENDPOINT$1" "${@:2}"; }
is_ready() { request /readyz; }
has_the_entry() { request /query -d '{"action":"kept"}' | jq -e '.count == 1'; }

# Succeeds if the unit has logged the text $1 since the last call of mark_journal.
journal_has() { journalctl -u tallykeep --cursor "$cursor" | grep -F -- "$1" >/dev/null; }
mark_journal() {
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

# --- init and join: systemd runs one node, and a plain process simulates a second machine -----------------------------

the_package_installs_and_starts_nothing() {
  dpkg -i /test/tallykeep.deb >/dev/null
  [ "$(unit ActiveState)" = inactive ]
}

other=(--address 127.0.0.1 --http-port 7002 --peer-port 7102 --config /root/other/node.toml --data /root/other/data)
has_voters() { [ "$(tallykeep members list | grep -c ' yes ')" = "$1" ]; }
has_a_backup() { find /var/lib/tallykeep/backups -name '*.tar' | grep .; }

remove_both_nodes() {
  systemctl disable --quiet --now tallykeep
  kill -KILL "$(cat other/tallykeep.pid)"
  rm -r other /etc/tallykeep/{node.toml,ca.*,operator.token} /var/lib/tallykeep/*
  rm -f /etc/tallykeep/recovery.toml
}

init_command_starts_the_systemd_unit() {
  # Use long Raft timeouts, because the emulated machine is slow.
  export TALLYKEEP__RAFT__HEARTBEAT_MS=1000 TALLYKEEP__RAFT__ELECTION_MIN_MS=4000 TALLYKEEP__RAFT__ELECTION_MAX_MS=4900
  env | grep ^TALLYKEEP__ >/etc/default/tallykeep
  tallykeep init --address 127.0.0.1 --nodes 2 >printed
  [ "$(unit ActiveState) $(unit UnitFileState)" = 'active enabled' ]
  eval "$(grep 'tallykeep join' printed) ${other[*]}"
  has_voters 2
  eventually has_a_backup
  remove_both_nodes
}

join_command_starts_the_systemd_unit() {
  tallykeep init --nodes 2 "${other[@]}" >printed
  eval "$(grep 'tallykeep join' printed)"
  [ "$(unit ActiveState) $(unit UnitFileState)" = 'active enabled' ]
  has_voters 2
  remove_both_nodes
  rm /etc/default/tallykeep
  unset "${!TALLYKEEP__@}"
}

# --- one node, with the package's example configuration ---------------------------------------------------------------

node_logs_to_the_journal() {
  export TALLYKEEP_ENDPOINT=http://127.0.0.1:7001
  cp /usr/share/doc/tallykeep/node.toml $configuration
  systemctl enable --quiet --now tallykeep
  eventually is_ready
  eventually journal_has 'INFO tallykeep::server: serving'
  request /log -d '{"type":"test","action":"kept"}' >/dev/null
}

reload_works_without_the_kill_program() {
  [ ! -e /bin/kill ]
  reload_keeps_the_process
}

systemd_restarts_a_killed_node() {
  kill_the_node
  eventually has_the_entry
}

# systemd must restart the node even after a clean exit. This matters because a reload (SIGHUP) can kill a node that is
# still starting, and systemd treats death by SIGHUP as a clean exit.
systemd_restarts_a_node_after_a_clean_exit() {
  kill -TERM "$(unit MainPID)"
  eventually journal_has 'serving'
  eventually is_ready
}

an_upgrade_restarts_the_node() {
  dpkg -i /test/tallykeep.deb >/dev/null
  eventually journal_has 'serving'
  eventually has_the_entry
}

node_stops_gracefully() {
  tallykeep backup /var/backups/tallykeep.tar >/dev/null 2>&1
  systemctl stop tallykeep
  [ "$(unit Result) $(unit ExecMainStatus) $(unit ActiveState)" = 'success 0 inactive' ]
  eventually journal_has 'stopping: transferring leadership'
}

configuration_error_fails_the_unit_and_is_logged() {
  sed -i 's/^data =/date =/' $configuration
  fails systemctl start tallykeep 2>/dev/null
  eventually journal_has 'date'
  fails systemctl is-active --quiet tallykeep
  systemctl stop tallykeep
  sed -i 's/^date =/data =/' $configuration
}

# The node must fail to start with its data in /var/tmp. Data there would be unsafe, because systemd deletes a service's
# private /var/tmp when the service stops.
temporary_data_directory_is_rejected() {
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

node_starts_with_its_data_after_the_recover_command() {
  systemctl stop tallykeep
  runuser -u tallykeep -- tallykeep recover --config $configuration --unsafe-forget-others >/dev/null 2>&1
  systemctl start tallykeep
  eventually has_the_entry
  systemctl stop tallykeep
}

# --- three nodes with TLS and tokens: node 1 is the tallykeep unit, and the others simulate remote machines -----------

# Prints the configuration of node $1, with its data in $2.
print_secure_configuration() {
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

certificate_is_reissued_for_a_new_host_name() {
  tallykeep certs init certs --cluster prod --node 1=old.example --node 2=127.0.0.1 --node 3=127.0.0.1 >/dev/null
  rm certs/node1.{crt,key}
  tallykeep certs issue certs --node 1=one.example >/dev/null
  tallykeep certs show certs/node1.crt | grep -F one.example >/dev/null
}

unit_restarts_until_clock_dns_and_address_are_ready() {
  install_certificates
  tallykeep tokens operator operator.token >auth.toml 2>/dev/null
  rm -r /var/lib/tallykeep
  print_secure_configuration 1 /var/lib/tallykeep >$configuration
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
    print_secure_configuration $id "/root/data$id" >"node$id.toml"
    systemd-run --quiet --unit "node$id" tallykeep serve --config "/root/node$id.toml"
  done
  export TALLYKEEP_ENDPOINT=https://one.example:7001 TALLYKEEP_CA=certs/ca.crt TALLYKEEP_TOKEN_FILE=operator.token
  curl_options=(--cacert certs/ca.crt --header "Authorization: Bearer $(cat operator.token)")
  eventually is_ready
  eventually tallykeep members transfer-leader 1
}

reload_loads_new_certificates() {
  tallykeep certs renew certs --id 1 >/dev/null
  install_certificates
  reload_keeps_the_process
  eventually journal_has 'new certificates are in use'
}

has_archived() { find /mnt/audit-logs -name '*.ndjson.gz' | grep .; }

archiving_resumes_once_its_directory_is_mounted() {
  echo "{\"id\":\"old\",\"timestamp\":$(date -d '3 days ago' +%s000),\"type\":\"test\",\"action\":\"old\"}" >old.ndjson
  eventually tallykeep import old.ndjson
  eventually journal_has 'is not archived yet'
  mount -t tmpfs -o uid=tallykeep,gid=tallykeep,mode=0700 shared /mnt/audit-logs
  eventually has_archived
}

prometheus() { curl --silent --show-error --fail "http://127.0.0.1:9090/api/v1/$1" "${@:2}"; }
query_matches() { prometheus query --data-urlencode "query=$1" | jq -e '.data.result != []'; }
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
  eventually request /check -d '{"identifier":"u","config":{"requests":100,"windowMs":60000}}'
  eventually all_rules_are_evaluated
  eventually query_matches 'sum(up) == 3'
}

has_all_metrics() {
  local names
  names=$(prometheus label/__name__/values --get --data-urlencode 'match[]={instance="one.example:7001"}' | jq -r '.data[]')
  ! grep -oE '\b(tallykeep|process)_[a-z_]+' rules.yml | sort -u | grep -vxF "$names"
}

node_exports_every_metric_that_the_alert_rules_use() {
  eventually has_all_metrics
  eventually query_matches 'time() - process_start_time_seconds{instance="one.example:7001"} < 3600'
  eventually query_matches 'process_max_fds{instance="one.example:7001"} == 65536'
  # No alert may fire, with two exceptions: emulation can trigger performance alerts, and the configured witness server
  # is deliberately unreachable.
  eventually query_matches 'absent(ALERTS{alertname!~".*Slow|.*Unstable|.*Errors|.*ExportsFail", finding!="witness_unavailable"})'
}

repeated_restarts_raise_an_alert() {
  for count in 1 2 3; do
    mark_journal
    kill_the_node
    eventually query_matches "changes(process_start_time_seconds{instance=\"one.example:7001\"}[30m]) >= $count"
  done
  eventually query_matches 'ALERTS{alertname="TallykeepUnstable", alertstate="firing", instance="one.example:7001"}'
}

# A corrupt node restarts itself with exec, so systemd's restart counter must stay at 0.
corrupt_node_rebuilds_itself() {
  systemctl stop tallykeep
  for table in /var/lib/tallykeep/state/*/*.sst; do
    printf damage | dd of="$table" bs=1 seek=10 conv=notrunc status=none
  done
  systemctl start tallykeep
  eventually query_matches 'ALERTS{alertname="TallykeepIntegrity", alertstate="firing", finding="data_quarantined"}'
  eventually is_ready
  [ "$(unit NRestarts)" = 0 ]
}

a_lost_majority_raises_one_alert() {
  systemctl stop node2 node3
  fails request /export 2>/dev/null
  eventually query_matches 'tallykeep_http_requests_total{endpoint="/export", status=~"5.."}'
  eventually query_matches 'tallykeep_health_finding{finding="not_ready", instance="one.example:7001"} == 1'
  eventually query_matches 'ALERTS{alertname="TallykeepQuorumLost", alertstate="firing"}'
  eventually query_matches 'absent(ALERTS{alertname=~".*NodeDown|.*Errors|.*ExportsFail|.*Critical"})'
}

purging_the_package_keeps_data_and_tls_keys() {
  dpkg --purge tallykeep >/dev/null 2>&1
  fails systemctl is-active --quiet tallykeep
  [ -d /var/lib/tallykeep/log ]
  [ -f /etc/tallykeep/certs/node1.key ]
}

for check in \
  the_package_installs_and_starts_nothing \
  init_command_starts_the_systemd_unit \
  join_command_starts_the_systemd_unit \
  node_logs_to_the_journal \
  reload_works_without_the_kill_program \
  systemd_restarts_a_killed_node \
  systemd_restarts_a_node_after_a_clean_exit \
  an_upgrade_restarts_the_node \
  node_stops_gracefully \
  configuration_error_fails_the_unit_and_is_logged \
  temporary_data_directory_is_rejected \
  a_backup_is_restored_to_another_folder \
  node_starts_with_its_data_after_the_recover_command \
  certificate_is_reissued_for_a_new_host_name \
  unit_restarts_until_clock_dns_and_address_are_ready \
  the_cluster_forms \
  reload_loads_new_certificates \
  archiving_resumes_once_its_directory_is_mounted \
  prometheus_evaluates_every_rule \
  node_exports_every_metric_that_the_alert_rules_use \
  repeated_restarts_raise_an_alert \
  corrupt_node_rebuilds_itself \
  a_lost_majority_raises_one_alert \
  purging_the_package_keeps_data_and_tls_keys; do
  echo "$SECONDS s: ${check//_/ }"
  mark_journal
  $check
done
echo "all checks passed"

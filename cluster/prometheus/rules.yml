# Alerts. Each has a heading in docs/operations/alerts.md, to which `runbook_url` points; put the address of that page in front
# of it.
#
#   promtool check rules cluster/prometheus/rules.yml
#   promtool test rules cluster/prometheus/rules_test.yml
#
# critical: clients are refused, or will be soon. warning: look at it today.

groups:
  - name: tallykeep-cluster
    rules:
      - alert: TallykeepNodeDown
        expr: up{job="tallykeep"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus."
          runbook_url: docs/operations/alerts.md#tallykeepnodedown

      - alert: TallykeepQuorumLost
        expr: >-
          count by (job) (up{job="tallykeep"} == 0)
          >= count by (job) (up{job="tallykeep"}) / 2
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} nodes do not answer Prometheus: no majority is left."
          runbook_url: docs/operations/alerts.md#tallykeepquorumlost

      - alert: TallykeepNoLeader
        expr: max by (job) (tallykeep_raft_leader_id{job="tallykeep"}) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "There is no leader: checks and log entries get a 503."
          runbook_url: docs/operations/alerts.md#tallykeepnoleader

      - alert: TallykeepNotReady
        expr: tallykeep_ready{job="tallykeep"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} runs but cannot serve requests."
          runbook_url: docs/operations/alerts.md#tallykeepnotready

      - alert: TallykeepManyElections
        expr: >-
          max by (job) (max_over_time(tallykeep_raft_term{job="tallykeep"}[15m])
          - min_over_time(tallykeep_raft_term{job="tallykeep"}[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} elections in 15 minutes: the leader changes again and again."
          runbook_url: docs/operations/alerts.md#tallykeepmanyelections

      - alert: TallykeepFollowerBehind
        expr: max by (job, node) (tallykeep_raft_lag_entries{job="tallykeep"}) > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The log of node {{ $labels.node }} is {{ $value }} entries behind the leader's."
          runbook_url: docs/operations/alerts.md#tallykeepfollowerbehind

      - alert: TallykeepApplyBehind
        expr: >-
          tallykeep_raft_last_log_index{job="tallykeep"}
          - tallykeep_raft_applied_index{job="tallykeep"} > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} entries in its log that it has not applied."
          runbook_url: docs/operations/alerts.md#tallykeepapplybehind

      - alert: TallykeepPeerUnreachable
        # For a network failure; a node that is down has its own alert above.
        expr: >-
          tallykeep_peer_reachable{job="tallykeep"} == 0
          and on (job) (min by (job) (up{job="tallykeep"}) == 1)
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "All nodes run, but {{ $labels.instance }} has no answer from node {{ $labels.node }}."
          runbook_url: docs/operations/alerts.md#tallykeeppeerunreachable

      - alert: TallykeepClockOff
        expr: abs(tallykeep_clock_offset_seconds{job="tallykeep"}) > 5
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} is more than 5 s from the cluster's."
          runbook_url: docs/operations/alerts.md#tallykeepclockoff

      - alert: TallykeepDeletionWaits
        expr: max by (job) (tallykeep_clock_unconfirmed_seconds{job="tallykeep"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The cluster's clock has skipped {{ $value | humanizeDuration }}. Deletion waits until it is confirmed."
          runbook_url: docs/operations/alerts.md#tallykeepdeletionwaits

      - alert: TallykeepRestarts
        expr: changes(process_start_time_seconds{job="tallykeep"}[30m]) > 2
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has started {{ $value }} times in 30 minutes."
          runbook_url: docs/operations/alerts.md#tallykeeprestarts

      - alert: TallykeepUpgradeUnfinished
        expr: >-
          count by (job) (count by (job, version) (tallykeep_build_info{job="tallykeep"})) > 1
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: "Nodes have run {{ $value }} different versions for a day."
          runbook_url: docs/operations/alerts.md#tallykeepupgradeunfinished

  - name: tallykeep-requests
    rules:
      - alert: TallykeepErrors
        expr: >-
          sum by (job) (rate(tallykeep_http_requests_total{job="tallykeep", status=~"5.."}[5m]))
          / sum by (job) (rate(tallykeep_http_requests_total{job="tallykeep"}[5m])) > 0.01
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests get a 5xx."
          runbook_url: docs/operations/alerts.md#tallykeeperrors

      - alert: TallykeepExportsFail
        # Backups are among /admin. What breaks off after its head was sent is seen by the command alone.
        # A series begins with the first such answer, at 1, which `increase` does not count.
        expr: >-
          sum by (job, endpoint) (
          (tallykeep_http_requests_total{job="tallykeep", endpoint=~"/export|/admin", status=~"5.."}
          unless tallykeep_http_requests_total offset 15m)
          or increase(tallykeep_http_requests_total{job="tallykeep", endpoint=~"/export|/admin", status=~"5.."}[15m])
          ) > 0
        labels: { severity: warning }
        annotations:
          summary: "Requests for {{ $labels.endpoint }} got a 5xx."
          runbook_url: docs/operations/alerts.md#tallykeepexportsfail

      - alert: TallykeepChecksSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, le)
          (rate(tallykeep_http_request_seconds_bucket{job="tallykeep", endpoint="/check"}[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "One check in a hundred takes {{ $value | humanizeDuration }} or more."
          runbook_url: docs/operations/alerts.md#tallykeepchecksslow

      - alert: TallykeepProposalQueueFull
        # Beyond 16,384 requests or 64 MiB a node answers 503 `overloaded` (src/propose/bounds.rs).
        expr: >-
          tallykeep_proposal_queue_requests{job="tallykeep"} / 16384 > 0.5
          or tallykeep_proposal_queue_bytes{job="tallykeep"} / 67108864 > 0.5
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The proposal queue of {{ $labels.instance }} is {{ $value | humanizePercentage }} full."
          runbook_url: docs/operations/alerts.md#tallykeepproposalqueuefull

      - alert: TallykeepConnectionsRefused
        expr: increase(tallykeep_http_connections_refused_total{job="tallykeep"}[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses client connections: it has reached its maximum."
          runbook_url: docs/operations/alerts.md#tallykeepconnectionsrefused

      - alert: TallykeepAlarmsLate
        expr: max by (job) (tallykeep_alarm_overdue_seconds{job="tallykeep"}) > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Expired data is removed {{ $value | humanizeDuration }} late."
          runbook_url: docs/operations/alerts.md#tallykeepalarmslate

  - name: tallykeep-machine
    rules:
      - alert: TallykeepDiskReserveReached
        expr: >-
          tallykeep_disk_free_bytes{job="tallykeep"} < tallykeep_disk_reserve_bytes{job="tallykeep"}
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of disk left, less than its reserve."
          runbook_url: docs/operations/alerts.md#tallykeepdiskreservereached

      - alert: TallykeepDiskFillsUp
        expr: >-
          predict_linear(tallykeep_disk_free_bytes{job="tallykeep"}[6h], 86400)
          < tallykeep_disk_reserve_bytes{job="tallykeep"}
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "At this rate, the disk of {{ $labels.instance }} reaches its reserve within a day."
          runbook_url: docs/operations/alerts.md#tallykeepdiskfillsup

      - alert: TallykeepDiskFilling
        expr: >-
          tallykeep_disk_free_bytes{job="tallykeep"} < 0.2 * tallykeep_disk_size_bytes{job="tallykeep"}
          or
          predict_linear(tallykeep_disk_free_bytes{job="tallykeep"}[1d], 604800)
          < tallykeep_disk_reserve_bytes{job="tallykeep"}
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} fills up: less than a fifth is free, or its reserve is reached within a week."
          runbook_url: docs/operations/alerts.md#tallykeepdiskfilling

      - alert: TallykeepDataUntrusted
        expr: tallykeep_data_untrusted{job="tallykeep"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not serve, and cannot rebuild its {{ $labels.reason }} data."
          runbook_url: docs/operations/alerts.md#tallykeepdatauntrusted

      - alert: TallykeepDataSetAside
        expr: tallykeep_set_aside_copies{job="tallykeep"} > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has set {{ $labels.reason }} data aside."
          runbook_url: docs/operations/alerts.md#tallykeepdatasetaside

      - alert: TallykeepAuditDiffers
        expr: increase(tallykeep_audit_differences_total{job="tallykeep"}[1d]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has found an audit log that was changed."
          runbook_url: docs/operations/alerts.md#tallykeepauditdiffers

      # The least lag, because a node that is cut off does not see the cosignatures.
      - alert: TallykeepWitnessSilent
        expr: min by (job, witness) (tallykeep_witness_lag_seconds{job="tallykeep"}) > 300
        labels: { severity: warning }
        annotations:
          summary: "The witness {{ $labels.witness }} has not cosigned the ledger for five minutes."
          runbook_url: docs/operations/alerts.md#tallykeepwitnesssilent

      - alert: TallykeepWitnessRefuses
        expr: sum by (job, witness, outcome) (increase(tallykeep_witness_requests_total{job="tallykeep", outcome=~"refused|conflict"}[10m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "The witness {{ $labels.witness }} does not accept the ledger: {{ $labels.outcome }}."
          runbook_url: docs/operations/alerts.md#tallykeepwitnessrefuses

      - alert: TallykeepArchiveFails
        expr: increase(tallykeep_audit_archive_failures_total{job="tallykeep"}[30m]) > 10
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot archive the audit log, so it does not expire."
          runbook_url: docs/operations/alerts.md#tallykeeparchivefails

      # Without [backups], both gauges are 0.
      - alert: TallykeepBackupOld
        expr: tallykeep_backup_age_seconds{job="tallykeep"} > 2 * tallykeep_backup_interval_seconds
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has had no new backup for {{ $value | humanizeDuration }}."
          runbook_url: docs/operations/alerts.md#tallykeepbackupold

      - alert: TallykeepSettingsDiffer
        expr: tallykeep_settings_warnings{job="tallykeep"} > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The file of {{ $labels.instance }} differs from the cluster's settings, or expiry waits for a node's file."
          runbook_url: docs/operations/alerts.md#tallykeepsettingsdiffer

      - alert: TallykeepQuotaNear
        expr: >-
          max by (job, binding) (tallykeep_quota_crowded_objects{job="tallykeep"}) > 0
          or
          max by (job, binding) (tallykeep_objects{job="tallykeep"} / tallykeep_quota_objects) >= 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Objects of {{ $labels.binding }} use 80 % of a quota."
          runbook_url: docs/operations/alerts.md#tallykeepquotanear

      - alert: TallykeepQuotaReached
        expr: sum by (job, quota) (increase(tallykeep_quota_refusals_total{job="tallykeep"}[5m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "Changes are refused because a quota is used up ({{ $labels.quota }})."
          runbook_url: docs/operations/alerts.md#tallykeepquotareached

      - alert: TallykeepSyncSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(tallykeep_log_sync_seconds_bucket{job="tallykeep"}[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "One fsync in a hundred of {{ $labels.instance }} takes {{ $value | humanizeDuration }} or more."
          runbook_url: docs/operations/alerts.md#tallykeepsyncslow

      - alert: TallykeepWritesStopped
        expr: tallykeep_rocksdb_write_stopped{job="tallykeep"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "RocksDB of {{ $labels.instance }} refuses writes ({{ $labels.db }}): its disk does not keep up."
          runbook_url: docs/operations/alerts.md#tallykeepwritesstopped

      - alert: TallykeepDescriptorsRunOut
        expr: process_open_fds{job="tallykeep"} / process_max_fds{job="tallykeep"} > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors."
          runbook_url: docs/operations/alerts.md#tallykeepdescriptorsrunout

      - alert: TallykeepCertificateExpires
        expr: >-
          (tallykeep_certificate_expiry_timestamp_seconds{job="tallykeep"} - time()) / 86400 < 30
          and (tallykeep_certificate_expiry_timestamp_seconds{job="tallykeep"} - time()) / 86400 >= 7
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} for {{ $labels.listener }} ends in {{ $value | printf \"%.0f\" }} days."
          runbook_url: docs/operations/alerts.md#tallykeepcertificateexpires

      - alert: TallykeepCertificateExpiresSoon
        expr: (tallykeep_certificate_expiry_timestamp_seconds{job="tallykeep"} - time()) / 86400 < 7
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The certificate of {{ $labels.instance }} for {{ $labels.listener }} ends in {{ $value | printf \"%.1f\" }} days."
          runbook_url: docs/operations/alerts.md#tallykeepcertificateexpires

# Each alert of rules.yml where it has to come, and a healthy cluster, where none may.

rule_files: [rules.yml]

evaluation_interval: 15s

tests:
  - name: TallykeepNodeDown
    interval: 15s
    input_series:
      - { series: 'up{job="tallykeep", instance="a:7001"}', values: '0x20' }
      - { series: 'up{job="tallykeep", instance="b:7001"}', values: '1x20' }
      - { series: 'up{job="tallykeep", instance="c:7001"}', values: '1x20' }
    alert_rule_test:
      - alertname: TallykeepNodeDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: 'a:7001 does not answer Prometheus.'
              runbook_url: docs/operations/alerts.md#tallykeepnodedown

  - name: TallykeepQuorumLost
    interval: 15s
    input_series:
      - { series: 'up{job="tallykeep", instance="a:7001"}', values: '0x20' }
      - { series: 'up{job="tallykeep", instance="b:7001"}', values: '0x20' }
      - { series: 'up{job="tallykeep", instance="c:7001"}', values: '1x20' }
    alert_rule_test:
      - alertname: TallykeepQuorumLost
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep' }
            exp_annotations:
              summary: '2 nodes do not answer Prometheus: no majority is left.'
              runbook_url: docs/operations/alerts.md#tallykeepquorumlost

  - name: TallykeepDataUntrusted
    interval: 15s
    input_series:
      - { series: 'tallykeep_data_untrusted{job="tallykeep", instance="a:7001", reason="damaged"}', values: '0x4 1x20' }
      - { series: 'tallykeep_data_untrusted{job="tallykeep", instance="b:7001", reason="damaged"}', values: '0x4 1x2 0x18' }
    alert_rule_test:
      - alertname: TallykeepDataUntrusted
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', instance: 'a:7001', reason: 'damaged' }
            exp_annotations:
              summary: 'a:7001 does not serve, and cannot rebuild its damaged data.'
              runbook_url: docs/operations/alerts.md#tallykeepdatauntrusted

  - name: TallykeepDataSetAside
    interval: 15s
    input_series:
      - { series: 'tallykeep_set_aside_copies{job="tallykeep", instance="a:7001", reason="damaged"}', values: '0x4 1x20' }
      - { series: 'tallykeep_set_aside_copies{job="tallykeep", instance="b:7001", reason="damaged"}', values: '0x4 1x2 0x18' }
    alert_rule_test:
      - alertname: TallykeepDataSetAside
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001', reason: 'damaged' }
            exp_annotations:
              summary: 'a:7001 has set damaged data aside.'
              runbook_url: docs/operations/alerts.md#tallykeepdatasetaside

  - name: TallykeepAuditDiffers
    interval: 15s
    input_series:
      - { series: 'tallykeep_audit_differences_total{job="tallykeep", instance="a:7001"}', values: '0x4 1x20' }
      - { series: 'tallykeep_audit_differences_total{job="tallykeep", instance="b:7001"}', values: '0x24' }
    alert_rule_test:
      - alertname: TallykeepAuditDiffers
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: 'a:7001 has found an audit log that was changed.'
              runbook_url: docs/operations/alerts.md#tallykeepauditdiffers

  - name: TallykeepWitnessSilent
    interval: 1m
    input_series:
      - { series: 'tallykeep_witness_lag_seconds{job="tallykeep", instance="a:7001", witness="w1"}', values: '0+60x10' }
      - { series: 'tallykeep_witness_lag_seconds{job="tallykeep", instance="b:7001", witness="w1"}', values: '0+60x10' }
      - { series: 'tallykeep_witness_lag_seconds{job="tallykeep", instance="a:7001", witness="w2"}', values: '0+60x10' }
      - { series: 'tallykeep_witness_lag_seconds{job="tallykeep", instance="b:7001", witness="w2"}', values: '0x10' }
    alert_rule_test:
      - { alertname: TallykeepWitnessSilent, eval_time: 4m, exp_alerts: [] }
      - alertname: TallykeepWitnessSilent
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', witness: 'w1' }
            exp_annotations:
              summary: 'The witness w1 has not cosigned the ledger for five minutes.'
              runbook_url: docs/operations/alerts.md#tallykeepwitnesssilent

  - name: TallykeepWitnessRefuses
    interval: 1m
    input_series:
      - { series: 'tallykeep_witness_requests_total{job="tallykeep", instance="a:7001", witness="w1", outcome="conflict"}', values: '1+2x10' }
      - { series: 'tallykeep_witness_requests_total{job="tallykeep", instance="a:7001", witness="w2", outcome="refused"}', values: '1+2x10' }
      - { series: 'tallykeep_witness_requests_total{job="tallykeep", instance="a:7001", witness="w3", outcome="silent"}', values: '1+2x10' }
      - { series: 'tallykeep_witness_requests_total{job="tallykeep", instance="a:7001", witness="w3", outcome="cosigned"}', values: '1+2x10' }
    alert_rule_test:
      - alertname: TallykeepWitnessRefuses
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', witness: 'w1', outcome: 'conflict' }
            exp_annotations:
              summary: 'The witness w1 does not accept the ledger: conflict.'
              runbook_url: docs/operations/alerts.md#tallykeepwitnessrefuses
          - exp_labels: { severity: 'critical', job: 'tallykeep', witness: 'w2', outcome: 'refused' }
            exp_annotations:
              summary: 'The witness w2 does not accept the ledger: refused.'
              runbook_url: docs/operations/alerts.md#tallykeepwitnessrefuses

  - name: TallykeepArchiveFails
    interval: 1m
    input_series:
      - { series: 'tallykeep_audit_archive_failures_total{job="tallykeep", instance="a:7001"}', values: '0+6x120' }
      - { series: 'tallykeep_audit_archive_failures_total{job="tallykeep", instance="b:7001"}', values: '0x60 1x60' }
    alert_rule_test:
      - alertname: TallykeepArchiveFails
        eval_time: 100m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: 'a:7001 cannot archive the audit log, so it does not expire.'
              runbook_url: docs/operations/alerts.md#tallykeeparchivefails

  - name: TallykeepBackupOld
    interval: 1m
    input_series:
      - { series: 'tallykeep_backup_age_seconds{job="tallykeep", instance="a:7001"}', values: '0+60x180' }
      - { series: 'tallykeep_backup_interval_seconds{job="tallykeep", instance="a:7001"}', values: '3600x180' }
      # This node has no [backups].
      - { series: 'tallykeep_backup_age_seconds{job="tallykeep", instance="b:7001"}', values: '0x180' }
      - { series: 'tallykeep_backup_interval_seconds{job="tallykeep", instance="b:7001"}', values: '0x180' }
    alert_rule_test:
      - { alertname: TallykeepBackupOld, eval_time: 130m, exp_alerts: [] }
      - alertname: TallykeepBackupOld
        eval_time: 150m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: 'a:7001 has had no new backup for 2h 30m 0s.'
              runbook_url: docs/operations/alerts.md#tallykeepbackupold

  - name: TallykeepNoLeader
    interval: 15s
    input_series:
      - { series: 'tallykeep_raft_leader_id{job="tallykeep", instance="a:7001"}', values: '0x20' }
      - { series: 'tallykeep_raft_leader_id{job="tallykeep", instance="b:7001"}', values: '0x20' }
    alert_rule_test:
      - alertname: TallykeepNoLeader
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep' }
            exp_annotations:
              summary: 'There is no leader: checks and log entries get a 503.'
              runbook_url: docs/operations/alerts.md#tallykeepnoleader

  - name: TallykeepNotReady
    interval: 15s
    input_series:
      - { series: 'tallykeep_ready{job="tallykeep", instance="a:7001"}', values: '0x40' }
    alert_rule_test:
      - alertname: TallykeepNotReady
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: 'a:7001 runs but cannot serve requests.'
              runbook_url: docs/operations/alerts.md#tallykeepnotready

  - name: TallykeepManyElections
    interval: 15s
    input_series:
      - { series: 'tallykeep_raft_term{job="tallykeep", instance="a:7001"}', values: '3x30 13x60' }
    alert_rule_test:
      - alertname: TallykeepManyElections
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep' }
            exp_annotations:
              summary: '10 elections in 15 minutes: the leader changes again and again.'
              runbook_url: docs/operations/alerts.md#tallykeepmanyelections

  - name: TallykeepFollowerBehind
    interval: 15s
    input_series:
      - { series: 'tallykeep_raft_lag_entries{job="tallykeep", instance="a:7001", node="3"}', values: '20000x60' }
    alert_rule_test:
      - alertname: TallykeepFollowerBehind
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', node: '3' }
            exp_annotations:
              summary: 'The log of node 3 is 20000 entries behind the leader''s.'
              runbook_url: docs/operations/alerts.md#tallykeepfollowerbehind

  - name: TallykeepApplyBehind
    interval: 15s
    input_series:
      - { series: 'tallykeep_raft_last_log_index{job="tallykeep", instance="a:7001"}', values: '90000x60' }
      - { series: 'tallykeep_raft_applied_index{job="tallykeep", instance="a:7001"}', values: '70000x60' }
    alert_rule_test:
      - alertname: TallykeepApplyBehind
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: 'a:7001 has 20000 entries in its log that it has not applied.'
              runbook_url: docs/operations/alerts.md#tallykeepapplybehind

  - name: TallykeepPeerUnreachable
    interval: 15s
    input_series:
      - { series: 'up{job="tallykeep", instance="a:7001"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="b:7001"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="c:7001"}', values: '1x40' }
      - { series: 'tallykeep_peer_reachable{job="tallykeep", instance="a:7001", node="2"}', values: '0x40' }
    alert_rule_test:
      - alertname: TallykeepPeerUnreachable
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001', node: '2' }
            exp_annotations:
              summary: 'All nodes run, but a:7001 has no answer from node 2.'
              runbook_url: docs/operations/alerts.md#tallykeeppeerunreachable

  - name: TallykeepClockOff
    interval: 15s
    input_series:
      - { series: 'tallykeep_clock_offset_seconds{job="tallykeep", instance="a:7001"}', values: '-3600x40' }
    alert_rule_test:
      - alertname: TallykeepClockOff
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: 'The clock of a:7001 is more than 5 s from the cluster''s.'
              runbook_url: docs/operations/alerts.md#tallykeepclockoff

  - name: TallykeepDeletionWaits
    interval: 15s
    input_series:
      - { series: 'tallykeep_clock_unconfirmed_seconds{job="tallykeep", instance="a:7001"}', values: '86400x40' }
      - { series: 'tallykeep_clock_unconfirmed_seconds{job="tallykeep", instance="b:7001"}', values: '86400x40' }
    alert_rule_test:
      - alertname: TallykeepDeletionWaits
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep' }
            exp_annotations:
              summary: 'The cluster''s clock has skipped 1d 0h 0m 0s. Deletion waits until it is confirmed.'
              runbook_url: docs/operations/alerts.md#tallykeepdeletionwaits

  - name: TallykeepRestarts
    interval: 15s
    input_series:
      - { series: 'process_start_time_seconds{job="tallykeep", instance="a:7001"}', values: '100x20 200x20 300x20 400x60' }
    alert_rule_test:
      - alertname: TallykeepRestarts
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: 'a:7001 has started 3 times in 30 minutes.'
              runbook_url: docs/operations/alerts.md#tallykeeprestarts

  - name: TallykeepUpgradeUnfinished
    interval: 15s
    input_series:
      - { series: 'tallykeep_build_info{job="tallykeep", instance="a:7001", version="0.1.0"}', values: '1x7000' }
      - { series: 'tallykeep_build_info{job="tallykeep", instance="b:7001", version="0.2.0"}', values: '1x7000' }
    alert_rule_test:
      - alertname: TallykeepUpgradeUnfinished
        eval_time: 26h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep' }
            exp_annotations:
              summary: 'Nodes have run 2 different versions for a day.'
              runbook_url: docs/operations/alerts.md#tallykeepupgradeunfinished

  - name: TallykeepErrors
    interval: 15s
    input_series:
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a:7001", status="200", endpoint="/check"}', values: '0+96x60' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a:7001", status="503", endpoint="/check"}', values: '0+4x60' }
    alert_rule_test:
      - alertname: TallykeepErrors
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep' }
            exp_annotations:
              summary: '4% of requests get a 5xx.'
              runbook_url: docs/operations/alerts.md#tallykeeperrors

  - name: TallykeepExportsFail
    interval: 15s
    input_series:
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a:7001", status="503", endpoint="/admin"}', values: '_x8 1x100 2x60' }
    alert_rule_test:
      - { alertname: TallykeepExportsFail, eval_time: 20m, exp_alerts: [] }
      - alertname: TallykeepExportsFail
        eval_time: 30m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', endpoint: '/admin' }
            exp_annotations:
              summary: 'Requests for /admin got a 5xx.'
              runbook_url: docs/operations/alerts.md#tallykeepexportsfail
      # The first failure, with which the series begins.
      - alertname: TallykeepExportsFail
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', endpoint: '/admin' }
            exp_annotations:
              summary: 'Requests for /admin got a 5xx.'
              runbook_url: docs/operations/alerts.md#tallykeepexportsfail

  - name: TallykeepChecksSlow
    interval: 15s
    input_series:
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="a:7001", endpoint="/check", le="0.25"}', values: '0+90x90' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="a:7001", endpoint="/check", le="0.5"}', values: '0+100x90' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="a:7001", endpoint="/check", le="+Inf"}', values: '0+100x90' }
    alert_rule_test:
      - alertname: TallykeepChecksSlow
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep' }
            exp_annotations:
              summary: 'One check in a hundred takes 475ms or more.'
              runbook_url: docs/operations/alerts.md#tallykeepchecksslow

  - name: TallykeepProposalQueueFull
    interval: 15s
    input_series:
      - { series: 'tallykeep_proposal_queue_requests{job="tallykeep", instance="a:7001"}', values: '12288x20' }
      - { series: 'tallykeep_proposal_queue_bytes{job="tallykeep", instance="a:7001"}', values: '1000x20' }
    alert_rule_test:
      - alertname: TallykeepProposalQueueFull
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: 'The proposal queue of a:7001 is 75% full.'
              runbook_url: docs/operations/alerts.md#tallykeepproposalqueuefull

  - name: TallykeepConnectionsRefused
    interval: 15s
    input_series:
      - { series: 'tallykeep_http_connections_refused_total{job="tallykeep", instance="a:7001"}', values: '0+1x40' }
    alert_rule_test:
      - alertname: TallykeepConnectionsRefused
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: 'a:7001 refuses client connections: it has reached its maximum.'
              runbook_url: docs/operations/alerts.md#tallykeepconnectionsrefused

  - name: TallykeepAlarmsLate
    interval: 15s
    input_series:
      - { series: 'tallykeep_alarm_overdue_seconds{job="tallykeep", instance="a:7001"}', values: '90x60' }
    alert_rule_test:
      - alertname: TallykeepAlarmsLate
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep' }
            exp_annotations:
              summary: 'Expired data is removed 1m 30s late.'
              runbook_url: docs/operations/alerts.md#tallykeepalarmslate

  - name: TallykeepDiskReserveReached
    interval: 15s
    input_series:
      - { series: 'tallykeep_disk_free_bytes{job="tallykeep", instance="a:7001"}', values: '536870912x20' }
      - { series: 'tallykeep_disk_reserve_bytes{job="tallykeep", instance="a:7001"}', values: '1073741824x20' }
    alert_rule_test:
      - alertname: TallykeepDiskReserveReached
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: 'a:7001 has 512MiB of disk left, less than its reserve.'
              runbook_url: docs/operations/alerts.md#tallykeepdiskreservereached

  - name: TallykeepDiskFillsUp
    interval: 15s
    input_series:
      - { series: 'tallykeep_disk_free_bytes{job="tallykeep", instance="a:7001"}', values: '30000000000-50000000x600' }
      - { series: 'tallykeep_disk_reserve_bytes{job="tallykeep", instance="a:7001"}', values: '1073741824x600' }
    alert_rule_test:
      - alertname: TallykeepDiskFillsUp
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: 'At this rate, the disk of a:7001 reaches its reserve within a day.'
              runbook_url: docs/operations/alerts.md#tallykeepdiskfillsup

  - name: TallykeepDiskFilling
    interval: 1m
    input_series:
      # Less than a fifth is left of the first, and the second is full in about five days.
      - { series: 'tallykeep_disk_free_bytes{job="tallykeep", instance="a:7001"}', values: '190000000000x180' }
      - { series: 'tallykeep_disk_size_bytes{job="tallykeep", instance="a:7001"}', values: '1000000000000x180' }
      - { series: 'tallykeep_disk_reserve_bytes{job="tallykeep", instance="a:7001"}', values: '1073741824x180' }
      - { series: 'tallykeep_disk_free_bytes{job="tallykeep", instance="b:7001"}', values: '700000000000-100000000x180' }
      - { series: 'tallykeep_disk_size_bytes{job="tallykeep", instance="b:7001"}', values: '1000000000000x180' }
      - { series: 'tallykeep_disk_reserve_bytes{job="tallykeep", instance="b:7001"}', values: '1073741824x180' }
    alert_rule_test:
      - alertname: TallykeepDiskFilling
        eval_time: 3h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: 'The disk of a:7001 fills up: less than a fifth is free, or its reserve is reached within a week.'
              runbook_url: docs/operations/alerts.md#tallykeepdiskfilling
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'b:7001' }
            exp_annotations:
              summary: 'The disk of b:7001 fills up: less than a fifth is free, or its reserve is reached within a week.'
              runbook_url: docs/operations/alerts.md#tallykeepdiskfilling

  - name: TallykeepSettingsDiffer
    interval: 1m
    input_series:
      # The second one's file is edited in time.
      - { series: 'tallykeep_settings_warnings{job="tallykeep", instance="a:7001"}', values: '1x40' }
      - { series: 'tallykeep_settings_warnings{job="tallykeep", instance="b:7001"}', values: '1x20 0x20' }
    alert_rule_test:
      - alertname: TallykeepSettingsDiffer
        eval_time: 35m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: "The file of a:7001 differs from the cluster's settings, or expiry waits for a node's file."
              runbook_url: docs/operations/alerts.md#tallykeepsettingsdiffer

  - name: TallykeepQuotaNear
    interval: 15s
    input_series:
      - { series: 'tallykeep_quota_crowded_objects{job="tallykeep", instance="a:7001", binding="AUDIT_LOGGER"}', values: '1x40' }
      - { series: 'tallykeep_quota_crowded_objects{job="tallykeep", instance="a:7001", binding="RATE_LIMITER"}', values: '0x40' }
      - { series: 'tallykeep_objects{job="tallykeep", instance="a:7001", binding="RATE_LIMITER"}', values: '8x40' }
      - { series: 'tallykeep_quota_objects{job="tallykeep", instance="a:7001", binding="RATE_LIMITER"}', values: '10x40' }
      - { series: 'tallykeep_objects{job="tallykeep", instance="a:7001", binding="OTHER"}', values: '7x40' }
      - { series: 'tallykeep_quota_objects{job="tallykeep", instance="a:7001", binding="OTHER"}', values: '10x40' }
    alert_rule_test:
      - alertname: TallykeepQuotaNear
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', binding: 'AUDIT_LOGGER' }
            exp_annotations:
              summary: 'Objects of AUDIT_LOGGER use 80 % of a quota.'
              runbook_url: docs/operations/alerts.md#tallykeepquotanear
          - exp_labels: { severity: 'warning', job: 'tallykeep', binding: 'RATE_LIMITER' }
            exp_annotations:
              summary: 'Objects of RATE_LIMITER use 80 % of a quota.'
              runbook_url: docs/operations/alerts.md#tallykeepquotanear

  - name: TallykeepQuotaReached
    interval: 15s
    input_series:
      - { series: 'tallykeep_quota_refusals_total{job="tallykeep", instance="a:7001", quota="object_bytes"}', values: '0x10 1+1x10' }
    alert_rule_test:
      - alertname: TallykeepQuotaReached
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', quota: 'object_bytes' }
            exp_annotations:
              summary: 'Changes are refused because a quota is used up (object_bytes).'
              runbook_url: docs/operations/alerts.md#tallykeepquotareached

  - name: TallykeepSyncSlow
    interval: 15s
    input_series:
      - { series: 'tallykeep_log_sync_seconds_bucket{job="tallykeep", instance="a:7001", le="0.1"}', values: '0+90x90' }
      - { series: 'tallykeep_log_sync_seconds_bucket{job="tallykeep", instance="a:7001", le="0.25"}', values: '0+100x90' }
      - { series: 'tallykeep_log_sync_seconds_bucket{job="tallykeep", instance="a:7001", le="+Inf"}', values: '0+100x90' }
    alert_rule_test:
      - alertname: TallykeepSyncSlow
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: 'One fsync in a hundred of a:7001 takes 235ms or more.'
              runbook_url: docs/operations/alerts.md#tallykeepsyncslow

  - name: TallykeepWritesStopped
    interval: 15s
    input_series:
      - { series: 'tallykeep_rocksdb_write_stopped{job="tallykeep", instance="a:7001", db="state"}', values: '1x20' }
    alert_rule_test:
      - alertname: TallykeepWritesStopped
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', instance: 'a:7001', db: 'state' }
            exp_annotations:
              summary: 'RocksDB of a:7001 refuses writes (state): its disk does not keep up.'
              runbook_url: docs/operations/alerts.md#tallykeepwritesstopped

  - name: TallykeepDescriptorsRunOut
    interval: 15s
    input_series:
      - { series: 'process_open_fds{job="tallykeep", instance="a:7001"}', values: '900x60' }
      - { series: 'process_max_fds{job="tallykeep", instance="a:7001"}', values: '1000x60' }
    alert_rule_test:
      - alertname: TallykeepDescriptorsRunOut
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: 'a:7001 uses 90% of its file descriptors.'
              runbook_url: docs/operations/alerts.md#tallykeepdescriptorsrunout

  - name: TallykeepCertificateExpires
    interval: 15s
    input_series:
      - { series: 'tallykeep_certificate_expiry_timestamp_seconds{job="tallykeep", instance="a:7001", listener="peers"}', values: '1735200x600' }
    alert_rule_test:
      - alertname: TallykeepCertificateExpires
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001', listener: 'peers' }
            exp_annotations:
              summary: 'The certificate of a:7001 for peers ends in 20 days.'
              runbook_url: docs/operations/alerts.md#tallykeepcertificateexpires

  - name: TallykeepCertificateExpiresSoon
    interval: 15s
    input_series:
      - { series: 'tallykeep_certificate_expiry_timestamp_seconds{job="tallykeep", instance="a:7001", listener="clients"}', values: '259800x600' }
    alert_rule_test:
      - alertname: TallykeepCertificateExpiresSoon
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', instance: 'a:7001', listener: 'clients' }
            exp_annotations:
              summary: 'The certificate of a:7001 for clients ends in 3.0 days.'
              runbook_url: docs/operations/alerts.md#tallykeepcertificateexpires

  - name: a healthy cluster
    interval: 15s
    input_series:
      - { series: 'up{job="tallykeep", instance="a:7001"}', values: '1x480' }
      - { series: 'tallykeep_raft_leader_id{job="tallykeep", instance="a:7001"}', values: '1x480' }
      - { series: 'tallykeep_ready{job="tallykeep", instance="a:7001"}', values: '1x480' }
      - { series: 'tallykeep_raft_term{job="tallykeep", instance="a:7001"}', values: '7x240 8x240' }
      - { series: 'tallykeep_raft_last_log_index{job="tallykeep", instance="a:7001"}', values: '1000+500x480' }
      - { series: 'tallykeep_raft_applied_index{job="tallykeep", instance="a:7001"}', values: '990+500x480' }
      - { series: 'tallykeep_clock_offset_seconds{job="tallykeep", instance="a:7001"}', values: '0.2x480' }
      - { series: 'tallykeep_clock_unconfirmed_seconds{job="tallykeep", instance="a:7001"}', values: '0x480' }
      - { series: 'process_start_time_seconds{job="tallykeep", instance="a:7001"}', values: '100x480' }
      - { series: 'tallykeep_build_info{job="tallykeep", instance="a:7001", version="0.1.0"}', values: '1x480' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a:7001", status="200", endpoint="/check"}', values: '0+1000x480' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a:7001", status="429", endpoint="/check"}', values: '0+500x480' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a:7001", status="503", endpoint="/check"}', values: '0+1x480' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a:7001", status="200", endpoint="/admin"}', values: '0+1x480' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="a:7001", endpoint="/check", le="0.01"}', values: '0+1499x480' }
      - { series: 'tallykeep_log_sync_seconds_bucket{job="tallykeep", instance="a:7001", le="0.01"}', values: '0+1499x480' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="a:7001", endpoint="/check", le="0.025"}', values: '0+1500x480' }
      - { series: 'tallykeep_log_sync_seconds_bucket{job="tallykeep", instance="a:7001", le="0.025"}', values: '0+1500x480' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="a:7001", endpoint="/check", le="+Inf"}', values: '0+1500x480' }
      - { series: 'tallykeep_log_sync_seconds_bucket{job="tallykeep", instance="a:7001", le="+Inf"}', values: '0+1500x480' }
      - { series: 'tallykeep_proposal_queue_requests{job="tallykeep", instance="a:7001"}', values: '300x480' }
      - { series: 'tallykeep_proposal_queue_bytes{job="tallykeep", instance="a:7001"}', values: '90000x480' }
      - { series: 'tallykeep_http_connections_refused_total{job="tallykeep", instance="a:7001"}', values: '4x480' }
      - { series: 'tallykeep_alarm_overdue_seconds{job="tallykeep", instance="a:7001"}', values: '0.4x480' }
      - { series: 'tallykeep_disk_free_bytes{job="tallykeep", instance="a:7001"}', values: '90000000000-1000000x480' }
      - { series: 'tallykeep_disk_size_bytes{job="tallykeep", instance="a:7001"}', values: '200000000000x480' }
      - { series: 'tallykeep_disk_reserve_bytes{job="tallykeep", instance="a:7001"}', values: '1073741824x480' }
      - { series: 'tallykeep_rocksdb_write_stopped{job="tallykeep", instance="a:7001", db="state"}', values: '0x480' }
      - { series: 'process_open_fds{job="tallykeep", instance="a:7001"}', values: '300x480' }
      - { series: 'process_max_fds{job="tallykeep", instance="a:7001"}', values: '65536x480' }
      - { series: 'tallykeep_certificate_expiry_timestamp_seconds{job="tallykeep", instance="a:7001", listener="peers"}', values: '31536000x480' }
      - { series: 'tallykeep_peer_reachable{job="tallykeep", instance="a:7001", node="2"}', values: '1x480' }
      - { series: 'up{job="tallykeep", instance="b:7001"}', values: '1x480' }
      - { series: 'tallykeep_raft_leader_id{job="tallykeep", instance="b:7001"}', values: '1x480' }
      - { series: 'tallykeep_ready{job="tallykeep", instance="b:7001"}', values: '1x480' }
      - { series: 'tallykeep_raft_term{job="tallykeep", instance="b:7001"}', values: '7x240 8x240' }
      - { series: 'tallykeep_raft_last_log_index{job="tallykeep", instance="b:7001"}', values: '1000+500x480' }
      - { series: 'tallykeep_raft_applied_index{job="tallykeep", instance="b:7001"}', values: '990+500x480' }
      - { series: 'tallykeep_clock_offset_seconds{job="tallykeep", instance="b:7001"}', values: '0.2x480' }
      - { series: 'tallykeep_clock_unconfirmed_seconds{job="tallykeep", instance="b:7001"}', values: '0x480' }
      - { series: 'process_start_time_seconds{job="tallykeep", instance="b:7001"}', values: '100x480' }
      - { series: 'tallykeep_build_info{job="tallykeep", instance="b:7001", version="0.1.0"}', values: '1x480' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="b:7001", status="200", endpoint="/check"}', values: '0+1000x480' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="b:7001", status="429", endpoint="/check"}', values: '0+500x480' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="b:7001", status="503", endpoint="/check"}', values: '0+1x480' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="b:7001", status="200", endpoint="/admin"}', values: '0+1x480' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="b:7001", endpoint="/check", le="0.01"}', values: '0+1499x480' }
      - { series: 'tallykeep_log_sync_seconds_bucket{job="tallykeep", instance="b:7001", le="0.01"}', values: '0+1499x480' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="b:7001", endpoint="/check", le="0.025"}', values: '0+1500x480' }
      - { series: 'tallykeep_log_sync_seconds_bucket{job="tallykeep", instance="b:7001", le="0.025"}', values: '0+1500x480' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="b:7001", endpoint="/check", le="+Inf"}', values: '0+1500x480' }
      - { series: 'tallykeep_log_sync_seconds_bucket{job="tallykeep", instance="b:7001", le="+Inf"}', values: '0+1500x480' }
      - { series: 'tallykeep_proposal_queue_requests{job="tallykeep", instance="b:7001"}', values: '300x480' }
      - { series: 'tallykeep_proposal_queue_bytes{job="tallykeep", instance="b:7001"}', values: '90000x480' }
      - { series: 'tallykeep_http_connections_refused_total{job="tallykeep", instance="b:7001"}', values: '4x480' }
      - { series: 'tallykeep_alarm_overdue_seconds{job="tallykeep", instance="b:7001"}', values: '0.4x480' }
      - { series: 'tallykeep_quota_crowded_objects{job="tallykeep", instance="b:7001", binding="AUDIT_LOGGER"}', values: '0x480' }
      - { series: 'tallykeep_quota_refusals_total{job="tallykeep", instance="b:7001", quota="objects"}', values: '4x480' }
      - { series: 'tallykeep_disk_free_bytes{job="tallykeep", instance="b:7001"}', values: '90000000000-1000000x480' }
      - { series: 'tallykeep_disk_size_bytes{job="tallykeep", instance="b:7001"}', values: '200000000000x480' }
      - { series: 'tallykeep_disk_reserve_bytes{job="tallykeep", instance="b:7001"}', values: '1073741824x480' }
      - { series: 'tallykeep_rocksdb_write_stopped{job="tallykeep", instance="b:7001", db="state"}', values: '0x480' }
      - { series: 'process_open_fds{job="tallykeep", instance="b:7001"}', values: '300x480' }
      - { series: 'process_max_fds{job="tallykeep", instance="b:7001"}', values: '65536x480' }
      - { series: 'tallykeep_certificate_expiry_timestamp_seconds{job="tallykeep", instance="b:7001", listener="peers"}', values: '31536000x480' }
      - { series: 'tallykeep_raft_lag_entries{job="tallykeep", instance="a:7001", node="2"}', values: '20x480' }
      - { series: 'tallykeep_peer_reachable{job="tallykeep", instance="b:7001", node="3"}', values: '1x480' }
      - { series: 'up{job="tallykeep", instance="c:7001"}', values: '1x480' }
      - { series: 'tallykeep_raft_leader_id{job="tallykeep", instance="c:7001"}', values: '1x480' }
      - { series: 'tallykeep_ready{job="tallykeep", instance="c:7001"}', values: '1x480' }
      - { series: 'tallykeep_raft_term{job="tallykeep", instance="c:7001"}', values: '7x240 8x240' }
      - { series: 'tallykeep_raft_last_log_index{job="tallykeep", instance="c:7001"}', values: '1000+500x480' }
      - { series: 'tallykeep_raft_applied_index{job="tallykeep", instance="c:7001"}', values: '990+500x480' }
      - { series: 'tallykeep_clock_offset_seconds{job="tallykeep", instance="c:7001"}', values: '0.2x480' }
      - { series: 'tallykeep_clock_unconfirmed_seconds{job="tallykeep", instance="c:7001"}', values: '0x480' }
      - { series: 'process_start_time_seconds{job="tallykeep", instance="c:7001"}', values: '100x480' }
      - { series: 'tallykeep_build_info{job="tallykeep", instance="c:7001", version="0.1.0"}', values: '1x480' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="c:7001", status="200", endpoint="/check"}', values: '0+1000x480' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="c:7001", status="429", endpoint="/check"}', values: '0+500x480' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="c:7001", status="503", endpoint="/check"}', values: '0+1x480' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="c:7001", status="200", endpoint="/admin"}', values: '0+1x480' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="c:7001", endpoint="/check", le="0.01"}', values: '0+1499x480' }
      - { series: 'tallykeep_log_sync_seconds_bucket{job="tallykeep", instance="c:7001", le="0.01"}', values: '0+1499x480' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="c:7001", endpoint="/check", le="0.025"}', values: '0+1500x480' }
      - { series: 'tallykeep_log_sync_seconds_bucket{job="tallykeep", instance="c:7001", le="0.025"}', values: '0+1500x480' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="c:7001", endpoint="/check", le="+Inf"}', values: '0+1500x480' }
      - { series: 'tallykeep_log_sync_seconds_bucket{job="tallykeep", instance="c:7001", le="+Inf"}', values: '0+1500x480' }
      - { series: 'tallykeep_proposal_queue_requests{job="tallykeep", instance="c:7001"}', values: '300x480' }
      - { series: 'tallykeep_proposal_queue_bytes{job="tallykeep", instance="c:7001"}', values: '90000x480' }
      - { series: 'tallykeep_http_connections_refused_total{job="tallykeep", instance="c:7001"}', values: '4x480' }
      - { series: 'tallykeep_alarm_overdue_seconds{job="tallykeep", instance="c:7001"}', values: '0.4x480' }
      - { series: 'tallykeep_disk_free_bytes{job="tallykeep", instance="c:7001"}', values: '90000000000-1000000x480' }
      - { series: 'tallykeep_disk_size_bytes{job="tallykeep", instance="c:7001"}', values: '200000000000x480' }
      - { series: 'tallykeep_disk_reserve_bytes{job="tallykeep", instance="c:7001"}', values: '1073741824x480' }
      - { series: 'tallykeep_rocksdb_write_stopped{job="tallykeep", instance="c:7001", db="state"}', values: '0x480' }
      - { series: 'tallykeep_backup_age_seconds{job="tallykeep", instance="c:7001"}', values: '15000+15x480' }
      - { series: 'tallykeep_backup_interval_seconds{job="tallykeep", instance="c:7001"}', values: '21600x480' }
      - { series: 'process_open_fds{job="tallykeep", instance="c:7001"}', values: '300x480' }
      - { series: 'process_max_fds{job="tallykeep", instance="c:7001"}', values: '65536x480' }
      - { series: 'tallykeep_certificate_expiry_timestamp_seconds{job="tallykeep", instance="c:7001", listener="peers"}', values: '31536000x480' }
      - { series: 'tallykeep_raft_lag_entries{job="tallykeep", instance="a:7001", node="3"}', values: '20x480' }
      - { series: 'tallykeep_peer_reachable{job="tallykeep", instance="c:7001", node="1"}', values: '1x480' }
    alert_rule_test:
      - { alertname: TallykeepNodeDown, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepQuorumLost, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepNoLeader, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepNotReady, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepManyElections, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepFollowerBehind, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepApplyBehind, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepPeerUnreachable, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepClockOff, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepDeletionWaits, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepRestarts, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepUpgradeUnfinished, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepErrors, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepExportsFail, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepChecksSlow, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepProposalQueueFull, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepConnectionsRefused, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepAlarmsLate, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepDiskReserveReached, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepDiskFillsUp, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepDiskFilling, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepDataUntrusted, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepDataSetAside, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepAuditDiffers, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepWitnessSilent, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepWitnessRefuses, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepArchiveFails, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepBackupOld, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepSettingsDiffer, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepQuotaNear, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepQuotaReached, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepSyncSlow, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepWritesStopped, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepDescriptorsRunOut, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepCertificateExpires, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepCertificateExpiresSoon, eval_time: 2h, exp_alerts: [] }

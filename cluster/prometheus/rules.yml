# Alerts. Each has a heading in docs/operations/alerts.md, to which `runbook_url` points; put the address of that page in front
# of it.
#
#   promtool check rules cluster/prometheus/rules.yml
#   promtool test rules cluster/prometheus/rules_test.yml
#
# critical: something fails, or will within days. warning: look at it today.

groups:
  # What a node cannot know: that it is down, and rates over time.
  - name: tallykeep-outside
    rules:
      - alert: TallykeepNodeDown
        expr: up{job="tallykeep"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not respond to Prometheus."
          runbook_url: docs/operations/alerts.md#tallykeepnodedown

      - alert: TallykeepQuorumLost
        expr: >-
          count by (job) (up{job="tallykeep"} == 0)
          >= count by (job) (up{job="tallykeep"}) / 2
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} nodes do not respond to Prometheus: no majority is left."
          runbook_url: docs/operations/alerts.md#tallykeepquorumlost

      - alert: TallykeepManyElections
        expr: >-
          max by (job) (max_over_time(tallykeep_raft_term{job="tallykeep"}[15m])
          - min_over_time(tallykeep_raft_term{job="tallykeep"}[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} elections in 15 minutes: the leader changes again and again."
          runbook_url: docs/operations/alerts.md#tallykeepmanyelections

      - alert: TallykeepRestarts
        expr: changes(process_start_time_seconds{job="tallykeep"}[30m]) > 2
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has started {{ $value }} times in 30 minutes."
          runbook_url: docs/operations/alerts.md#tallykeeprestarts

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

      - alert: TallykeepConnectionsRefused
        expr: increase(tallykeep_http_connections_refused_total{job="tallykeep"}[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} rejects client connections: it has reached its maximum."
          runbook_url: docs/operations/alerts.md#tallykeepconnectionsrefused

      - alert: TallykeepDiskFillsUp
        expr: >-
          predict_linear(tallykeep_disk_free_bytes{job="tallykeep"}[6h], 86400)
          < tallykeep_disk_reserve_bytes{job="tallykeep"}
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "At this rate, the disk of {{ $labels.instance }} reaches its reserve within a day."
          runbook_url: docs/operations/alerts.md#tallykeepdiskfillsup

      - alert: TallykeepSyncSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(tallykeep_log_sync_seconds_bucket{job="tallykeep"}[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "One fsync in a hundred of {{ $labels.instance }} takes {{ $value | humanizeDuration }} or more."
          runbook_url: docs/operations/alerts.md#tallykeepsyncslow

  # One alert for each health finding. The node owns the thresholds and the label `severity`, and `tallykeep status` shows the
  # details. These rules only decide how long a finding may last before somebody is notified.
  - name: tallykeep-findings
    rules:
      - alert: TallykeepNoLeader
        expr: min by (job, severity) (tallykeep_health_finding{job="tallykeep", finding="no_leader"}) == 1
        for: 30s
        annotations:
          summary: "No node reaches a leader: checks and log entries get a 503."
          runbook_url: docs/operations/alerts.md#tallykeepnoleader

      - alert: TallykeepNotReady
        expr: tallykeep_health_finding{job="tallykeep", finding="not_ready"} == 1
        for: 2m
        annotations:
          summary: "{{ $labels.instance }} runs but cannot serve requests."
          runbook_url: docs/operations/alerts.md#tallykeepnotready

      - alert: TallykeepPeerUnreachable
        # A node that is down has its own alert.
        expr: >-
          tallykeep_health_finding{job="tallykeep", finding="peer_unreachable"} == 1
          and on (job) (min by (job) (up{job="tallykeep"}) == 1)
        for: 2m
        annotations:
          summary: "All nodes run, but {{ $labels.instance }} cannot reach one of them."
          runbook_url: docs/operations/alerts.md#tallykeeppeerunreachable

      - alert: TallykeepNonVoter
        expr: tallykeep_health_finding{job="tallykeep", finding="non_voter"} == 1
        for: 1h
        annotations:
          summary: "{{ $labels.instance }} is a member without a vote."
          runbook_url: docs/operations/alerts.md#tallykeepnonvoter

      - alert: TallykeepFollowerBehind
        expr: tallykeep_health_finding{job="tallykeep", finding="follower_behind"} == 1
        for: 5m
        annotations:
          summary: "The log of {{ $labels.instance }} is far behind that of the leader."
          runbook_url: docs/operations/alerts.md#tallykeepfollowerbehind

      - alert: TallykeepApplyBehind
        expr: tallykeep_health_finding{job="tallykeep", finding="apply_behind"} == 1
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} has many log entries that it has not applied."
          runbook_url: docs/operations/alerts.md#tallykeepapplybehind

      - alert: TallykeepUpgradeUnfinished
        # Nodes compare their command versions, but not their releases.
        expr: >-
          max by (job, severity) (tallykeep_health_finding{job="tallykeep", finding="upgrade_unfinished"}) == 1
          or on (job) count by (job) (count by (job, version) (tallykeep_build_info{job="tallykeep"})) > 1
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: "Nodes have run different versions for a day."
          runbook_url: docs/operations/alerts.md#tallykeepupgradeunfinished

      - alert: TallykeepClockOff
        expr: tallykeep_health_finding{job="tallykeep", finding="clock_off"} == 1
        for: 1m
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from that of the cluster."
          runbook_url: docs/operations/alerts.md#tallykeepclockoff

      - alert: TallykeepDeletionWaits
        expr: max by (job, severity) (tallykeep_health_finding{job="tallykeep", finding="deletion_waits"}) == 1
        for: 1m
        annotations:
          summary: "The clock of the cluster has skipped time. Deletion waits until it is confirmed."
          runbook_url: docs/operations/alerts.md#tallykeepdeletionwaits

      - alert: TallykeepProposalQueueFull
        expr: tallykeep_health_finding{job="tallykeep", finding="proposal_queue_full"} == 1
        for: 1m
        annotations:
          summary: "The proposal queue of {{ $labels.instance }} is filling up."
          runbook_url: docs/operations/alerts.md#tallykeepproposalqueuefull

      - alert: TallykeepAlarmsLate
        expr: max by (job, severity) (tallykeep_health_finding{job="tallykeep", finding="alarms_late"}) == 1
        for: 5m
        annotations:
          summary: "Expired data is removed late."
          runbook_url: docs/operations/alerts.md#tallykeepalarmslate

      - alert: TallykeepDescriptorsRunOut
        expr: tallykeep_health_finding{job="tallykeep", finding="descriptors_run_out"} == 1
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} uses most of its file descriptors."
          runbook_url: docs/operations/alerts.md#tallykeepdescriptorsrunout

      - alert: TallykeepDiskFilling
        # Also if the reserve will be reached within a week.
        expr: >-
          tallykeep_health_finding{job="tallykeep", finding="disk_filling"} == 1
          or on (job, instance) predict_linear(tallykeep_disk_free_bytes{job="tallykeep"}[1d], 604800)
          < tallykeep_disk_reserve_bytes{job="tallykeep"}
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is filling up."
          runbook_url: docs/operations/alerts.md#tallykeepdiskfilling

      - alert: TallykeepDiskReserveReached
        expr: tallykeep_health_finding{job="tallykeep", finding="disk_reserve_reached"} == 1
        for: 30s
        annotations:
          summary: "{{ $labels.instance }} has less free disk space than its reserve."
          runbook_url: docs/operations/alerts.md#tallykeepdiskreservereached

      - alert: TallykeepDiskFails
        expr: tallykeep_health_finding{job="tallykeep", finding="disk_fails"} == 1
        for: 1m
        annotations:
          summary: "The disk of {{ $labels.instance }} hangs, or cannot be read."
          runbook_url: docs/operations/alerts.md#tallykeepdiskfails

      - alert: TallykeepWritesStopped
        expr: tallykeep_health_finding{job="tallykeep", finding="writes_stopped"} == 1
        for: 1m
        annotations:
          summary: "RocksDB of {{ $labels.instance }} has stopped writes: its disk does not keep up."
          runbook_url: docs/operations/alerts.md#tallykeepwritesstopped

      - alert: TallykeepDataUntrusted
        expr: tallykeep_health_finding{job="tallykeep", finding="data_untrusted"} == 1
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} does not serve, and cannot rebuild its data."
          runbook_url: docs/operations/alerts.md#tallykeepdatauntrusted

      - alert: TallykeepDataQuarantined
        expr: tallykeep_health_finding{job="tallykeep", finding="data_quarantined"} == 1
        annotations:
          summary: "{{ $labels.instance }} has quarantined a copy of its data."
          runbook_url: docs/operations/alerts.md#tallykeepdataquarantined

      - alert: TallykeepAuditDiffers
        expr: tallykeep_health_finding{job="tallykeep", finding="audit_differs"} == 1
        annotations:
          summary: "{{ $labels.instance }} has found an audit log that was altered."
          runbook_url: docs/operations/alerts.md#tallykeepauditdiffers

      - alert: TallykeepSigningKeysMissing
        expr: max by (job, severity) (tallykeep_health_finding{job="tallykeep", finding="signing_keys_missing"}) == 1
        for: 10m
        annotations:
          summary: "A voter has not announced its signing key, so proofs fail."
          runbook_url: docs/operations/alerts.md#tallykeepsigningkeysmissing

      - alert: TallykeepKeysNotEndorsed
        expr: max by (job, severity) (tallykeep_health_finding{job="tallykeep", finding="keys_not_endorsed"}) == 1
        for: 1h
        annotations:
          summary: "The recovery key has not endorsed the new signing keys, so auditors reject new proofs."
          runbook_url: docs/operations/alerts.md#tallykeepkeysnotendorsed

      - alert: TallykeepErasurePending
        expr: tallykeep_health_finding{job="tallykeep", finding="erasure_pending"} == 1
        for: 1h
        annotations:
          summary: "{{ $labels.instance }} has not erased redacted entries from its disk."
          runbook_url: docs/operations/alerts.md#tallykeeperasurepending

      - alert: TallykeepWitnessSilent
        expr: max by (job, severity) (tallykeep_health_finding{job="tallykeep", finding="witness_silent"}) == 1
        for: 4m
        annotations:
          summary: "A witness does not cosign the ledger."
          runbook_url: docs/operations/alerts.md#tallykeepwitnesssilent

      - alert: TallykeepWitnessRejects
        expr: max by (job, severity) (tallykeep_health_finding{job="tallykeep", finding="witness_rejects"}) == 1
        annotations:
          summary: "A witness declines to cosign the ledger."
          runbook_url: docs/operations/alerts.md#tallykeepwitnessrejects

      - alert: TallykeepWitnessConflict
        expr: max by (job, severity) (tallykeep_health_finding{job="tallykeep", finding="witness_conflict"}) == 1
        annotations:
          summary: "A witness has cosigned events that the ledger lacks."
          runbook_url: docs/operations/alerts.md#tallykeepwitnessconflict

      - alert: TallykeepArchiveFails
        expr: max by (job, severity) (tallykeep_health_finding{job="tallykeep", finding="archive_fails"}) == 1
        for: 30m
        annotations:
          summary: "The audit log cannot be archived, so it does not expire."
          runbook_url: docs/operations/alerts.md#tallykeeparchivefails

      - alert: TallykeepBackupFails
        expr: tallykeep_health_finding{job="tallykeep", finding="backup_fails"} == 1
        for: 30m
        annotations:
          summary: "The scheduled backups of {{ $labels.instance }} fail."
          runbook_url: docs/operations/alerts.md#tallykeepbackupfails

      - alert: TallykeepBackupOld
        expr: tallykeep_health_finding{job="tallykeep", finding="backup_old"} == 1
        for: 15m
        annotations:
          summary: "{{ $labels.instance }} has no recent backup."
          runbook_url: docs/operations/alerts.md#tallykeepbackupold

      - alert: TallykeepSettingsDiffer
        expr: tallykeep_health_finding{job="tallykeep", finding="settings_differ"} == 1
        for: 30m
        annotations:
          summary: "The file of {{ $labels.instance }} differs from the settings of the cluster, or expiry waits for a file."
          runbook_url: docs/operations/alerts.md#tallykeepsettingsdiffer

      - alert: TallykeepTokenExpires
        expr: max by (job, severity) (tallykeep_health_finding{job="tallykeep", finding="token_expires"}) == 1
        for: 5m
        annotations:
          summary: "An API token expires within 14 days."
          runbook_url: docs/operations/alerts.md#tallykeeptokenexpires

      - alert: TallykeepQuotaNear
        expr: max by (job, severity) (tallykeep_health_finding{job="tallykeep", finding="quota_near"}) == 1
        for: 5m
        annotations:
          summary: "A binding or one of its objects is near a quota."
          runbook_url: docs/operations/alerts.md#tallykeepquotanear

      - alert: TallykeepQuotaReached
        expr: max by (job, severity) (tallykeep_health_finding{job="tallykeep", finding="quota_reached"}) == 1
        annotations:
          summary: "Writes are rejected because a quota is used up."
          runbook_url: docs/operations/alerts.md#tallykeepquotareached

      - alert: TallykeepCertificateExpires
        expr: tallykeep_health_finding{job="tallykeep", finding="certificate_expires"} == 1
        for: 1h
        annotations:
          summary: "A certificate or the CA of {{ $labels.instance }} expires within weeks."
          runbook_url: docs/operations/alerts.md#tallykeepcertificateexpires

      - alert: TallykeepCertificateExpiresSoon
        expr: tallykeep_health_finding{job="tallykeep", finding="certificate_expires_soon"} == 1
        for: 5m
        annotations:
          summary: "A certificate or the CA of {{ $labels.instance }} expires within days, or has expired."
          runbook_url: docs/operations/alerts.md#tallykeepcertificateexpiressoon

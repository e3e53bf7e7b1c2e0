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
              summary: 'a:7001 does not respond to Prometheus.'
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
              summary: '2 nodes do not respond to Prometheus: no majority is left.'
              runbook_url: docs/operations/alerts.md#tallykeepquorumlost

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
              summary: 'a:7001 rejects client connections: it has reached its maximum.'
              runbook_url: docs/operations/alerts.md#tallykeepconnectionsrefused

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

  - name: each finding
    interval: 5m
    input_series:
      - { series: 'up{job="tallykeep", instance="a:7001"}', values: '1x49' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="no_leader", severity="critical"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="not_ready", severity="critical"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="peer_unreachable", severity="critical"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="non_voter", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="follower_behind", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="apply_behind", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="upgrade_unfinished", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="clock_off", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="deletion_waits", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="proposal_queue_full", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="alarms_late", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="descriptors_run_out", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="disk_filling", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="disk_reserve_reached", severity="critical"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="disk_fails", severity="critical"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="writes_stopped", severity="critical"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="data_untrusted", severity="critical"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="data_quarantined", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="audit_differs", severity="critical"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="signing_keys_missing", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="keys_not_endorsed", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="erasure_pending", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="witness_silent", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="witness_rejects", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="witness_conflict", severity="critical"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="archive_fails", severity="critical"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="backup_fails", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="backup_old", severity="critical"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="settings_differ", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="token_expires", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="quota_near", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="quota_reached", severity="critical"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="certificate_expires", severity="warning"}', values: '0x24 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="certificate_expires_soon", severity="critical"}', values: '0x24 1x24' }
    alert_rule_test:
      - { alertname: TallykeepNoLeader, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepNotReady, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepPeerUnreachable, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepNonVoter, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepFollowerBehind, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepApplyBehind, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepUpgradeUnfinished, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepClockOff, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepDeletionWaits, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepProposalQueueFull, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepAlarmsLate, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepDescriptorsRunOut, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepDiskFilling, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepDiskReserveReached, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepDiskFails, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepWritesStopped, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepDataUntrusted, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepDataQuarantined, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepAuditDiffers, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepSigningKeysMissing, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepKeysNotEndorsed, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepErasurePending, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepWitnessSilent, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepWitnessRejects, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepWitnessConflict, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepArchiveFails, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepBackupFails, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepBackupOld, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepSettingsDiffer, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepTokenExpires, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepQuotaNear, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepQuotaReached, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepCertificateExpires, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepCertificateExpiresSoon, eval_time: 2h, exp_alerts: [] }
      - alertname: TallykeepNoLeader
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep' }
            exp_annotations:
              summary: 'No node reaches a leader: checks and log entries get a 503.'
              runbook_url: docs/operations/alerts.md#tallykeepnoleader
      - alertname: TallykeepNotReady
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', instance: 'a:7001', finding: 'not_ready' }
            exp_annotations:
              summary: 'a:7001 runs but cannot serve requests.'
              runbook_url: docs/operations/alerts.md#tallykeepnotready
      - alertname: TallykeepPeerUnreachable
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', instance: 'a:7001', finding: 'peer_unreachable' }
            exp_annotations:
              summary: 'All nodes run, but a:7001 cannot reach one of them.'
              runbook_url: docs/operations/alerts.md#tallykeeppeerunreachable
      - alertname: TallykeepNonVoter
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001', finding: 'non_voter' }
            exp_annotations:
              summary: 'a:7001 is a member without a vote.'
              runbook_url: docs/operations/alerts.md#tallykeepnonvoter
      - alertname: TallykeepFollowerBehind
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001', finding: 'follower_behind' }
            exp_annotations:
              summary: 'The log of a:7001 is far behind that of the leader.'
              runbook_url: docs/operations/alerts.md#tallykeepfollowerbehind
      - alertname: TallykeepApplyBehind
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001', finding: 'apply_behind' }
            exp_annotations:
              summary: 'a:7001 has many log entries that it has not applied.'
              runbook_url: docs/operations/alerts.md#tallykeepapplybehind
      - alertname: TallykeepClockOff
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001', finding: 'clock_off' }
            exp_annotations:
              summary: 'The clock of a:7001 differs from that of the cluster.'
              runbook_url: docs/operations/alerts.md#tallykeepclockoff
      - alertname: TallykeepDeletionWaits
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep' }
            exp_annotations:
              summary: 'The clock of the cluster has skipped time. Deletion waits until it is confirmed.'
              runbook_url: docs/operations/alerts.md#tallykeepdeletionwaits
      - alertname: TallykeepProposalQueueFull
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001', finding: 'proposal_queue_full' }
            exp_annotations:
              summary: 'The proposal queue of a:7001 is filling up.'
              runbook_url: docs/operations/alerts.md#tallykeepproposalqueuefull
      - alertname: TallykeepAlarmsLate
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep' }
            exp_annotations:
              summary: 'Expired data is removed late.'
              runbook_url: docs/operations/alerts.md#tallykeepalarmslate
      - alertname: TallykeepDescriptorsRunOut
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001', finding: 'descriptors_run_out' }
            exp_annotations:
              summary: 'a:7001 uses most of its file descriptors.'
              runbook_url: docs/operations/alerts.md#tallykeepdescriptorsrunout
      - alertname: TallykeepDiskFilling
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001', finding: 'disk_filling' }
            exp_annotations:
              summary: 'The disk of a:7001 is filling up.'
              runbook_url: docs/operations/alerts.md#tallykeepdiskfilling
      - alertname: TallykeepDiskReserveReached
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', instance: 'a:7001', finding: 'disk_reserve_reached' }
            exp_annotations:
              summary: 'a:7001 has less free disk space than its reserve.'
              runbook_url: docs/operations/alerts.md#tallykeepdiskreservereached
      - alertname: TallykeepDiskFails
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', instance: 'a:7001', finding: 'disk_fails' }
            exp_annotations:
              summary: 'The disk of a:7001 hangs, or cannot be read.'
              runbook_url: docs/operations/alerts.md#tallykeepdiskfails
      - alertname: TallykeepWritesStopped
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', instance: 'a:7001', finding: 'writes_stopped' }
            exp_annotations:
              summary: 'RocksDB of a:7001 has stopped writes: its disk does not keep up.'
              runbook_url: docs/operations/alerts.md#tallykeepwritesstopped
      - alertname: TallykeepDataUntrusted
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', instance: 'a:7001', finding: 'data_untrusted' }
            exp_annotations:
              summary: 'a:7001 does not serve, and cannot rebuild its data.'
              runbook_url: docs/operations/alerts.md#tallykeepdatauntrusted
      - alertname: TallykeepDataQuarantined
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001', finding: 'data_quarantined' }
            exp_annotations:
              summary: 'a:7001 has quarantined a copy of its data.'
              runbook_url: docs/operations/alerts.md#tallykeepdataquarantined
      - alertname: TallykeepAuditDiffers
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', instance: 'a:7001', finding: 'audit_differs' }
            exp_annotations:
              summary: 'a:7001 has found an audit log that was altered.'
              runbook_url: docs/operations/alerts.md#tallykeepauditdiffers
      - alertname: TallykeepSigningKeysMissing
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep' }
            exp_annotations:
              summary: 'A voter has not announced its signing key, so proofs fail.'
              runbook_url: docs/operations/alerts.md#tallykeepsigningkeysmissing
      - alertname: TallykeepKeysNotEndorsed
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep' }
            exp_annotations:
              summary: 'The recovery key has not endorsed the new signing keys, so auditors reject new proofs.'
              runbook_url: docs/operations/alerts.md#tallykeepkeysnotendorsed
      - alertname: TallykeepErasurePending
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001', finding: 'erasure_pending' }
            exp_annotations:
              summary: 'a:7001 has not erased redacted entries from its disk.'
              runbook_url: docs/operations/alerts.md#tallykeeperasurepending
      - alertname: TallykeepWitnessSilent
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep' }
            exp_annotations:
              summary: 'A witness does not cosign the ledger.'
              runbook_url: docs/operations/alerts.md#tallykeepwitnesssilent
      - alertname: TallykeepWitnessRejects
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep' }
            exp_annotations:
              summary: 'A witness declines to cosign the ledger.'
              runbook_url: docs/operations/alerts.md#tallykeepwitnessrejects
      - alertname: TallykeepWitnessConflict
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep' }
            exp_annotations:
              summary: 'A witness has cosigned events that the ledger lacks.'
              runbook_url: docs/operations/alerts.md#tallykeepwitnessconflict
      - alertname: TallykeepArchiveFails
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep' }
            exp_annotations:
              summary: 'The audit log cannot be archived, so it does not expire.'
              runbook_url: docs/operations/alerts.md#tallykeeparchivefails
      - alertname: TallykeepBackupFails
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001', finding: 'backup_fails' }
            exp_annotations:
              summary: 'The scheduled backups of a:7001 fail.'
              runbook_url: docs/operations/alerts.md#tallykeepbackupfails
      - alertname: TallykeepBackupOld
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', instance: 'a:7001', finding: 'backup_old' }
            exp_annotations:
              summary: 'a:7001 has no recent backup.'
              runbook_url: docs/operations/alerts.md#tallykeepbackupold
      - alertname: TallykeepSettingsDiffer
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001', finding: 'settings_differ' }
            exp_annotations:
              summary: 'The file of a:7001 differs from the settings of the cluster, or expiry waits for a file.'
              runbook_url: docs/operations/alerts.md#tallykeepsettingsdiffer
      - alertname: TallykeepTokenExpires
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep' }
            exp_annotations:
              summary: 'An API token expires within 14 days.'
              runbook_url: docs/operations/alerts.md#tallykeeptokenexpires
      - alertname: TallykeepQuotaNear
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep' }
            exp_annotations:
              summary: 'A binding or one of its objects is near a quota.'
              runbook_url: docs/operations/alerts.md#tallykeepquotanear
      - alertname: TallykeepQuotaReached
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep' }
            exp_annotations:
              summary: 'Writes are rejected because a quota is used up.'
              runbook_url: docs/operations/alerts.md#tallykeepquotareached
      - alertname: TallykeepCertificateExpires
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001', finding: 'certificate_expires' }
            exp_annotations:
              summary: 'A certificate or the CA of a:7001 expires within weeks.'
              runbook_url: docs/operations/alerts.md#tallykeepcertificateexpires
      - alertname: TallykeepCertificateExpiresSoon
        eval_time: 4h
        exp_alerts:
          - exp_labels: { severity: 'critical', job: 'tallykeep', instance: 'a:7001', finding: 'certificate_expires_soon' }
            exp_annotations:
              summary: 'A certificate or the CA of a:7001 expires within days, or has expired.'
              runbook_url: docs/operations/alerts.md#tallykeepcertificateexpiressoon
    # This one fires only after a day.
    promql_expr_test:
      - expr: count(ALERTS{alertname="TallykeepUpgradeUnfinished", alertstate="pending"})
        eval_time: 4h
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: one node is down, and another one is cut off
    interval: 1m
    input_series:
      - { series: 'up{job="tallykeep", instance="c:7001"}', values: '0x10' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="peer_unreachable", severity="critical"}', values: '1x10' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a:7001", finding="no_leader", severity="critical"}', values: '0x10' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="b:7001", finding="no_leader", severity="critical"}', values: '1x10' }
    alert_rule_test:
      - { alertname: TallykeepPeerUnreachable, eval_time: 5m, exp_alerts: [] }
      - { alertname: TallykeepNoLeader, eval_time: 5m, exp_alerts: [] }

  - name: releases differ, and a disk will be full within a week
    interval: 5m
    input_series:
      - { series: 'tallykeep_build_info{job="tallykeep", instance="a:7001", version="0.1.0"}', values: '1x320' }
      - { series: 'tallykeep_build_info{job="tallykeep", instance="b:7001", version="0.2.0"}', values: '1x320' }
      - { series: 'tallykeep_disk_free_bytes{job="tallykeep", instance="a:7001"}', values: '90000000000-100000000x30' }
      - { series: 'tallykeep_disk_reserve_bytes{job="tallykeep", instance="a:7001"}', values: '1073741824x30' }
    alert_rule_test:
      - alertname: TallykeepUpgradeUnfinished
        eval_time: 26h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep' }
            exp_annotations:
              summary: 'Nodes have run different versions for a day.'
              runbook_url: docs/operations/alerts.md#tallykeepupgradeunfinished
      - alertname: TallykeepDiskFilling
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: 'warning', job: 'tallykeep', instance: 'a:7001' }
            exp_annotations:
              summary: 'The disk of a:7001 is filling up.'
              runbook_url: docs/operations/alerts.md#tallykeepdiskfilling

  - name: a healthy cluster
    interval: 15s
    input_series:
      - { series: 'up{job="tallykeep", instance="a:7001"}', values: '1x480' }
      - { series: 'tallykeep_raft_term{job="tallykeep", instance="a:7001"}', values: '7x240 8x240' }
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
      - { series: 'tallykeep_http_connections_refused_total{job="tallykeep", instance="a:7001"}', values: '4x480' }
      - { series: 'tallykeep_disk_free_bytes{job="tallykeep", instance="a:7001"}', values: '90000000000-1000000x480' }
      - { series: 'tallykeep_disk_reserve_bytes{job="tallykeep", instance="a:7001"}', values: '1073741824x480' }
      - { series: 'up{job="tallykeep", instance="b:7001"}', values: '1x480' }
      - { series: 'tallykeep_raft_term{job="tallykeep", instance="b:7001"}', values: '7x240 8x240' }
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
      - { series: 'tallykeep_http_connections_refused_total{job="tallykeep", instance="b:7001"}', values: '4x480' }
      - { series: 'tallykeep_disk_free_bytes{job="tallykeep", instance="b:7001"}', values: '90000000000-1000000x480' }
      - { series: 'tallykeep_disk_reserve_bytes{job="tallykeep", instance="b:7001"}', values: '1073741824x480' }
      - { series: 'up{job="tallykeep", instance="c:7001"}', values: '1x480' }
      - { series: 'tallykeep_raft_term{job="tallykeep", instance="c:7001"}', values: '7x240 8x240' }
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
      - { series: 'tallykeep_http_connections_refused_total{job="tallykeep", instance="c:7001"}', values: '4x480' }
      - { series: 'tallykeep_disk_free_bytes{job="tallykeep", instance="c:7001"}', values: '90000000000-1000000x480' }
      - { series: 'tallykeep_disk_reserve_bytes{job="tallykeep", instance="c:7001"}', values: '1073741824x480' }
    alert_rule_test:
      - { alertname: TallykeepNodeDown, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepQuorumLost, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepManyElections, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepRestarts, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepUpgradeUnfinished, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepErrors, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepExportsFail, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepChecksSlow, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepConnectionsRefused, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepDiskFillsUp, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepDiskFilling, eval_time: 2h, exp_alerts: [] }
      - { alertname: TallykeepSyncSlow, eval_time: 2h, exp_alerts: [] }

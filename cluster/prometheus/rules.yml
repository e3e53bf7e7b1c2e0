# Alerts. `runbook_url` points to a section of docs/operations/alerts.md; prefix it with the address of your copy of the manual.
# `scripts/suite.sh monitoring` tests this file.
#
# critical: something is failing, or will fail within days. warning: investigate today.
#
# An `unless` clause suppresses a symptom while its cause has an alert. The rules are in one group, because Prometheus evaluates
# a group in order, and later rules read the alert of the first.
#
# A standby's target has the label `standby="true"` (see prometheus.yml). Unlike a metric, the label exists while the node is down.

groups:
  - name: tallykeep
    rules:
      # What a node cannot report about itself: that it is down, how it compares with the others, and trends over time.

      - alert: TallykeepQuorumLost
        expr: >-
          count by (job) (up{job="tallykeep", standby!="true"} == 0
          or on (job, instance) tallykeep_health_finding{job="tallykeep", standby!="true", finding="no_leader"} == 1)
          >= count by (job) (up{job="tallykeep", standby!="true"}) / 2
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The cluster has no majority: {{ $value }} nodes are down or cannot reach a leader."
          runbook_url: docs/operations/alerts.md#tallykeepquorumlost

      - alert: TallykeepNodeDown
        expr: >-
          up{job="tallykeep"} == 0
          unless on (job) ALERTS{alertname="TallykeepQuorumLost", alertstate="firing"}
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not respond to Prometheus."
          runbook_url: docs/operations/alerts.md#tallykeepnodedown

      - alert: TallykeepUnstable
        expr: >-
          changes(process_start_time_seconds{job="tallykeep"}[30m]) > 2
          or on (job) max by (job) (max_over_time(tallykeep_raft_term{job="tallykeep"}[15m])
          - min_over_time(tallykeep_raft_term{job="tallykeep"}[15m])) > 5
          unless on (job) max_over_time(ALERTS{alertname="TallykeepQuorumLost", alertstate="firing"}[15m])
        labels: { severity: warning }
        annotations:
          summary: "{{ with $labels.instance }}{{ . }} restarts{{ else }}The leader changes{{ end }} repeatedly."
          runbook_url: docs/operations/alerts.md#tallykeepunstable

      - alert: TallykeepErrors
        # A standby that is cut off fails every request, but clients then use the voters.
        expr: >-
          sum by (job) (rate(tallykeep_http_requests_total{job="tallykeep", standby!="true", status=~"5.."}[5m]))
          / sum by (job) (rate(tallykeep_http_requests_total{job="tallykeep", standby!="true"}[5m])) > 0.01
          unless on (job) max_over_time(ALERTS{alertname="TallykeepQuorumLost", alertstate="firing"}[5m])
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests fail with a 5xx status."
          runbook_url: docs/operations/alerts.md#tallykeeperrors

      - alert: TallykeepExportsFail
        # Backups are requests to /admin, and are too rare to affect the error rate.
        # A series begins at 1 with the first such response, which `increase` does not count.
        expr: >-
          sum by (job) (
          (tallykeep_http_requests_total{job="tallykeep", endpoint=~"/export|/admin", status=~"5.."}
          unless tallykeep_http_requests_total offset 15m)
          or increase(tallykeep_http_requests_total{job="tallykeep", endpoint=~"/export|/admin", status=~"5.."}[15m])
          ) > 0
          unless on (job) max_over_time(ALERTS{alertname="TallykeepQuorumLost", alertstate="firing"}[15m])
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "An export, a backup or an admin request has failed with a 5xx status."
          runbook_url: docs/operations/alerts.md#tallykeepexportsfail

      - alert: TallykeepSlow
        expr: >-
          max by (job) (
          histogram_quantile(0.99, sum by (job, le)
          (rate(tallykeep_http_request_seconds_bucket{job="tallykeep", endpoint=~"/(check|reserve)(/batch)?"}[5m])))
          > 0.25
          or histogram_quantile(0.99, sum by (job, instance, le)
          (rate(tallykeep_raft_log_sync_seconds_bucket{job="tallykeep"}[5m]))) > 0.1)
          unless on (job) ALERTS{alertname="TallykeepQuorumLost", alertstate="firing"}
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "1% of checks, or of one node's fsyncs, take {{ $value | humanizeDuration }} or more."
          runbook_url: docs/operations/alerts.md#tallykeepslow

      - alert: TallykeepChecksRejected
        expr: sum by (job, type) (increase(tallykeep_checks_total{job="tallykeep", outcome="rejected"}[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Checks are rejected as invalid, so no limit decides them."
          runbook_url: docs/operations/alerts.md#tallykeepchecksrejected

      - alert: TallykeepConnectionsRejected
        expr: sum by (job) (increase(tallykeep_http_connections_rejected_total{job="tallykeep"}[5m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "A node has reached its maximum number of client connections."
          runbook_url: docs/operations/alerts.md#tallykeepconnectionsrejected

      - alert: TallykeepDiskFillsUp
        # The first forecast detects a sudden rise, and the second steady growth.
        expr: >-
          count by (job) (
          (predict_linear(tallykeep_disk_free_bytes{job="tallykeep"}[6h], 86400) < tallykeep_disk_reserve_bytes
          or predict_linear(tallykeep_disk_free_bytes{job="tallykeep"}[1d], 604800) < tallykeep_disk_reserve_bytes)
          unless on (job, instance) tallykeep_health_finding{finding="disk_reserve_reached"} == 1)
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "At the current rate, a disk will reach its reserve in less than a week."
          runbook_url: docs/operations/alerts.md#tallykeepdiskfillsup

      - alert: TallykeepUpgradeUnfinished
        # Nodes compare their command versions, but not their releases.
        expr: >-
          max by (job) (tallykeep_health_finding{job="tallykeep", finding="upgrade_unfinished"}) == 1
          or count by (job) (count by (job, version) (tallykeep_build_info{job="tallykeep"})) > 1
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: "The nodes have run different versions for a day."
          runbook_url: docs/operations/alerts.md#upgrade_unfinished

      # Health findings. The node owns the thresholds and the label `severity`. These rules only decide how long a finding may
      # last before an alert fires. A finding raises one alert, however many nodes report it.

      - alert: TallykeepIntegrity
        expr: >-
          max by (job, finding, severity) (tallykeep_health_finding{job="tallykeep",
          finding=~"audit_differs|witness_conflict|data_quarantined"}) == 1
        annotations: &finding
          summary: "The cluster reports {{ $labels.finding }}. Run `tallykeep status` for details."
          runbook_url: docs/operations/alerts.md#{{ $labels.finding }}

      - alert: TallykeepStalled
        # Work that normally finishes, or succeeds on a retry, without an operator. A standby that is cut off may not reach
        # the backups or the archive, and the voters report it if these really fail.
        expr: >-
          max by (job, finding, severity) (tallykeep_health_finding{job="tallykeep",
          finding=~"archive_fails|backup_old|backup_fails|alarms_late|erasure_pending|non_voter|keys_not_endorsed|settings_differ"}
          unless tallykeep_health_finding{standby="true", finding=~"archive_fails|backup_old"}
          unless (tallykeep_health_finding{finding="backup_fails"}
          and on (job) ALERTS{finding="backup_old", alertstate="firing"})
          unless (tallykeep_health_finding{finding=~"backup_fails|alarms_late"}
          and on (job) ALERTS{alertname="TallykeepQuorumLost", alertstate="firing"})
          ) == 1
        for: 30m
        annotations: *finding

      # The last two rules match all other findings, including those that a later release adds.

      - alert: TallykeepCritical
        # A node that reports no_leader also reports not_ready. If a standby is cut off, the voters report standby_behind.
        expr: >-
          max by (job, finding, severity) (tallykeep_health_finding{job="tallykeep", severity="critical",
          finding!~"no_leader|audit_differs|witness_conflict|archive_fails|backup_old"}
          unless tallykeep_health_finding{standby="true", finding=~"peer_unreachable|not_ready"}
          unless (tallykeep_health_finding{finding="not_ready"}
          and on (job) ALERTS{alertname="TallykeepQuorumLost", alertstate="firing"})
          unless (tallykeep_health_finding{finding="not_ready"}
          and on (job, instance) tallykeep_health_finding{finding=~"data_untrusted|disk_fails"} == 1)
          unless (tallykeep_health_finding{finding="peer_unreachable"}
          and on (job) (up{standby!="true"} == 0
          or tallykeep_health_finding{standby!="true", finding=~"not_ready|data_untrusted"} == 1))
          ) == 1
        for: 2m
        annotations: *finding

      - alert: TallykeepWarning
        expr: >-
          max by (job, finding, severity) (tallykeep_health_finding{job="tallykeep", severity="warning",
          finding!~"upgrade_unfinished|data_quarantined",
          finding!~"backup_fails|alarms_late|erasure_pending|non_voter|keys_not_endorsed|settings_differ"}) == 1
        for: 5m
        annotations: *finding

# Each test lists all alerts that fire, so it also fails if an incident raises more alerts than it should.

rule_files: [rules.yml]

evaluation_interval: 1m

tests:
  - name: a healthy cluster with one restart
    interval: 1m
    input_series:
      - { series: 'up{job="tallykeep", instance="a"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="b"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="c"}', values: '1x40' }
      - { series: 'tallykeep_raft_term{job="tallykeep", instance="a"}', values: '7x30 8x10' }
      - { series: 'process_start_time_seconds{job="tallykeep", instance="a"}', values: '1x30 2x10' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a", status="200", endpoint="/check"}', values: '0+1000x40' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a", status="429", endpoint="/check"}', values: '0+500x40' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a", status="503", endpoint="/check"}', values: '0+1x40' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a", status="200", endpoint="/admin"}', values: '0+1x40' }
      - { series: 'tallykeep_http_connections_rejected_total{job="tallykeep", instance="a"}', values: '4x40' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="a", le="0.25", endpoint="/check"}', values: '0+999x40' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="a", le="0.5", endpoint="/check"}', values: '0+1000x40' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="a", le="+Inf", endpoint="/check"}', values: '0+1000x40' }
      - { series: 'tallykeep_raft_log_sync_seconds_bucket{job="tallykeep", instance="a", le="0.1"}', values: '0+999x40' }
      - { series: 'tallykeep_raft_log_sync_seconds_bucket{job="tallykeep", instance="a", le="0.25"}', values: '0+1000x40' }
      - { series: 'tallykeep_raft_log_sync_seconds_bucket{job="tallykeep", instance="a", le="+Inf"}', values: '0+1000x40' }
      - { series: 'tallykeep_disk_free_bytes{job="tallykeep", instance="a"}', values: '90000-1x40' }
      - { series: 'tallykeep_disk_reserve_bytes{job="tallykeep", instance="a"}', values: '1000x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="no_leader", severity="critical"}', values: '0x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="audit_differs", severity="critical"}', values: '0x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="backup_old", severity="critical"}', values: '0x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="not_ready", severity="critical"}', values: '0x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="clock_skew", severity="warning"}', values: '0x40' }
    promql_expr_test:
      - expr: &firing count by (alertname, finding) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: []

  - name: one node is down
    interval: 1m
    input_series:
      - { series: 'up{job="tallykeep", instance="a"}', values: '0x40' }
      - { series: 'up{job="tallykeep", instance="b"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="c"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="b", finding="peer_unreachable", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="c", finding="peer_unreachable", severity="critical"}', values: '1x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="TallykeepNodeDown"}', value: 1 }

  - name: two nodes are down for 35 minutes
    interval: 1m
    input_series:
      - { series: 'up{job="tallykeep", instance="a"}', values: '1x60' }
      - { series: 'up{job="tallykeep", instance="b"}', values: '0x35 1x24' }
      - { series: 'up{job="tallykeep", instance="c"}', values: '0x35 1x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="no_leader", severity="critical"}', values: '1x35 0x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="not_ready", severity="critical"}', values: '1x35 0x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="peer_unreachable", severity="critical"}', values: '1x35 0x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="alarms_late", severity="warning"}', values: '1x35 0x24' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="backup_fails", severity="warning"}', values: '1x35 0x24' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a", status="503", endpoint="/check"}', values: '0+100x35 3500x24' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a", status="503", endpoint="/admin"}', values: '0+1x35 35x24' }
      - { series: 'tallykeep_raft_term{job="tallykeep", instance="a"}', values: '0+1x35 35x24' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="a", le="0.25", endpoint="/check"}', values: '0+900x40' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="a", le="0.5", endpoint="/check"}', values: '0+1000x40' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="a", le="+Inf", endpoint="/check"}', values: '0+1000x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="TallykeepQuorumLost"}', value: 1 }
      - expr: *firing
        eval_time: 39m
        exp_samples: []
      - expr: *firing
        eval_time: 51m
        exp_samples: []
    alert_rule_test:
      - alertname: TallykeepQuorumLost
        eval_time: 1m
        exp_alerts:
          - exp_labels: { job: tallykeep, severity: critical }
            exp_annotations:
              summary: "The cluster has no majority: 3 nodes are down or cannot reach a leader."
              runbook_url: docs/operations/alerts.md#tallykeepquorumlost

  - name: all nodes run without a leader
    interval: 1m
    input_series:
      - { series: 'up{job="tallykeep", instance="a"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="b"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="c"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="no_leader", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="b", finding="no_leader", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="c", finding="no_leader", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="not_ready", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="b", finding="not_ready", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="c", finding="not_ready", severity="critical"}', values: '1x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="TallykeepQuorumLost"}', value: 1 }

  - name: one node is partitioned
    interval: 1m
    input_series:
      - { series: 'up{job="tallykeep", instance="a"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="b"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="c"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="no_leader", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="not_ready", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="peer_unreachable", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="b", finding="peer_unreachable", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="c", finding="peer_unreachable", severity="critical"}', values: '1x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="TallykeepCritical", finding="not_ready"}', value: 1 }

  - name: one link is broken
    interval: 1m
    input_series:
      - { series: 'up{job="tallykeep", instance="a"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="b"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="c"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="peer_unreachable", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="b", finding="peer_unreachable", severity="critical"}', values: '1x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="TallykeepCritical", finding="peer_unreachable"}', value: 1 }
    alert_rule_test:
      - alertname: TallykeepCritical
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: tallykeep, severity: critical, finding: peer_unreachable }
            exp_annotations:
              summary: "The cluster reports peer_unreachable. Run `tallykeep status` for details."
              runbook_url: docs/operations/alerts.md#peer_unreachable

  - name: the quorum is not lost while one voter and the standby are down
    interval: 1m
    input_series:
      - { series: 'up{job="tallykeep", instance="a"}', values: '0x40' }
      - { series: 'up{job="tallykeep", instance="b"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="c"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="s", standby="true"}', values: '0x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="b", finding="peer_unreachable", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="b", finding="standby_behind", severity="warning"}', values: '1x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="TallykeepNodeDown"}', value: 2 }
          - { labels: '{alertname="TallykeepWarning", finding="standby_behind"}', value: 1 }

  - name: the quorum is not lost while one voter is down and the standby is cut off
    interval: 1m
    input_series:
      - { series: 'up{job="tallykeep", instance="a"}', values: '0x40' }
      - { series: 'up{job="tallykeep", instance="b"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="c"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="s", standby="true"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="s", standby="true", finding="no_leader", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="s", standby="true", finding="peer_unreachable", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="b", finding="standby_behind", severity="warning"}', values: '1x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="TallykeepNodeDown"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="standby_behind"}', value: 1 }

  - name: the quorum is lost while two voters are down, although the standby runs
    interval: 1m
    input_series:
      - { series: 'up{job="tallykeep", instance="a"}', values: '0x40' }
      - { series: 'up{job="tallykeep", instance="b"}', values: '0x40' }
      - { series: 'up{job="tallykeep", instance="c"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="s", standby="true"}', values: '1x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="TallykeepQuorumLost"}', value: 1 }

  - name: a standby that is cut off raises only a warning
    interval: 1m
    input_series:
      - { series: 'up{job="tallykeep", instance="a"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="b"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="c"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="s", standby="true"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="s", standby="true", finding="no_leader", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="s", standby="true", finding="peer_unreachable", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="s", standby="true", finding="backup_old", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="s", standby="true", finding="archive_fails", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="s", standby="true", status="503", endpoint="/check"}', values: '0+100x40' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a", status="200", endpoint="/check"}', values: '0+1000x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="standby_behind", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="b", finding="standby_behind", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="c", finding="standby_behind", severity="warning"}', values: '1x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="TallykeepWarning", finding="standby_behind"}', value: 1 }

  - name: a standby that is down does not hide a broken link between voters
    interval: 1m
    input_series:
      - { series: 'up{job="tallykeep", instance="a"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="b"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="c"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="s", standby="true"}', values: '0x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="peer_unreachable", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="b", finding="peer_unreachable", severity="critical"}', values: '1x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="TallykeepCritical", finding="peer_unreachable"}', value: 1 }
          - { labels: '{alertname="TallykeepNodeDown"}', value: 1 }

  - name: a node has corrupt data
    interval: 1m
    input_series:
      - { series: 'up{job="tallykeep", instance="a"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="b"}', values: '1x40' }
      - { series: 'up{job="tallykeep", instance="c"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="data_untrusted", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="not_ready", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="b", finding="peer_unreachable", severity="critical"}', values: '1x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="TallykeepCritical", finding="data_untrusted"}', value: 1 }

  - name: backups fail until the newest is too old
    interval: 1m
    input_series:
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="backup_fails", severity="warning"}', values: '1x80' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="backup_old", severity="critical"}', values: '0x39 1x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 29m
        exp_samples: []
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="TallykeepStalled", finding="backup_fails"}', value: 1 }
      - expr: *firing
        eval_time: 80m
        exp_samples:
          - { labels: '{alertname="TallykeepStalled", finding="backup_old"}', value: 1 }

  - name: every other finding raises exactly one alert
    interval: 1m
    input_series:
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="non_voter", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="follower_behind", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="apply_behind", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="clock_skew", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="deletion_paused", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="proposal_queue_full", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="alarms_late", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="file_descriptors_low", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="disk_filling", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="disk_slow", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="backup_broken", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="disk_reserve_reached", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="disk_fails", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="writes_stopped", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="data_quarantined", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="audit_differs", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="signing_keys_missing", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="keys_not_endorsed", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="erasure_pending", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="witness_unavailable", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="witness_rejects", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="witness_conflict", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="archive_fails", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="settings_differ", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="quota_near", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="ceiling_near", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="quota_reached", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="retention_disputed", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="takeover_overruled", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="certificate_expires", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="certificate_expires_soon", severity="critical"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="token_expires", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="outdated_node", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="starting_point_kept", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="entries_rejected", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="archive_file_ignored", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="archive_has_takeover", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="recovery_file_on_node", severity="warning"}', values: '1x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="file_unreadable", severity="warning"}', values: '1x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples:
          - { labels: '{alertname="TallykeepIntegrity", finding="audit_differs"}', value: 1 }
          - { labels: '{alertname="TallykeepIntegrity", finding="witness_conflict"}', value: 1 }
          - { labels: '{alertname="TallykeepIntegrity", finding="data_quarantined"}', value: 1 }
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="TallykeepIntegrity", finding="audit_differs"}', value: 1 }
          - { labels: '{alertname="TallykeepIntegrity", finding="data_quarantined"}', value: 1 }
          - { labels: '{alertname="TallykeepIntegrity", finding="witness_conflict"}', value: 1 }
          - { labels: '{alertname="TallykeepCritical", finding="certificate_expires_soon"}', value: 1 }
          - { labels: '{alertname="TallykeepCritical", finding="disk_fails"}', value: 1 }
          - { labels: '{alertname="TallykeepCritical", finding="disk_reserve_reached"}', value: 1 }
          - { labels: '{alertname="TallykeepCritical", finding="quota_reached"}', value: 1 }
          - { labels: '{alertname="TallykeepCritical", finding="retention_disputed"}', value: 1 }
          - { labels: '{alertname="TallykeepCritical", finding="takeover_overruled"}', value: 1 }
          - { labels: '{alertname="TallykeepCritical", finding="writes_stopped"}', value: 1 }
          - { labels: '{alertname="TallykeepStalled", finding="alarms_late"}', value: 1 }
          - { labels: '{alertname="TallykeepStalled", finding="archive_fails"}', value: 1 }
          - { labels: '{alertname="TallykeepStalled", finding="erasure_pending"}', value: 1 }
          - { labels: '{alertname="TallykeepStalled", finding="keys_not_endorsed"}', value: 1 }
          - { labels: '{alertname="TallykeepStalled", finding="non_voter"}', value: 1 }
          - { labels: '{alertname="TallykeepStalled", finding="settings_differ"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="apply_behind"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="certificate_expires"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="clock_skew"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="deletion_paused"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="file_descriptors_low"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="disk_filling"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="disk_slow"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="backup_broken"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="follower_behind"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="proposal_queue_full"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="quota_near"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="ceiling_near"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="signing_keys_missing"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="token_expires"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="outdated_node"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="starting_point_kept"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="entries_rejected"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="archive_file_ignored"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="archive_has_takeover"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="recovery_file_on_node"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="file_unreadable"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="witness_rejects"}', value: 1 }
          - { labels: '{alertname="TallykeepWarning", finding="witness_unavailable"}', value: 1 }

  - name: the leader changes repeatedly
    interval: 1m
    input_series:
      - { series: 'tallykeep_raft_term{job="tallykeep", instance="a"}', values: '0+1x40' }
      - { series: 'tallykeep_raft_term{job="tallykeep", instance="b"}', values: '0+1x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="TallykeepUnstable"}', value: 1 }
    alert_rule_test:
      - alertname: TallykeepUnstable
        eval_time: 10m
        exp_alerts:
          - exp_labels: { job: tallykeep, severity: warning }
            exp_annotations:
              summary: "The leader changes repeatedly."
              runbook_url: docs/operations/alerts.md#tallykeepunstable

  - name: restarts cause elections
    interval: 1m
    input_series:
      - { series: 'tallykeep_raft_term{job="tallykeep", instance="a"}', values: '0+1x40' }
      - { series: 'process_start_time_seconds{job="tallykeep", instance="a"}', values: '0+60x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="TallykeepUnstable"}', value: 1 }
    alert_rule_test:
      - alertname: TallykeepUnstable
        eval_time: 10m
        exp_alerts:
          - exp_labels: { job: tallykeep, severity: warning, instance: a }
            exp_annotations:
              summary: "a restarts repeatedly."
              runbook_url: docs/operations/alerts.md#tallykeepunstable

  - name: requests fail
    interval: 1m
    input_series:
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a", status="200", endpoint="/check"}', values: '0+96x40' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a", status="503", endpoint="/check"}', values: '0+4x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="TallykeepErrors"}', value: 1 }
    alert_rule_test:
      - alertname: TallykeepErrors
        eval_time: 10m
        exp_alerts:
          - exp_labels: { job: tallykeep, severity: critical }
            exp_annotations:
              summary: "4% of requests fail with a 5xx status."
              runbook_url: docs/operations/alerts.md#tallykeeperrors

  - name: a first backup fails, and later a second
    interval: 1m
    input_series:
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a", status="200", endpoint="/check"}', values: '0+1000x40' }
      - { series: 'tallykeep_http_requests_total{job="tallykeep", instance="a", status="503", endpoint="/admin"}', values: '_x2 1x24 2x14' }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="TallykeepExportsFail"}', value: 1 }
      - expr: *firing
        eval_time: 20m
        exp_samples: []
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="TallykeepExportsFail"}', value: 1 }

  - name: checks are slow
    interval: 1m
    input_series:
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="a", le="0.25", endpoint="/check/batch"}', values: '0+900x40' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="a", le="0.5", endpoint="/check/batch"}', values: '0+1000x40' }
      - { series: 'tallykeep_http_request_seconds_bucket{job="tallykeep", instance="a", le="+Inf", endpoint="/check/batch"}', values: '0+1000x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="TallykeepSlow"}', value: 1 }
    alert_rule_test:
      - alertname: TallykeepSlow
        eval_time: 20m
        exp_alerts:
          - exp_labels: { job: tallykeep, severity: warning }
            exp_annotations:
              summary: "1% of checks, or of one node's fsyncs, take 475ms or more."
              runbook_url: docs/operations/alerts.md#tallykeepslow

  - name: checks are rejected, under one policy continuously and under another once
    interval: 1m
    input_series:
      - { series: 'tallykeep_checks_total{job="tallykeep", instance="a", outcome="rejected", type="api"}', values: '0+5x40' }
      - { series: 'tallykeep_checks_total{job="tallykeep", instance="a", outcome="rejected", type="login"}', values: '0x10 1x30' }
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="TallykeepChecksRejected"}', value: 1 }
    alert_rule_test:
      - alertname: TallykeepChecksRejected
        eval_time: 20m
        exp_alerts:
          - exp_labels: { job: tallykeep, severity: warning, type: api }
            exp_annotations:
              summary: "Checks are rejected as invalid, so no limit decides them."
              runbook_url: docs/operations/alerts.md#tallykeepchecksrejected

  - name: a disk is slow
    interval: 1m
    input_series:
      - { series: 'tallykeep_raft_log_sync_seconds_bucket{job="tallykeep", instance="a", le="0.1"}', values: '0+900x40' }
      - { series: 'tallykeep_raft_log_sync_seconds_bucket{job="tallykeep", instance="a", le="0.25"}', values: '0+1000x40' }
      - { series: 'tallykeep_raft_log_sync_seconds_bucket{job="tallykeep", instance="a", le="+Inf"}', values: '0+1000x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="TallykeepSlow"}', value: 1 }

  - name: connections are rejected
    interval: 1m
    input_series:
      - { series: 'tallykeep_http_connections_rejected_total{job="tallykeep", instance="a"}', values: '0+1x40' }
      - { series: 'tallykeep_http_connections_rejected_total{job="tallykeep", instance="b"}', values: '0+1x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="TallykeepConnectionsRejected"}', value: 1 }

  - name: two disks will be full in six days
    interval: 1m
    input_series:
      - { series: 'tallykeep_disk_free_bytes{job="tallykeep", instance="a"}', values: '90000-10x40' }
      - { series: 'tallykeep_disk_reserve_bytes{job="tallykeep", instance="a"}', values: '1000x40' }
      - { series: 'tallykeep_disk_free_bytes{job="tallykeep", instance="b"}', values: '90000-10x40' }
      - { series: 'tallykeep_disk_reserve_bytes{job="tallykeep", instance="b"}', values: '1000x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="TallykeepDiskFillsUp"}', value: 1 }

  - name: a disk is full
    interval: 1m
    input_series:
      - { series: 'tallykeep_disk_free_bytes{job="tallykeep", instance="a"}', values: '900-10x40' }
      - { series: 'tallykeep_disk_reserve_bytes{job="tallykeep", instance="a"}', values: '1000x40' }
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="disk_reserve_reached", severity="critical"}', values: '1x40' }
    promql_expr_test:
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="TallykeepCritical", finding="disk_reserve_reached"}', value: 1 }

  - name: command versions differ
    interval: 5m
    input_series:
      - { series: 'tallykeep_health_finding{job="tallykeep", instance="a", finding="upgrade_unfinished", severity="warning"}', values: '1x300' }
    promql_expr_test:
      - expr: *firing
        eval_time: 23h
        exp_samples: []
      - expr: *firing
        eval_time: 24h
        exp_samples:
          - { labels: '{alertname="TallykeepUpgradeUnfinished"}', value: 1 }

  - name: releases differ
    interval: 5m
    input_series:
      - { series: 'tallykeep_build_info{job="tallykeep", instance="a", version="0.2.0"}', values: '1x300' }
      - { series: 'tallykeep_build_info{job="tallykeep", instance="b", version="0.2.1"}', values: '1x300' }
    promql_expr_test:
      - expr: *firing
        eval_time: 24h
        exp_samples:
          - { labels: '{alertname="TallykeepUpgradeUnfinished"}', value: 1 }

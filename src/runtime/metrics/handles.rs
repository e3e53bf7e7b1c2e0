//! All metrics.

use prometheus::{
    Gauge, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    IntGaugeVec, Opts, Registry,
};

use super::buckets::{LONG_SECONDS, REQUESTS, SECONDS};

/// Declares and registers metrics, so that none is left unregistered.
macro_rules! metrics {
    (
        $(#[$about:meta])*
        $name:ident {
            $($field:ident: $kind:ty = $make:ident($metric:literal, $help:literal $(, $more:expr)?);)*
        }
    ) => {
        $(#[$about])*
        pub struct $name {
            $(#[doc = $help] pub $field: $kind,)*
        }

        impl $name {
            /// Creates all metrics, and registers them in `registry`.
            ///
            /// # Panics
            /// If two metrics have the same name.
            pub(super) fn new(registry: &Registry) -> Self {
                Self {
                    $($field: {
                        let made = $make($metric, $help $(, $more)?);
                        registry.register(Box::new(made.clone())).expect("each name once");
                        made
                    },)*
                }
            }

            #[cfg(test)]
            pub(super) fn names(&self) -> Vec<String> {
                vec![$($metric.to_owned(),)*]
            }
        }
    };
}

metrics! {
    /// Counters and histograms.
    Metrics {
        http_requests: IntCounterVec = counter_vec("tallykeep_http_requests_total",
            "Completed requests, by binding, class, endpoint and status.",
            &["binding", "class", "endpoint", "status"]);
        http_seconds: HistogramVec = timer_vec("tallykeep_http_request_seconds",
            "Seconds from the headers of a request to the headers of its response.",
            &["binding", "class", "endpoint"]);
        http_rejected_connections: IntCounter = counter("tallykeep_http_connections_rejected_total",
            "Client connections rejected because the node had too many.");
        http_address_rejected_connections: IntCounter = counter("tallykeep_http_address_connections_rejected_total",
            "Client connections rejected because their client address had too many.");
        audit_differences: IntCounter = counter("tallykeep_audit_differences_total",
            "Times that a node's audit log differed from the leader's, or from what the node had signed.");
        audit_verified: IntCounter = counter("tallykeep_audit_verified_entries_total",
            "Entries of the audit log that were compared with their Merkle tree.");
        audit_archived: IntCounter = counter("tallykeep_audit_archived_segments_total",
            "Segments of audit logs that this node has written to the archive.");
        archive_failures: IntCounter = counter("tallykeep_audit_archive_failures_total",
            "Times that this node could not write, read back or edit the archive.");
        backups: IntCounter = counter("tallykeep_backups_total",
            "Scheduled backups that this node has created and verified.");
        backup_failures: IntCounter = counter("tallykeep_backup_failures_total",
            "Times that this node could not list, create, verify or remove scheduled backups.");
        witness_requests: IntCounterVec = counter_vec("tallykeep_witness_requests_total",
            "Times that this node asked an external witness to cosign the ledger, by outcome: cosigned, unavailable, \
             rejected or conflict.",
            &["witness", "outcome"]);
        http_token_limited: IntCounter = counter("tallykeep_http_token_limited_total",
            "Requests rejected because their token exceeded its rate limit.");
        http_connections: IntGauge = gauge("tallykeep_http_connections",
            "Open client connections.");
        tail_clients: IntGauge = gauge("tallykeep_tail_clients",
            "Clients that follow this node's requests (tallykeep tail).");
        tail_dropped: IntCounter = counter("tallykeep_tail_dropped_total",
            "Requests that clients of tallykeep tail missed because they were too slow.");
        spans: IntCounterVec = counter_vec("tallykeep_spans_total",
            "Spans for the OpenTelemetry collector, by outcome: exported, dropped because the queue was full, or \
             failed.",
            &["outcome"]);
        checks: IntCounterVec = counter_vec("tallykeep_checks_total",
            "Checks of this node's clients, by outcome: allowed, would_deny if allowed only because a limit is soft, \
             denied, or rejected. The type and the limit are set only for a stored policy.",
            &["outcome", "type", "limit", "reason"]);
        queue_seconds: Histogram = timer("tallykeep_proposal_queue_seconds",
            "Seconds that a write waited on this node before it was sent to the leader.");
        group_requests: Histogram = histogram("tallykeep_group_requests",
            "Requests in a group that this node sent to the leader.", REQUESTS);
        batch_groups: Histogram = histogram("tallykeep_batch_groups",
            "Groups in a batch that this node proposed as leader.", REQUESTS);
        batch_bytes: IntCounter = counter("tallykeep_batch_bytes_total",
            "Bytes of the batches that this node proposed as leader.");
        batches: IntCounterVec = counter_vec("tallykeep_batches_total",
            "Batches that this node proposed as leader, by outcome: applied, rejected or unknown.",
            &["outcome"]);
        batch_seconds: Histogram = timer("tallykeep_batch_seconds",
            "On the leader: seconds to sync, replicate, commit and apply a batch.");
        apply_seconds: Histogram = timer("tallykeep_apply_seconds",
            "Seconds to apply a batch.");
        sync_seconds: Histogram = timer("tallykeep_raft_log_sync_seconds",
            "Seconds of an fsync of the Raft log.");
        log_bytes: IntCounter = counter("tallykeep_raft_log_appended_bytes_total",
            "Bytes appended to the Raft log.");
        read_rounds: Histogram = timer("tallykeep_read_index_seconds",
            "Seconds of a read-index request to the leader, which all waiting reads share.");
        ticks: IntCounter = counter("tallykeep_alarm_ticks_total",
            "Ticks that this node applied. A tick is a log entry that removes expired data.");
        alarm_windows: IntCounter = counter("tallykeep_alarm_windows_total",
            "Limiter windows that ticks ended.");
        alarm_reservations: IntCounter = counter("tallykeep_alarm_reservations_total",
            "Reservations that expired because no client settled them.");
        alarm_entries: IntCounter = counter("tallykeep_alarm_entries_total",
            "Audit entries that ticks removed one by one.");
        alarm_shards: IntCounter = counter("tallykeep_alarm_shards_total",
            "Days of the audit log that ticks removed as a whole.");
        alarm_lateness: Histogram = timer("tallykeep_alarm_lateness_seconds",
            "On the leader: seconds from the time at which data expired to the tick that removes it.");
        envoy_uncounted: IntCounter = counter("tallykeep_envoy_uncounted_total",
            "Requests of Envoy with a cost that was not counted, or may not have been.");
        scrubbed_bytes: IntCounter = counter("tallykeep_scrubbed_bytes_total",
            "Bytes of table files that were compared with their checksums in the background.");
        snapshot_seconds: Histogram = histogram("tallykeep_snapshot_build_seconds",
            "Seconds to build a snapshot.", LONG_SECONDS);
        snapshots: IntCounterVec = counter_vec("tallykeep_snapshots_total",
            "Snapshots that this node built, or installed from another node.",
            &["event"]);
    }
}

metrics! {
    /// Gauges.
    Gauges {
        build: IntGaugeVec = gauge_vec("tallykeep_build_info",
            "Always 1. The label is the version of this build.", &["version"]);
        ready: IntGauge = gauge("tallykeep_ready",
            "1 if this node can serve requests.");
        health_finding: IntGaugeVec = gauge_vec("tallykeep_health_finding",
            "1 while this node has this finding about itself or the cluster, otherwise 0.", &["finding", "severity"]);
        queue_requests: IntGauge = gauge("tallykeep_proposal_queue_requests",
            "Writes that wait on this node to be sent to the leader.");
        reservations: IntGauge = gauge("tallykeep_reservations",
            "Reservations that are not settled, except for those in tallykeep_reservations_expired.");
        reservations_expired: IntGauge = gauge("tallykeep_reservations_expired",
            "Expired reservations of metered limits that are kept, so that a late commit is billed.");
        reservations_dropped: IntGauge = gauge("tallykeep_reservations_dropped",
            "Expired reservations that the cluster has ever dropped because it kept too many. They cannot be billed.");
        alarm_overdue_seconds: Gauge = float_gauge("tallykeep_alarm_overdue_seconds",
            "On the leader: seconds that the oldest expired data has waited to be removed; 0 if there is none.");
        raft_term: IntGauge = gauge("tallykeep_raft_term",
            "The current Raft term. It grows with every election.");
        raft_role: IntGaugeVec = gauge_vec("tallykeep_raft_role",
            "1 for this node's current role, 0 for the other roles.", &["role"]);
        raft_leader: IntGauge = gauge("tallykeep_raft_leader_id",
            "The id of the leader that this node knows; 0 if it knows none.");
        raft_last_log: IntGauge = gauge("tallykeep_raft_last_log_index",
            "Index of the last log entry.");
        raft_applied: IntGauge = gauge("tallykeep_raft_applied_index",
            "Index of the last applied log entry.");
        raft_snapshot: IntGauge = gauge("tallykeep_raft_snapshot_index",
            "Index of the last log entry in the newest snapshot.");
        raft_purged: IntGauge = gauge("tallykeep_raft_purged_index",
            "Index of the last entry that was removed from the log.");
        raft_lag_entries: IntGaugeVec = gauge_vec("tallykeep_raft_lag_entries",
            "On the leader: the number of entries by which each other node's log lags.", &["node"]);
        standby_lag_seconds: GaugeVec = float_gauge_vec("tallykeep_standby_lag_seconds",
            "On the leader: the age of the oldest write that each standby lacks. Absent if it is unknown.", &["node"]);
        command_version: IntGauge = gauge("tallykeep_command_version",
            "Newest version of commands that the cluster uses.");
        disk_free_bytes: IntGauge = gauge("tallykeep_disk_free_bytes",
            "Free bytes on the disk with this node's data.");
        disk_reserve_bytes: IntGauge = gauge("tallykeep_disk_reserve_bytes",
            "Setting storage.disk_reserve_bytes: with less free space on too many nodes, logging is rejected.");
        objects: IntGaugeVec = gauge_vec("tallykeep_objects",
            "Number of objects.", &["binding"]);
        objects_bytes: IntGaugeVec = gauge_vec("tallykeep_objects_bytes",
            "Size of the objects in bytes, as quotas count it.", &["binding"]);
        table_rows: IntGaugeVec = gauge_vec("tallykeep_state_rows",
            "Rows on disk in each table of the state, as estimated by RocksDB.", &["table"]);
        table_bytes: IntGaugeVec = gauge_vec("tallykeep_state_bytes",
            "Size in bytes of the files of each table of the state.", &["table"]);
        memtable_bytes: IntGaugeVec = gauge_vec("tallykeep_rocksdb_memtable_bytes",
            "Size of RocksDB's memtables in bytes.", &["db"]);
        pending_compaction_bytes: IntGaugeVec = gauge_vec("tallykeep_rocksdb_pending_compaction_bytes",
            "Bytes that compactions still have to rewrite, as estimated by RocksDB.", &["db"]);
        running_compactions: IntGaugeVec = gauge_vec("tallykeep_rocksdb_running_compactions",
            "Running compactions.", &["db"]);
        running_flushes: IntGaugeVec = gauge_vec("tallykeep_rocksdb_running_flushes",
            "Running flushes.", &["db"]);
        write_stopped: IntGaugeVec = gauge_vec("tallykeep_rocksdb_write_stopped",
            "1 while RocksDB has stopped writes.", &["db"]);
        limiter_cache_bytes: IntGauge = gauge("tallykeep_limiter_cache_bytes",
            "Size in bytes of the limiter counts in memory.");
        block_cache_bytes: IntGauge = gauge("tallykeep_rocksdb_block_cache_bytes",
            "Size in bytes of the state's block cache, including memtables.");
        certificate_expiry: IntGaugeVec = gauge_vec("tallykeep_certificate_expiry_timestamp_seconds",
            "When the certificate in use expires, in seconds since the Unix epoch.", &["listener"]);
    }
}

fn counter(name: &str, help: &str) -> IntCounter {
    IntCounter::new(name, help).expect("a good name")
}

fn counter_vec(name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
    IntCounterVec::new(Opts::new(name, help), labels).expect("good names")
}

fn gauge(name: &str, help: &str) -> IntGauge {
    IntGauge::new(name, help).expect("a good name")
}

fn gauge_vec(name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
    IntGaugeVec::new(Opts::new(name, help), labels).expect("good names")
}

fn float_gauge(name: &str, help: &str) -> Gauge {
    Gauge::new(name, help).expect("a good name")
}

fn float_gauge_vec(name: &str, help: &str, labels: &[&str]) -> GaugeVec {
    GaugeVec::new(Opts::new(name, help), labels).expect("good names")
}

fn histogram(name: &str, help: &str, buckets: &[f64]) -> Histogram {
    let options = HistogramOpts::new(name, help).buckets(buckets.to_vec());
    Histogram::with_opts(options).expect("good names, and bounds that ascend")
}

fn timer(name: &str, help: &str) -> Histogram {
    histogram(name, help, SECONDS)
}

fn timer_vec(name: &str, help: &str, labels: &[&str]) -> HistogramVec {
    let options = HistogramOpts::new(name, help).buckets(SECONDS.to_vec());
    HistogramVec::new(options, labels).expect("good names, and bounds that ascend")
}

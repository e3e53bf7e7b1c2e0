//! The metrics that Prometheus reads at `/metrics`.
//!
//! There is one registry per process, because a process is one node. Counters and histograms ([`Metrics`]) are updated
//! when an event happens. Gauges ([`Gauges`]) are set when the metrics are scraped. Names use base units. Labels have
//! few values, and none that clients choose, such as identifiers or object names.

mod buckets;
mod handles;

use std::sync::LazyLock;

use prometheus::{Encoder, Registry, TextEncoder};
use rustix::process::{Resource, getrlimit};

pub use handles::{Gauges, Metrics};
pub use prometheus::{Histogram, IntCounter, IntGaugeVec};

use tallykeep_primitives::error::Error;

/// The `Content-Type` of metrics in Prometheus' text format.
pub const CONTENT_TYPE: &str = prometheus::TEXT_FORMAT;

static REGISTRY: LazyLock<Registry> = LazyLock::new(|| {
    let registry = Registry::new();
    // CPU time, memory, descriptors, threads: where the system has them.
    #[cfg(target_os = "linux")]
    registry
        .register(Box::new(prometheus::process_collector::ProcessCollector::for_self()))
        .expect("the collector is registered only once");
    registry
});
static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics::new(&REGISTRY));
static GAUGES: LazyLock<Gauges> = LazyLock::new(|| Gauges::new(&REGISTRY));

/// Returns the process's counters and histograms.
pub fn metrics() -> &'static Metrics {
    &METRICS
}

/// Returns the process's gauges, which are set when the metrics are scraped.
pub fn gauges() -> &'static Gauges {
    &GAUGES
}

/// Returns the percentage of its file descriptor limit that this process uses, or 0 if that is unknown.
pub fn open_files_percent() -> u64 {
    let open = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count) as u64;
    getrlimit(Resource::Nofile).current.map_or(0, |limit| open * 100 / limit.max(1))
}

/// All metrics, in Prometheus' text format.
///
/// # Errors
/// If the metrics cannot be encoded, which is a bug in this program.
pub fn encode_text() -> Result<Vec<u8>, Error> {
    encode_filtered(|_| true)
}

/// Encodes the metrics whose names pass `filter`, in Prometheus' text format.
///
/// # Errors
/// If the metrics cannot be encoded, which is a bug in this program.
pub fn encode_filtered(filter: impl Fn(&str) -> bool) -> Result<Vec<u8>, Error> {
    // Registers all metrics, so that unused ones appear with 0.
    let _ = (metrics(), gauges());
    let mut metrics = REGISTRY.gather();
    metrics.retain(|metric| filter(metric.name()));
    let mut text = Vec::new();
    TextEncoder::new()
        .encode(&metrics, &mut text)
        .map_err(|error| Error::internal(format!("cannot encode the metrics: {error}")))?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::Path;

    use super::*;

    /// Returns the names of all metrics.
    fn names() -> BTreeSet<String> {
        let counted = Metrics::new(&Registry::new());
        let gauges = Gauges::new(&Registry::new());
        counted.names().into_iter().chain(gauges.names()).collect()
    }

    #[test]
    fn the_metrics_reference_lists_exactly_the_registered_metrics() {
        let page = fs::read_to_string(Path::new("../../docs/reference/metrics.md")).unwrap();
        let documented = page.lines().filter_map(|line| {
            let name = line.strip_prefix("| `")?.split(['`', '{']).next()?;
            name.starts_with("tallykeep_").then(|| name.to_owned())
        });
        assert_eq!(documented.collect::<BTreeSet<_>>(), names());
    }

    #[test]
    fn metric_names_use_base_units_and_counters_end_in_total() {
        for name in names() {
            let unit = ["_ms", "_milliseconds", "_us", "_minutes", "_kib", "_mib", "_percent"];
            assert!(!unit.iter().any(|unit| name.contains(unit)), "{name}");
        }
        let text = String::from_utf8(encode_text().unwrap()).unwrap();
        for line in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
            let (name, kind) = line.split_once(' ').unwrap();
            assert_eq!(name.ends_with("_total"), kind == "counter", "{line}");
        }
    }
}

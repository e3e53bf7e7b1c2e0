//! `[telemetry]`: logs and traces of requests.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;

use tallykeep_tls::Trust;
use tallykeep_trace::{self, Export, Exporter, Tracer};

use super::{Settings, check, span_ms};
use crate::bounds::{SLOW_REQUEST_MS_DEFAULT, SLOW_REQUEST_MS_MAX, SLOW_REQUEST_MS_MIN};

/// Logs and traces of requests.
#[derive(Clone, Debug, Deserialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub struct TelemetrySettings {
    /// The base URL of an OpenTelemetry collector, which gets the spans of requests by OTLP over HTTP. By default there
    /// are no spans.
    pub endpoint: Option<String>,
    /// The CAs to trust for a collector at `https://`; by default those of the system.
    pub ca: Option<PathBuf>,
    /// The share of requests that are sampled if the client does not decide, from 0 to 1.
    pub sampling_ratio: f64,
    /// Requests that take at least this long are logged, in ms. In the file a duration.
    #[serde(rename = "slow_request", deserialize_with = "span_ms")]
    pub slow_request_ms: u64,
}

impl Default for TelemetrySettings {
    fn default() -> Self {
        Self {
            endpoint: None,
            ca: None,
            sampling_ratio: 0.01,
            slow_request_ms: SLOW_REQUEST_MS_DEFAULT,
        }
    }
}

impl TelemetrySettings {
    /// A request that takes at least this long is slow.
    pub fn slow_request(&self) -> Duration {
        Duration::from_millis(self.slow_request_ms)
    }

    pub(super) fn relative_to(&mut self, folder: &Path) {
        if let Some(ca) = &mut self.ca {
            *ca = folder.join(&*ca);
        }
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        if let Some(endpoint) = &self.endpoint {
            tallykeep_trace::check_endpoint(endpoint)
                .map_err(|why| format!("telemetry.endpoint: {why}"))?;
        }
        // NaN is in no range.
        check((0.0..=1.0).contains(&self.sampling_ratio), || {
            "telemetry.sampling_ratio must be from 0 to 1".into()
        })?;
        let slow = SLOW_REQUEST_MS_MIN..=SLOW_REQUEST_MS_MAX;
        check(slow.contains(&self.slow_request_ms), || {
            "telemetry.slow_request must be from 1ms to 10m".into()
        })
    }

    /// The CAs to trust for the collector; none without TLS.
    fn trust(&self, endpoint: &str) -> Result<Trust, String> {
        match &self.ca {
            Some(ca) => Trust::file(ca).map_err(|error| error.to_string()),
            None if tallykeep_trace::is_secure(endpoint) => Trust::system(),
            None => Ok(Trust::nobody()),
        }
    }
}

impl Settings {
    /// The tracer and the exporter, if spans are to be exported.
    ///
    /// # Errors
    /// One sentence, if the endpoint or its CAs cannot be used.
    pub fn traces(&self) -> Result<Option<(Tracer, Exporter)>, String> {
        let telemetry = &self.telemetry;
        let Some(endpoint) = &telemetry.endpoint else { return Ok(None) };
        let export = Export {
            endpoint: endpoint.clone(),
            trust: telemetry.trust(endpoint)?,
            sampling_ratio: telemetry.sampling_ratio,
            cluster: self.cluster.clone(),
            node: self.id,
        };
        tallykeep_trace::start(export).map(Some)
    }
}

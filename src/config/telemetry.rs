//! `[telemetry]`: logs and traces of requests.

use std::path::PathBuf;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_inline_default::serde_inline_default;

use tallykeep_tls::Trust;
use tallykeep_trace::{self, ExportConfig, Exporter, Tracer};

use super::{Millis, Settings};

/// The `[telemetry]` table of the configuration file.
#[serde_inline_default]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TelemetrySettings {
    /// The base URL of an OpenTelemetry collector, such as `http://127.0.0.1:4318`, without a password. Spans of
    /// requests are sent to `/v1/traces` below this URL, as OTLP over HTTP in JSON. Without it, spans are not exported.
    pub endpoint: Option<String>,
    /// The path of the CAs to trust for a collector at `https://…`. By default, the system's CAs are trusted.
    pub ca: Option<PathBuf>,
    /// The fraction of requests that are traced. If a request has a `traceparent` header, the client's sampling
    /// decision applies instead.
    #[serde_inline_default(0.01)]
    #[schemars(range(min = 0, max = 1))]
    pub sampling_ratio: f64,
    /// Requests that take at least this long are written to the node's log.
    #[serde_inline_default(Millis(1000))]
    #[schemars(range(min = 1, max = 10 * 60 * 1000))]
    slow_request: Millis,
}

impl TelemetrySettings {
    /// Returns the duration from which a request is logged as slow.
    pub fn slow_request_threshold(&self) -> Duration {
        Duration::from_millis(self.slow_request.0)
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        let Some(endpoint) = &self.endpoint else { return Ok(()) };
        tallykeep_trace::check_endpoint(endpoint)
            .map_err(|why| format!("telemetry.endpoint: {why}"))
    }

    /// Loads the CAs to trust for the collector. The set is empty if the endpoint does not use TLS.
    fn load_trusted_cas(&self, endpoint: &str) -> Result<Trust, String> {
        match &self.ca {
            Some(ca) => Trust::from_file(ca).map_err(|error| error.to_string()),
            None if tallykeep_trace::uses_tls(endpoint) => Trust::system(),
            None => Ok(Trust::empty()),
        }
    }
}

impl Settings {
    /// Creates the tracer and the span exporter, if a collector is configured.
    ///
    /// # Errors
    /// If the endpoint is invalid, or its CAs cannot be loaded.
    pub fn create_tracer(&self) -> Result<Option<(Tracer, Exporter)>, String> {
        let telemetry = &self.telemetry;
        let Some(endpoint) = &telemetry.endpoint else { return Ok(None) };
        let export = ExportConfig {
            endpoint: endpoint.clone(),
            trust: telemetry.load_trusted_cas(endpoint)?,
            sampling_ratio: telemetry.sampling_ratio,
            cluster: self.cluster.clone(),
            node: self.id,
        };
        tallykeep_trace::start(export).map(Some)
    }
}

//! `[telemetry]`: logs and traces of requests.

use std::path::PathBuf;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_inline_default::serde_inline_default;

use tallykeep_tls::Trust;
use tallykeep_trace::{self, Export, Exporter, Tracer};

use super::{Millis, Settings};

/// `[telemetry]`
#[serde_inline_default]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TelemetrySettings {
    /// The base URL of an OpenTelemetry collector, such as `http://127.0.0.1:4318`, without a password. Spans of
    /// requests are sent to `/v1/traces` below this URL, as OTLP over HTTP in JSON. Without it, spans are not exported.
    pub endpoint: Option<String>,
    /// The path of the CAs to trust for a collector at `https://…`. By default, the system's CAs are trusted.
    pub ca: Option<PathBuf>,
    /// The fraction of requests that have a span. If a request has a `traceparent` header, the client's sampling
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
    /// A request that takes at least this long is slow.
    pub fn slow_request(&self) -> Duration {
        Duration::from_millis(self.slow_request.0)
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        let Some(endpoint) = &self.endpoint else { return Ok(()) };
        tallykeep_trace::check_endpoint(endpoint)
            .map_err(|why| format!("telemetry.endpoint: {why}"))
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

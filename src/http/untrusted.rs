//! What a node answers while its data cannot be trusted, and its stores are closed.
//!
//! Tokens are in that data, so none is checked. The metrics therefore say no more than `/readyz`, which is open anyway.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;

use tallykeep_runtime::metrics::{self, gauges};
use tallykeep_types::error::Error;

use crate::base::error::Problem;
use crate::handlers::admin::cluster;
use crate::middleware::request::Answering;
use crate::routing::target::Target;

const METRICS: [&str; 4] = [
    "tallykeep_build_info",
    "tallykeep_ready",
    "tallykeep_data_untrusted",
    "tallykeep_set_aside_copies",
];

/// Answers `/healthz` and `/metrics`, and all other requests with a 503 that says `why`.
pub(super) fn answering(why: Arc<dyn Fn() -> String + Send + Sync>) -> Answering {
    gauges().build.with_label_values(&[env!("CARGO_PKG_VERSION")]).set(1);
    gauges().ready.set(0);
    Arc::new(move |_: Target, request: Request| {
        let why = why.clone();
        Box::pin(async move {
            match request.uri().path() {
                "/healthz" => cluster::healthz().await,
                "/metrics" => metrics::text_of(|name| METRICS.contains(&name))
                    .map(|text| ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], text))
                    .map_err(Problem)
                    .into_response(),
                _ => Problem(Error::unavailable(why())).into_response(),
            }
        })
    })
}

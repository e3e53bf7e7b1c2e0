//! The span of a request, and its child spans.

use std::future::Future;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use super::context::{SpanId, TraceId};
use crate::bounds::SPAN_CHILDREN_MAX;

tokio::task_local! {
    /// The span of the request that this task is handling, if it is sampled.
    static CURRENT: RequestSpan;
}

/// A cheap handle to the span of a request.
#[derive(Clone, Debug)]
pub struct RequestSpan(pub(super) Arc<SpanData>);

/// The span of a sampled request.
#[derive(Debug)]
pub(super) struct SpanData {
    pub(super) trace: TraceId,
    pub(super) id: SpanId,
    /// The client's span.
    pub(super) parent: Option<SpanId>,
    pub(super) began: Instant,
    pub(super) children: Mutex<Vec<ChildSpan>>,
}

/// A step of a request.
#[derive(Clone, Debug)]
pub(super) struct ChildSpan {
    pub(super) name: &'static str,
    pub(super) began: Instant,
    pub(super) ended: Instant,
    /// The id of the leader that handled this step, if it is known.
    pub(super) leader: Option<u64>,
}

impl RequestSpan {
    /// A span that begins now.
    pub(super) fn new(trace: TraceId, parent: Option<SpanId>) -> Self {
        let id = SpanId::generate();
        let began = Instant::now();
        Self(Arc::new(SpanData { trace, id, parent, began, children: Mutex::default() }))
    }

    /// Returns the id of the trace that this span belongs to.
    pub fn trace_id(&self) -> TraceId {
        self.0.trace
    }

    /// Awaits `future`, with this as the [`current`] span.
    pub async fn scope<F: Future>(self, future: F) -> F::Output {
        CURRENT.scope(self, future).await
    }

    /// Adds a child span. Only the first [`SPAN_CHILDREN_MAX`] are kept.
    pub fn add_child(
        &self,
        name: &'static str,
        began: Instant,
        ended: Instant,
        leader: Option<u64>,
    ) {
        let mut children = self.0.children.lock();
        if children.len() < SPAN_CHILDREN_MAX {
            children.push(ChildSpan { name, began, ended, leader });
        }
    }
}

/// Returns the span of the request that this task is handling, or `None` if it is not sampled.
pub fn current() -> Option<RequestSpan> {
    CURRENT.try_with(RequestSpan::clone).ok()
}

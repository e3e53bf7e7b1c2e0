//! Derives a route's query parameters in `/openapi.json` from the arguments of its handler, so that the two cannot
//! disagree.

use axum::extract::Request;
use axum::http::{HeaderMap, Uri};

use crate::base::body::Payload;
use crate::base::parameters::Parameters;
use crate::base::stream::DetectsTruncation;
use crate::context::api::{ApiState, ClientApi};
use crate::context::batch::BatchRequest;
use crate::context::idempotency::KeyHeader;
use crate::context::scope::{ObjectScope, WriteRequest};
use crate::handlers::audit::proof::TargetLog;
use crate::handlers::limits::check::ResponseForm;
use crate::handlers::limits::envoy::Call;
use crate::middleware::auth::Restrictions;
use crate::openapi::operation::Operation;
use crate::routing::target::Target;

/// An argument of a handler, or the tuple of all its arguments.
pub(super) trait Extractor {
    /// Whether it reads the query string.
    const READS_QUERY: bool = false;

    /// Adds the query parameters that it reads.
    fn describe(operation: Operation<'_>) -> Operation<'_> {
        operation
    }
}

impl<T: Parameters> Extractor for T {
    const READS_QUERY: bool = true;

    fn describe(operation: Operation<'_>) -> Operation<'_> {
        operation.query_params::<T>()
    }
}

impl<const MAX: usize> Extractor for Payload<MAX> {}
impl Extractor for ApiState {}
impl Extractor for BatchRequest {}
impl Extractor for Call {}
impl Extractor for ClientApi {}
impl Extractor for DetectsTruncation {}
impl Extractor for HeaderMap {}
impl Extractor for KeyHeader {}
impl Extractor for ObjectScope {}
impl Extractor for Request {}
impl Extractor for ResponseForm {}
impl Extractor for Restrictions {}
impl Extractor for Target {}
impl Extractor for TargetLog {}
impl Extractor for Uri {}
impl Extractor for WriteRequest {}

/// Implements [`Extractor`] for the tuples of up to this many arguments. axum puts a marker type before them.
macro_rules! tuples {
    () => { impl<Marker> Extractor for (Marker,) {} };
    ($first:ident $($rest:ident)*) => {
        impl<Marker, $first: Extractor, $($rest: Extractor),*> Extractor for (Marker, $first, $($rest),*) {
            const READS_QUERY: bool = $first::READS_QUERY $(|| $rest::READS_QUERY)*;

            fn describe(operation: Operation<'_>) -> Operation<'_> {
                <(Marker, $($rest,)*)>::describe($first::describe(operation))
            }
        }
        tuples!($($rest)*);
    };
}

tuples!(A B C D E F G H);

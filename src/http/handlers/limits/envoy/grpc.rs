//! Unary gRPC calls: one request message and one response message.

use std::convert::Infallible;
use std::sync::OnceLock;

use axum::body::Body;
use axum::extract::FromRequest;
use axum::http::{HeaderMap, Request, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use prost::Message;
use tonic::Status;
use tonic::server::Grpc;
use tonic_prost::ProstCodec;
use tower::service_fn;

use tallykeep_primitives::bounds::BODY_BYTES_MAX;
use tallykeep_primitives::error::{Code, Error, Result};

use super::messages::{self, CommitResponse, RateLimitResponse, ReserveResponse};
use crate::base::body::Payload;
use crate::base::error::{self, Cause, LoggedStatus, Problem};

/// The response message of a gRPC rate limit call.
pub(super) trait GrpcResponse: Message + Sized + 'static {
    /// Returns true if the response reports that the request is over a limit.
    fn is_over_limit(&self) -> bool {
        false
    }

    /// Returns a response that denies the request, or `None` if this call cannot deny requests.
    fn over_limit_response() -> Option<Self> {
        None
    }
}

impl GrpcResponse for RateLimitResponse {
    fn is_over_limit(&self) -> bool {
        self.overall_code() == messages::Code::OverLimit
    }

    fn over_limit_response() -> Option<Self> {
        Some(Self { overall_code: messages::Code::OverLimit.into(), ..Self::default() })
    }
}

impl GrpcResponse for ReserveResponse {
    fn is_over_limit(&self) -> bool {
        self.code() == messages::Code::OverLimit
    }

    fn over_limit_response() -> Option<Self> {
        Some(Self { code: messages::Code::OverLimit.into(), ..Self::default() })
    }
}

impl GrpcResponse for CommitResponse {}

/// A gRPC request that is not yet decoded.
pub(crate) struct Call {
    headers: HeaderMap,
    /// The body, or why it was not read.
    pub(super) body: Result<Payload, Problem>,
}

impl<S: Send + Sync> FromRequest<S> for Call {
    type Rejection = Infallible;

    async fn from_request(request: Request<Body>, state: &S) -> Result<Self, Infallible> {
        let headers = request.headers().clone();
        Ok(Self { headers, body: Payload::from_request(request, state).await })
    }
}

/// Serves a unary gRPC call with `handle`. An oversized request is reported as over the limit, because an end user can
/// cause it with large headers. Logs and metrics record the actual error.
pub(super) async fn serve_unary<M, A, F>(
    Call { headers, body }: Call,
    handle: impl Fn(M) -> F,
) -> Response
where
    M: Message + Default + 'static,
    A: GrpcResponse,
    F: Future<Output = Result<A>>,
{
    let (message, unread) = match body {
        // A copy, so that the connection gets its buffer back.
        Ok(body) => (Bytes::copy_from_slice(body.bytes()), None),
        // An empty message replaces the unreadable body.
        Err(Problem(error)) => (Bytes::from_static(&[0; 5]), Some(error)),
    };
    let mut request = Request::new(Body::from(message));
    *request.headers_mut() = headers;
    let logged = OnceLock::new();
    let service = service_fn(|request: tonic::Request<M>| {
        let response = handle(request.into_inner());
        let logged = &logged;
        let unread = unread.clone();
        async move {
            let response = match unread {
                Some(error) => Err(error),
                None => response.await,
            };
            let _ = logged.set(match &response {
                Ok(response) if response.is_over_limit() => (StatusCode::TOO_MANY_REQUESTS, None),
                Ok(_) => (StatusCode::OK, None),
                Err(error) => (error::http_status(error.code), Some(Cause::from_error(error))),
            });
            let response = response.or_else(|error| match error.code {
                Code::BodyTooLarge => A::over_limit_response().ok_or(error),
                _ => Err(error),
            });
            response.map(tonic::Response::new).map_err(to_grpc_status)
        }
    });
    let codec = ProstCodec::<A, M>::default();
    let mut grpc = Grpc::new(codec).max_decoding_message_size(BODY_BYTES_MAX);
    let mut response = grpc.unary(service, request).await.map(Body::new);
    // `handle` is not called for a message that cannot be decoded.
    let (logged, cause) = logged.into_inner().unwrap_or((StatusCode::BAD_REQUEST, None));
    response.extensions_mut().insert(LoggedStatus(logged));
    if let Some(cause) = cause {
        response.extensions_mut().insert(cause);
    }
    response
}

/// Converts an error to a gRPC status.
fn to_grpc_status(error: Error) -> Status {
    let with_message = match error.code.status() {
        401 => Status::unauthenticated,
        403 => Status::permission_denied,
        404 => Status::not_found,
        409 | 410 | 412 | 422 => Status::failed_precondition,
        429 => Status::resource_exhausted,
        500.. => Status::unavailable,
        _ => Status::invalid_argument,
    };
    with_message(error.message)
}

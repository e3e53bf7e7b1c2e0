//! Aborts streamed responses when their token is revoked or expires.
//!
//! A token is checked when the request arrives, but an export, a backup or a tail may continue for hours. So its body
//! is aborted as soon as the token is revoked or expires. The body ends in an error, so that no client mistakes it for
//! complete.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::response::Response;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyStream, StreamBody};
use tokio::select;
use tokio::time::sleep;

use tallykeep_raft::Node;

use super::table::Bearer;
use crate::bounds::TOKEN_EXPIRY_INTERVAL;

/// Aborts a streamed response when the token of `bearer` is revoked or expires. Other responses are always sent in
/// full.
pub(super) fn abort_on_token_end(response: Response, bearer: Arc<Bearer>, node: &Node) -> Response {
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    let node = node.clone();
    response.map(|body| {
        abort_when(body, async move { wait_until_invalid(&bearer, || node.now_ms()).await })
    })
}

/// Completes when the token is revoked, or expires by the cluster's clock.
async fn wait_until_invalid(bearer: &Bearer, now_ms: impl Fn() -> u64) {
    let expired = async {
        let Some(expires_ms) = bearer.token.expires_ms else { return pending().await };
        loop {
            let left = Duration::from_millis(expires_ms.saturating_sub(now_ms()));
            if left.is_zero() {
                return;
            }
            // The cluster's clock may differ from this machine's, so it is polled.
            sleep(left.min(TOKEN_EXPIRY_INTERVAL)).await;
        }
    };
    select! {
        () = bearer.revoked.cancelled() => {}
        () = expired => {}
    }
}

/// Wraps `body`, so that it ends in an error when `signal` completes. Keeps the trailers, which contain the status of a
/// gRPC call.
fn abort_when(body: Body, signal: impl Future<Output = ()> + Send + 'static) -> Body {
    let state = Some((BodyStream::new(body), Box::pin(signal)));
    let pieces = stream::unfold(state, |state| async {
        let (mut pieces, mut signal) = state?;
        select! {
            biased;
            () = &mut signal => Some((Err(axum::Error::new("the token is no longer valid")), None)),
            piece = pieces.next() => piece.map(|piece| (piece, Some((pieces, signal)))),
        }
    });
    Body::new(StreamBody::new(pieces.fuse()))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use axum::body::to_bytes;
    use http_body_util::BodyExt;
    use tokio::sync::oneshot;
    use tokio::time::timeout;

    use tallykeep_machine::{Token, TokenPurpose};
    use tallykeep_primitives::scopes::Scopes;

    use super::*;

    fn bearer(expires_ms: Option<u64>) -> Bearer {
        let token = Token {
            purpose: TokenPurpose::General,
            name: "n".to_owned(),
            scopes: Scopes::READ,
            bindings: Vec::new(),
            name_prefixes: Vec::new(),
            expires_ms,
            requests_per_second: None,
            sha256: [0; 32],
        };
        Bearer::new("id".to_owned(), token, None)
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_becomes_invalid_when_it_is_revoked_or_expires() {
        let now = AtomicU64::new(1_000);
        let now_ms = || now.load(Ordering::Relaxed);
        let hour = Duration::from_secs(3600);
        let endless = bearer(None);
        let expiring = bearer(Some(2_000));
        for token in [&endless, &expiring] {
            assert!(timeout(hour, wait_until_invalid(token, now_ms)).await.is_err());
        }
        now.store(2_000, Ordering::Relaxed);
        assert!(timeout(hour, wait_until_invalid(&endless, now_ms)).await.is_err());
        timeout(hour, wait_until_invalid(&expiring, now_ms)).await.unwrap();
        endless.revoked.cancel();
        timeout(hour, wait_until_invalid(&endless, now_ms)).await.unwrap();
    }

    #[tokio::test]
    async fn wrapping_a_response_body_to_make_it_abortable_preserves_its_http_trailers() {
        let body = Body::from("message").with_trailers(async { Some(Ok(Default::default())) });
        let received = abort_when(Body::new(body), pending()).collect().await.unwrap();
        assert!(received.trailers().is_some());
    }

    #[tokio::test]
    async fn aborting_a_response_body_midway_ends_its_stream_with_an_error() {
        let body = || Body::from_stream(stream::iter([Ok::<_, axum::Error>("some"), Ok("thing")]));
        let whole = to_bytes(abort_when(body(), pending()), usize::MAX).await.unwrap();
        assert_eq!(whole, "something");
        let (end, ended) = oneshot::channel::<()>();
        let endless = Body::from_stream(
            stream::iter([Ok::<_, axum::Error>("some")]).chain(stream::pending()),
        );
        let mut pieces = abort_when(endless, async { drop(ended.await) }).into_data_stream();
        assert_eq!(pieces.next().await.unwrap().unwrap(), "some");
        drop(end);
        assert!(pieces.next().await.unwrap().is_err());
        assert!(pieces.next().await.is_none());
    }
}

//! Typed calls. A service declares each of its calls once, with [`calls!`](crate::calls). [`Link::call`](crate::Link::call)
//! and [`Router::register`] take that declaration, so the compiler checks both ends against it.

use std::collections::BTreeMap;
use std::future::ready;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use tallykeep_primitives::bounds::FRAME_BYTES_MAX;
use tallykeep_primitives::codec::Format;

/// Declares the RPCs of a service, each as `NAME = kind: Request => Reply, options;`. The options are methods of
/// [`Call`].
///
/// `kind` is the number that identifies the RPC in a frame. The `raft` crate uses the numbers from 1, `propose` from
/// 32, `custody` from 64, and `http` from 96.
#[macro_export]
macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident = $kind:literal: $request:ty => $reply:ty $(, $option:ident($($value:expr)?))*;)*) => {
        $(
            $(#[$doc])*
            pub const $name: $crate::Call<$request, $reply> =
                $crate::Call::new(stringify!($name), $kind)$(.$option($($value)?))*;
        )*

        /// The decoders of all RPCs that this macro invocation declares, for the fuzz target.
        pub const DECODERS: &[$crate::Decoders] = &[$($crate::Decoders {
            kind: $name.kind(),
            request: |bytes| $name.request.recode(bytes),
            reply: |bytes| $name.reply.recode(bytes),
        }),*];
    };
}

/// A type that can be sent as the request or the reply of a call.
pub trait Message: Serialize + DeserializeOwned + Send + Sync + 'static {}

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> Message for T {}

/// The definition of an RPC between nodes, with the request type `Q` and the reply type `R`.
pub struct Call<Q, R> {
    options: Options,
    /// The format of the call's request.
    pub request: Format<Q>,
    /// The format of the call's reply.
    pub reply: Format<R>,
}

/// The properties of a [`Call`] that do not depend on its request and reply types.
#[derive(Clone, Copy)]
pub(super) struct Options {
    name: &'static str,
    kind: u8,
    request_bytes_max: usize,
    pub(super) is_ordered: bool,
    pub(super) is_periodic: bool,
}

impl<Q: Message, R: Message> Call<Q, R> {
    #[doc(hidden)]
    pub const fn new(name: &'static str, kind: u8) -> Self {
        let request_bytes_max = FRAME_BYTES_MAX;
        let options =
            Options { name, kind, request_bytes_max, is_ordered: false, is_periodic: false };
        Self { options, request: Format::new("a request"), reply: Format::new("a reply") }
    }

    /// Makes the server reject a request of more than `bytes` without decoding it. The default is the maximum frame
    /// size.
    pub const fn request_bytes_max(mut self, bytes: usize) -> Self {
        self.options.request_bytes_max = bytes;
        self
    }

    /// Marks the call as ordered: on each connection, handlers start in the order of arrival, and replies are sent in
    /// that order.
    pub const fn ordered(mut self) -> Self {
        self.options.is_ordered = true;
        self
    }

    /// Marks the RPC as sent periodically by every running node. The receiver treats each request as proof that the
    /// caller's process is alive.
    pub const fn periodic(mut self) -> Self {
        self.options.is_periodic = true;
        self
    }

    /// Returns the number that identifies this RPC in a frame.
    pub const fn kind(&self) -> u8 {
        self.options.kind
    }
}

/// Functions that decode the payloads of a call, and encode them again.
pub struct Decoders {
    /// The number that identifies the RPC in a frame.
    pub kind: u8,
    /// Decodes and re-encodes a request.
    pub request: fn(&[u8]) -> io::Result<Vec<u8>>,
    /// Decodes and re-encodes a reply.
    pub reply: fn(&[u8]) -> io::Result<Vec<u8>>,
}

/// A future that yields a handler's encoded reply.
type ReplyFuture = BoxFuture<'static, io::Result<Vec<u8>>>;

/// Dispatches incoming requests to the handlers of their calls.
#[derive(Clone, Default)]
pub struct Router {
    routes: BTreeMap<u8, Route>,
}

#[derive(Clone)]
struct Route {
    options: Options,
    handler: Arc<dyn Fn(u64, Bytes) -> ReplyFuture + Send + Sync>,
}

impl Router {
    /// Registers `handler` for `call`, replacing any earlier handler. The handler receives a clone of `state`, the
    /// caller's node id, and the request. An error is sent back as text.
    ///
    /// # Panics
    /// If another call has the same kind.
    pub fn register<S, Q: Message, R: Message, F>(
        &mut self,
        call: Call<Q, R>,
        state: &S,
        handler: impl Fn(S, u64, Q) -> F + Copy + Send + Sync + 'static,
    ) where
        S: Clone + Send + Sync + 'static,
        F: Future<Output = io::Result<R>> + Send,
    {
        let format = call.request;
        self.register_with_decoder(call, state, move |payload| format.decode(&payload), handler);
    }

    /// Like [`Self::register`], for a handler that needs more of a request than its value, such as its bytes.
    ///
    /// # Panics
    /// If another call has the same kind.
    pub fn register_with_decoder<S, Q, R: Message, D: Send, F>(
        &mut self,
        call: Call<Q, R>,
        state: &S,
        decode: impl Fn(Bytes) -> io::Result<D> + Copy + Send + Sync + 'static,
        handler: impl Fn(S, u64, D) -> F + Copy + Send + Sync + 'static,
    ) where
        S: Clone + Send + Sync + 'static,
        F: Future<Output = io::Result<R>> + Send,
    {
        let options @ Options { name, kind, request_bytes_max, .. } = call.options;
        let state = state.clone();
        let reply_format = call.reply;
        let handler = move |from, payload: Bytes| -> ReplyFuture {
            let state = state.clone();
            // Decoded in the future, so that a large request does not hold up its connection.
            Box::pin(async move {
                if payload.len() > request_bytes_max {
                    let message = format!("{name} request exceeds {request_bytes_max} bytes");
                    return Err(io::Error::other(message));
                }
                let request = decode(payload)?;
                Ok(reply_format.encode(&handler(state, from, request).await?))
            })
        };
        if let Some(old) = self.routes.insert(kind, Route { options, handler: Arc::new(handler) }) {
            assert_eq!(old.options.name, name, "two calls have the kind {kind}");
        }
    }

    /// Passes an encoded request from node `from` to its handler, and returns the encoded reply.
    ///
    /// # Errors
    /// The future fails if the kind is unknown, the request is invalid, or the handler fails.
    pub fn dispatch(&self, from: u64, kind: u8, payload: Bytes) -> ReplyFuture {
        match self.routes.get(&kind) {
            Some(route) => (route.handler)(from, payload),
            None => Box::pin(ready(Err(io::Error::other(format!("unknown request kind {kind}"))))),
        }
    }

    pub(super) fn options(&self, kind: u8) -> Option<Options> {
        self.routes.get(&kind).map(|route| route.options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "two calls have the kind 7")]
    fn registering_two_rpc_handlers_for_the_same_message_kind_panics() {
        let mut router = Router::default();
        for name in ["ONE", "OTHER"] {
            router.register(Call::<(), ()>::new(name, 7), &(), async |(), _, ()| Ok(()));
        }
    }
}

//! The request to a batch route: its items, and their idempotency keys.

use std::sync::Arc;

use axum::extract::{FromRequest, FromRequestParts, Request};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use tallykeep_api_types::{BatchParts, Items, ParsedItems, parse_if_valid, parse_strict};
use tallykeep_machine::IdempotencyKey;
use tallykeep_primitives::error::{Error, Result};

use super::api::Api;
use super::idempotency::KeyHeader;
use super::scope::ObjectScope;
use crate::base::body::Payload;
use crate::base::error::Problem;
use crate::base::json::split_items;

/// An item of a batch route.
pub(crate) trait BatchItem: DeserializeOwned {
    /// The name of the field that lists the items.
    const LIST: &str;
    /// The route's body, if the list is parsed as an `I`.
    type Body<'de, I: Deserialize<'de>>: Deserialize<'de> + Into<BatchParts<I>>;

    /// Parses a whole batch in one pass. Returns `None` if anything in it is invalid or unknown.
    fn parse_all(body: &[u8]) -> Option<Self::Body<'_, ParsedItems<Self>>> {
        parse_if_valid(body)
    }

    /// Parses one item, and explains what is wrong with it.
    fn parse_one(text: &[u8]) -> Result<Self> {
        parse_strict(text)
    }

    /// Returns true if the item has the form of a whole request to its route.
    fn is_request(&self) -> bool {
        false
    }
}

/// The idempotency keys of a batch.
pub(crate) enum BatchKeys {
    /// The batch is one command, with or without a key.
    Shared(Option<IdempotencyKey>),
    /// Each valid item is a command with a key of its own.
    Each(Vec<IdempotencyKey>),
}

/// A parsed batch. An invalid item does not affect the others.
pub(crate) struct Batch<T> {
    pub(crate) items: Vec<Result<T>>,
    pub(crate) keys: BatchKeys,
    pub(crate) is_atomic: bool,
}

/// A request to a batch route.
pub(crate) struct BatchRequest {
    pub(crate) scope: ObjectScope,
    header: KeyHeader,
    body: Payload,
}

impl FromRequest<Arc<Api>> for BatchRequest {
    type Rejection = Problem;

    async fn from_request(request: Request, api: &Arc<Api>) -> Result<Self, Problem> {
        let (mut parts, body) = request.into_parts();
        let scope = ObjectScope::from_request_parts(&mut parts, api).await?;
        let header = KeyHeader::from_request_parts(&mut parts, api).await?;
        let body = Payload::from_request(Request::from_parts(parts, body), api).await?;
        Ok(Self { scope, header, body })
    }
}

impl BatchRequest {
    /// Parses the body, and frees it. `build` converts each valid item. Its last argument is true if the batch is atomic.
    ///
    /// # Errors
    /// If the body as a whole is invalid.
    pub(crate) fn parse<I: BatchItem, T>(
        self,
        mut build: impl FnMut(&ObjectScope, I, bool) -> Result<T>,
    ) -> Result<(ObjectScope, Batch<T>)> {
        let Self { scope, header, body } = self;
        let body = body.bytes();
        let mut requests = Vec::new();
        let mut add = |position: usize, item: I, is_atomic| {
            requests.extend(item.is_request().then_some(position));
            build(&scope, item, is_atomic)
        };
        let (mut items, names, is_atomic): (Vec<_>, _, _) = match I::parse_all(body) {
            Some(batch) => {
                let BatchParts { items, keys, is_atomic } = batch.into();
                let items = items.into_items().enumerate();
                (items.map(|(at, item)| add(at, item, is_atomic)).collect(), keys, is_atomic)
            }
            None => {
                let BatchParts { items, keys, is_atomic } = split::<I>(body)?;
                let items = items.into_iter().map(I::parse_one).enumerate();
                (items.map(|(at, item)| add(at, item?, is_atomic)).collect(), keys, is_atomic)
            }
        };
        let keys = match names {
            Some(_) if is_atomic => {
                return Err(Error::invalid_field("idempotencyKeys: not allowed with atomic"));
            }
            Some(names) => {
                let texts = split::<I>(body)?.items.into_iter().enumerate();
                let bodies = texts.map(|(at, text)| match requests.binary_search(&at) {
                    Ok(_) => text.to_vec(),
                    Err(_) => wrap_item(I::LIST, text),
                });
                derive_keys(&header, &scope, &names, bodies, &mut items)?
            }
            None => {
                let is_one_request = items.len() == 1 && requests.len() == 1;
                let body = if is_one_request { split::<I>(body)?.items[0] } else { body };
                BatchKeys::Shared(header.to_key(|| scope.key_scope(), body))
            }
        };
        Ok((scope, Batch { items, keys, is_atomic }))
    }
}

/// Splits a batch into the original bytes of its items.
fn split<I: BatchItem>(body: &[u8]) -> Result<BatchParts<Vec<&[u8]>>> {
    let (mut keys, mut is_atomic) = (None, false);
    let items = split_items(body, |text| {
        let parts: BatchParts<Items<'_, I>> = parse_strict::<I::Body<'_, _>>(text)?.into();
        (keys, is_atomic) = (parts.keys, parts.is_atomic);
        Ok(parts.items.0)
    })?;
    Ok(BatchParts { items, keys, is_atomic })
}

/// Returns the body of a batch whose field `list` has only this item.
pub(crate) fn wrap_item(list: &str, item: &[u8]) -> Vec<u8> {
    [b"{\"", list.as_bytes(), b"\":[", item, b"]}"].concat()
}

/// Derives the keys that `items` would have if they were sent alone, with these `bodies` and with `names` in the header. An item
/// with an invalid key becomes invalid.
///
/// # Errors
/// `invalid_field` unless there is a name for each item.
pub(crate) fn derive_keys<T>(
    header: &KeyHeader,
    scope: &ObjectScope,
    names: &[String],
    bodies: impl Iterator<Item = Vec<u8>>,
    items: &mut [Result<T>],
) -> Result<BatchKeys> {
    if names.len() != items.len() {
        return Err(Error::invalid_field("idempotencyKeys: expected one key for each item"));
    }
    let mut keys = Vec::with_capacity(items.len());
    for ((item, name), body) in items.iter_mut().zip(names).zip(bodies) {
        match header.to_item_key(name, scope.key_scope(), &body) {
            Ok(key) => keys.extend(item.is_ok().then_some(key)),
            Err(error) => *item = Err(error),
        }
    }
    Ok(BatchKeys::Each(keys))
}

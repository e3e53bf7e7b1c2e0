//! `GET /proof`: proves that an entry is in the audit log. And the files of a shard's tree, below
//! `/do/{binding}/…/tlog/`, with which programs that we did not write verify the whole log. The [`ledger`] has the same files
//! below `/ledger/tlog/`.

use std::sync::Arc;

use axum::extract::{FromRequestParts, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Uri};
use axum::response::Response;
use uuid::Uuid;

use tallykeep_machine::{ObjectRef, Settings, Shard, ledger};
use tallykeep_query::tree::{self, Found};
use tallykeep_query::{Filter, Scope};
use tallykeep_tlog::{TILE_WIDTH, Tile};
use tallykeep_types::error::{Error, Kind, Result};

use crate::base::client_budget::ClientBudget;
use crate::base::error::Problem;
use crate::base::parameters::{invalid, named, time};
use crate::context::api::Api;
use crate::context::place::Place;
use crate::routing::target::Target;

/// The longest time that is usual for caches, in seconds.
const YEAR_S: u64 = 365 * 24 * 60 * 60;
const TEXT: &str = "text/plain; charset=utf-8";

/// `GET /proof`: the proof that the log has the entry with this id.
pub(crate) async fn proof(
    State(api): State<Arc<Api>>,
    place: Place,
    client_budget: ClientBudget,
    uri: Uri,
) -> Result<Response, Problem> {
    prove(&api, &client_budget, place.entries(), &uri).await
}

/// `GET /ledger/proof`: the same for an event of the ledger.
pub(crate) async fn ledger_proof(
    State(api): State<Arc<Api>>,
    client_budget: ClientBudget,
    uri: Uri,
) -> Result<Response, Problem> {
    prove(&api, &client_budget, Scope::Object(ledger::object()), &uri).await
}

async fn prove(
    api: &Api,
    client_budget: &ClientBudget,
    scope: Scope,
    uri: &Uri,
) -> Result<Response, Problem> {
    let [id, at_ms] = named(uri.query().unwrap_or_default(), ["id", "timestamp"])?;
    let id = id.ok_or_else(|| invalid("id must be given"))?;
    let at_ms = at_ms.map(|text| time("timestamp", &text)).transpose()?;
    let found = find(api, client_budget, scope, &id, at_ms).await?;
    let proof = api.cosign.prove(found).await?;
    Ok(file(TEXT, proof.to_text().into()))
}

/// Finds the entry with this id. `at_ms` is its time, in ms since the Unix epoch, if the id does not have it.
pub(crate) async fn find(
    api: &Api,
    client_budget: &ClientBudget,
    scope: Scope,
    id: &str,
    at_ms: Option<u64>,
) -> Result<Found> {
    let at_ms = at_ms.or_else(|| time_of(id)).ok_or_else(|| {
        invalid("id is not one that tallykeep has made, so timestamp must be given too")
    })?;
    let (id, node) = (id.to_owned(), api.cluster.clone());
    let find = move |source: &dyn tallykeep_query::Source, _| {
        let snapshot = source.with_cells(Vec::new());
        let found = tree::find(&*snapshot, &scope, at_ms, &id).map_err(Error::unreadable)?;
        if let Some(found) = found {
            return Ok(found);
        }
        let filter = Filter { start_ms: Some(at_ms), ..Filter::default() };
        let archived_ms = tallykeep_query::archived_until(node.state(), &scope, &filter);
        let message = match archived_ms.map_err(Error::unreadable)? {
            Some(_) => {
                "the cluster has no such entry: those of its time have expired into the archive"
            }
            None => "there is no such entry, or it has expired",
        };
        Err(Error::new(Kind::NotFound, "unknown_entry", message))
    };
    api.inspect(client_budget, find).await
}

/// The time in a UUIDv7, in ms since the Unix epoch.
fn time_of(id: &str) -> Option<u64> {
    let id = Uuid::try_parse(id).ok().filter(|id| id.get_version_num() == 7)?;
    u64::try_from(id.as_u128() >> 80).ok()
}

/// `…/tlog/checkpoint`: the size and the root of a shard's tree, signed.
pub(crate) async fn checkpoint(
    State(api): State<Arc<Api>>,
    Log(object): Log,
    client_budget: ClientBudget,
) -> Result<Response, Problem> {
    let (object, shard) = shard(&api, object, &client_budget).await?;
    let signed = api.cosign.signed(&object, shard.number, shard.next_sequence).await?;
    let signed = match shard.number {
        ledger::NUMBER => api.cosign.with_cosignatures(signed)?,
        _ => signed,
    };
    Ok(file(TEXT, signed.to_text().into()))
}

/// `/ledger/tlog/witnessed`: the ledger's last checkpoint that outside witnesses have cosigned.
pub(crate) async fn witnessed(State(api): State<Arc<Api>>) -> Result<Response, Problem> {
    let signed = api.cosign.last_witnessed().await?;
    let signed = signed.ok_or_else(|| Error::not_found("no witness has cosigned the ledger"))?;
    Ok(file(TEXT, signed.to_text().into()))
}

/// `…/tlog/policy`: the keys that verify a shard's checkpoints.
pub(crate) async fn policy(
    State(api): State<Arc<Api>>,
    Log(object): Log,
    client_budget: ClientBudget,
) -> Result<Response, Problem> {
    let (_, shard) = shard(&api, object, &client_budget).await?;
    Ok(file(TEXT, api.cosign.policy(&shard).await?.to_text().into()))
}

/// `…/tlog/tile/…`: hashes of a shard's tree, or its leaves. A complete tile never changes. It can be cached as long as no
/// other log can have its address, which is at least until the last entry has reached the retention.
pub(crate) async fn tile(
    State(api): State<Arc<Api>>,
    Log(object): Log,
    client_budget: ClientBudget,
    uri: Uri,
) -> Result<Response, Problem> {
    let tile = uri.path().rsplit_once("/tlog/tile/").and_then(|(_, path)| Tile::parse(path));
    let tile = tile.ok_or_else(|| Error::not_found("this is not the path of a tile"))?;
    let read_tile = move |source: &dyn tallykeep_query::Source, _| {
        let snapshot = source.with_cells(Vec::new());
        let shard = tree::shard(&*snapshot, &object).map_err(Error::unreadable)?;
        let shard = shard.ok_or_else(no_shard)?;
        let bytes = tree::tile(&*snapshot, &shard, tile).map_err(Error::unreadable)?;
        Ok(bytes.map(|bytes| (bytes, shard)))
    };
    let found = api.inspect(&client_budget, read_tile).await?;
    let (bytes, shard) =
        found.ok_or_else(|| Error::not_found("the tree does not have this tile yet"))?;
    let mut response = file("application/octet-stream", bytes);
    if tile.width == TILE_WIDTH {
        let Settings { retention_ms, .. } = api.cluster.read(Settings::load).await?;
        let until_ms = match shard.number {
            ledger::NUMBER => u64::MAX,
            _ => shard.last_ms.saturating_add(retention_ms),
        };
        let seconds = (until_ms.saturating_sub(api.cluster.now_ms()) / 1000).min(YEAR_S);
        let cached = HeaderValue::from_str(&format!("max-age={seconds}, immutable"));
        response.headers_mut().insert(CACHE_CONTROL, cached.expect("digits"));
    }
    Ok(response)
}

/// The audit shard of a request: the path's, or the ledger.
pub(crate) struct Log(pub(crate) ObjectRef);

impl FromRequestParts<Arc<Api>> for Log {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, Problem> {
        let target = Target::from_request_parts(parts, api).await?;
        if target.route().is_some_and(|route| route.path.starts_with("/ledger")) {
            return Ok(Self(ledger::object()));
        }
        Ok(target.object(&api.bindings).map(|(object, _)| Self(object))?)
    }
}

/// Reads an audit shard, which must exist.
async fn shard(
    api: &Api,
    object: ObjectRef,
    client_budget: &ClientBudget,
) -> Result<(ObjectRef, Shard)> {
    api.inspect(client_budget, move |source, _| {
        let shard = tree::shard(&*source.with_cells(Vec::new()), &object);
        let shard = shard.map_err(Error::unreadable)?.ok_or_else(no_shard)?;
        Ok((object, shard))
    })
    .await
}

pub(super) fn no_shard() -> Error {
    Error::not_found("there is no such audit log, or all of its entries have expired")
}

/// A file that caches must ask for again: when a log has expired, another one may have its address.
fn file(content_type: &'static str, bytes: Vec<u8>) -> Response {
    let mut response = Response::new(bytes.into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_of_ours_has_its_time() {
        assert_eq!(time_of("01a295da-17b2-7000-8000-6b0a1ff946ed"), Some(0x01a2_95da_17b2));
        for other in ["01a295da-17b2-4000-8000-6b0a1ff946ed", "17", ""] {
            assert_eq!(time_of(other), None, "{other}");
        }
    }
}

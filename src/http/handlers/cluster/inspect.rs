//! `/admin/bindings` and `/admin/objects`: lists the objects, and shows their contents.
//!
//! These are linearizable reads. They read many rows, so the number of concurrent ones is limited.

use axum::extract::State;
use bytes::Bytes;
use serde_json::value::RawValue;

use tallykeep_api_types::{Bindings, Object, ObjectDetails, Objects, Row};
use tallykeep_machine::cluster::quota;
use tallykeep_machine::{NamespaceId, Quota, Settings, View};
use tallykeep_primitives::bounds::OBJECT_NAME_BYTES_MAX;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_query::objects::{self, Cursor, ObjectContents, ObjectPage, ObjectSummary, Sizes};

use crate::base::error::{HttpResult, Problem};
use crate::base::parameters::{ObjectParameters, ObjectsParameters, invalid_parameter};
use crate::base::response::json_response;
use crate::bindings::Binding;
use crate::bounds::OBJECTS_LIMIT_DEFAULT;
use crate::context::api::{Api, ApiState, ClientApi};
use crate::routing::target::Target;

/// `GET /admin/bindings`: lists the bindings, with their storage use and quotas.
pub(crate) async fn list_bindings(State(api): ApiState) -> HttpResult {
    let read = |view: &dyn View| Ok((quota::load_sizes(view)?, Settings::load(view)?.quotas));
    let (usage, quotas) = api.cluster.read(read).await?;
    let views = api.bindings.iter().map(|binding| {
        let namespace = binding.namespace.id();
        let usage = usage.get(&namespace).copied().unwrap_or_default();
        let quota = quotas.get(&namespace);
        tallykeep_api_types::Binding {
            name: binding.name.clone(),
            class: binding.class.name().to_owned(),
            objects: usage.objects,
            bytes: usage.bytes,
            objects_max: quota.and_then(|quota| quota.objects_max),
            object_max_bytes: quota.and_then(|quota| quota.object_max_bytes),
        }
    });
    Ok(json_response(&Bindings { bindings: views.collect() }))
}

/// `GET /admin/objects`: lists the objects of a binding, ordered by id.
pub(crate) async fn list_objects(api: ClientApi, query: ObjectsParameters) -> HttpResult {
    let binding = api.bindings.find(&query.binding)?;
    let prefix = query.prefix.unwrap_or_default();
    if prefix.len() > OBJECT_NAME_BYTES_MAX {
        let most = OBJECT_NAME_BYTES_MAX;
        return Err(Problem(invalid_parameter(format!("prefix may have at most {most} bytes"))));
    }
    let most = query.limit.map_or(OBJECTS_LIMIT_DEFAULT, |limit| limit.get() as usize);
    let cursor = query.cursor.as_deref().map(Cursor::parse).transpose()?;
    let namespace = binding.namespace.id();
    let (retention_ms, quota) = retention_and_quota(&api, namespace).await?;
    let ObjectPage { objects, cursor } = api
        .run_inspection(move |source, _| {
            objects::list(source, namespace, &prefix, most, cursor.as_ref(), retention_ms)
        })
        .await?;
    let views = objects.into_iter().map(|ObjectSummary { id, name, sizes }| {
        object_summary(binding, binding.namespace.format_id(id), name, sizes, quota)
    });
    let cursor = cursor.map(|cursor| cursor.to_text());
    Ok(json_response(&Objects { objects: views.collect(), cursor }))
}

/// Reads the retention (in ms) and the quota of a namespace.
async fn retention_and_quota(
    api: &Api,
    namespace: NamespaceId,
) -> Result<(u64, Option<Quota>), Error> {
    let settings = api.cluster.read(Settings::load).await?;
    Ok((settings.retention_for_ms(namespace), settings.quotas.get(&namespace).copied()))
}

/// `GET /admin/objects/{binding}/…`: returns one object, with a page of its storage.
pub(crate) async fn show_object(
    api: ClientApi,
    target: Target,
    query: ObjectParameters,
) -> HttpResult {
    let (object, binding) = target.object(&api.bindings)?;
    let most = query.limit.map_or(OBJECTS_LIMIT_DEFAULT, |limit| limit.get() as usize);
    let cursor = query.cursor.as_deref().map(Cursor::parse).transpose()?;
    let id = binding.namespace.format_id(object.id);
    let asked = object.name.clone();
    let (retention_ms, quota) = retention_and_quota(&api, object.namespace).await?;
    let shown = api
        .run_inspection(move |source, _| {
            objects::show(source, &object, most, cursor.as_ref(), retention_ms)
        })
        .await?;
    let ObjectContents { name, sizes, storage, cursor } = shown.ok_or_else(|| {
        let is_id =
            asked.as_ref().is_some_and(|name| name.len() == 64 && hex::decode(name).is_ok());
        let hint = if is_id { "; for an id, use --object-id, or /id/ in the path" } else { "" };
        let key = if asked.is_some() { "name" } else { "id" };
        Error::not_found(format!("{} has no object of this {key}{hint}", binding.name))
    })?;
    let object = object_summary(binding, id, name.or(asked), sizes, quota);
    let storage = storage.into_iter().map(to_row).collect::<Result<_>>()?;
    let cursor = cursor.map(|cursor| cursor.to_text());
    Ok(json_response(&ObjectDetails { object, storage, cursor }))
}

/// Converts a stored key and value to a row. The value stays raw JSON, to preserve number formats and field order.
fn to_row((key, value): (String, Bytes)) -> Result<Row> {
    let invalid =
        |why: String| Error::internal(format!("{key} is not stored as valid JSON: {why}"));
    let text = String::from_utf8(value.into()).map_err(|error| invalid(error.to_string()))?;
    let value = RawValue::from_string(text).map_err(|error| invalid(error.to_string()))?;
    Ok(Row { key, value })
}

fn object_summary(
    binding: &Binding,
    id: String,
    name: Option<String>,
    Sizes { keys, bytes, alarm_ms }: Sizes,
    quota: Option<Quota>,
) -> Object {
    Object {
        binding: binding.name.clone(),
        class: binding.class.name().to_owned(),
        name,
        id,
        keys,
        bytes,
        alarm_time: alarm_ms,
        max_bytes: quota.and_then(|quota| quota.object_max_bytes),
    }
}

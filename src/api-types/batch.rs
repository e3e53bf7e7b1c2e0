//! The bodies of the batch routes, and of `/admin/import`.
//!
//! A valid batch without unknown fields is parsed in one pass, as [`ParsedItems`]. Any other is split into [`Items`], so that each has its own error.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Deserialize;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::json;
use serde_json::value::RawValue;

use tallykeep_primitives::bounds::{BATCH_ITEMS_MAX, IMPORT_CURSOR_CHARS_MAX};
use tallykeep_primitives::present::not_null;

use super::exact::{Exact, KnownFields};
use super::{Charge, Check, EXAMPLE_RESERVATION, ImportedEntry, LogEntry, Reserve, Settlement};

/// Several checks in one request. Each has its own result, in the same order. An invalid check does not stop the
/// others.
#[derive(Debug, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"checks": [
    {"identifier": "user-123", "type": "wix"}, {"identifier": "user-124", "type": "wix"},
]}))]
pub struct CheckBatch<I = ParsedItems<CheckItem>> {
    /// The checks, in the order in which they are executed. An item may also be a whole atomic batch.
    pub checks: I,
    /// Whether the checks (at most 16) are counted atomically: all or none. An invalid check then fails the request.
    #[serde(default)]
    pub atomic: bool,
    /// An idempotency key for each item. Each then counts as a request that has only this item, and its key in the header.
    #[serde(default, deserialize_with = "not_null", rename = "idempotencyKeys")]
    #[schemars(with = "Vec<String>", skip_serializing_if = "Option::is_none")]
    pub idempotency_keys: Option<Vec<String>>,
}

/// An item of a [`CheckBatch`] that is valid, and has no unknown fields. Its schema is that of a check, because client
/// generators do not support a choice of types.
#[derive(Debug, PartialEq, Eq)]
pub enum CheckItem {
    /// One check.
    One(Check),
    /// An atomic batch.
    Atomic(Vec<Check>),
}

/// An atomic batch as an item of another batch.
#[derive(Debug, Deserialize)]
pub struct AtomicItem<I> {
    /// The checks.
    pub checks: I,
    /// Must be true.
    pub atomic: bool,
}

impl<'de> Deserialize<'de> for CheckItem {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(CheckItemVisitor)
    }
}

struct CheckItemVisitor;

impl<'de> Visitor<'de> for CheckItemVisitor {
    type Value = CheckItem;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a check, or an atomic batch")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<CheckItem, A::Error> {
        let first = map.next_key()?.ok_or_else(|| A::Error::missing_field("identifier"))?;
        let fields = KnownFields::new(Some(first), map);
        if !matches!(first, "checks" | "atomic") {
            return Check::deserialize(fields).map(CheckItem::One);
        }
        let AtomicItem::<Vec<_>> { checks, atomic } = Deserialize::deserialize(fields)?;
        let checks = checks.into_iter().map(|Exact(check)| check).collect();
        atomic.then_some(CheckItem::Atomic(checks)).ok_or_else(|| A::Error::missing_field("atomic"))
    }
}

impl JsonSchema for CheckItem {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        Check::schema_name()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        generator.subschema_for::<Check>()
    }
}

/// Several charges in one request. Each has its own result, in the same order.
#[derive(Debug, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"charges": [{"identifier": "user-123", "type": "wix"}]}))]
pub struct ChargeBatch<I = ParsedItems<Charge>> {
    /// The charges, in the order in which they are executed.
    pub charges: I,
    /// An idempotency key for each item. Each then counts as a request that has only this item, and its key in the header.
    #[serde(default, deserialize_with = "not_null", rename = "idempotencyKeys")]
    #[schemars(with = "Vec<String>", skip_serializing_if = "Option::is_none")]
    pub idempotency_keys: Option<Vec<String>>,
}

/// Several reservations in one request. Each has its own result, in the same order.
#[derive(Debug, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"reservations": [{"identifier": "user-123", "type": "wix", "cost": 40}]}))]
pub struct ReserveBatch<I = ParsedItems<Reserve>> {
    /// The reservations, in the order in which they are made.
    pub reservations: I,
    /// An idempotency key for each item. Each then counts as a request that has only this item, and its key in the header.
    #[serde(default, deserialize_with = "not_null", rename = "idempotencyKeys")]
    #[schemars(with = "Vec<String>", skip_serializing_if = "Option::is_none")]
    pub idempotency_keys: Option<Vec<String>>,
}

/// Several commits and releases in one request. Each has its own result, in the same order.
#[derive(Debug, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"settlements": [
    {"reservation": EXAMPLE_RESERVATION, "action": "commit", "cost": 18},
]}))]
pub struct SettleBatch<I = ParsedItems<Settlement>> {
    /// The settlements, in the order in which they are executed.
    pub settlements: I,
}

/// Several entries in one request. Each has its own result, in the same order. An invalid entry does not stop the
/// others.
#[derive(Debug, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"entries": [{"type": "wix_request", "action": "api_call"}]}))]
pub struct LogBatch<I = ValidEntries> {
    /// The entries, in the order in which they are logged.
    pub entries: I,
    /// An idempotency key for each item. Each then counts as a request that has only this item, and its key in the header.
    #[serde(default, deserialize_with = "not_null", rename = "idempotencyKeys")]
    #[schemars(with = "Vec<String>", skip_serializing_if = "Option::is_none")]
    pub idempotency_keys: Option<Vec<String>>,
}

/// The fields of any batch whose list is an `I`.
pub struct BatchParts<I> {
    /// The items.
    pub items: I,
    /// The idempotency key of each item, if they have their own.
    pub keys: Option<Vec<String>>,
    /// Whether all items are counted, or none.
    pub is_atomic: bool,
}

impl<I> From<CheckBatch<I>> for BatchParts<I> {
    fn from(CheckBatch { checks, atomic, idempotency_keys }: CheckBatch<I>) -> Self {
        Self { items: checks, keys: idempotency_keys, is_atomic: atomic }
    }
}

impl<I> From<ChargeBatch<I>> for BatchParts<I> {
    fn from(ChargeBatch { charges, idempotency_keys }: ChargeBatch<I>) -> Self {
        Self { items: charges, keys: idempotency_keys, is_atomic: false }
    }
}

impl<I> From<ReserveBatch<I>> for BatchParts<I> {
    fn from(ReserveBatch { reservations, idempotency_keys }: ReserveBatch<I>) -> Self {
        Self { items: reservations, keys: idempotency_keys, is_atomic: false }
    }
}

impl<I> From<SettleBatch<I>> for BatchParts<I> {
    fn from(SettleBatch { settlements }: SettleBatch<I>) -> Self {
        Self { items: settlements, keys: None, is_atomic: false }
    }
}

/// A list of 1 to [`BATCH_ITEMS_MAX`] JSON values, which is only validated.
#[derive(Debug, JsonSchema)]
#[schemars(inline, description = "", rename = "LogEntryItems", with = "Items<'static, LogEntry>")]
pub struct ValidEntries;

impl<'de> Deserialize<'de> for ValidEntries {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let visitor = ItemsVisitor::<IgnoredAny, BATCH_ITEMS_MAX>(PhantomData);
        deserializer.deserialize_seq(visitor).map(|_| Self)
    }
}

/// Entries from another log, sorted by `timestamp` and then by `id`.
#[derive(Debug, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"entries": [
    {"id": "a-1", "timestamp": 1_795_442_144_218_u64, "type": "wix_request", "action": "api_call"},
]}))]
pub struct ImportBatch<'a> {
    /// The entries.
    #[serde(borrow)]
    pub entries: Items<'a, ImportedEntry>,
    /// In a dry run: the `cursor` of the previous response. The results then assume that the earlier entries were
    /// imported.
    #[schemars(length(max = IMPORT_CURSOR_CHARS_MAX))]
    pub cursor: Option<String>,
}

/// From 1 to `MAX` items as raw JSON. The caller parses each of them as a `T`.
#[derive(Debug)]
pub struct Items<'a, T, const MAX: usize = BATCH_ITEMS_MAX>(pub Vec<&'a RawValue>, PhantomData<T>);

impl<'de: 'a, 'a, T, const MAX: usize> Deserialize<'de> for Items<'a, T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let items = deserializer.deserialize_seq(ItemsVisitor::<_, MAX>(PhantomData))?;
        Ok(Self(items, PhantomData))
    }
}

/// From 1 to [`BATCH_ITEMS_MAX`] items, each parsed from a JSON object.
#[derive(Debug)]
pub struct ParsedItems<T>(Vec<Object<T>>);

impl<T> ParsedItems<T> {
    /// Returns the items, in order.
    pub fn into_items(self) -> impl Iterator<Item = T> {
        self.0.into_iter().map(|Object(item)| item)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for ParsedItems<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(ItemsVisitor::<_, BATCH_ITEMS_MAX>(PhantomData)).map(Self)
    }
}

/// A struct that must be a JSON object. Its derived deserializer would also accept an array of field values.
#[derive(Debug)]
struct Object<T>(T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ObjectVisitor(PhantomData))
    }
}

struct ObjectVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ObjectVisitor<T> {
    type Value = Object<T>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        T::deserialize(MapAccessDeserializer::new(map)).map(Object)
    }
}

struct ItemsVisitor<T, const MAX: usize>(PhantomData<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for ItemsVisitor<T, MAX> {
    type Value = Vec<T>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "an array of 1 to {MAX} items")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self::Value, A::Error> {
        let mut items = Vec::new();
        let mut count = 0;
        while let Some(item) = elements.next_element()? {
            count += 1;
            if count <= MAX {
                items.push(item);
            }
        }
        match (1..=MAX).contains(&count) {
            true => Ok(items),
            false => Err(A::Error::invalid_length(count, &self)),
        }
    }
}

impl<T: JsonSchema> JsonSchema for Items<'_, T> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        format!("{}Items", T::schema_name()).into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "array", "minItems": 1, "maxItems": BATCH_ITEMS_MAX,
            "items": generator.subschema_for::<T>(),
        })
    }
}

impl<T: JsonSchema> JsonSchema for ParsedItems<T> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        Items::<T>::schema_name()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        Items::<T>::json_schema(generator)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{parse_exact, parse_strict};

    fn texts(body: &str) -> Vec<String> {
        let batch: CheckBatch<Items<'_, Check>> = parse_strict(body.as_bytes()).unwrap();
        batch.checks.0.iter().map(|item| item.get().to_owned()).collect()
    }

    #[test]
    fn batch_parsing_preserves_the_raw_text_of_each_item() {
        let body = r#" { "ch\u0065cks" : [ {"a": 1.0 ,"a":[]} , 7,null ,"x" ] } "#;
        assert_eq!(texts(body), [r#"{"a": 1.0 ,"a":[]}"#, "7", "null", r#""x""#]);
    }

    #[test]
    fn one_pass_accepts_a_batch_only_if_each_item_is_valid_alone() {
        for item in [
            r#"{"identifier":"u"}"#,
            r#"{"identifier":"\u00e9","type":null,"cost":{"a":1},"strict":true}"#,
            r#"{"identifier":"u","config":[{"requests":1,"window":5}]}"#,
            r#"{"identifier":"u","other":0}"#,
            r#"{"identifier":"u","identifier":"u"}"#,
            r#"{"identifier":"\ud800"}"#,
            r#"["u",null,{"requests":1,"windowMs":1},1,true]"#,
            "null",
        ] {
            let batch = parse_exact::<CheckBatch>(format!(r#"{{"checks":[{item}]}}"#).as_bytes());
            let alone = parse_strict::<Check>(item.as_bytes()).ok().map(CheckItem::One);
            assert_eq!(batch.and_then(|batch| batch.checks.into_items().next()), alone, "{item}");
        }
        assert!(parse_exact::<CheckBatch>(br#"[[{"identifier":"u"}],true]"#).is_none());
    }

    #[test]
    fn an_invalid_batch_is_rejected_with_a_reason() {
        let batch_of = |items: usize| format!(r#"{{"checks":[{}0]}}"#, "0,".repeat(items - 1));
        assert_eq!(texts(&batch_of(BATCH_ITEMS_MAX)).len(), BATCH_ITEMS_MAX);
        let long = batch_of(BATCH_ITEMS_MAX + 1);
        for (body, code, part) in [
            (r#"{"checks":[{}]"#, "malformed_json", "EOF"),
            (r#"{"checks":[{}]} x"#, "malformed_json", "trailing"),
            (r#"{"checks":[{},]}"#, "malformed_json", "trailing comma"),
            ("{}", "invalid_field", "missing field `checks`"),
            (r#"{"checks":[]}"#, "invalid_field", "an array of 1 to 1000 items"),
            (r#"{"checks":{}}"#, "invalid_field", "an array of 1 to 1000 items"),
            (r#"{"checks":null}"#, "invalid_field", "an array of 1 to 1000 items"),
            (&long, "invalid_field", "invalid length 1001"),
            (r#"{"checks":[1],"checks":[2]}"#, "invalid_field", "checks"),
            (r#"{"checks":[1],"entries":[2]}"#, "invalid_field", "\"entries\""),
        ] {
            let error = parse_strict::<CheckBatch<Items<'_, Check>>>(body.as_bytes()).unwrap_err();
            assert_eq!(error.code.as_str(), code, "{body}: {error}");
            assert!(error.message.contains(part), "{body}: {error}");
        }
    }
}

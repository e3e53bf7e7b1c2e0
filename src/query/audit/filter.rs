//! The filter and the scope of a query.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use tallykeep_machine::audit::{EntryRecord, index_hash};
use tallykeep_machine::{Field, NamespaceId, ObjectRef, Run, Terms};
use tallykeep_primitives::error::{Code, Error, Result};

use super::details::{DetailsPath, Scalar};
use crate::bounds::PARSED_BYTES_PER_ROW;
use crate::inconsistent;

/// The shards that a query covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All daily shards of a namespace, which the root endpoints query.
    Namespace(NamespaceId),
    /// One shard.
    Object(ObjectRef),
}

/// The order of the entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub enum Order {
    /// Newest first.
    #[default]
    Desc,
    /// Oldest first.
    Asc,
}

impl Order {
    /// Returns the boundary just before `sequence` when reading in this order.
    ///
    /// A boundary lies between two entries, and is represented by the higher sequence number in both orders. An
    /// ascending read resumes at this number, and a descending read resumes below it.
    pub(crate) fn boundary_before(self, sequence: u64) -> u64 {
        match self {
            Order::Asc => sequence,
            Order::Desc => sequence.saturating_add(1),
        }
    }

    /// Returns the boundary just after `sequence` when reading in this order.
    pub(crate) fn boundary_after(self, sequence: u64) -> u64 {
        match self {
            Order::Asc => sequence.saturating_add(1),
            Order::Desc => sequence,
        }
    }
}

/// Selects the entries that match every field that is set. Values are compared with the stored form of an entry, which
/// may differ from what the client sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// Not before this time, in ms since the Unix epoch.
    pub start_ms: Option<u64>,
    /// Not after this time, in ms since the Unix epoch.
    pub end_ms: Option<u64>,
    /// The accepted values of each field. An entry must match every field, so an empty set matches no entry.
    pub texts: BTreeMap<Field, BTreeSet<String>>,
    /// The accepted values at each path in `details`. An entry must match every path.
    pub details: BTreeMap<DetailsPath, BTreeSet<Scalar>>,
    /// Whether the caller is restricted to the tenant that this filter selects. If so, only the tenant index is used,
    /// because with other indexes the page boundaries would leak information about other tenants' entries.
    pub is_confined: bool,
    /// The order of the results.
    pub order: Order,
}

impl Filter {
    /// Adds `text` to the accepted values of `field`.
    #[must_use]
    pub fn with(mut self, field: Field, text: impl Into<String>) -> Self {
        self.texts.entry(field).or_default().insert(text.into());
        self
    }

    /// Rejects a filter that cannot match any entry. The size of its times and the number of its values are checked
    /// earlier, when the request is parsed.
    ///
    /// # Errors
    /// `invalid_field` for an empty `type` or `action`. `invalid_range` for a range of times that ends before it starts.
    pub fn validate(&self) -> Result<()> {
        for (field, texts) in &self.texts {
            // No entry has such a value, so the client has probably left a variable unset.
            if matches!(field, Field::Type | Field::Action) && texts.contains("") {
                let message = format!("{}: must not be empty", field.name());
                return Err(Error::invalid_field(message));
            }
        }
        if let (Some(start), Some(end)) = (self.start_ms, self.end_ms)
            && start > end
        {
            let message = format!("startTime {start} is after endTime {end}");
            return Err(Error::new(Code::InvalidRange, message));
        }
        Ok(())
    }

    /// Whether the index of this field may be used.
    pub(crate) fn uses_index(&self, field: Field) -> bool {
        !self.is_confined || field == Field::Tenant
    }

    /// Returns true if the indexes alone determine the matches, without reading entries.
    pub(crate) fn is_indexed(&self) -> bool {
        self.details.is_empty() && self.texts.keys().all(|field| self.uses_index(*field))
    }

    /// Returns true if the timestamps of `run` (consecutive entries in timestamp order) overlap the filter's time
    /// range.
    pub(crate) fn overlaps(&self, run: &Run) -> bool {
        self.start_ms.is_none_or(|start| start <= run.last_ms)
            && self.end_ms.is_none_or(|end| end >= run.first_ms)
    }

    /// Returns true if the entry with this body matches the filter's string fields and `details`.
    ///
    /// The indexes contain hashes, which may collide, so the values have to be compared too.
    pub(crate) fn accepts(&self, body: &[u8]) -> io::Result<bool> {
        if self.texts.is_empty() && self.details.is_empty() {
            return Ok(true);
        }
        let fields = EntryFields::parse(body)?;
        for (field, accepted) in &self.texts {
            if !fields.get(*field).is_some_and(|text| accepted.contains(text)) {
                return Ok(false);
            }
        }
        for (path, accepted) in &self.details {
            if !path.find(fields.details)?.is_some_and(|value| accepted.contains(&value)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the extra cost of matching an entry against this filter, measured in rows.
    pub(crate) fn matching_cost(&self, body: &[u8]) -> usize {
        let depths: usize = self.details.keys().map(DetailsPath::depth).sum();
        body.len() / PARSED_BYTES_PER_ROW + parsing_cost(body) * depths
    }
}

/// Returns the cost of parsing an entry once, measured in rows.
pub(crate) fn parsing_cost(body: &[u8]) -> usize {
    body.len().div_ceil(PARSED_BYTES_PER_ROW)
}

/// Returns the index terms of an entry: the hashes of its field values under which it must be indexed.
///
/// # Errors
/// If the body is not that of an entry.
pub(crate) fn index_terms(entry: &EntryRecord<'_>) -> io::Result<Terms> {
    let mut texts = EntryFields::parse(entry.body)?;
    // The body does not show whether its `tenant` field was treated as a tenant: see `Field::Tenant`.
    texts.tenant.take_if(|_| entry.terms[Field::Tenant as usize].is_none());
    Ok(Field::ALL.map(|field| texts.get(field).map(index_hash)))
}

/// The fields of an entry that a filter can match.
#[derive(Deserialize)]
pub(crate) struct EntryFields<'a> {
    #[serde(borrow, rename = "type")]
    type_: Option<Text<'a>>,
    #[serde(borrow)]
    action: Option<Text<'a>>,
    #[serde(borrow, rename = "userId")]
    user_id: Option<Text<'a>>,
    #[serde(borrow)]
    ip: Option<Text<'a>>,
    #[serde(borrow)]
    pub details: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "string_or_none")]
    tenant: Option<Text<'a>>,
}

/// Reads any value, and returns it if it is a string.
fn string_or_none<'de: 'a, 'a, D: Deserializer<'de>>(
    from: D,
) -> std::result::Result<Option<Text<'a>>, D::Error> {
    Ok(serde_json::from_str(<&RawValue>::deserialize(from)?.get()).ok())
}

impl<'a> EntryFields<'a> {
    pub fn parse(body: &'a [u8]) -> io::Result<Self> {
        serde_json::from_slice(body)
            .map_err(|error| inconsistent(format!("an entry is not valid JSON: {error}")))
    }

    pub fn get(&self, field: Field) -> Option<&str> {
        let text = match field {
            Field::Type => &self.type_,
            Field::Action => &self.action,
            Field::UserId => &self.user_id,
            Field::Ip => &self.ip,
            Field::Tenant => &self.tenant,
        };
        text.as_ref().map(|text| &*text.0)
    }
}

/// A string that is borrowed where it has no escapes. An `Option<Cow>` would always be copied.
#[derive(PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(crate) struct Text<'a>(#[serde(borrow)] pub(crate) Cow<'a, str>);

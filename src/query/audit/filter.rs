//! The filter and the scope of a query.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use tallykeep_machine::audit::{EntryRecord, term};
use tallykeep_machine::{Field, NamespaceId, ObjectRef, Run, Terms};
use tallykeep_primitives::error::{Code, Error, Result};

use super::details::{DetailsPath, Scalar};
use crate::bounds::PARSED_BYTES_PER_ROW;
use crate::inconsistent;

/// The shards that a query covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All shards by date of a namespace, as for the endpoints at the root.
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
    /// The boundary just before `sequence` when reading in this order.
    ///
    /// A boundary is the sequence number above it, so that it means the same in both orders. In ascending order, the
    /// rest starts at this number. In descending order, the rest ends below it.
    pub(crate) fn before(self, sequence: u64) -> u64 {
        match self {
            Order::Asc => sequence,
            Order::Desc => sequence.saturating_add(1),
        }
    }

    /// The boundary just after `sequence` when reading in this order.
    pub(crate) fn behind(self, sequence: u64) -> u64 {
        match self {
            Order::Asc => sequence.saturating_add(1),
            Order::Desc => sequence,
        }
    }
}

/// Selects the entries that match every field that is set. Texts have the form that entries store, which may differ
/// from what the client sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// Not before this time, in ms since the Unix epoch.
    pub start_ms: Option<u64>,
    /// Not after this time, in ms since the Unix epoch.
    pub end_ms: Option<u64>,
    /// For each of these fields, the entry has one of these texts. An empty set matches no entry.
    pub texts: BTreeMap<Field, BTreeSet<String>>,
    /// At each of these paths in its `details`, the entry has one of these values.
    pub details: BTreeMap<DetailsPath, BTreeSet<Scalar>>,
    /// The reader may only know of the entries of the tenant in `texts`. Then only the tenant's index is used. In those of
    /// other fields, the entries of other tenants would affect where a page ends.
    pub is_confined: bool,
    /// The order of the results.
    pub order: Order,
}

impl Filter {
    /// The same filter, with `text` as one more of the texts that `field` may have.
    #[must_use]
    pub fn with(mut self, field: Field, text: impl Into<String>) -> Self {
        self.texts.entry(field).or_default().insert(text.into());
        self
    }

    /// Rejects a filter that cannot match any entry. The parsers of bodies and query strings bound its times and its
    /// number of values.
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

    /// Whether the matches are known without reading entries.
    pub(crate) fn is_indexed(&self) -> bool {
        self.details.is_empty() && self.texts.keys().all(|field| self.uses_index(*field))
    }

    /// Whether the run can have an entry in the time range.
    pub(crate) fn touches(&self, run: &Run) -> bool {
        self.start_ms.is_none_or(|start| start <= run.last_ms)
            && self.end_ms.is_none_or(|end| end >= run.first_ms)
    }

    /// Whether the entry with this body matches the filter's texts and details.
    ///
    /// The indexes contain hashes, which may collide, so the texts have to be compared too.
    pub(crate) fn accepts(&self, body: &[u8]) -> io::Result<bool> {
        if self.texts.is_empty() && self.details.is_empty() {
            return Ok(true);
        }
        let members = Members::read(body)?;
        for (field, wanted) in &self.texts {
            if !members.get(*field).is_some_and(|text| wanted.contains(text)) {
                return Ok(false);
            }
        }
        for (path, wanted) in &self.details {
            if !path.find(members.details)?.is_some_and(|value| wanted.contains(&value)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The work of comparing an entry, in rows, beyond the one row that it is.
    pub(crate) fn cost(&self, body: &[u8]) -> usize {
        let depths: usize = self.details.keys().map(DetailsPath::depth).sum();
        body.len() / PARSED_BYTES_PER_ROW + parsing_cost(body) * depths
    }
}

/// The work of parsing an entry once, in rows.
pub(crate) fn parsing_cost(body: &[u8]) -> usize {
    body.len().div_ceil(PARSED_BYTES_PER_ROW)
}

/// The terms under which the index must have an entry.
///
/// # Errors
/// If the body is not that of an entry.
pub(crate) fn terms_of(entry: &EntryRecord<'_>) -> io::Result<Terms> {
    let mut texts = Members::read(entry.body)?;
    // The body does not show whether its member `tenant` was taken as one: see `Field::Tenant`.
    texts.tenant.take_if(|_| entry.terms[Field::Tenant as usize].is_none());
    Ok(Field::ALL.map(|field| texts.get(field).map(term)))
}

/// The members of an entry that a filter can match.
#[derive(Deserialize)]
pub(crate) struct Members<'a> {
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
    #[serde(borrow, default, deserialize_with = "if_string")]
    tenant: Option<Text<'a>>,
}

/// Reads any value, and returns it if it is a string.
fn if_string<'de: 'a, 'a, D: Deserializer<'de>>(
    from: D,
) -> std::result::Result<Option<Text<'a>>, D::Error> {
    Ok(serde_json::from_str(<&RawValue>::deserialize(from)?.get()).ok())
}

impl<'a> Members<'a> {
    pub fn read(body: &'a [u8]) -> io::Result<Self> {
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

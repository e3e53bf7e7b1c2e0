//! The filter and the scope of a query.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::Serialize;

use memchr::memchr;
use memchr::memmem::Finder;

use tallykeep_machine::{Field, NamespaceId, ObjectRef, Run};
use tallykeep_primitives::bounds::NAME_BYTES_MAX;
use tallykeep_primitives::error::{Error, Result};

use super::details::{
    DetailsPath, Scalar, contains_text, fold_case, mentions_id, parse_indexed_fields, to_str,
};
use crate::bounds::BYTES_PER_ROW;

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
}

/// A way to compare an indexed field with a list of texts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Comparison {
    /// The field equals one of the texts.
    Equal,
    /// The field begins with one of the texts.
    Prefix,
    /// The field is absent, or equals none of the texts.
    Exclude,
}

impl Comparison {
    /// Returns the combinations of a comparison and a field that requests can use.
    pub fn list_supported() -> impl Iterator<Item = (Self, Field)> {
        let values = Field::ALL.map(|field| (Self::Equal, field));
        let prefixes = [Field::Type, Field::Action].map(|field| (Self::Prefix, field));
        let exclusions = Field::ALL.map(|field| (Self::Exclude, field));
        values.into_iter().chain(prefixes).chain(exclusions)
    }

    /// Returns the name that this comparison of `field` has in a request.
    pub fn format_name(self, field: Field) -> String {
        match self {
            Self::Equal => field.name().to_owned(),
            Self::Prefix => format!("{}Prefix", field.name()),
            Self::Exclude => format!("exclude.{}", field.name()),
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
    /// The accepted beginnings of each field. They are alternatives to that field's `texts`.
    pub prefixes: BTreeMap<Field, BTreeSet<String>>,
    /// An entry with any of these values does not match.
    pub excluded_texts: BTreeMap<Field, BTreeSet<String>>,
    /// The accepted values at each path. An entry must match every path.
    pub details: BTreeMap<DetailsPath, BTreeSet<Scalar>>,
    /// An entry with any of these values at its path does not match.
    pub excluded_details: BTreeMap<DetailsPath, BTreeSet<Scalar>>,
    /// A text that one of the entry's strings or numbers must contain.
    pub contains: Option<String>,
    /// A field, and case-folded ids of that kind. One of them must be a whole string of the entry.
    pub mentioned: Option<(Field, BTreeSet<String>)>,
    /// Whether `contains` ignores case.
    pub ignores_case: bool,
    /// Whether `contains` matches the ids and hashes that the server adds to an entry only as a whole. Their parts are
    /// random, so a redaction of a number would otherwise destroy unrelated entries.
    pub matches_whole_ids: bool,
    /// Whether the caller is restricted to the tenant that this filter selects. If so, only the tenant index is used,
    /// because with other indexes or value filters the page boundaries would leak information about other tenants' entries.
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

    /// Adds `text` to the texts that `field` is compared with.
    pub fn insert(&mut self, comparison: Comparison, field: Field, text: String) {
        let fields = match comparison {
            Comparison::Equal => &mut self.texts,
            Comparison::Prefix => &mut self.prefixes,
            Comparison::Exclude => &mut self.excluded_texts,
        };
        fields.entry(field).or_default().insert(text);
    }

    /// Lets the accepted users also match in other fields or, if there are none, the accepted tenants. Beside a user, a
    /// tenant only narrows the search. The logs have their tenants in `tenant_field`.
    pub fn include_mentions(&mut self, tenant_field: Field) {
        let fields = [(Field::UserId, Field::UserId), (Field::Tenant, tenant_field)];
        self.mentioned = fields.into_iter().find_map(|(field, own_field)| {
            Some((own_field, self.texts.remove(&field)?.iter().map(|id| fold_case(id)).collect()))
        });
    }

    /// Returns all conditions on the indexed fields.
    pub fn list_comparisons(&self) -> impl Iterator<Item = (Comparison, Field, &BTreeSet<String>)> {
        let all = [
            (Comparison::Equal, &self.texts),
            (Comparison::Prefix, &self.prefixes),
            (Comparison::Exclude, &self.excluded_texts),
        ];
        all.into_iter().flat_map(|(comparison, fields)| {
            fields.iter().map(move |(field, texts)| (comparison, *field, texts))
        })
    }

    /// Rejects a filter that cannot match any entry. The size of its times and the number of its values are checked
    /// earlier, when the request is parsed.
    ///
    /// # Errors
    /// `invalid_field` for an empty `type` or `action`, a network as `ip`, an empty or long `contains`,
    /// or a range of times that ends before it starts.
    pub fn validate(&self) -> Result<()> {
        for (comparison, field, texts) in self.list_comparisons() {
            if let Some(why) = texts.iter().find_map(|text| explain_impossible(field, text)) {
                let name = comparison.format_name(field);
                return Err(Error::invalid_field(format!("{name}: {why}")));
            }
        }
        if self.contains.as_ref().is_some_and(|text| !(1..=NAME_BYTES_MAX).contains(&text.len())) {
            let message = format!("contains: expected a string of 1 to {NAME_BYTES_MAX} bytes");
            return Err(Error::invalid_field(message));
        }
        if let (Some(start), Some(end)) = (self.start_ms, self.end_ms)
            && start > end
        {
            let message = format!("startTime {start} is after endTime {end}");
            return Err(Error::invalid_field(message));
        }
        Ok(())
    }

    /// Returns true if the filter has a condition on an indexed field.
    pub(crate) fn reads_indexed_fields(&self) -> bool {
        self.list_comparisons().next().is_some()
    }

    /// Returns true if the filter has a condition that the indexed fields cannot decide.
    pub(crate) fn reads_bodies(&self) -> bool {
        !self.details.is_empty()
            || !self.excluded_details.is_empty()
            || self.contains.is_some()
            || self.mentioned.is_some()
    }

    /// Returns true if every entry in the time range matches.
    pub fn is_time_only(&self) -> bool {
        !self.reads_indexed_fields() && !self.reads_bodies()
    }

    /// Returns true if the timestamps of `run` (consecutive entries in timestamp order) overlap the filter's time
    /// range.
    pub(crate) fn overlaps(&self, run: &Run) -> bool {
        self.start_ms.is_none_or(|start| start <= run.last_ms)
            && self.end_ms.is_none_or(|end| end >= run.first_ms)
    }

    /// Returns true if an archived entry meets all conditions except the time range.
    ///
    /// # Errors
    /// If the entry's text is not a JSON object.
    pub fn accepts(&self, entry: &tallykeep_tlog::Entry) -> io::Result<bool> {
        let mut indexed = parse_indexed_fields(&entry.text)?;
        indexed[Field::WrittenBy as usize].take_if(|_| entry.imported_ms.is_some());
        Ok(self.accepts_indexed_fields(|field| indexed[field as usize].as_deref())
            && self.accepts_content(&entry.text, &self.build_needles(), &mut 0)?)
    }

    /// Returns true if an entry's indexed fields match. `value` returns the value of a field.
    pub(crate) fn accepts_indexed_fields<'a>(
        &self,
        value: impl Fn(Field) -> Option<&'a str>,
    ) -> bool {
        let is_selected = |field: &Field| {
            value(*field).is_some_and(|value| {
                let has_prefix =
                    |all: &BTreeSet<String>| all.iter().any(|it| value.starts_with(it));
                self.texts.get(field).is_some_and(|accepted| accepted.contains(value))
                    || self.prefixes.get(field).is_some_and(has_prefix)
            })
        };
        self.texts.keys().chain(self.prefixes.keys()).all(is_selected)
            && self.excluded_texts.iter().all(|(field, excluded)| {
                value(*field).is_none_or(|value| !excluded.contains(value))
            })
    }

    /// Returns searchers for the bytes that a matching body must contain, unless it has an escape sequence. Such a search
    /// is much faster than parsing. Numbers have too many spellings.
    pub(crate) fn build_needles(&self) -> Vec<Finder<'static>> {
        let single = self.details.values().filter(|accepted| accepted.len() == 1).flatten();
        let strings = single.map(Scalar::as_json).filter(|json| json.starts_with('"'));
        let contained = self.contains.as_deref().filter(|_| !self.ignores_case);
        strings.chain(contained).map(|text| Finder::new(text).into_owned()).collect()
    }

    /// Returns true if an entry's body meets the conditions on it. Adds the cost of parsing to `rows_read`.
    pub(crate) fn accepts_content(
        &self,
        body: &[u8],
        needles: &[Finder<'_>],
        rows_read: &mut usize,
    ) -> io::Result<bool> {
        *rows_read += body.len().div_ceil(BYTES_PER_ROW);
        if needles.iter().any(|it| it.find(body).is_none()) && memchr(b'\\', body).is_none() {
            return Ok(false);
        }
        let body = to_str(body)?;
        let mut has_value = |(path, values): (&DetailsPath, &BTreeSet<Scalar>)| {
            let is_listed = |json: &str| values.iter().any(|value| value.as_json() == json);
            path.find(body, &is_listed, rows_read).is_some()
        };
        if !self.details.iter().all(&mut has_value) || self.excluded_details.iter().any(has_value) {
            return Ok(false);
        }
        if self.mentioned.as_ref().is_some_and(|(field, ids)| !mentions_id(body, *field, ids)) {
            return Ok(false);
        }
        Ok(self.contains.as_ref().is_none_or(|text| match self.ignores_case {
            true => contains_text(body, &fold_case(text), true, self.matches_whole_ids),
            false => contains_text(body, text, false, self.matches_whole_ids),
        }))
    }
}

/// Returns why a filter for `text` in `field` is a mistake, which would otherwise look like the absence of entries.
fn explain_impossible(field: Field, text: &str) -> Option<&'static str> {
    match field {
        // The client has probably left a variable unset.
        Field::Type | Field::Action | Field::WrittenBy if text.is_empty() => {
            Some("must not be empty")
        }
        Field::Ip if is_network(text) => Some(
            "expected one address, not a network or a pattern; to find a prefix such as 192.0.2., use contains",
        ),
        _ => None,
    }
}

/// Returns true for a network, such as `192.0.2.0/24`, and for a pattern, such as `192.0.2.*`.
fn is_network(text: &str) -> bool {
    let is_cidr = text.split_once('/').is_some_and(|(address, bits)| {
        address.parse::<std::net::IpAddr>().is_ok() && bits.parse::<u8>().is_ok()
    });
    is_cidr || text.ends_with(".*") || text.ends_with(":*")
}

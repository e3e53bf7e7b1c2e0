//! Cursors: where a query continues.

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds::CURSOR_CHARS_MAX;
use tallykeep_primitives::codec::Format;
use tallykeep_primitives::error::Result;

use super::count::Grouping;
use super::details::Scalar;
use super::filter::{Filter, Scope};
use crate::opaque::{self, bad_cursor};

/// The position between two entries at which a query resumes. A cursor is valid only for the query that returned it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The query's scope and filter: see [`fingerprint`].
    query: [u8; 8],
    /// Where the query continues.
    pub(crate) position: Position,
}

/// A position between two entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The shard's day, if the query runs over shards by date.
    pub day: Option<u32>,
    /// The shard's number.
    pub shard: u64,
    /// The sequence number at which reading resumes in the shard: at it in ascending order, below it in descending
    /// order.
    pub boundary: u64,
}

tallykeep_primitives::records! { Cursor = Format::new("a cursor of entries"); }

impl Cursor {
    /// Creates a cursor that resumes a query, or a count with this `grouping`, at `position`.
    pub(crate) fn new(
        scope: &Scope,
        filter: &Filter,
        grouping: Option<&Grouping>,
        position: Position,
    ) -> Self {
        Self { query: fingerprint(scope, filter, grouping), position }
    }

    /// Parses a cursor from a page of the same query, or of a count with the same `grouping`. Only `limit` may differ.
    ///
    /// # Errors
    /// `bad_cursor` if the text is not a cursor, or belongs to another query.
    pub fn parse(
        text: &str,
        scope: &Scope,
        filter: &Filter,
        grouping: Option<&Grouping>,
    ) -> Result<Self> {
        let query = fingerprint(scope, filter, grouping);
        let cursor = opaque::from_text::<Self>(text, CURSOR_CHARS_MAX)
            .ok_or_else(|| bad_cursor("invalid cursor: use one that this query returned"))?;
        let of_a_day = matches!(scope, Scope::Namespace(_));
        if cursor.query != query || cursor.position.day.is_some() != of_a_day {
            return Err(bad_cursor(
                "cursor belongs to another release, or to a query with a different scope, filters or order",
            ));
        }
        Ok(cursor)
    }

    /// Encodes the cursor as hex text for clients.
    pub(crate) fn to_text(&self) -> String {
        opaque::to_text(self)
    }
}

/// Identifies a query: 8 bytes of the SHA-256 of its scope, its filter and, for a count, its grouping.
fn fingerprint(scope: &Scope, filter: &Filter, grouping: Option<&Grouping>) -> [u8; 8] {
    // The object's name is left out: by name or by id, it is the same shard.
    let location = match scope {
        Scope::Namespace(namespace) => (*namespace, None),
        Scope::Object(object) => (object.namespace, Some(object.id)),
    };
    let texts = Vec::from_iter(
        filter
            .list_comparisons()
            .map(|(comparison, field, all)| (comparison.format_name(field), all)),
    );
    let [details, excluded_details] =
        [&filter.details, &filter.excluded_details].map(|paths| {
            Vec::from_iter(paths.iter().map(|(path, all)| {
                (path.as_str(), Vec::from_iter(all.iter().map(Scalar::as_json)))
            }))
        });
    let times = (filter.start_ms, filter.end_ms, filter.order);
    let grouping = grouping.map(Grouping::name);
    let contains = (&filter.contains, filter.ignores_case);
    opaque::fingerprint(&(location, times, texts, details, excluded_details, contains, grouping))
}

#[cfg(test)]
mod tests {
    use tallykeep_machine::{Field, NamespaceId, ObjectId, ObjectRef};
    use tallykeep_primitives::error::Code;

    use super::*;
    use crate::Order;

    fn object(name: Option<&str>) -> Scope {
        let namespace = NamespaceId([1; 8]);
        let id = ObjectId([2; 16]);
        Scope::Object(ObjectRef { namespace, id, name: name.map(str::to_owned) })
    }

    #[test]
    fn a_cursor_is_valid_only_for_its_own_query() {
        let filter = Filter::default().with(Field::Type, "a");
        let position = Position { day: None, shard: 7, boundary: u64::MAX };
        let text = Cursor::new(&object(None), &filter, None, position).to_text();
        // The cursor is valid whether the shard is addressed by name or by id.
        let cursor = Cursor::parse(&text, &object(Some("2024-01-15")), &filter, None).unwrap();
        assert_eq!(cursor.position, position);

        let others = [
            (object(None), Filter { order: Order::Asc, ..filter.clone() }),
            (object(None), Filter::default().with(Field::Action, "a")),
            (object(None), filter.clone().with(Field::Type, "b")),
            (object(None), Filter { start_ms: Some(0), ..filter.clone() }),
            (Scope::Namespace(NamespaceId([1; 8])), filter.clone()),
        ];
        for (scope, filter) in others {
            assert_eq!(
                Cursor::parse(&text, &scope, &filter, None).unwrap_err().code,
                Code::BadCursor
            );
        }
    }

    #[test]
    fn a_cursor_with_any_changed_character_is_rejected() {
        let filter = Filter::default();
        let position = Position { day: None, shard: 1, boundary: 2 };
        let text = Cursor::new(&object(None), &filter, None, position).to_text();
        for at in 0..text.len() {
            let mut changed = text.clone();
            let digit = if changed.as_bytes()[at] == b'0' { "1" } else { "0" };
            changed.replace_range(at..=at, digit);
            assert!(Cursor::parse(&changed, &object(None), &filter, None).is_err(), "{changed}");
        }
        for text in ["", "é", "zz", &text[2..], &text[..text.len() - 2], &"0".repeat(10_000)] {
            assert!(Cursor::parse(text, &object(None), &filter, None).is_err(), "{text}");
        }
    }

    /// A query across daily shards needs to know on which day to resume. A cursor without a day
    /// must be rejected even if its checksum is valid.
    #[test]
    fn a_cursor_without_a_day_is_rejected_for_a_query_across_daily_shards() {
        let scope = Scope::Namespace(NamespaceId([1; 8]));
        let filter = Filter::default();
        let position = Position { day: None, shard: 1, boundary: 2 };
        let text = Cursor::new(&scope, &filter, None, position).to_text();
        assert_eq!(Cursor::parse(&text, &scope, &filter, None).unwrap_err().code, Code::BadCursor);
    }
}

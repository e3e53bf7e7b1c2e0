//! The encoding of consecutive audit entries as two values: their *texts* and a *summary*.
//!
//! The texts are all bodies, followed by all salts, which would otherwise hinder the compression of the bodies. The
//! summary contains everything else, column by column, so that counts and filters on indexed fields read no text.

use std::io;
use std::ops::Range;

use foldhash::fast::RandomState;
use indexmap::IndexSet;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use tallykeep_primitives::codec::{self, Format};
use tallykeep_tlog::SALT_BYTES;

use super::fields::Field;
use super::record::{EntryRecord, append_checksum, strip_checksum};
use super::value_filter;
use crate::format::BLOCK_ENTRIES;
use crate::table::corrupt;

/// The metadata of up to [`BLOCK_ENTRIES`] entries. Each list has one element for each entry.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Summary {
    pub times_ms: Deltas,
    imported_ms: Vec<Option<u64>>,
    /// The offset in the texts at which each body ends.
    body_ends: Deltas,
    pub columns: [Column; Field::ALL.len()],
}

tallykeep_primitives::records! { Summary = Format::new("the summary of a block"); }

/// The values of one indexed field, in dictionary encoding.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Column {
    /// The distinct values, concatenated.
    dictionary: String,
    value_ends: Deltas,
    /// The position of each entry's value in the dictionary, or 255 if it has none. This is unambiguous, because the
    /// dictionary has a 256th value only if every entry has a value.
    #[serde(with = "serde_bytes")]
    pub codes: Vec<u8>,
}

/// Numbers that are encoded as the differences between neighbours, which are small.
#[derive(Debug, Default)]
pub(super) struct Deltas(pub Vec<u64>);

impl Summary {
    /// Returns the summary and the texts of at most [`BLOCK_ENTRIES`] entries.
    pub fn build(entries: &[EntryRecord<'_>]) -> (Self, Vec<u8>) {
        let summary = Self {
            times_ms: Deltas(entries.iter().map(|entry| entry.at_ms).collect()),
            imported_ms: entries.iter().map(|entry| entry.imported_ms).collect(),
            body_ends: Deltas::accumulate(entries.iter().map(|entry| entry.body.len() as u64)),
            columns: Field::ALL.map(|field| Column::build(entries, field)),
        };
        let bodies = entries.iter().map(|entry| entry.body);
        let parts: Vec<_> = bodies.chain(entries.iter().map(|entry| &entry.salt[..])).collect();
        (summary, parts.concat())
    }

    /// Encodes the summary as a row value with a checksum.
    pub fn encode(&self) -> Vec<u8> {
        append_checksum(codec::encode(self))
    }

    /// Decodes the summary of a full block.
    pub fn decode(row: &[u8]) -> io::Result<Self> {
        let summary: Self = codec::decode_stored(strip_checksum(row)?)?;
        let lengths = summary.columns.iter().map(|column| column.codes.len());
        let is_full =
            lengths.chain([summary.times_ms.0.len()]).all(|it| it as u64 == BLOCK_ENTRIES);
        is_full.then_some(summary).ok_or_else(|| corrupt("the summary of a block is incomplete"))
    }

    /// Returns the row value of the value filter of a full block.
    pub fn build_filter(&self, texts: &[u8]) -> Vec<u8> {
        value_filter::build((0..).map_while(|position| self.body(texts, position)))
    }

    /// Returns true if the body of the entry at `position` is not empty.
    pub fn has_body(&self, position: usize) -> bool {
        self.body_ends.range(position).is_some_and(|range| !range.is_empty())
    }

    /// Returns the body of the entry at `position`, or `None` if the summary does not describe these texts.
    pub fn body<'a>(&self, texts: &'a [u8], position: usize) -> Option<&'a [u8]> {
        texts.get(self.body_ends.range(position)?)
    }

    /// Returns the entry at `position`, or `None` if the summary does not describe these texts.
    pub fn entry<'a>(&'a self, texts: &'a [u8], position: usize) -> Option<EntryRecord<'a>> {
        let (bodies, salts) = texts.split_at_checked(*self.body_ends.0.last()? as usize)?;
        Some(EntryRecord {
            at_ms: *self.times_ms.0.get(position)?,
            imported_ms: *self.imported_ms.get(position)?,
            indexed: self.columns.each_ref().map(|column| column.value(position)),
            salt: *salts.as_chunks::<SALT_BYTES>().0.get(position)?,
            body: self.body(bodies, position)?,
        })
    }
}

impl Column {
    fn build(entries: &[EntryRecord<'_>], field: Field) -> Self {
        let mut values = IndexSet::<&str, RandomState>::default();
        let indexed = entries.iter().map(|entry| entry.indexed[field as usize]);
        let codes =
            indexed.map(|value| value.map_or(u8::MAX, |value| values.insert_full(value).0 as u8));
        Self {
            codes: codes.collect(),
            value_ends: Deltas::accumulate(values.iter().map(|value| value.len() as u64)),
            dictionary: values.into_iter().collect(),
        }
    }

    /// Returns the value of the entry at `position`, if it has one.
    pub fn value(&self, position: usize) -> Option<&str> {
        self.lookup(usize::from(*self.codes.get(position)?))
    }

    /// Returns the distinct values.
    pub fn values(&self) -> impl Iterator<Item = &str> {
        (0..).map_while(|code| self.lookup(code))
    }

    fn lookup(&self, code: usize) -> Option<&str> {
        self.dictionary.get(self.value_ends.range(code)?)
    }
}

impl Deltas {
    /// Returns the running sums of `differences`.
    fn accumulate(differences: impl IntoIterator<Item = u64>) -> Self {
        let mut sum = 0u64;
        let sums = differences.into_iter().map(|difference| {
            sum = sum.wrapping_add(difference);
            sum
        });
        Self(sums.collect())
    }

    /// Returns the range from the previous number, or from 0, to the number at `position`.
    fn range(&self, position: usize) -> Option<Range<usize>> {
        let end = *self.0.get(position)?;
        let start = position.checked_sub(1).map_or(0, |previous| self.0[previous]);
        Some(start as usize..end as usize)
    }
}

impl Serialize for Deltas {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let pairs = self.0.iter().zip([&0].into_iter().chain(&self.0));
        // Timestamps decrease between runs.
        serializer.collect_seq(pairs.map(|(number, previous)| number.wrapping_sub(*previous)))
    }
}

impl<'de> Deserialize<'de> for Deltas {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<u64>::deserialize(deserializer).map(Self::accumulate)
    }
}

//! A chunk of rows that are read together, bounded in bytes.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;

use tallykeep_machine::keys;

use crate::bounds::READ_BYTES_MAX;
use crate::{Order, inconsistent};

/// An entry's sequence number and its row's value.
pub(crate) type EntryRow = (u64, Bytes);

/// A buffer of entry rows, which are added in key order. It keeps as many rows as fit into [`READ_BYTES_MAX`], and at
/// least one. An ascending query keeps the first rows, and a descending query the last.
pub(crate) struct Chunk {
    order: Order,
    /// The sequence number and the length of each row.
    rows: VecDeque<(u64, usize)>,
    /// The concatenated values of the rows, which is faster than one allocation per row.
    values: Vec<u8>,
    /// Number of bytes at the start of `values` that belong to removed rows.
    removed: usize,
    is_truncated: bool,
    is_corrupt: bool,
}

impl Chunk {
    pub fn new(order: Order) -> Self {
        let (rows, values) = (VecDeque::new(), Vec::new());
        Self { order, rows, values, removed: 0, is_truncated: false, is_corrupt: false }
    }

    /// Adds the next row. Returns whether the chunk needs more rows.
    pub fn add(&mut self, key: &[u8], value: &[u8]) -> bool {
        let Some(sequence) = keys::parse_sequence(key) else {
            self.is_corrupt = true;
            return false;
        };
        let has_room = self.bytes() + value.len() <= READ_BYTES_MAX;
        if self.order == Order::Asc && !has_room && !self.rows.is_empty() {
            self.is_truncated = true;
            return false;
        }
        self.rows.push_back((sequence, value.len()));
        self.values.extend_from_slice(value);
        while self.bytes() > READ_BYTES_MAX && self.rows.len() > 1 {
            self.is_truncated = true;
            self.removed += self.rows.pop_front().map_or(0, |(_, length)| length);
        }
        if self.removed > READ_BYTES_MAX {
            self.values.drain(..std::mem::take(&mut self.removed));
        }
        true
    }

    fn bytes(&self) -> usize {
        self.values.len() - self.removed
    }

    /// Whether some rows did not fit.
    pub fn is_truncated(&self) -> bool {
        self.is_truncated
    }

    /// Returns the rows in the chunk's order.
    ///
    /// # Errors
    /// If a key was not a valid entry key.
    pub fn into_rows(self) -> io::Result<Vec<EntryRow>> {
        if self.is_corrupt {
            return Err(inconsistent("invalid entry key"));
        }
        let mut values = Bytes::from(self.values).split_off(self.removed);
        let rows = self.rows.into_iter();
        let mut rows: Vec<_> =
            rows.map(|(sequence, length)| (sequence, values.split_to(length))).collect();
        if self.order == Order::Desc {
            rows.reverse();
        }
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_has_the_rows_of_its_end_that_have_room() {
        const MOST: usize = READ_BYTES_MAX;
        for (sizes, asc, desc) in [
            (vec![], vec![], vec![]),
            (vec![2 * MOST], vec![0], vec![0]),
            (vec![1, 2, 3], vec![0, 1, 2], vec![2, 1, 0]),
            (vec![MOST - 1, 1, 1], vec![0, 1], vec![2, 1]),
            (vec![1, 1, 2 * MOST, 1], vec![0, 1], vec![3]),
        ] {
            let values: Vec<_> = (0..).zip(&sizes).map(|(row, size)| vec![row; *size]).collect();
            for (order, kept) in [(Order::Asc, asc), (Order::Desc, desc)] {
                let mut chunk = Chunk::new(order);
                for (sequence, value) in (0..).zip(&values) {
                    if !chunk.add(&keys::entry(7, sequence), value) {
                        break;
                    }
                }
                assert_eq!(chunk.is_truncated(), kept.len() < sizes.len(), "{sizes:?} {order:?}");
                let rows = chunk.into_rows().unwrap();
                let expected: Vec<_> = kept
                    .iter()
                    .map(|row| (*row as u64, Bytes::from(values[*row].clone())))
                    .collect();
                assert!(rows == expected, "{sizes:?} {order:?}");
            }
        }
    }
}

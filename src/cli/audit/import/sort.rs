//! Sorts any number of entries by time and id. Entries that do not fit into memory are sorted in
//! parts, in temporary files, which are then merged.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Seek, Write};
use std::iter;

use bincode::config::standard;
use bincode::serde::{decode_from_std_read, encode_to_vec};

use super::rows::Entry;
use crate::bounds::IMPORT_RUNS_MAX;

/// An entry with its file index and row number. The field order defines the sort order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub(super) struct SortEntry {
    pub(super) at_ms: u64,
    pub(super) id: String,
    pub(super) file: usize,
    pub(super) number: u64,
    pub(super) text: String,
}

impl SortEntry {
    pub(super) fn new(file: usize, number: u64, Entry { at_ms, id, text, .. }: Entry) -> Self {
        Self { at_ms, id, file, number, text }
    }

    /// Appends the entry to a temporary file.
    fn write(&self, writer: &mut impl Write) -> io::Result<()> {
        writer.write_all(&encode_to_vec(self, standard()).map_err(io::Error::other)?)
    }

    /// Reads the next entry that [`SortEntry::write`] has written. Returns `None` at the end of the file.
    fn read(reader: &mut impl BufRead) -> io::Result<Option<Self>> {
        if reader.fill_buf()?.is_empty() {
            return Ok(None);
        }
        decode_from_std_read(reader, standard()).map(Some).map_err(io::Error::other)
    }
}

/// An external merge sorter, which accepts entries in any order.
pub(super) struct Sorter {
    memory: Vec<SortEntry>,
    bytes: usize,
    bytes_max: usize,
    /// Sorted files, in the order in which they were written.
    runs: Vec<File>,
}

impl Sorter {
    /// Creates a sorter that keeps up to `bytes_max` bytes of entries in memory.
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { memory: Vec::new(), bytes: 0, bytes_max, runs: Vec::new() }
    }

    /// Adds an entry.
    ///
    /// # Errors
    /// If a temporary file cannot be written.
    pub(super) fn push(&mut self, entry: SortEntry) -> io::Result<()> {
        self.bytes += size_of::<SortEntry>() + entry.id.len() + entry.text.len();
        self.memory.push(entry);
        if self.bytes < self.bytes_max {
            return Ok(());
        }
        self.bytes = 0;
        self.memory.sort_unstable();
        let run = write_sorted_run(self.memory.drain(..).map(Ok))?;
        self.runs.push(run);
        if self.runs.len() >= IMPORT_RUNS_MAX {
            let runs = std::mem::take(&mut self.runs);
            self.runs.push(write_sorted_run(SortedEntries::new(Vec::new(), runs)?)?);
        }
        Ok(())
    }

    /// Returns an iterator over all entries in sorted order.
    ///
    /// # Errors
    /// If a temporary file cannot be read.
    pub(super) fn finish(mut self) -> io::Result<SortedEntries> {
        self.memory.sort_unstable();
        SortedEntries::new(self.memory, self.runs)
    }
}

/// Writes entries to an unnamed temporary file, which is deleted when it is closed.
fn write_sorted_run(entries: impl Iterator<Item = io::Result<SortEntry>>) -> io::Result<File> {
    let mut run = BufWriter::new(tempfile::tempfile()?);
    for entry in entries {
        entry?.write(&mut run)?;
    }
    let mut run = run.into_inner().map_err(|error| error.into_error())?;
    run.rewind()?;
    Ok(run)
}

/// An iterator that merges sorted runs, and yields entries in ascending order.
pub(super) struct SortedEntries {
    /// A min-heap of the next entry of each sorted run, with the run's index.
    next: BinaryHeap<Reverse<(SortEntry, usize)>>,
    sources: Vec<Source>,
}

/// A sorted run, in memory or in a file.
type Source = Box<dyn Iterator<Item = io::Result<SortEntry>>>;

impl SortedEntries {
    fn new(memory: Vec<SortEntry>, runs: Vec<File>) -> io::Result<Self> {
        let mut sources: Vec<Source> = Vec::new();
        for mut run in runs.into_iter().map(BufReader::new) {
            sources.push(Box::new(iter::from_fn(move || SortEntry::read(&mut run).transpose())));
        }
        sources.push(Box::new(memory.into_iter().map(io::Result::Ok)));
        let mut next = BinaryHeap::new();
        for (index, source) in sources.iter_mut().enumerate() {
            next.extend(source.next().transpose()?.map(|entry| Reverse((entry, index))));
        }
        Ok(Self { next, sources })
    }
}

impl Iterator for SortedEntries {
    type Item = io::Result<SortEntry>;

    fn next(&mut self) -> Option<Self::Item> {
        let Reverse((entry, index)) = self.next.pop()?;
        match self.sources[index].next().transpose() {
            Ok(next) => self.next.extend(next.map(|entry| Reverse((entry, index)))),
            Err(error) => return Some(Err(error)),
        }
        Some(Ok(entry))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..crate::seeded::config() })]

        #[test]
        fn the_external_sort_orders_entries_under_any_memory_limit(
            entries in prop::collection::vec((0..20u64, "[a-c]{1,2}", ".{0,30}"), 0..800),
            memory in prop::sample::select(vec![1, 500, 20_000, usize::MAX]),
        ) {
            let mut sorter = Sorter::new(memory);
            let mut expected = Vec::new();
            for (number, (at_ms, id, text)) in (0..).zip(entries) {
                let entry = SortEntry::new(text.len(), number, Entry { at_ms, id, text, ..Entry::default() });
                expected.push(entry.clone());
                sorter.push(entry).unwrap();
                prop_assert!(sorter.runs.len() < IMPORT_RUNS_MAX);
            }
            expected.sort();
            let sorted: Vec<_> = sorter.finish().unwrap().map(Result::unwrap).collect();
            prop_assert_eq!(sorted, expected);
        }
    }
}

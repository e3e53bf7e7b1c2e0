//! Estimates the size of the log between any two indexes, using little memory.

use std::collections::VecDeque;

/// Approximate number of log bytes between two samples. Sizes between samples are interpolated linearly.
const SAMPLE_BYTES: u64 = 64 * 1024;

/// Cumulative size of the log, sampled at some of its indexes.
#[derive(Debug)]
pub(crate) struct SizeIndex {
    /// The sampled sizes. The list is never empty, and ascends in both log index and cumulative size.
    samples: VecDeque<Sample>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    index: u64,
    /// Total size of the entries before `index`, in bytes, relative to an arbitrary origin.
    before: u64,
}

impl SizeIndex {
    /// Creates the index for the entries `first..next`, whose total size is `bytes`.
    pub(crate) fn new(first: u64, next: u64, bytes: u64) -> Self {
        let mut marks = VecDeque::from([Sample { index: first, before: 0 }]);
        if next > first {
            marks.push_back(Sample { index: next, before: bytes });
        }
        Self { samples: marks }
    }

    /// Records that entries with a total size of `bytes` were appended, up to the log index `next` (exclusive).
    pub(crate) fn append(&mut self, next: u64, bytes: u64) {
        let last = self.last_sample();
        // The last sample moves forward until it is `SAMPLE_BYTES` after the previous sample.
        if self.samples.len() > 1
            && last.before - self.samples[self.samples.len() - 2].before < SAMPLE_BYTES
        {
            self.samples.pop_back();
        }
        self.samples.push_back(Sample { index: next, before: last.before + bytes });
    }

    /// Removes the entries from `index` on.
    pub(crate) fn truncate(&mut self, index: u64) {
        let before = self.bytes_before(index);
        self.samples.retain(|mark| mark.index < index);
        self.samples.push_back(Sample { index, before });
    }

    /// Removes the entries before `index`, which may be greater than the last index.
    pub(crate) fn purge(&mut self, index: u64) {
        let before = self.bytes_before(index);
        self.samples.retain(|mark| mark.index > index);
        self.samples.push_front(Sample { index, before });
    }

    /// Returns the estimated size of the entries from `index` on, in bytes.
    pub(crate) fn bytes_from_index(&self, index: u64) -> u64 {
        self.last_sample().before - self.bytes_before(index)
    }

    fn last_sample(&self) -> Sample {
        *self.samples.back().expect("there is always a mark")
    }

    fn bytes_before(&self, index: u64) -> u64 {
        let behind = self.samples.partition_point(|mark| mark.index <= index);
        if behind == 0 {
            return self.samples[0].before;
        }
        let low = self.samples[behind - 1];
        let Some(high) = self.samples.get(behind) else { return low.before };
        let share = u128::from(high.before - low.before) * u128::from(index - low.index)
            / u128::from(high.index - low.index);
        low.before + u64::try_from(share).expect("a part of a u64")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reported_log_size_grows_with_appends_and_shrinks_with_truncations_and_purges() {
        let mut sizes = SizeIndex::new(1, 1, 0);
        assert_eq!((sizes.bytes_from_index(0), sizes.bytes_from_index(9)), (0, 0));
        for index in 1..=1000 {
            sizes.append(index + 1, 1000);
        }
        assert_eq!(sizes.bytes_from_index(0), 1_000_000);
        assert_eq!(sizes.bytes_from_index(501), 500_000);
        assert!(sizes.samples.len() < 20, "{} samples", sizes.samples.len());
        sizes.truncate(901);
        assert_eq!(sizes.bytes_from_index(0), 900_000);
        sizes.purge(101);
        assert_eq!((sizes.bytes_from_index(0), sizes.bytes_from_index(501)), (800_000, 400_000));
        sizes.append(902, 7);
        assert_eq!((sizes.bytes_from_index(0), sizes.bytes_from_index(902)), (800_007, 0));
        assert!(sizes.bytes_from_index(901).abs_diff(7) < SAMPLE_BYTES);
        sizes.purge(5000);
        assert_eq!((sizes.bytes_from_index(0), sizes.bytes_from_index(5000)), (0, 0));
        sizes.append(5001, 3);
        assert_eq!(sizes.bytes_from_index(0), 3);
    }
}

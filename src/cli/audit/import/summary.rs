//! The summary of an import, as text or JSON.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;

use tallykeep_primitives::time::format_millis;

use super::preview::Preview;
use super::{Args, Format};

/// The result of an import. In JSON the names are in camel case.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    /// The files, in the order of the arguments.
    pub files: Vec<Input>,
    /// Whether this was a dry run. The counts then show what the import would have done.
    pub dry_run: bool,
    /// Number of rows in the files.
    pub read: u64,
    /// Number of entries that were added to the log.
    pub imported: u64,
    /// Number of entries that were already in the log. This includes entries that this import sent twice because a
    /// response was lost.
    pub already_there: u64,
    /// Number of rows that were malformed, or that the cluster found invalid.
    pub invalid: u64,
    /// Number of entries that were skipped because they are past the retention period.
    pub expired: u64,
    /// Number of entries that were rejected because their day accepts no more earlier entries, another entry has the
    /// same id and timestamp, or their timestamp is in the future.
    pub rejected: u64,
    /// Number of entries that exceeded a storage quota. Later entries were not sent.
    pub over_quota: u64,
    /// What the valid rows become.
    #[serde(flatten)]
    pub preview: Preview,
    /// Duration of the import, in ms.
    pub elapsed_ms: u64,
    /// Whether every row is in the log, or was skipped because of `--skip-invalid` or `--skip-expired`.
    /// In a dry run: whether it would be.
    pub is_complete: bool,
    /// Advice for the operator on rows that were not imported. Empty if the import is complete.
    pub advice: Vec<&'static str>,
}

/// An input file of the import.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Input {
    /// The path, as given.
    pub file: PathBuf,
    /// The format of the file.
    pub format: Format,
}

impl Summary {
    /// Adds the duration, the verdict and the advice to the counts.
    pub(super) fn finish(self, args: &Args, elapsed: Duration) -> Self {
        let mut advice = Vec::new();
        if self.invalid > 0 && !args.skip_invalid {
            advice.push("nothing was imported: correct the invalid rows, or use --skip-invalid");
        }
        if self.expired > 0 && !args.skip_expired {
            advice.push(
                "entries older than the retention were skipped: raise it with `tallykeep settings \
                 set --retention DURATION`, keep them for one more retention with --keep-expired, or \
                 accept this with --skip-expired",
            );
        }
        if self.over_quota > 0 {
            advice.push(
                "the import stopped at a quota: raise it (see `tallykeep settings set --help`), and \
                 run the import again",
            );
        }
        if self.rejected > 0 {
            advice.push("the rejected rows were not imported: see docs/guide/import.md");
        }
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        Self { dry_run: args.dry_run, elapsed_ms, is_complete: advice.is_empty(), advice, ..self }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "read          {:>10}", self.read)?;
        writeln!(f, "imported      {:>10}", self.imported)?;
        writeln!(f, "already there {:>10}", self.already_there)?;
        writeln!(f, "invalid       {:>10}", self.invalid)?;
        writeln!(f, "expired       {:>10}", self.expired)?;
        writeln!(f, "rejected      {:>10}", self.rejected)?;
        writeln!(f, "over quota    {:>10}", self.over_quota)?;
        let seconds = Duration::from_millis(self.elapsed_ms).as_secs_f64();
        writeln!(f, "elapsed       {seconds:>10.2} s")?;
        for (field, count) in &self.preview.altered {
            writeln!(f, "altered       {count:>10} in {field}")?;
        }
        if self.dry_run {
            let Preview { first_entry, time_range, .. } = &self.preview;
            if let (Some(entry), Some([first, last])) = (first_entry, time_range) {
                writeln!(f, "dates         {} to {}", format_millis(*first), format_millis(*last))?;
                writeln!(f, "first entry   {entry}")?;
            }
            writeln!(f, "dry run: nothing was changed")?;
        }
        self.advice.iter().try_for_each(|advice| writeln!(f, "{advice}"))
    }
}

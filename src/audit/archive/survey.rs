//! Finds the archived ledgers that need an operator's attention. Nothing is stored: each leader reads each file once,
//! and again when it changes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::time::Duration;

use object_store::ObjectMeta;
use object_store::path::Path;
use tokio::time::Instant;

use tallykeep_machine::audit::ledger;
use tallykeep_tlog::{Event, LEDGER};

use super::replay::Replay;
use super::store::{File, ReadError, format_path, log_dir};
use super::trust::LogKeys;
use super::{Archiver, Health};

/// The time between two listings of the ledgers.
const SURVEY_INTERVAL: Duration = Duration::from_secs(10);
/// After this time, the unread files wait for the archiver's next pass.
const SURVEY_TIME_MAX: Duration = Duration::from_secs(1);

/// The files that were read in the latest survey, and the time of the next.
#[derive(Default)]
pub(super) struct Survey {
    files: BTreeMap<Path, (ObjectMeta, Verdict)>,
    next: Option<Instant>,
}

enum Verdict {
    Signed {
        /// Whether the file records the start of this cluster's current incarnation. A predecessor's cannot.
        has_own_start: bool,
    },
    Ignored(String),
}

impl Archiver {
    /// Updates the survey, if that is due.
    pub(super) async fn survey_ledgers(&mut self, health: &mut Health) -> io::Result<()> {
        if self.survey.next.is_some_and(|next| Instant::now() < next) {
            return Ok(());
        }
        let (files, invalid) = self.list_ledgers().await?;
        let keys = LogKeys::load(self.node())?;
        let describe = |path: &String| format!("{} has an invalid name", format_path(path));
        let mut ignored: Vec<_> = invalid.iter().map(describe).collect();
        let mut takeovers = BTreeSet::new();
        let mut survey =
            Survey { files: BTreeMap::new(), next: Some(Instant::now() + SURVEY_INTERVAL) };
        let deadline = Instant::now() + SURVEY_TIME_MAX;
        let mut result = Ok(());
        for (incarnation, file) in files {
            let verdict = match self.survey.files.remove(&file.meta.location) {
                Some((meta, verdict)) if meta == file.meta => Some(verdict),
                _ if Instant::now() > deadline => None,
                _ => self.judge_ledger(&file, &keys).await.unwrap_or_else(|error| {
                    result = Err(error);
                    None
                }),
            };
            let Some(verdict) = verdict else {
                survey.next = None;
                continue;
            };
            match &verdict {
                Verdict::Signed { has_own_start: true } if incarnation != self.home => {
                    takeovers.insert(format_path(&incarnation));
                }
                Verdict::Signed { .. } => {}
                Verdict::Ignored(why) => ignored.push(why.clone()),
            }
            survey.files.insert(file.meta.location.clone(), (file.meta, verdict));
        }
        // A repaired file may record redactions that the cluster has lost.
        if ignored.len() < health.ignored_ledgers.len() {
            self.replay = Replay::Due;
        }
        self.survey = survey;
        health.ignored_ledgers = ignored;
        health.takeovers = takeovers;
        result
    }

    /// Lists the files of all ledgers, each with its incarnation's directory, and the invalid paths beside them.
    async fn list_ledgers(&self) -> io::Result<(Vec<(Path, File)>, Vec<String>)> {
        let cluster = self.archive.location.list(&self.home.parent().unwrap_or_default()).await?;
        let mut invalid = cluster.invalid;
        let mut files = Vec::new();
        for incarnation in cluster.dirs {
            let dir = log_dir(&incarnation, LEDGER, ledger::NUMBER)?;
            let listing = self.archive.location.list(&dir).await?;
            invalid.extend(listing.invalid);
            // Some tools represent a bucket's directory by an empty object.
            for meta in listing.files.into_iter().filter(|meta| meta.location != dir) {
                let path = meta.location.to_string();
                match File::parse(meta) {
                    Some(file) => files.push((incarnation.clone(), file)),
                    None => invalid.push(path),
                }
            }
        }
        Ok((files, invalid))
    }

    /// Reads a ledger's file. Returns `None` if it no longer exists.
    async fn judge_ledger(&self, file: &File, keys: &LogKeys) -> io::Result<Option<Verdict>> {
        let incarnation = self.home.filename().unwrap_or_default().to_owned();
        let own_start = Event::Cluster { incarnation };
        let select = |event: Event| Ok((event == own_start).then_some(()));
        match self.archive.read_ledger(file, keys, select).await {
            Ok(starts) => Ok(Some(Verdict::Signed { has_own_start: !starts.is_empty() })),
            Err(ReadError::Io(error)) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error @ (ReadError::Io(_) | ReadError::Cold)) => Err(error.into_io(file)),
            Err(error) => {
                let error = error.into_io(file);
                tracing::warn!(%error, "ignoring a file of the archive");
                Ok(Some(Verdict::Ignored(error.to_string())))
            }
        }
    }
}

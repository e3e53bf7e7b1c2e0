//! Sends entries to `/admin/import`, a batch at a time, and counts the results.

use indicatif::ProgressBar;
use serde::Deserialize;
use serde_json::json;

use tallykeep_client::{Client, Request};
use tallykeep_primitives::error::Code;

use super::rows::{Entry, Row};
use super::{Args, Batch};
use crate::Error;
use crate::bounds::PRINTED_ERRORS_MAX;

/// The results so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tally {
    /// Rows that were read.
    pub(super) read: u64,
    /// Rows that could not be parsed here.
    pub(super) malformed: u64,
    /// Rows that could not be parsed here, or that the cluster found invalid.
    pub(super) bad: u64,
    /// Entries that were added to the log.
    pub(super) imported: u64,
    /// Entries that were already in the log. This run may have added them, if an answer was lost.
    pub(super) present: u64,
    /// Entries that are as old as the retention, and were skipped.
    pub(super) expired: u64,
    /// Entries that cannot be added: later entries exist already, another entry has the same id, or
    /// their time is in the future.
    pub(super) refused: u64,
    /// Entries that exceed a quota of their object or their binding.
    pub(super) full: u64,
}

impl Tally {
    /// Rows that could be parsed here.
    pub(super) fn readable(&self) -> u64 {
        self.read - self.malformed
    }
}

/// The result of an entry, or its error.
#[derive(Deserialize)]
struct Placed {
    status: u16,
    #[serde(default)]
    imported: bool,
    #[serde(default)]
    code: String,
    #[serde(default)]
    detail: String,
}

/// The part of an answer beside its results.
#[derive(Deserialize)]
struct Continuation {
    cursor: Option<String>,
}

/// The two passes over the rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pass {
    /// Finds the invalid rows, in the order of the files. Changes nothing.
    Validate,
    /// Imports the entries in their order, or finds out what that would do.
    Load,
}

/// Sends rows in the order in which it gets them.
pub(super) struct Sender<'a> {
    client: &'a Client,
    args: &'a Args,
    pass: Pass,
    /// What the requests of a dry run would have changed so far.
    cursor: Option<String>,
    pub(super) bar: ProgressBar,
    pub(super) tally: Tally,
}

impl<'a> Sender<'a> {
    pub(super) fn new(client: &'a Client, args: &'a Args, pass: Pass) -> Self {
        let (bar, tally) = (ProgressBar::hidden(), Tally::default());
        Self { client, args, pass, cursor: None, bar, tally }
    }

    /// Sends a batch, with retries until it is answered.
    ///
    /// # Errors
    /// If no node answers in time, or one rejects the request.
    pub(super) async fn send(&mut self, rows: Batch) -> Result<(), Error> {
        let mut sent = Vec::with_capacity(rows.len());
        let mut body = br#"{"entries":["#.to_vec();
        for (file, Row { number, entry }) in rows {
            let row = (file, number);
            self.tally.read += 1;
            match entry {
                Ok(Entry { text, .. }) => {
                    if !sent.is_empty() {
                        body.push(b',');
                    }
                    body.extend_from_slice(&text);
                    sent.push(row);
                }
                Err(why) => {
                    self.tally.malformed += 1;
                    self.bad(row, &why);
                }
            }
        }
        body.push(b']');
        if let Some(cursor) = &self.cursor {
            body.extend_from_slice(format!(r#","cursor":{}"#, json!(cursor)).as_bytes());
        }
        body.push(b'}');
        let is_dry_run = self.args.dry_run || self.pass == Pass::Validate;
        if !sent.is_empty() {
            let request = Request::post(["admin", "import"], body)
                .parameter("keepExpired", self.args.keep_expired)
                .parameter("dryRun", is_dry_run)
                .repeatable();
            let answer = self.client.call(&request).await.map_err(|error| {
                let go_on = if is_dry_run { "" } else { ", so run it again to continue" };
                Error::of_call(&error, &format!("no node accepted the entries in time{go_on}"))
            })?;
            for (row, placed) in sent.iter().zip(answer.results(sent.len())?) {
                self.count(*row, &placed);
            }
            if self.pass == Pass::Load {
                self.cursor = answer.json::<Continuation>()?.cursor;
            }
        }
        Ok(())
    }

    fn count(&mut self, row: (usize, u64), placed: &Placed) {
        let tally = &mut self.tally;
        let (count, is_reported) = match (placed.status, Code::parse(&placed.code)) {
            (200, _) if placed.imported => (&mut tally.imported, false),
            (200, _) => (&mut tally.present, false),
            (_, Some(Code::ImportExpired)) => (&mut tally.expired, false),
            (
                _,
                Some(
                    Code::ImportOrder
                    | Code::ImportConflict
                    | Code::ImportFuture
                    | Code::OtherClass,
                ),
            ) => (&mut tally.refused, true),
            (_, Some(Code::ObjectFull | Code::ObjectsFull)) => (&mut tally.full, true),
            _ => return self.bad(row, &placed.detail),
        };
        // What becomes of a valid entry shows only when the entries are sorted.
        if self.pass == Pass::Load {
            *count += 1;
            let count = *count;
            self.bar.inc(1);
            if is_reported {
                self.complain(count, row, &placed.detail);
            }
        }
    }

    fn bad(&mut self, row: (usize, u64), why: &str) {
        self.tally.bad += 1;
        // When the entries are loaded, invalid rows have already been reported.
        match self.pass {
            Pass::Validate => self.complain(self.tally.bad, row, why),
            Pass::Load => self.bar.inc(1),
        }
    }

    fn complain(&self, count: u64, (file, number): (usize, u64), why: &str) {
        if count <= PRINTED_ERRORS_MAX {
            let file = match &self.args.files[..] {
                [_] => String::new(),
                files => format!("{}: ", files[file].display()),
            };
            self.bar.suspend(|| eprintln!("{file}row {number}: {why}"));
        }
    }
}

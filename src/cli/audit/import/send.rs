//! Sends entries to `/admin/import`, a batch at a time, and counts the results.

use indicatif::ProgressBar;
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use tallykeep_client::{Client, Request};
use tallykeep_primitives::error::Code;

use super::rows::{Entry, Row};
use super::{Args, Batch, Summary};
use crate::bounds::{IMPORT_PROGRESS_INTERVAL, PRINTED_ERRORS_MAX};
use crate::{Error, errln};

/// The cluster's result for one imported entry.
#[derive(Deserialize)]
struct EntryResult {
    status: u16,
    #[serde(default)]
    imported: bool,
    #[serde(default)]
    code: String,
    #[serde(default)]
    detail: String,
}

/// The part of an import response that contains the cursor for the next request of a dry run.
#[derive(Deserialize)]
struct Continuation {
    cursor: Option<String>,
}

/// The two passes that an import makes over the rows: validation, then loading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pass {
    /// Finds the invalid rows, in the order of the files. Changes nothing.
    Validate,
    /// Imports the entries in sorted order, or simulates the import in a dry run.
    Load,
}

/// Sends batches of rows to the cluster in order, and counts the results.
pub(super) struct Sender<'a> {
    client: &'a Client,
    args: &'a Args,
    pub(super) pass: Pass,
    /// A cursor that encodes the changes that the earlier requests of a dry run would have made.
    cursor: Option<String>,
    pub(super) bar: ProgressBar,
    /// When the last line of progress was printed.
    reported: Instant,
    pub(super) summary: Summary,
    /// Number of entries that were sent for validation. The load pass sends them again.
    pub(super) validated: u64,
}

impl<'a> Sender<'a> {
    /// Creates a sender that begins with the validation pass.
    pub(super) fn new(client: &'a Client, args: &'a Args) -> Self {
        let bar = ProgressBar::hidden();
        let summary = Summary::default();
        let (pass, reported) = (Pass::Validate, Instant::now());
        Self { client, args, pass, cursor: None, bar, reported, summary, validated: 0 }
    }

    /// Sends a batch of rows, and retries until a node responds.
    ///
    /// # Errors
    /// If no node responds in time, or a node rejects the request.
    pub(super) async fn send(&mut self, rows: Batch) -> Result<(), Error> {
        let mut sent = Vec::with_capacity(rows.len());
        let mut body = br#"{"entries":["#.to_vec();
        for (file, Row { number, entry }) in rows {
            let row = (file, number);
            self.summary.read += u64::from(self.pass == Pass::Validate);
            match entry {
                Ok(entry) => {
                    if !sent.is_empty() {
                        body.push(b',');
                    }
                    body.extend_from_slice(entry.text.as_bytes());
                    sent.push((row, entry));
                }
                Err(why) => self.record_invalid(row, &why),
            }
        }
        body.push(b']');
        if let Some(cursor) = &self.cursor {
            body.extend_from_slice(format!(r#","cursor":{}"#, json!(cursor)).as_bytes());
        }
        body.push(b'}');
        if sent.is_empty() {
            return Ok(());
        }
        let is_dry_run = self.args.dry_run || self.pass == Pass::Validate;
        let request = Request::post(["admin", "import"], body)
            .parameters([("binding", self.args.binding.clone())])
            .parameter("keepExpired", self.args.keep_expired)
            .parameter("dryRun", is_dry_run)
            .repeatable();
        let response = self.client.call(&request).await.map_err(|error| {
            let advice = if is_dry_run { "" } else { ", so run it again to continue" };
            let what = format!("no node accepted the entries in time{advice}");
            Error::from_client_error(&error, &what)
        })?;
        for ((row, entry), result) in sent.iter().zip(response.results(sent.len())?) {
            self.record_result(*row, entry, &result);
        }
        match self.pass {
            Pass::Validate => self.validated += sent.len() as u64,
            Pass::Load => self.cursor = response.json::<Continuation>()?.cursor,
        }
        Ok(())
    }

    /// Prints a line of progress now and then, unless a terminal shows the bar.
    pub(super) fn report_progress(&mut self) {
        if self.bar.is_hidden() && self.reported.elapsed() >= IMPORT_PROGRESS_INTERVAL {
            self.reported = Instant::now();
            match self.pass {
                Pass::Validate => errln!("checked {} rows", self.summary.read),
                Pass::Load => errln!("sent {} of {} entries", self.bar.position(), self.validated),
            }
        }
    }

    fn record_result(&mut self, row: (usize, u64), entry: &Entry, result: &EntryResult) {
        let counts = &mut self.summary;
        let (count, is_reported) = match (result.status, Code::parse(&result.code)) {
            (200, _) if result.imported => (&mut counts.imported, false),
            (200, _) => (&mut counts.already_there, false),
            (_, Some(Code::ImportExpired)) => (&mut counts.expired, false),
            (409, _) | (_, Some(Code::ImportFuture | Code::OtherClass)) => {
                (&mut counts.rejected, true)
            }
            (_, Some(Code::ObjectFull | Code::ObjectsFull)) => (&mut counts.over_quota, true),
            _ => return self.record_invalid(row, &result.detail),
        };
        // The result of a valid entry is known only in the load pass, when the entries are sorted.
        if self.pass == Pass::Load {
            *count += 1;
            let count = *count;
            self.bar.inc(1);
            if is_reported {
                self.print_error(count, row, &result.detail);
            }
        } else {
            self.summary.preview.add(entry);
        }
    }

    fn record_invalid(&mut self, row: (usize, u64), reason: &str) {
        // When the entries are loaded, invalid rows have already been reported.
        if self.pass == Pass::Load {
            return self.bar.inc(1);
        }
        self.summary.invalid += 1;
        self.print_error(self.summary.invalid, row, reason);
    }

    fn print_error(&self, error_count: u64, (file, number): (usize, u64), reason: &str) {
        if error_count <= PRINTED_ERRORS_MAX {
            let file = match &self.args.files[..] {
                [_] => String::new(),
                files => format!("{}: ", files[file].display()),
            };
            self.bar.suspend(|| errln!("{file}row {number}: {reason}"));
        }
    }
}

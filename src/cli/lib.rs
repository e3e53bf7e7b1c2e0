//! The commands that talk to a running cluster from outside, as any client does.
//!
//! The commands use the public client library, `clients/rust`, so applications can do anything that a command can do.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

mod audit;
pub mod bounds;
pub mod cluster;
mod csv_options;
mod error;
pub mod exit;
mod limits;
mod nodes;
mod pages;
#[cfg(test)]
#[path = "../../tests/support/seeded.rs"]
mod seeded;
mod target;
mod terminal;
mod time;

use std::process::ExitCode;

use audit::{count, export, import, legal_hold, log, query, redact};
use cluster::{backup, clock, members, objects, settings, status, tail, tokens};
use futures_util::future::BoxFuture;
use limits::{grants, limiter, plans, policy, reservation, terms, usage};

pub use audit::inventory::ClusterLogs;
pub use cluster::backup::transfer_progress_bar;
pub use csv_options::{CsvEscape, CsvOptions};
pub use error::{Error, read_file, write_error};
pub use nodes::{Endpoints, LocalNode};
pub use terminal::{
    check_output, print_summary, progress_bar, sanitize, write_stderr, write_stdout,
};
pub use time::parse_duration;

/// The commands that talk to a cluster.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Check a request against its limit, and count it if it is allowed.
    ///
    /// The exit code is 0 if the request is allowed, and 1 if it is denied.
    Check(limiter::Check),
    /// Count usage that has already happened, even above the limit.
    Charge(limiter::Charge),
    /// Refund requests that were counted.
    ///
    /// With the scope `billing`, this also lowers the bill.
    Refund(limiter::Refund),
    /// Reserve requests now, and commit their actual cost later.
    ///
    /// The exit code is 0 if the requests are allowed, and 1 if they are denied.
    Reserve(limiter::Reserve),
    /// List, show, commit, release or extend reservations.
    Reservation(reservation::Args),
    /// Reset the unmetered counts of an identifier.
    Reset(limiter::Reset),
    /// Show metered usage by identifier and billing period.
    ///
    /// See docs/guide/invoices.md.
    Usage(usage::Args),
    /// Grant, list and revoke prepaid credits.
    ///
    /// See docs/guide/credits.md.
    Grants(grants::Args),
    /// Write one or more entries to the audit log.
    Log(log::Args),
    /// Show entries of the audit log.
    Query(query::Args),
    /// Count entries of the audit log, by time and by a field.
    Count(count::Args),
    /// Export the audit log, or a part of it, to a file.
    ///
    /// The export shows the log at one moment. The file appears only when the transfer has ended. If the export goes to
    /// standard output, the exit code shows whether it is complete.
    Export(export::Args),
    /// Show the health of the cluster, and how to fix any problems.
    ///
    /// One endpoint is enough, because the other members are queried too. The exit code is 1 if a finding is critical, and
    /// 0 if there are only warnings. See docs/operations/inspect.md.
    Status(status::Args),
    /// Show or change the members of the cluster.
    Members(members::Args),
    /// Show, set or confirm the cluster's clock.
    Clock(clock::Args),
    /// Inspect stored limiters and audit logs.
    Objects(objects::Args),
    /// Show or change the limits that are stored in the cluster.
    ///
    /// A policy applies to checks of its type that do not specify their own limits.
    Policy(policy::Args),
    /// Show or change the plans of a policy, such as free and pro.
    ///
    /// A plan changes the amounts, softness and alerts of the policy's limits. See docs/guide/subscriptions.md.
    Plans(plans::Args),
    /// Show or change an identifier's plan and other terms.
    ///
    /// The terms are the plan, a pending change of plan, overrides of limits, a block, and the billing period. Each is set
    /// and removed by itself. The scope `billing` is enough, except that overrides and blocks require `admin` if the
    /// policy has no metered limit.
    Terms(terms::Args),
    /// Show or change cluster settings, such as retention and quotas.
    Settings(settings::Args),
    /// Show, place or end legal holds.
    ///
    /// A legal hold keeps audit entries beyond their retention.
    LegalHold(legal_hold::Args),
    /// Remove the text of audit entries, and keep their proofs valid.
    ///
    /// The command waits until every node has removed the text from its files. See docs/operations/redaction.md.
    Redact(redact::Args),
    /// Create, list and revoke API tokens.
    Tokens(tokens::Args),
    /// Show requests live, as the nodes complete them.
    ///
    /// The command runs until you stop it, or until its output is closed. See docs/operations/inspect.md.
    Tail(tail::Args),
    /// Import a table or an export, with its original ids and times.
    ///
    /// Each entry is added to the log of its own day. Entries that were already imported are not added again, so you
    /// can repeat the command. See docs/guide/import.md.
    Import(import::Args),
    /// Back up the state of the running cluster to a file.
    Backup(backup::Args),
}

/// Runs a command, and returns the exit code: see [`exit::HELP`].
pub fn run(command: Command) -> BoxFuture<'static, ExitCode> {
    // Boxed, so that the commands are compiled in this crate, and not again in the binary.
    Box::pin(async { report_result(execute(command).await) })
}

/// Converts the result of a command to its exit code, and prints the error, if any.
pub fn report_result(result: Result<ExitCode, Error>) -> ExitCode {
    result.unwrap_or_else(|error| {
        errln!("tallykeep: {error}");
        error.exit_code()
    })
}

async fn execute(command: Command) -> Result<ExitCode, Error> {
    match command {
        Command::Check(args) => limiter::check(args).await,
        Command::Charge(args) => limiter::charge(args).await,
        Command::Refund(args) => limiter::refund(args).await,
        Command::Reserve(args) => limiter::reserve(args).await,
        Command::Reservation(args) => reservation::run(args).await,
        Command::Reset(args) => limiter::reset(args).await,
        Command::Grants(args) => grants::run(args).await,
        Command::Usage(args) => usage::run(args).await,
        Command::Log(args) => log::run(args).await,
        Command::Query(args) => query::run(args).await,
        Command::Count(args) => count::run(args).await,
        Command::Export(args) => export::run(args).await,
        Command::Status(args) => status::run(args).await,
        Command::Members(args) => members::run(args).await,
        Command::Clock(args) => clock::run(args).await,
        Command::Objects(args) => objects::run(args).await,
        Command::Policy(args) => policy::run(args).await,
        Command::Plans(args) => plans::run(args).await,
        Command::Terms(args) => terms::run(args).await,
        Command::Settings(args) => settings::run(args).await,
        Command::LegalHold(args) => legal_hold::run(args).await,
        Command::Redact(args) => redact::run(args).await,
        Command::Tokens(args) => tokens::run(args).await,
        Command::Tail(args) => tail::run(args).await,
        Command::Import(args) => import::run(args).await,
        Command::Backup(args) => backup::run(args).await,
    }
}

//! `tallykeep verify` as a program of its own, which an auditor can build without the server.

use std::process::ExitCode;

use clap::Parser;

/// Verify receipts, bundles or a whole archive of tallykeep's audit log, without a node.
///
/// The exit code is 0 if everything is proven, 1 if not, and 2 if the arguments are invalid. See docs/guide/evidence.md.
#[derive(Parser)]
#[command(name = "tallykeep-verify", version)]
#[command(after_help = "Examples:\n  tallykeep-verify --trust-policy trust-policy ledger.bundle")]
struct Arguments {
    #[command(flatten)]
    args: tallykeep_verify::Args,
}

fn main() -> ExitCode {
    tallykeep_verify::run(&Arguments::parse().args)
}

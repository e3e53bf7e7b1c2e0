//! `tallykeep verify`: checks what receipts, bundles, mirrors and archives prove, without a node.
//!
//! Everything but the policy is hostile. Its author may have every key of the cluster, though not those of the outside
//! witnesses. All files of one call are checked together, and nothing is called proven unless everything is:
//!
//! | file | step |
//! |---|---|
//! | `input.rs` | finds the files, and reads the checkpoint of each |
//! | `ledger.rs` | joins the ledger's bundles, and finds how far the policy's quorum has signed it |
//! | `times.rs` | compares the dates of its events with the times of the witnesses' signatures |
//! | `records.rs` | replays that part: which logs there are, and whether the cluster has kept its own rules |
//! | `check.rs` | compares each other file with its checkpoint, the ledger, and the checkpoints of the other files |
//! | `coverage.rs` | finds the entries that no file has |
//! | `report.rs` | says what is proven |

mod check;
mod coverage;
mod input;
mod ledger;
mod records;
mod report;
#[cfg(test)]
mod tests;
mod times;

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use tallykeep_tlog::{Cosigned, Origin, Policy, SignedCheckpoint};

use super::terminal::plain;
use super::time;
use check::Checker;
use input::{Inputs, Kind};
use ledger::Ledger;

/// How many reasons are printed why something is not proven.
const FINDINGS_SHOWN_MAX: usize = 100;

/// Arguments of `tallykeep verify`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Receipts of `GET /proof`, bundles of `tallykeep export --bundle`, or the folder of an archive; `-` for standard
    /// input.
    ///
    /// They are compared with each other. If the policy demands outside witnesses, one of them must have the ledger.
    #[arg(required_unless_present = "mirrors")]
    files: Vec<PathBuf>,
    /// A folder of `tallykeep mirror`; repeat the option for several.
    #[arg(long = "mirror", value_name = "FOLDER")]
    mirrors: Vec<PathBuf>,
    /// The keys of the cluster and of its witnesses, as `GET /ledger/tlog/policy` has returned them.
    ///
    /// Get this file from somebody whom you trust, and keep it: whoever can replace it can forge a proof.
    #[arg(long, value_name = "FILE")]
    policy: PathBuf,
    /// Entries from before this time may be missing, such as 2026-12-01. This needs the ledger.
    #[arg(long, value_name = "TIME", value_parser = time::since)]
    since: Option<u64>,
    /// All entries until this time must be there, such as 2026-12-31, and later ones may be missing. This needs the ledger.
    #[arg(long, value_name = "TIME", value_parser = time::until)]
    until: Option<u64>,
}

/// The times of the entries that must be there, in ms since the Unix epoch. Both ends are included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Period {
    since_ms: Option<u64>,
    until_ms: Option<u64>,
}

/// Verifies the files, and says what they prove, or why they do not. Returns whether they do.
///
/// # Errors
/// One sentence, if the policy or the times cannot be used.
pub fn run(args: &Args) -> Result<bool, String> {
    if args.since.zip(args.until).is_some_and(|(since, until)| since > until) {
        return Err("--since is after --until".to_owned());
    }
    let policy =
        read_policy(&args.policy).map_err(|why| plain(&about(&args.policy, why)).into_owned())?;
    let findings = match verify(
        &policy,
        &args.files,
        &args.mirrors,
        Period { since_ms: args.since, until_ms: args.until },
    ) {
        Ok(lines) => {
            // Whoever reads the output may have seen enough.
            let _ = lines.iter().try_for_each(|line| writeln!(io::stdout(), "{}", plain(line)));
            return Ok(true);
        }
        Err(findings) => findings,
    };
    for finding in findings.iter().take(FINDINGS_SHOWN_MAX) {
        eprintln!("tallykeep: NOT PROVEN: {}", plain(finding));
    }
    if findings.len() > FINDINGS_SHOWN_MAX {
        eprintln!("tallykeep: and {} more", findings.len() - FINDINGS_SHOWN_MAX);
    }
    Ok(false)
}

fn read_policy(path: &Path) -> Result<Policy, String> {
    let text = File::open(path).and_then(input::read_text).map_err(|error| error.to_string())?;
    Policy::parse(&text)
}

/// Returns the lines that say what is proven, or else the reasons why not. Both may have any character.
fn verify(
    policy: &Policy,
    paths: &[PathBuf],
    mirrors: &[PathBuf],
    period: Period,
) -> Result<Vec<String>, Vec<String>> {
    let mut findings = Vec::new();
    let mut inputs = Inputs::find(paths, mirrors, &mut findings);
    // A period is about the logs that are given. If none is, it must not be proven of nothing.
    inputs.has_archive |= period != Period::default()
        && inputs
            .files
            .iter()
            .all(|input| input.origin().is_ledger() || matches!(input.kind, Kind::Mirror(_)));
    let ledger = Ledger::join(policy, &inputs.files, period.since_ms.unwrap_or(0), &mut findings);
    if ledger.is_none() && (inputs.has_archive || period != Period::default()) {
        findings
            .push("no file has the ledger, so nothing says which entries must be there".to_owned());
    }
    let mut checker = Checker::new(policy, ledger.as_ref(), &inputs.files, period);
    for file in &inputs.files {
        findings.extend(checker.check(file).err().map(|why| about(&file.path, why)));
    }
    let checked = checker.finish();
    let unarchived =
        coverage::check(&checked.logs, ledger.as_ref(), inputs.has_archive, period, &mut findings);
    match findings.is_empty() {
        true => Ok(report::Report {
            inputs: &inputs,
            checked,
            ledger: ledger.as_ref(),
            period,
            unarchived,
        }
        .lines()),
        false => Err(findings),
    }
}

/// Those of the policy who have cosigned a checkpoint that its log has signed.
///
/// Outside witnesses count only on the ledger. They accept any log that is new to them, so a forger could have them cosign
/// a second one for the same day.
fn cosigners(policy: &Policy, signed: &SignedCheckpoint) -> Result<Vec<Cosigned>, String> {
    let origin = origin(signed)?;
    let mut cosigned = policy.clone().for_log(&signed.checkpoint.origin).cosigners(signed)?;
    cosigned.retain(|one| origin.is_ledger() || origin.is_node(&one.name));
    Ok(cosigned)
}

fn origin(signed: &SignedCheckpoint) -> Result<Origin<'_>, String> {
    Origin::parse(&signed.checkpoint.origin)
        .ok_or_else(|| "this is not a log of tallykeep".to_owned())
}

fn about(path: &Path, what: impl std::fmt::Display) -> String {
    format!("{}: {what}", path.display())
}

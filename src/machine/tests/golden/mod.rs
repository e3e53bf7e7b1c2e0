//! Golden tests of the state machine. Each file in `tests/scripts` is one test: a list of commands and their expected
//! output.
//!
//! After an intended change, `UPDATE_GOLDENFILES=1 scripts/test.sh --lib golden` writes the new output into the scripts. Review
//! the diff before you commit it.
//!
//! [`RunnerCommand`], [`MachineCommand`] and [`requests::Request`] define the commands of a script. All times are in
//! milliseconds. Commands that change the state also accept these arguments and tags:
//!
//! - `at=` is the time of the batch on the cluster's monotonic clock. It defaults to the latest time so far. In a
//!   batch, pass it to `begin`.
//! - `s=`, `q=` and `below=` set the session, the sequence number and the acknowledged sequence numbers. See
//!   [`GroupOptions`].
//! - `[with]` adds the command to the previous group of the batch.
//! - `[effects]` prints the writes.
//!
//! A script runs at the newest command version, unless it begins with `version`. The invariants of the tables are checked
//! after every batch.

mod commands;
mod format;
mod requests;
mod tables;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use goldenscript::{Argument, Context};
use test_each_file::test_each_path;

use self::commands::MachineCommand;
use self::format::format_outcome;
use super::invariants::{assert_cursors_passed_deleted_alarms, assert_invariants};
use super::memory::Memory;
use crate::*;

// The macro resolves the path from the root of the workspace.
test_each_path! { in "src/machine/tests/scripts" as scripts => |path| drop(run_script(path)) }

/// Fails if a new golden script has no test yet, because Cargo does not recompile when a script is added. Watching the
/// directory from `build.rs` would avoid this, but would rebuild all dependent crates after every script edit.
#[test]
fn every_golden_script_is_compiled_into_a_test() {
    let program = std::env::current_exe().unwrap();
    let output = std::process::Command::new(program).arg("--list").output().unwrap();
    let tests = String::from_utf8(output.stdout).unwrap();
    for path in list_scripts() {
        let name = path.strip_prefix("tests").unwrap().to_str().unwrap().replace('/', "::");
        assert!(
            tests.contains(&format!("{name}: test")),
            "{path:?} has no test: name it in snake case, and run `touch {}`",
            file!()
        );
    }
}

/// Returns the sorted paths of all scripts, relative to this crate.
pub(super) fn list_scripts() -> Vec<PathBuf> {
    let list = |dir| std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut paths: Vec<_> = list(PathBuf::from("tests/scripts")).flat_map(list).collect();
    paths.sort();
    assert!(!paths.is_empty());
    paths
}

/// Runs a script, checks its output, and returns the batches that it has applied.
pub(super) fn run_script(path: &Path) -> Vec<Batch> {
    let mut runner = Runner::new(VERSION_MAX);
    goldenscript::run(&mut runner, path).unwrap();
    runner.applied
}

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The script commands that control batches or print the state.
#[derive(goldenscript::Command)]
enum RunnerCommand {
    /// Starts again with an empty state of this command version, to test the switch to a later one.
    Version(u8),
    /// Starts a batch, which collects all commands until `apply`.
    Begin,
    /// Applies the batch that `begin` has started.
    Apply,
    /// Applies this number of empty command groups, each in its own batch.
    Groups(u64),
    /// Prints the rows of the given tables. By default, prints all tables except `register` and `outcome`.
    Dump(#[arg(optional)] Vec<String>),
    /// Prints all rows in hexadecimal, as they are stored on disk.
    Raw,
    /// Prints the number of rows in each table.
    Count,
    /// Prints the entries that were added to the usage logs since this command last ran.
    Usage,
    /// Prints the metered limits of the policy `api` that a client may serve during an outage.
    Uncapped,
    /// Prints the time at which the next tick is due.
    Alarm,
    /// Any other command is a [`MachineCommand`].
    #[command(other)]
    Machine(goldenscript::Command),
}

/// The script arguments that set the session and sequence numbers of a command group.
struct GroupOptions {
    /// `s=` is the session. Commands that need a session use the newest one by default.
    session: Option<u64>,
    /// `q=` is the sequence number. It defaults to the session's next one.
    sequence: Option<u64>,
    /// `below=` acknowledges all command groups with a lower sequence number.
    acked_below: u64,
}

/// Removes the argument `key` from `line`, and parses it. Arguments that many commands share are handled this way, so
/// that each command need not declare them.
fn take_argument<T>(line: &mut goldenscript::Command, key: &str) -> Result<Option<T>>
where
    T: FromStr<Err: Error + 'static>,
{
    let value = line.consume_args().take_key(key).map(str::parse).transpose()?;
    line.args.retain(|argument| !matches!(argument, Argument::KeyValue(name, _) if name == key));
    Ok(value)
}

/// Runs a script against a state machine. Remembers values such as the current time and session, so that commands can
/// omit them.
struct Runner {
    machine: Machine,
    rows: Memory,
    namespace: Namespace,
    at_ms: u64,
    session: u64,
    /// The last sequence number of each session.
    sequences: BTreeMap<u64, u64>,
    applied: Vec<Batch>,
    /// The batch that `begin` has started.
    batch: Option<Batch>,
    /// The name of each object by its id, so that dumps are readable.
    names: BTreeMap<[u8; 16], String>,
    /// The ids of the reservations, in the order in which they were made.
    reservations: Vec<[u8; 16]>,
    /// The keys of the entries that the `usage` command has already printed.
    shown_usage: BTreeSet<Vec<u8>>,
}

impl goldenscript::Runner for Runner {
    type Command = goldenscript::Command;

    fn run(&mut self, line: &goldenscript::Command, context: &Context) -> Result<String> {
        let mut line = line.clone();
        let at_ms = take_argument(&mut line, "at")?.unwrap_or(self.at_ms);
        self.at_ms = self.at_ms.max(at_ms);
        match RunnerCommand::try_from(&line)? {
            RunnerCommand::Version(version) => {
                *self = Self::new(version);
                Ok(String::new())
            }
            RunnerCommand::Begin => {
                self.batch = Some(new_batch(at_ms, Vec::new()));
                Ok(String::new())
            }
            RunnerCommand::Apply => {
                let batch = self.batch.take().ok_or("`apply` requires `begin`")?;
                self.apply(batch, context)
            }
            RunnerCommand::Groups(count) => {
                let options = GroupOptions { session: None, sequence: None, acked_below: 0 };
                (0..count).map(|_| self.send(Vec::new(), &options, at_ms, context)).collect()
            }
            RunnerCommand::Dump(tables) => self.format_tables(&tables),
            RunnerCommand::Raw => Ok(self.format_raw_rows()),
            RunnerCommand::Count => Ok(self.format_row_counts()),
            RunnerCommand::Usage => self.format_new_usage(),
            RunnerCommand::Uncapped => {
                let policy = limits::policy::find(&self.rows, self.namespace.id(), "api")?;
                Ok(format!(
                    "{:?}",
                    limits::caps::list_uncapped(&self.rows, &policy.ok_or("no policy")?)?
                ))
            }
            RunnerCommand::Alarm => {
                // Search up to the latest supported time. Timestamps must fit in 48 bits.
                let next = next_tick_ms(&self.rows, SteadyMs::new((1 << 48) - 2))?;
                Ok(next.map_or("none".to_owned(), |at_ms| at_ms.to_string()))
            }
            RunnerCommand::Machine(mut line) => {
                let mut options = GroupOptions {
                    session: take_argument(&mut line, "s")?,
                    sequence: take_argument(&mut line, "q")?,
                    acked_below: take_argument(&mut line, "below")?.unwrap_or(0),
                };
                let command = MachineCommand::try_from(&line)?;
                if command.is_outside_session() {
                    options.session.get_or_insert(NO_SESSION);
                }
                let commands = self.build_commands(command)?;
                self.send(commands, &options, at_ms, context)
            }
        }
    }
}

impl Runner {
    fn new(version: u8) -> Self {
        let mut rows = Memory::default();
        rows.put(Table::Register, keys::VERSION.to_vec(), records::VERSION.encode(&version));
        Self {
            machine: Machine::load(&rows).unwrap(),
            rows,
            namespace: Namespace::new("test-Object"),
            at_ms: 0,
            session: 0,
            sequences: BTreeMap::new(),
            applied: Vec::new(),
            batch: None,
            names: BTreeMap::from([([0; 16], "ledger".to_owned())]),
            reservations: Vec::new(),
            shown_usage: BTreeSet::new(),
        }
    }

    /// Returns a reference to an object, and records its name for the output.
    fn object(&mut self, name: &str) -> ObjectRef {
        let object = self.namespace.object(name);
        self.names.insert(object.id.0, name.to_owned());
        object
    }

    /// Applies the commands as one group, or adds them to the batch that `begin` has started.
    fn send(
        &mut self,
        commands: Vec<Command>,
        options: &GroupOptions,
        at_ms: u64,
        context: &Context,
    ) -> Result<String> {
        if context.tags.contains("with") {
            let batch = self.batch.as_mut().ok_or("`[with]` requires `begin`")?;
            let group = batch.groups.last_mut().ok_or("`[with]` requires a previous group")?;
            Arc::make_mut(&mut group.commands).extend(commands);
            return Ok(String::new());
        }
        let session = options.session.unwrap_or(self.session);
        let last = self.sequences.entry(session).or_default();
        let sequence = options.sequence.unwrap_or(*last + 1);
        *last = sequence.max(*last);
        let acked_below = options.acked_below;
        let group = Group { session, sequence, acked_below, commands: Arc::new(commands) };
        match &mut self.batch {
            Some(batch) => {
                batch.groups.push(group);
                Ok(String::new())
            }
            None => self.apply(new_batch(at_ms, vec![group]), context),
        }
    }

    fn apply(&mut self, batch: Batch, context: &Context) -> Result<String> {
        let (outcomes, effects) = self.machine.apply(&self.rows, &batch)?;
        self.rows.apply(&effects);
        self.applied.push(batch.clone());
        assert_invariants(&self.machine, &self.rows);
        if batch.contains_tick() {
            assert_cursors_passed_deleted_alarms(&self.machine, &effects.writes);
        }
        let mut output = String::new();
        for outcome in &outcomes {
            self.record_outcome(&mut output, outcome)?;
        }
        if context.tags.contains("effects") {
            self.format_effects(&mut output, &effects)?;
        }
        Ok(output)
    }

    /// Prints the outcome of a command group, and records the sessions and reservations that the group created.
    fn record_outcome(&mut self, output: &mut String, outcome: &GroupOutcome) -> Result<()> {
        let GroupOutcome::Done(outcomes) = outcome else {
            return Ok(writeln!(output, "{outcome:?}")?);
        };
        if outcomes.is_empty() {
            writeln!(output, "no commands")?;
        }
        for outcome in outcomes {
            if let Outcome::SessionOpened { session } = outcome {
                self.session = *session;
            }
            let first = match outcome {
                Outcome::Several(results) => results.first().map(|result| &result.outcome),
                _ => None,
            };
            if let Outcome::CheckedAll { reservation: Some(NewReservation { id, .. }), .. } =
                first.unwrap_or(outcome)
                && !self.reservations.contains(id)
            {
                self.reservations.push(*id);
            }
            writeln!(output, "{}", format_outcome(outcome))?;
        }
        Ok(())
    }
}

fn new_batch(at_ms: u64, groups: Vec<Group>) -> Batch {
    Batch { at_ms: SteadyMs::new(at_ms), random: [0; RANDOM_BYTES], groups }
}

/// Pads a name with zeros to 16 bytes. The tests use the result instead of a hash, so that their output is readable.
fn pad(name: &str) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..name.len()].copy_from_slice(name.as_bytes());
    bytes
}

/// Reverses [`pad`].
fn unpad(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_end_matches('\0').to_owned()
}

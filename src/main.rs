//! The `tallykeep` binary: arguments, settings, logging; everything else is in the library.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use tokio::signal::unix::{SignalKind, signal};

use tallykeep::config::{Overrides, Settings};
use tallykeep::manual::{self, help};
use tallykeep::os;
use tallykeep::os::telemetry::{self, LogFormat};
use tallykeep::recovery::authenticity::SignatureOptions;
use tallykeep::recovery::{recover, restore, salvage};
use tallykeep::server::{self, ServeError};
use tallykeep::setup::{self, certs, check_config};
use tallykeep_cli::{self as cli, errln, exit};

/// The global allocator. It replaces the C library's allocator, so RocksDB uses it too. A check allocates and frees
/// about a hundred small objects across three nodes, and frees half of them on another thread.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How long to wait at exit for blocking tasks that are still running.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// Exact rate limits and a durable audit log, on three machines of your own.
#[derive(Parser)]
#[command(version, about, after_help = exit::HELP)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a cluster on this machine, with TLS, tokens and backups.
    ///
    /// The command writes the configuration and the recovery file, starts the node, and prints the `tallykeep join`
    /// commands for the other machines. If it is interrupted, run it again. See docs/operations/install.md.
    Init(setup::Init),
    /// Add this machine to a running cluster.
    ///
    /// The command writes the configuration, starts the node, and waits until the node has caught up. If the command is
    /// interrupted, run it again. See docs/operations/install.md.
    Join(setup::Join),
    /// Run a node of a cluster.
    ///
    /// An environment variable overrides a setting of the file: `TALLYKEEP__ID` is `id`, and
    /// `TALLYKEEP__RAFT__HEARTBEAT_MS` is `heartbeat_ms` in `[raft]`. See docs/reference/settings.md.
    Serve {
        /// The node's configuration file; `cluster/node1.toml` is an example with comments.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        #[command(flatten)]
        overrides: Overrides,
        /// Allow other machines to connect without TLS or tokens.
        #[arg(long)]
        insecure: bool,
        /// Format of the log on standard error.
        #[arg(long, value_enum, value_name = "FORMAT", default_value = "text")]
        log_format: LogFormat,
    },
    /// Run a single node for development, without a configuration file.
    Dev {
        /// The node's data directory.
        #[arg(long, value_name = "DIR", default_value = ".tallykeep")]
        data: PathBuf,
        /// The address to listen on for clients.
        #[arg(long = "http-listen", value_name = "IP:PORT", default_value = "127.0.0.1:7001")]
        listen: SocketAddr,
        /// Allow other machines to connect without TLS or tokens.
        #[arg(long)]
        insecure: bool,
        /// Serve the bindings in this wrangler.toml or wrangler.jsonc.
        ///
        /// By default, the bindings are RATE_LIMITER and AUDIT_LOGGER.
        #[arg(long, value_name = "FILE")]
        wrangler: Option<PathBuf>,
        /// Use the bindings of this environment in the wrangler file.
        ///
        /// By default, the bindings at the top level of the file are used.
        #[arg(long = "env", value_name = "NAME", requires = "wrangler")]
        environment: Option<String>,
    },
    /// Create, renew and show the certificates of a cluster.
    Certs {
        #[command(subcommand)]
        command: certs::Command,
    },
    /// Check a node's configuration, or update the recovery file.
    Config {
        #[command(subcommand)]
        command: check_config::Command,
    },
    #[command(flatten)]
    Cluster(Box<cli::Command>),
    /// Measure the throughput and the latency of the cluster.
    ///
    /// By default, each connection sends its next request as soon as it receives a response. This measures the maximum
    /// throughput. With `--rate`, requests are sent at a fixed rate. This measures the latency that users would see.
    /// The exit code is 1 if a response had an unexpected status or shape.
    Bench(Box<tallykeep_bench::Args>),
    /// Create a new cluster from a backup.
    ///
    /// Run this command for each node of the new cluster, with the same backup, before you start any of them. The data
    /// directory must be empty, or must not exist. See docs/operations/backup.md.
    Restore {
        /// A backup file, or the directory or URL of scheduled backups to restore the newest intact one.
        ///
        /// If there are backups of several incarnations, the command lists the newest of each, and you name one.
        backup: PathBuf,
        /// The new node's configuration file, which lists all nodes of the new cluster.
        #[arg(long, value_name = "FILE", required_unless_present = "check", requires = "purpose")]
        config: Option<PathBuf>,
        #[command(flatten)]
        purpose: restore::Purpose,
        #[command(flatten)]
        signature: SignatureOptions,
        #[command(flatten)]
        overrides: Overrides,
        /// Accept a backup of a cluster with another name.
        #[arg(long, requires = "config")]
        any_cluster: bool,
        /// Only verify the backup, or the newest one of each incarnation, and show what it contains.
        #[arg(long, group = "purpose", conflicts_with_all = ["id", "data"])]
        check: bool,
    },
    /// Continue with one node after a majority is lost permanently.
    ///
    /// Run this command on a stopped standby, or on a surviving voter. Without `--unsafe-forget-others`, it changes nothing, and
    /// shows up to what time the node has data. If several nodes have survived, use the one with the highest term, and
    /// among those the one with the highest index. See docs/operations/disasters.md.
    Recover {
        /// The node's configuration file.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        #[command(flatten)]
        overrides: Overrides,
        /// Make this node the only member of the cluster.
        ///
        /// Changes that were acknowledged without this node are lost. The command fails if it reaches a leader, or a
        /// node that has taken over.
        #[arg(long)]
        unsafe_forget_others: bool,
    },
    /// Export missing audit entries from a copy of a node's data.
    ///
    /// The command exports the entries that exist in the copy, but not in the running cluster.
    /// The copy is not changed, and may be corrupt. If data is unreadable, it is reported and skipped, and the command
    /// exits with code 1. Redacted and expired entries are left out. See docs/operations/recovery.md.
    Salvage(Box<salvage::Args>),
    /// Verify receipts, bundles or an archive of the audit log offline.
    ///
    /// See docs/guide/evidence.md.
    Verify(tallykeep_verify::Args),
    /// Print the completion script for a shell.
    ///
    /// For bash: `source <(tallykeep completions bash)`.
    Completions {
        /// The shell.
        shell: Shell,
    },
    /// Print the manual page, or write a page for each command.
    ///
    /// To read it: `tallykeep man | man -l -`.
    Man {
        /// Write a page for each command to a directory, such as `/usr/local/share/man/man1`.
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
}

fn build_parser() -> clap::Command {
    help::extend(Arguments::command())
}

/// If the user has omitted the group of a command, as in `tallykeep block`, suggests the whole command.
fn suggest_group(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand) else {
        return error;
    };
    let parser = build_parser();
    let groups = parser.get_subcommands().filter(|group| group.find_subcommand(name).is_some());
    let commands = Vec::from_iter(groups.map(|group| format!("{} {name}", group.get_name())));
    if !commands.is_empty() {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(commands));
    }
    error
}

fn main() -> ExitCode {
    if let Some(node) = setup::local_node(Path::new(setup::CONFIG)) {
        cli::LocalNode::set_default(node);
    }
    let matches =
        build_parser().try_get_matches().unwrap_or_else(|error| suggest_group(error).exit());
    let arguments = Arguments::from_arg_matches(&matches);
    let command = arguments.unwrap_or_else(|error| error.exit()).command;
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return report_failure(&error),
    };
    let code = runtime.block_on(run(command));
    // A blocking thread may still be reading, for example from a terminal.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    cli::check_output(code)
}

async fn run(command: Command) -> ExitCode {
    use Command::{Dev, Recover, Restore, Salvage, Serve};
    if matches!(command, Serve { .. } | Dev { .. } | Restore { .. } | Recover { .. } | Salvage(_)) {
        os::make_new_files_private();
    }
    match command {
        Command::Init(args) => {
            telemetry::init(LogFormat::Text);
            cli::report_result(setup::init(args).await)
        }
        Command::Join(args) => cli::report_result(setup::join(args).await),
        Command::Serve { config, overrides, insecure, log_format } => {
            telemetry::init(log_format);
            // From here on, SIGHUP does not terminate the process. It only reloads certificates, if there are any.
            if let Err(error) = signal(SignalKind::hangup()) {
                return report_failure(&error);
            }
            match Settings::load(&config, overrides) {
                Ok(settings) => serve(settings.with_insecure(insecure)).await,
                Err(error) => report_failure(&error),
            }
        }
        Command::Dev { data, listen, insecure, wrangler, environment } => {
            telemetry::init(LogFormat::Text);
            let mut settings = Settings::for_development(data, listen).with_insecure(insecure);
            settings.wrangler = wrangler;
            settings.environment = environment;
            serve(settings).await
        }
        Command::Certs { command } => exit_code(certs::run(command)),
        Command::Config { command } => {
            telemetry::init(LogFormat::Text);
            exit_code(check_config::run(command))
        }
        Command::Cluster(command) => cli::run(*command).await,
        Command::Bench(args) => cli::report_result(tallykeep_bench::run(*args).await),
        Command::Restore { backup, config, purpose, signature, overrides, any_cluster, check } => {
            telemetry::init(LogFormat::Text);
            match config.map(|config| Settings::load(&config, overrides)).transpose() {
                Ok(Some(settings)) if !check => exit_code(
                    restore::run(settings, &backup, purpose, any_cluster, &signature).await,
                ),
                Ok(settings) => exit_code(
                    restore::verify_backups(settings.as_ref(), &backup, any_cluster, &signature)
                        .await,
                ),
                Err(error) => report_failure(&error),
            }
        }
        Command::Recover { config, overrides, unsafe_forget_others } => {
            telemetry::init(LogFormat::Text);
            match Settings::load(&config, overrides) {
                Ok(settings) => exit_code(recover::run(settings, unsafe_forget_others).await),
                Err(error) => report_failure(&error),
            }
        }
        Command::Salvage(args) => cli::report_result(salvage::run(*args).await),
        Command::Verify(args) => tallykeep_verify::run(&args),
        Command::Completions { shell } => {
            manual::print_completions(build_parser(), shell);
            ExitCode::SUCCESS
        }
        Command::Man { dir: Some(dir) } => exit_code(manual::write_pages(build_parser(), &dir)),
        Command::Man { dir: None } => exit_code(manual::print_page(build_parser())),
    }
}

async fn serve(settings: Settings) -> ExitCode {
    let (Ok(mut terminate), Ok(mut interrupt)) =
        (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
    else {
        return report_failure(&"cannot install signal handlers");
    };
    let shutdown = Box::pin(async move {
        tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
    });
    let code = match server::run(settings, shutdown).await {
        Ok(()) => exit::DONE,
        Err(ServeError::Untrusted(_) | ServeError::Replaced(_)) => {
            tracing::error!(error = %os::restart(), "cannot restart the process");
            exit::FAILED
        }
        Err(error) => {
            tracing::error!("{error}");
            let is_superseded = matches!(error, ServeError::Superseded(_));
            if is_superseded { exit::REJECTED } else { exit::FAILED }
        }
    };
    // All data is on disk, but threads may still be reading or closing the databases. RocksDB needs static objects for
    // that, which a normal exit destroys first.
    os::exit_immediately(code)
}

/// Converts the result of a command to its exit code, and prints the error, if any.
fn exit_code(result: Result<(), impl std::fmt::Display>) -> ExitCode {
    result.map_or_else(|error| report_failure(&error), |()| ExitCode::SUCCESS)
}

fn report_failure(error: &dyn std::fmt::Display) -> ExitCode {
    errln!("tallykeep: {error}");
    ExitCode::FAILURE
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::path::Path;

    use regex_lite::Regex;

    use super::*;

    #[test]
    fn a_command_without_its_group_is_suggested_in_full() {
        let error = build_parser().try_get_matches_from(["tallykeep", "block"]).unwrap_err();
        assert!(suggest_group(error).to_string().contains("'terms block'"));
    }

    /// Lists the subcommands of `parent` recursively. Each is paired with its full name, such as
    /// `tallykeep policy put`.
    fn list_commands(parent: &clap::Command, path: &str) -> Vec<(String, clap::Command)> {
        let mut commands = Vec::new();
        for command in parent.get_subcommands() {
            let path = format!("{path} {}", command.get_name());
            commands.extend(list_commands(command, &path));
            commands.push((path, command.clone()));
        }
        commands
    }

    #[test]
    fn every_command_is_in_exactly_one_help_group() {
        let parser = build_parser();
        let mut commands: Vec<_> = parser.get_subcommands().map(clap::Command::get_name).collect();
        let mut grouped = help::GROUPS.map(|(_, names)| names).concat();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
        // clap does not wrap the lines of a help template, so check their width here.
        for line in build_parser().term_width(80).render_help().to_string().lines() {
            assert!(line.len() <= 80, "{line}");
        }
    }

    #[test]
    fn every_command_has_examples_that_parse_as_that_command() {
        for (path, command) in list_commands(&build_parser(), "tallykeep") {
            let help = command.term_width(0).render_help().to_string();
            let examples = help.split_once("Examples:").expect(&path).1.trim();
            assert!(!examples.is_empty(), "{path} has no example");
            for example in examples.lines() {
                let words = example.split_whitespace().map(|word| word.trim_matches(['\'', '"']));
                let mut matches = &build_parser().try_get_matches_from(words).expect(example);
                Arguments::from_arg_matches(matches).expect(example);
                for name in path.split(' ').skip(1) {
                    matches = matches.subcommand_matches(name).expect(example);
                }
            }
        }
    }

    /// Returns the text of the messages in the Rust files below `path`, without comments and tests.
    fn read_messages(path: &Path) -> String {
        // The API's description names commands without their values.
        if ["tests", "tests.rs", "openapi"].iter().any(|end| path.ends_with(end)) {
            return String::new();
        }
        if let Ok(entries) = std::fs::read_dir(path) {
            return entries.map(|entry| read_messages(&entry.unwrap().path())).collect();
        }
        let is_rust = path.extension().is_some_and(|extension| extension == "rs");
        let text = if is_rust { std::fs::read_to_string(path).unwrap() } else { String::new() };
        let code = text.lines().map(str::trim).take_while(|line| *line != "mod tests {");
        code.filter(|line| !line.starts_with("//"))
            .map(|line| line.trim_end_matches('\\'))
            .collect()
    }

    #[test]
    fn commands_that_messages_suggest_have_all_required_arguments() {
        let messages = read_messages(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
        // After "for" or "by", a message only names a command.
        let command = Regex::new("(for |by )?`(tallykeep [^`]*)`").unwrap();
        let fill_in = |line: &str| {
            let words = line.split(' ').map(|word| match word {
                "COMMAND" => "check",
                "DURATION" => "90d",
                "DATE" | "{until}" => "2026-11-01",
                _ if word.starts_with('{') => "1",
                _ => word,
            });
            Vec::from_iter(words).join(" ")
        };
        let suggested = command.captures_iter(&messages).filter(|found| found.get(1).is_none());
        let suggested = Vec::from_iter(suggested.map(|found| fill_in(&found[2])));
        assert!(suggested.len() > 20, "{suggested:?}");
        let is_wrong = |line: &&String| {
            let parsed = build_parser().try_get_matches_from(line.split(' '));
            parsed.is_err_and(|error| error.kind() != clap::error::ErrorKind::DisplayHelp)
        };
        assert_eq!(Vec::from_iter(suggested.iter().filter(is_wrong)), [""; 0]);
    }

    #[test]
    fn restore_requires_exactly_one_of_the_drill_and_successor_options() {
        let parses = |line: String| build_parser().try_get_matches_from(line.split(' ')).is_ok();
        for command in ["tallykeep restore b --config c", "tallykeep init --restore b"] {
            let options = ["", " --drill", " --successor", " --drill --successor"];
            let accepted = options.map(|option| parses(format!("{command}{option}")));
            assert_eq!(accepted, [false, true, true, false], "{command}");
        }
        for options in [
            "--drill",
            "--successor",
            "--any-recovery-key",
            "--restore b --drill --backups s3://b",
            "--restore b --drill --new-keys --any-recovery-key",
        ] {
            assert!(!parses(format!("tallykeep init {options}")), "{options}");
        }
    }

    #[test]
    fn cli_options_have_unique_names_and_consistent_value_placeholders() {
        let mut value_names = BTreeMap::new();
        for (path, command) in list_commands(&build_parser(), "tallykeep") {
            let mut names = BTreeSet::new();
            for argument in command.get_arguments() {
                // Check for duplicate options here, because clap detects them only in builds with
                // debug assertions.
                let name = argument.get_long().unwrap_or(argument.get_id().as_str());
                assert!(names.insert(name), "{path} --{name}");
                // The options of `import` name the column of a field instead of its value.
                let is_column =
                    argument.get_value_names().is_some_and(|names| names[0].starts_with("/COLUMN"));
                // `redact` selects an entry, whereas the other commands write one.
                let is_selection = path == "tallykeep redact" && name == "entry";
                if !argument.is_positional() && !is_column && !is_selection {
                    let takes_values = argument.get_action().takes_values();
                    let value = if takes_values { argument.get_value_names() } else { None };
                    let first =
                        value_names.entry(name.to_owned()).or_insert(value.map(<[_]>::to_vec));
                    assert_eq!(value, first.as_deref(), "{path} --{name}");
                }
            }
        }
    }
}

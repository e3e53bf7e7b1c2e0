//! The program's log: lines on standard error.

use std::io::{self, IsTerminal, Write};

use tracing_subscriber::EnvFilter;

use tallykeep_primitives::terminal::escape_hidden;

/// The environment variable for the log filter, as `tracing_subscriber::EnvFilter` parses it.
const FILTER_VARIABLE: &str = "TALLYKEEP_LOG";
/// The default log filter, which silences most of openraft, because tallykeep logs the same events more briefly.
/// openraft would warn about every heartbeat that an unreachable peer misses, and about every call after a stop.
/// Instead, `raft/membership/peers.rs` logs an unreachable peer once, and `server.rs` logs why the node stopped.
const FILTER_DEFAULT: &str =
    "info,openraft=error,openraft::raft::raft_inner=off,openraft::core::heartbeat=off";

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Plain text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Standard error, with hidden characters escaped, because lines quote names that clients have chosen. Each write is a
/// whole line.
struct EscapedStderr;

impl Write for EscapedStderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // The log's own colours begin with ESC.
        let parts =
            Vec::from_iter(String::from_utf8_lossy(line).split('\u{1b}').map(escape_hidden));
        io::stderr().write_all(parts.join("\u{1b}").as_bytes()).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Starts logging. Parts of the filter variable that cannot be parsed are ignored with a warning.
pub fn init(format: LogFormat) {
    let directives = std::env::var(FILTER_VARIABLE).unwrap_or_else(|_| FILTER_DEFAULT.to_owned());
    let (filter, wrong) = match EnvFilter::try_new(&directives) {
        Ok(filter) => (filter, None),
        Err(error) => (EnvFilter::new(FILTER_DEFAULT), Some(error)),
    };
    let lines = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(std::io::stderr().is_terminal())
        // Otherwise a failed write is reported with `eprintln!`, which panics if standard error is a closed pipe.
        .log_internal_errors(false)
        .with_writer(|| EscapedStderr);
    match format {
        LogFormat::Text => lines.init(),
        LogFormat::Json => lines.json().init(),
    }
    if let Some(error) = wrong {
        tracing::warn!(%error, "{FILTER_VARIABLE} is not a valid filter; using {FILTER_DEFAULT}");
    }
}

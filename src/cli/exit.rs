//! The exit codes of all commands.

use std::process::ExitCode;

/// The command succeeded, or a check was allowed.
pub const DONE: u8 = 0;
/// A check was denied, a summary contains errors, or a local file or setting is unusable.
pub const FAILED: u8 = 1;
/// The arguments are invalid. clap exits with this code.
pub const USAGE: u8 = 2;
/// No node responded, or none completed its response. The outcome of the request may be unknown.
pub const UNREACHABLE: u8 = 3;
/// The cluster rejects the request, and would reject it again; or another process runs as this node.
pub const REJECTED: u8 = 4;

/// The description of the exit codes in `--help` and the manual page.
pub const HELP: &str = "Exit codes:
  0  success, or a check was allowed
  1  a check was denied, a summary contains errors, or a file or a
     setting on this machine cannot be used
  2  the arguments are invalid
  3  no node responded in full, so the outcome may be unknown
  4  the cluster rejects the request, or another process runs as this node";

/// Returns [`DONE`] if `success` is true, and [`FAILED`] otherwise.
pub fn from_success(success: bool) -> ExitCode {
    ExitCode::from(if success { DONE } else { FAILED })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_and_the_manual_list_every_exit_code() {
        let page = include_str!("../../docs/reference/exit-codes.md");
        for code in [DONE, FAILED, USAGE, UNREACHABLE, REJECTED] {
            assert!(HELP.lines().any(|line| line.starts_with(&format!("  {code}  "))), "{code}");
            assert!(page.lines().any(|line| line.starts_with(&format!("| {code} | "))), "{code}");
        }
    }
}

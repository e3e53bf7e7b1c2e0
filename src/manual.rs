//! Generates shell completions and manual pages from the definition of the command line.

pub mod help;

use std::io::{self, ErrorKind, Write};
use std::path::Path;

use clap::Command;
use clap_complete::Shell;

/// Prints the completion script for a shell.
///
/// # Errors
/// If standard output cannot be written.
pub fn print_completions(mut command: Command, shell: Shell) -> io::Result<()> {
    let name = command.get_name().to_owned();
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, name, &mut script);
    print(&script)
}

/// Prints the manual page of the top-level command, in roff.
///
/// # Errors
/// If standard output cannot be written.
pub fn print_page(command: Command) -> io::Result<()> {
    let mut page = Vec::new();
    clap_mangen::Man::new(command).render(&mut page)?;
    print(&page)
}

/// Writes manual pages for the command and all its subcommands to `dir`, which is created if necessary.
///
/// # Errors
/// If the pages cannot be written. The message names the directory.
pub fn write_pages(command: Command, dir: &Path) -> io::Result<()> {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(command, dir))
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", dir.display())))
}

/// Writes `bytes` to standard output.
pub(crate) fn print(bytes: &[u8]) -> io::Result<()> {
    let mut output = io::stdout().lock();
    match output.write_all(bytes).and_then(|()| output.flush()) {
        // A closed pipe is not an error: the reader does not need more output.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => written,
    }
}

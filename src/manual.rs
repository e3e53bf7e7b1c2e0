//! Generates shell completions and manual pages from the definition of the command line.

pub mod help;

use std::io;
use std::path::Path;

use clap::Command;
use clap_complete::Shell;

use tallykeep_cli::out;

/// Prints the completion script for a shell.
pub fn print_completions(mut command: Command, shell: Shell) {
    let name = command.get_name().to_owned();
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, name, &mut script);
    out!("{}", String::from_utf8_lossy(&script));
}

/// Prints the manual page of the top-level command, in roff.
///
/// # Errors
/// If the page cannot be rendered.
pub fn print_page(command: Command) -> io::Result<()> {
    let mut page = Vec::new();
    clap_mangen::Man::new(command).render(&mut page)?;
    out!("{}", String::from_utf8_lossy(&page));
    Ok(())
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

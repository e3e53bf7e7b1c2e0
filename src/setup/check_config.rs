//! `tallykeep config`: what a node's file says, without starting the node.

use std::io;
use std::path::PathBuf;

use tallykeep_primitives::time;

use crate::config::{self, Overrides, Settings, SettingsError};
use crate::manual;
use crate::server::{self, ServeError};

/// The commands.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Check a configuration file, and print all settings, including defaults.
    ///
    /// The file is checked as `serve` does when it starts, with the `TALLYKEEP__…` variables, the `wrangler` file and the
    /// certificates. No port is opened, and the data folder is not used. The output is a configuration file with the same
    /// meaning. The exit code is 1 if `serve` would not start with this file.
    Check {
        /// The node's configuration file.
        file: PathBuf,
        /// Settings that override the file and the environment.
        #[command(flatten)]
        overrides: Overrides,
        /// Allow other machines to connect without TLS or tokens, as in `serve`.
        #[arg(long)]
        insecure: bool,
        /// Print the settings as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Print a description of all settings in Markdown, as in docs/reference/settings.md.
    Settings,
}

/// Why there is nothing to print.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read or used.
    #[error("{0}")]
    Settings(#[from] SettingsError),
    /// A node would not start with it.
    #[error("{}: {source}", file.display())]
    Refused {
        /// The file, as it was named.
        file: PathBuf,
        /// Why.
        source: ServeError,
    },
    /// What was printed could not be.
    #[error("{0}")]
    Output(#[from] io::Error),
}

/// Carries a command out.
///
/// # Errors
/// If the file is no good, or the output cannot be written.
pub fn run(command: Command) -> Result<(), Error> {
    let text = match command {
        Command::Settings => config::page(),
        Command::Check { file, overrides, insecure, json } => {
            let settings = Settings::load(&file, overrides)?.with_insecure(insecure);
            let certificates = server::check(&settings)
                .map_err(|source| Error::Refused { file: file.clone(), source })?;
            let in_force = settings.in_force().map_err(io::Error::other)?;
            if json {
                as_json(&in_force)?
            } else {
                let mut text =
                    format!("# {} is valid. All settings:\n\n{in_force}", file.display());
                for certificate in certificates {
                    let until = time::show_seconds(certificate.expiry().certificate_ms);
                    text += &format!(
                        "\n# the certificate of [tls.{}] is valid until {until}\n",
                        certificate.listener()
                    );
                }
                text
            }
        }
    };
    Ok(manual::print(text.as_bytes())?)
}

fn as_json(file: &str) -> Result<String, Error> {
    let table: toml::Table = file.parse().map_err(io::Error::other)?;
    let json = serde_json::to_string_pretty(&table).map_err(io::Error::other)?;
    Ok(json + "\n")
}

//! `tallykeep config`: validates, prints and saves a node's configuration without starting the node.

use std::path::PathBuf;

use tallykeep_cli::{Error, out};
use tallykeep_primitives::time;

use super::{CONFIG, recovery_file, setting_error};
use crate::config::{self, Overrides, Settings};
use crate::server;

/// The subcommands of `tallykeep config`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Check a configuration file, and print all settings, including defaults.
    ///
    /// The file is checked as `serve` does when it starts, with the `TALLYKEEP__…` variables, the `wrangler` file and
    /// the certificates. No port is opened, and the data directory is not used. The output is an equivalent
    /// configuration file. The exit code is 1 if `serve` would not start with this file.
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
    /// Update the recovery file after a change of the CA, the operator's token or the settings.
    ///
    /// The file keeps its recovery key. If the cluster has none, the command creates the file with a new key, and prints the
    /// setting that the nodes then need. See docs/operations/package.md.
    RecoveryFile {
        /// The recovery file.
        file: PathBuf,
        /// The node's configuration file.
        #[arg(long, value_name = "FILE", default_value = CONFIG)]
        config: PathBuf,
        /// Replace a lost or stolen recovery file by creating one with a new key.
        #[arg(long)]
        new_key: bool,
    },
    /// Print a description of all settings in Markdown, as in docs/reference/settings.md.
    Settings,
}

/// Runs a `tallykeep config` command.
///
/// # Errors
/// If the configuration is invalid, or the output cannot be written.
pub fn run(command: Command) -> Result<(), Error> {
    let text = match command {
        Command::Settings => config::render_reference(),
        Command::RecoveryFile { file, config, new_key } => {
            recovery_file::refresh(&file, &config, new_key)?
        }
        Command::Check { file, overrides, insecure, json } => {
            let settings =
                Settings::load(&file, overrides).map_err(setting_error)?.with_insecure(insecure);
            let certificates = server::validate_settings(&settings)
                .map_err(|error| Error::Setting(format!("{}: {error}", file.display())))?;
            let in_force = settings.to_toml().map_err(setting_error)?;
            if json {
                toml_to_json(&in_force)?
            } else {
                let mut text =
                    format!("# {} is valid. All settings:\n\n{in_force}", file.display());
                if settings.retention.is_some() || settings.archive.is_some() {
                    text += "\n# an existing cluster keeps its retention and archive: see \
                        `tallykeep settings set --help`\n";
                }
                for certificate in certificates {
                    let expiry = certificate.expiry();
                    // The node renews the certificates that it issues, so only their CA's expiry matters.
                    let (name, until_ms) = match expiry.renew_ms.and(expiry.ca_ms) {
                        Some(ca_ms) => ("ca", ca_ms),
                        None => (certificate.listener_name(), expiry.certificate_ms),
                    };
                    let until = time::format_seconds(until_ms);
                    let line =
                        format!("\n# the certificate of [tls.{name}] is valid until {until}\n");
                    if !text.contains(&line) {
                        text += &line;
                    }
                }
                text
            }
        }
    };
    out!("{text}");
    Ok(())
}

fn toml_to_json(file: &str) -> Result<String, Error> {
    let table: toml::Table = file.parse().map_err(setting_error)?;
    let json = serde_json::to_string_pretty(&table).map_err(setting_error)?;
    Ok(json + "\n")
}

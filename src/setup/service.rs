//! Starts the node with the package's systemd unit, or else as a background process.

use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use tallykeep_cli::cluster::join::SetupClient;
use tallykeep_cli::{Error, errln};
use tallykeep_primitives::shell::format_command;

use super::machine::{Machine, check_ports_free};
use super::{CONFIG, local_address, write_error};
use crate::config::{CA_CERTIFICATE, Settings};

/// The file from which the package's unit takes the node's environment.
const ENVIRONMENT_FILE: &str = "/etc/default/tallykeep";

/// Starts the node unless it is already running, and waits until `GET /{probe}` succeeds. Returns a client for the node
/// that authenticates with `token`.
pub(super) async fn start(
    machine: &Machine,
    settings: &Settings,
    probe: &str,
    token: &str,
) -> Result<SetupClient, Error> {
    let log = machine.home_dir().join("tallykeep.log");
    let has_unit = has_systemd_unit(&machine.config);
    if has_unit {
        run_systemctl(&["enable", "--now", "--quiet"], Stdio::inherit())?;
    } else if !machine.is_resumed
        || check_ports_free(settings.http_address(), settings.peer_address()).is_ok()
    {
        spawn_node(machine, &log)?;
    }
    let ca = machine.read_file(CA_CERTIFICATE)?;
    let own = SetupClient::new(&[&local_address(settings)], &ca, token)?;
    if own.passes_health_check(probe).await {
        return Ok(own);
    }
    let log = if has_unit { "`journalctl -u tallykeep`".into() } else { log.display().to_string() };
    Err(Error::Cluster(format!("the node did not start: see {log}, and run this command again")))
}

/// Returns true if systemd is running and has the package's unit, and that unit uses the configuration at `config`.
pub(super) fn has_systemd_unit(config: &Path) -> bool {
    config == Path::new(CONFIG)
        && Path::new("/run/systemd/system").exists()
        && run_systemctl(&["cat"], Stdio::null()).is_ok()
}

/// Checks that the systemd unit would not give a drill an archive, scheduled backups or witnesses. Operators copy the
/// unit's environment file from production, because it contains the credentials for reading the backups.
pub(super) fn check_drill_environment(machine: &Machine) -> Result<(), Error> {
    let text = std::fs::read_to_string(ENVIRONMENT_FILE).unwrap_or_default();
    match find_shared_variable(&text) {
        Some(name) if has_systemd_unit(&machine.config) => {
            Err(Error::Setting(format!("for a drill, remove {name} from {ENVIRONMENT_FILE}")))
        }
        _ => Ok(()),
    }
}

/// Returns the first variable in an environment file that sets the archive, the backups or the witnesses.
fn find_shared_variable(text: &str) -> Option<&str> {
    let shared = ["TALLYKEEP__ARCHIVE__", "TALLYKEEP__BACKUPS__", "TALLYKEEP__LEDGER__WITNESSES"];
    let mut names = text.lines().filter_map(|line| Some(line.split_once('=')?.0.trim()));
    names.find(|name| shared.iter().any(|prefix| name.starts_with(prefix)))
}

fn run_systemctl(arguments: &[&str], stderr: Stdio) -> Result<(), Error> {
    let mut command = Command::new("systemctl");
    command.args(arguments).arg("tallykeep.service").stdout(Stdio::null()).stderr(stderr);
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        _ => Err(Error::Setting(
            "systemd did not start the node: see `journalctl -u tallykeep`, and run this command again".to_owned(),
        )),
    }
}

fn spawn_node(machine: &Machine, log: &Path) -> Result<(), Error> {
    let program = std::env::current_exe().map_err(write_error(Path::new("this program")))?;
    // The directory may belong to another user, who could have placed a symbolic link there.
    let mut options = OpenOptions::new();
    options.append(true).create(true).mode(0o600).custom_flags(libc::O_NOFOLLOW);
    let errors = options.open(log).map_err(write_error(log))?;
    // The process writes its own PID file, so that no node ever runs without one.
    let mut command = Command::new("sh");
    command.args(["-c", r#"echo $$ >"$1" && exec "$2" serve --config "$3""#, "sh"]);
    command.args([&log.with_extension("pid"), &program, &machine.config]).current_dir("/");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(errors);
    // Use a separate process group, so that Ctrl-C does not stop the node.
    command.process_group(0);
    if let Some((user, group)) = machine.owner_if_other_user() {
        command.uid(user).gid(group);
    }
    let pid = command.spawn().map_err(write_error(&program))?.id();
    errln!(
        "There is no systemd unit for this node, so it runs in the background, as process {pid}. It logs to {}.\n\
         To start it after a crash or a reboot, have your service manager run: {}",
        log.display(),
        format_command("serve", &[("config", &machine.config.to_string_lossy())], &[])
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn environment_variables_that_would_connect_a_test_restore_to_production_are_detected() {
        let harmless =
            "AWS_REGION=eu\n# TALLYKEEP__BACKUPS__URL=s3://b\nTALLYKEEP__RAFT__HEARTBEAT_MS=9\n";
        assert_eq!(find_shared_variable(harmless), None);
        for setting in ["ARCHIVE__URL", "BACKUPS__URL", "LEDGER__WITNESSES"] {
            let name = format!("TALLYKEEP__{setting}");
            assert_eq!(find_shared_variable(&format!("{harmless} {name}=x")), Some(&*name));
        }
    }
}

//! Guards against settings in the systemd unit that look harmless but break a node. `tests/e2e/systemd/run.sh` runs the
//! unit itself, but is too slow to run for every change.

use tallykeep_cli::exit;

const UNIT: &str = include_str!("../../cluster/systemd/tallykeep.service");

/// Returns the last value of a setting, which is the one that systemd uses.
fn setting(name: &str) -> Option<&'static str> {
    UNIT.lines().rev().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
}

#[test]
fn systemd_unit_logs_to_the_journal() {
    let standard_error = setting("StandardError").or(setting("StandardOutput"));
    assert_eq!(standard_error.unwrap_or("journal"), "journal");
}

#[test]
fn systemd_restarts_a_node_unless_it_is_already_running_elsewhere() {
    assert_eq!(setting("Restart"), Some("always"));
    assert_eq!(setting("StartLimitIntervalSec"), Some("0"));
    assert_eq!(setting("RestartPreventExitStatus"), Some(&*exit::REJECTED.to_string()));
}

#[test]
fn systemd_unit_runs_only_tallykeep_and_the_shell() {
    let commands = UNIT.lines().filter(|line| line.starts_with("Exec"));
    let programs: Vec<_> = commands.filter_map(|line| line.split(['=', ' ']).nth(1)).collect();
    assert!(!programs.is_empty());
    for program in programs {
        assert!(["/usr/bin/tallykeep", "/bin/sh"].contains(&program), "{program}");
    }
}

#[test]
fn systemd_unit_omits_sandbox_options_that_block_data_directories_and_process_metrics() {
    assert_ne!(setting("ProtectSystem"), Some("strict"));
    for name in ["ProcSubset", "PrivateTmp", "DynamicUser"] {
        assert_eq!(setting(name), None, "{name}");
    }
}

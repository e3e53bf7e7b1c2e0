//! Settings of the systemd unit that look harmless, and break a node. `tests/e2e/systemd/run.sh` runs the unit, but
//! takes too long for every change.

use tallykeep_cli::exit;

const UNIT: &str = include_str!("../../cluster/systemd/tallykeep.service");

/// The value that counts: the last one.
fn setting(name: &str) -> Option<&'static str> {
    UNIT.lines().rev().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
}

#[test]
fn the_log_goes_to_the_journal() {
    let standard_error = setting("StandardError").or(setting("StandardOutput"));
    assert_eq!(standard_error.unwrap_or("journal"), "journal");
}

#[test]
fn systemd_gives_up_only_on_a_node_that_runs_elsewhere() {
    assert_eq!(setting("Restart"), Some("always"));
    assert_eq!(setting("StartLimitIntervalSec"), Some("0"));
    assert_eq!(setting("RestartPreventExitStatus"), Some(&*exit::REJECTED.to_string()));
}

#[test]
fn commands_need_no_other_package() {
    let commands = UNIT.lines().filter(|line| line.starts_with("Exec"));
    let programs: Vec<_> = commands.filter_map(|line| line.split(['=', ' ']).nth(1)).collect();
    assert!(!programs.is_empty());
    for program in programs {
        assert!(["/usr/bin/tallykeep", "/bin/sh"].contains(&program), "{program}");
    }
}

#[test]
fn the_sandbox_hides_neither_directories_nor_process_metrics() {
    assert_ne!(setting("ProtectSystem"), Some("strict"));
    for name in ["ProcSubset", "PrivateTmp", "DynamicUser"] {
        assert_eq!(setting(name), None, "{name}");
    }
}

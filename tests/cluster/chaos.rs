//! The short form of `tools/chaos.sh`: real nodes, real faults, and judges that check every
//! answer of the clients. Also the Python tests of the judges, with planted violations.

use std::path::Path;
use std::process::Command;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Runs a command, and shows its output if it fails.
fn succeeds(command: &mut Command) {
    let output = command.current_dir(root()).output().expect("the command starts");
    let (told, complaint) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{command:?}: {}\n{complaint}\n{told}", output.status);
}

#[test]
fn the_judges_find_planted_violations() {
    let discover = ["-B", "-m", "unittest", "discover", "-s", "tools/chaos", "-p", "test_*.py"];
    succeeds(Command::new("python3").args(discover));
}

#[test]
fn no_promise_is_broken_by_four_faults() {
    let binary = env!("CARGO_BIN_EXE_tallykeep");
    succeeds(Command::new("tools/chaos.sh").arg("--quick").env("TALLYKEEP_BIN", binary));
}

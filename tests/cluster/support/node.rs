//! Runs the built binary, as a node or as a command.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use super::wait_until;

/// The built binary.
const PROGRAM: &str = env!("CARGO_BIN_EXE_tallykeep");

/// Number of log lines that are printed when a test fails.
const TAIL_LINES: usize = 60;

/// A node's files and, while it runs, its process.
pub(super) struct Node {
    pub(super) id: u64,
    pub(super) config: PathBuf,
    data: PathBuf,
    log: PathBuf,
    child: Option<Child>,
    is_paused: bool,
}

impl Node {
    /// Writes a node's configuration to `dir`, without starting the node.
    pub(super) fn new(id: u64, dir: &Path, config: &str) -> Self {
        let path = dir.join(format!("node{id}.toml"));
        fs::write(&path, config).expect("a file in a temporary directory");
        let (data, log) = (dir.join(format!("data{id}")), dir.join(format!("node{id}.log")));
        Self { id, config: path, data, log, child: None, is_paused: false }
    }

    pub(super) fn is_active(&self) -> bool {
        self.child.is_some() && !self.is_paused
    }

    /// Starts the process, with `environment` in addition to the usual variables.
    pub(super) fn start(&mut self, environment: &[(&str, &OsStr)]) {
        assert!(self.child.is_none(), "node {} is already running", self.id);
        let log = File::options().create(true).append(true).open(&self.log).expect("a log");
        let child = tallykeep()
            .args(["serve", "--config"])
            .arg(&self.config)
            .envs(environment.iter().copied())
            .stderr(log)
            .spawn()
            .expect("the built binary starts");
        self.child = Some(child);
    }

    /// The id of the process.
    pub(super) fn process(&self) -> u32 {
        self.child.as_ref().expect("the node runs").id()
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.status("VmRSS:") * 1024
    }

    pub(super) fn threads(&self) -> u64 {
        self.status("Threads:")
    }

    /// A number from the process's status in `/proc`.
    fn status(&self, name: &str) -> u64 {
        let pid = self.child.as_ref().expect("the node runs").id();
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("a process");
        let value =
            status.lines().find_map(|line| line.strip_prefix(name)).expect("a status field");
        let number = value.split_whitespace().next().and_then(|number| number.parse().ok());
        number.expect("a number")
    }

    /// Returns the exit status of the process, if it has exited.
    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().expect("a child can be waited for")
    }

    pub(super) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Ignore the error, because the process may already have exited.
            child.kill().ok();
            child.wait().expect("a child can be waited for");
        }
        self.is_paused = false;
    }

    pub(super) async fn terminate(&mut self) -> (ExitStatus, Duration) {
        let started = Instant::now();
        self.signal("TERM");
        let id = self.id;
        let status = wait_until(&format!("node {id} exits after SIGTERM"), async || {
            self.exit_status().ok_or_else(|| "it is still running".to_owned())
        })
        .await;
        let elapsed = started.elapsed();
        self.child = None;
        (status, elapsed)
    }

    pub(super) fn pause(&mut self) {
        self.signal("STOP");
        // Signals are asynchronous, so the node can still respond until its last thread has stopped.
        let pid = Pid::from_child(self.child.as_ref().expect("the node runs"));
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        let status = waitid(WaitId::Pid(pid), options).expect("a child can be waited for");
        assert!(status.is_some_and(|status| status.stopped()), "node {} has exited", self.id);
        self.is_paused = true;
    }

    pub(super) fn resume(&mut self) {
        self.signal("CONT");
        self.is_paused = false;
    }

    pub(super) fn wipe(&self) {
        assert!(self.child.is_none(), "node {} is still running", self.id);
        fs::remove_dir_all(&self.data).expect("the node had data");
    }

    pub(super) fn reconfigure(&self, from: &str, to: &str) {
        assert!(self.child.is_none(), "node {} is still running", self.id);
        let text = fs::read_to_string(&self.config).expect("a configuration");
        assert!(text.contains(from), "{text}");
        fs::write(&self.config, text.replace(from, to)).expect("a file in a temporary directory");
    }

    pub(super) fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    pub(super) fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
    }

    pub(super) fn signal(&self, name: &str) {
        signal(self.process(), name);
    }
}

fn signal(process: u32, name: &str) {
    // Use the shell's built-in `kill`, because some systems have no `kill` executable.
    let script = "kill -s \"$1\" \"$2\"";
    let sent = Command::new("sh").args(["-c", script, "sh", name, &process.to_string()]).status();
    assert!(sent.expect("a shell").success(), "SIG{name} was not sent");
}

/// Returns a command for the built binary. Removes `TALLYKEEP_*` variables that could leak in from
/// the developer's shell.
fn tallykeep() -> Command {
    let mut command = Command::new(PROGRAM);
    command
        .env_remove("TALLYKEEP_CA")
        .env_remove("TALLYKEEP_DATA")
        .env_remove("TALLYKEEP_ENDPOINT")
        .env_remove("TALLYKEEP_LOG")
        .env_remove("TALLYKEEP_TOKEN")
        .env_remove("TALLYKEEP_TOKEN_FILE")
        .env_remove("TALLYKEEP_URL")
        // Disable colour codes, so that tests can search the logs for plain text.
        .env("NO_COLOR", "1")
        .stdin(Stdio::null());
    command
}

/// A `tallykeep` process that no `TestCluster` manages. It is killed on drop.
pub struct Process {
    child: Child,
    dir: tempfile::TempDir,
}

/// Runs the binary, asserts that it succeeds, and returns its standard output.
pub fn run_to_end<S: AsRef<OsStr>>(arguments: &[S]) -> String {
    let output = tallykeep().args(arguments).output().expect("the built binary starts");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    String::from_utf8(output.stdout).expect("output is UTF-8")
}

/// Starts the binary with these arguments.
pub fn run<S: AsRef<OsStr>>(arguments: &[S]) -> Process {
    run_with(arguments, &[])
}

/// Starts the binary with these arguments and this standard input.
pub fn run_from<S: AsRef<OsStr>>(arguments: &[S], input: Stdio) -> Process {
    start(tallykeep().args(arguments).stdin(input))
}

/// Starts the binary with these arguments and additional environment variables.
pub fn run_with<S: AsRef<OsStr>>(arguments: &[S], environment: &[(&str, &OsStr)]) -> Process {
    start(tallykeep().args(arguments).envs(environment.iter().copied()))
}

/// Starts a shell with `script`, as if a user had pasted it. The binary is on its `PATH`.
pub fn run_in_shell(script: &str, environment: &[(&str, &OsStr)]) -> Process {
    let dir = Path::new(PROGRAM).with_file_name("");
    let path = format!("{}:{}", dir.display(), std::env::var("PATH").expect("a PATH"));
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).env_clear().env("PATH", path).stdin(Stdio::null());
    start(shell.envs(environment.iter().copied()))
}

/// Starts the binary, and redirects its standard output and standard error to a broken pipe.
pub fn run_with_closed_output(arguments: &[&str], environment: &[(&str, &OsStr)]) -> Process {
    let dir = tempfile::tempdir().expect("a directory for temporary files");
    let (reader, closed) = std::io::pipe().expect("a pipe");
    drop(reader);
    for name in ["stdout", "stderr"] {
        File::create(dir.path().join(name)).expect("an empty file");
    }
    let child = tallykeep()
        .args(arguments)
        .envs(environment.iter().copied())
        .current_dir(dir.path())
        .stdout(closed.try_clone().expect("a second descriptor"))
        .stderr(closed)
        .spawn()
        .expect("the built binary starts");
    Process { child, dir }
}

fn start(command: &mut Command) -> Process {
    let dir = tempfile::tempdir().expect("a directory for temporary files");
    let file = |name: &str| File::create(dir.path().join(name)).expect("a file for the output");
    let child = command
        .current_dir(dir.path())
        .stdout(file("stdout"))
        .stderr(file("stderr"))
        .spawn()
        .expect("the built binary starts");
    Process { child, dir }
}

impl Process {
    /// Returns the exit status of the process, if it has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child can be waited for")
    }

    /// Waits until the process exits. Returns the exit code, standard output and standard error.
    pub async fn output(&mut self) -> (Option<i32>, String, String) {
        let status = wait_until("the command exits", async || {
            self.exit_status().ok_or_else(|| "it is still running".to_owned())
        })
        .await;
        (status.code(), self.read("stdout"), self.read("stderr"))
    }

    /// Waits until the command has succeeded, and returns its standard output.
    pub async fn succeeds(&mut self) -> String {
        let (code, stdout, stderr) = self.output().await;
        assert_eq!(code, Some(0), "{stdout}{stderr}");
        stdout
    }

    /// Waits for the command to exit. Asserts that the exit code is `code` and that standard error
    /// contains `message`.
    pub async fn fails(&mut self, code: i32, message: &str) {
        let (actual_code, _, stderr) = self.output().await;
        assert!(
            actual_code == Some(code) && stderr.contains(message),
            "{message:?}: {actual_code:?}, {stderr}"
        );
    }

    /// The working directory of the process.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Sends a signal, such as `TERM`.
    pub fn signal(&self, name: &str) {
        signal(self.child.id(), name);
    }

    /// Returns what the process has written to standard output so far.
    pub fn stdout(&self) -> String {
        self.read("stdout")
    }

    /// Returns what the process has written to standard error so far.
    pub fn stderr(&self) -> String {
        self.read("stderr")
    }

    fn read(&self, name: &str) -> String {
        let bytes = fs::read(self.dir.path().join(name)).expect("the output's file");
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Ignore the error, because the process may already have exited.
        self.child.kill().ok();
        self.child.wait().expect("a child can be waited for");
    }
}

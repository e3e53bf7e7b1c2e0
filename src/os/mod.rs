//! Operating system interfaces: file descriptors, the memory limit, sockets, log output, file ownership, and process
//! exit.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use tallykeep_primitives::shell::shell_quote;

pub(crate) mod cgroup;
pub mod descriptors;
pub(crate) mod listener;
pub mod telemetry;

/// Exits the process immediately, without running the C++ destructors of a normal exit.
#[expect(unsafe_code, reason = "no safe function ends a process like this")]
pub fn exit_immediately(code: u8) -> ! {
    // SAFETY: `_exit` has no preconditions, and does not return.
    unsafe { libc::_exit(code.into()) }
}

/// Re-executes this process with the same arguments, which stops all threads and closes all files. Returns only on
/// failure.
pub fn restart() -> io::Error {
    let mut arguments = std::env::args_os();
    let called = arguments.next().unwrap_or_default();
    // If an upgrade has replaced the executable, only the name by which it was invoked still resolves to a program.
    let program = std::env::current_exe().ok().filter(|program| program.exists());
    Command::new(program.map_or(called.clone(), Into::into)).arg0(called).args(arguments).exec()
}

/// Denies other users access to all files and directories that this process creates from now on, including RocksDB's.
pub fn make_new_files_private() {
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
}

/// Checks that the data directory belongs to the current user, or contains no data yet. Otherwise the node could not
/// open the files that this command writes there.
///
/// # Errors
/// `PermissionDenied` if another user owns the data. The message explains how to fix it.
pub fn check_owner(data: &Path) -> io::Result<()> {
    let user = rustix::process::geteuid().as_raw();
    let owner = |path: &Path| path.metadata().ok().map(|found| found.uid());
    // A Kubernetes volume belongs to root, while the node runs as another user. Only the data files reveal that user.
    let owner = owner(&data.join("log")).or_else(|| if user == 0 { owner(data) } else { None });
    let Some(owner) = owner.filter(|owner| *owner != user) else { return Ok(()) };
    let words = std::env::args_os().map(|word| shell_quote(&word.to_string_lossy()));
    let message = format!(
        "{} is owned by user {owner}, so the node could not read files written by user {user}: run this \
         command as the owner, as in `runuser -u \"$(id -nu {owner})\" -- {}`",
        data.display(),
        Vec::from_iter(words).join(" ")
    );
    Err(io::Error::new(io::ErrorKind::PermissionDenied, message))
}

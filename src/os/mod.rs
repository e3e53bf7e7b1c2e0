//! What a node needs from the operating system: file descriptors, its memory limit, sockets, log output, the owner of its
//! data, and an end.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

pub(crate) mod cgroup;
pub mod descriptors;
pub(crate) mod listener;
pub mod telemetry;

/// Ends the process, without the destructors of C++ that a normal end runs.
#[expect(unsafe_code, reason = "no safe function ends a process like this")]
pub fn exit_at_once(code: u8) -> ! {
    // SAFETY: it has no preconditions, and does not return.
    unsafe { libc::_exit(code.into()) }
}

/// Runs the same command again in this process, which ends all threads and closes all files. Returns only if that fails.
pub fn restart() -> io::Error {
    let mut arguments = std::env::args_os();
    let called = arguments.next().unwrap_or_default();
    // If an upgrade has replaced the file, only the name by which it was called leads to a program.
    let program = std::env::current_exe().ok().filter(|program| program.exists());
    Command::new(program.map_or(called.clone(), Into::into)).arg0(called).args(arguments).exec()
}

/// Checks that the node can open the files that this command writes to its data folder: the data belongs to the user who
/// runs the command, or there is none yet.
///
/// # Errors
/// `PermissionDenied`, with what to do.
pub fn check_owner(data: &Path) -> io::Result<()> {
    let user = rustix::process::geteuid().as_raw();
    let owner = |path: &Path| path.metadata().ok().map(|found| found.uid());
    // A volume of Kubernetes belongs to root, and its node runs as another user. So only the data says who that is.
    let owner = owner(&data.join("log")).or_else(|| owner(data).filter(|_| user == 0));
    let Some(owner) = owner.filter(|owner| *owner != user) else { return Ok(()) };
    let message = format!(
        "{} is owned by user {owner}, so the node could not read files written by user {user}: run this \
         command as the owner, for example with `runuser -u tallykeep -- tallykeep …`",
        data.display()
    );
    Err(io::Error::new(io::ErrorKind::PermissionDenied, message))
}

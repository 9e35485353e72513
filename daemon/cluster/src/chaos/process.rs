//! The faults `stop` and `kill`. A process that stands still or is gone cannot end its own fault, so each runs this program once more, with
//! a hidden subcommand of `corering chaos`.
//!
//! Guards: the node keeps its process id, and no other process gets a signal.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Signal, getppid, kill_process};

/// The subcommand that calls [`stop_parent`]: milliseconds, and the parent's process id.
pub const STOP_PARENT: &str = "stop-parent";
/// The subcommand that calls [`restart`]: milliseconds, and the node's arguments behind `--`.
pub const RESTART: &str = "restart";

/// This program, also if its file was replaced since the start.
pub fn this_program() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0(std::env::args_os().next().unwrap_or_default());
    command
}

/// The kernel names a process after the file that it executes, which is `exe` for [`this_program`].
pub fn restore_name() {
    let started_as = std::path::PathBuf::from(std::env::args_os().next().unwrap_or_default());
    if let Some(name) = started_as.file_name()
        && std::fs::read("/proc/self/comm").is_ok_and(|name| name == b"exe\n")
    {
        // The name is only for `ps` and its kind.
        let _ = std::fs::write("/proc/self/comm", name.as_encoded_bytes());
    }
}

fn helper(name: &str, time: Duration) -> Command {
    let mut command = this_program();
    command.args(["chaos", name, &time.as_millis().to_string()]);
    command
}

/// Has this process stopped for so long.
pub(super) fn stand_still(time: Duration) -> io::Result<()> {
    let mut child = helper(STOP_PARENT, time);
    // In a group of its own, a Ctrl-C for the node does not end the child before its SIGCONT.
    let status = child.arg(std::process::id().to_string()).process_group(0).stdin(Stdio::null()).status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("the child process ended with {status}"))) }
}

/// The child of [`stand_still`].
pub fn stop_parent(time: Duration, pid: i32) -> io::Result<()> {
    // A child whose parent has died has another one.
    let parent = || getppid().filter(|parent| parent.as_raw_nonzero().get() == pid);
    let not_parent = || io::Error::other(format!("process {pid} is not the parent of this one"));
    kill_process(parent().ok_or_else(not_parent)?, Signal::STOP)?;
    std::thread::sleep(time);
    Ok(parent().map_or(Ok(()), |parent| kill_process(parent, Signal::CONT))?)
}

/// Ends all threads where they are, and starts the node again after `time`. Returns only if it cannot.
pub(super) fn crash(time: Duration) -> io::Error {
    helper(RESTART, time).arg("--").args(std::env::args_os().skip(1)).exec()
}

/// What is left of a process after [`crash`]. Returns only if it cannot start the node.
pub fn restart<'a>(time: Duration, arguments: impl Iterator<Item = &'a OsString>) -> io::Error {
    restore_name();
    std::thread::sleep(time);
    this_program().args(arguments).exec()
}

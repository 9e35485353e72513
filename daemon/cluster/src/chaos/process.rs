//! The faults `stop` and `kill`. A stopped or killed process cannot end its own fault, so each runs
//! this program again with a hidden subcommand of `corering chaos`.
//!
//! Guards: the node keeps its process id, and no other process gets a signal.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use corering_engine::EncryptionKey;
use corering_exec::config::key_file;
use rustix::process::{Signal, getppid, kill_process};

/// The subcommand that calls [`stop_parent`]. Arguments: milliseconds and the parent's process id.
pub const STOP_PARENT: &str = "stop-parent";
/// The subcommand that calls [`restart`]. Arguments: milliseconds and, after `--`, the node's
/// arguments.
pub const RESTART: &str = "restart";

/// A command that runs this program, even if its file was replaced since the start.
pub fn this_program() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0(std::env::args_os().next().unwrap_or_default());
    command
}

/// Restores the process name. The kernel names a process after the file that it executes, which is
/// `exe` for [`this_program`].
pub fn restore_name() {
    let started_as = std::path::PathBuf::from(std::env::args_os().next().unwrap_or_default());
    if let Some(name) = started_as.file_name()
        && std::fs::read("/proc/self/comm").is_ok_and(|name| name == b"exe\n")
    {
        // The name matters only to `ps` and similar tools.
        let _ = std::fs::write("/proc/self/comm", name.as_encoded_bytes());
    }
}

fn helper_command(name: &str, duration: Duration) -> Command {
    let mut command = this_program();
    command.args(["chaos", name, &duration.as_millis().to_string()]);
    command
}

/// Suspends this process for `duration`.
pub(super) fn suspend(duration: Duration) -> io::Result<()> {
    let mut child = helper_command(STOP_PARENT, duration);
    // The child gets its own process group, so that a Ctrl-C for the node does not end it before it
    // sends SIGCONT.
    let status = child.arg(std::process::id().to_string()).process_group(0).stdin(Stdio::null()).status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("the child process failed with {status}"))) }
}

/// Runs in the child process of [`suspend`].
pub fn stop_parent(duration: Duration, pid: i32) -> io::Result<()> {
    // If the parent has died, the child has been reparented.
    let parent = || getppid().filter(|parent| parent.as_raw_nonzero().get() == pid);
    let not_parent = || io::Error::other(format!("process {pid} is not the parent of this one"));
    kill_process(parent().ok_or_else(not_parent)?, Signal::STOP)?;
    std::thread::sleep(duration);
    Ok(parent().map_or(Ok(()), |parent| kill_process(parent, Signal::CONT))?)
}

/// Terminates all threads abruptly and restarts the node after `duration`. Returns only on failure.
pub(super) fn crash(duration: Duration, key: Option<&EncryptionKey>) -> io::Error {
    continue_as(helper_command(RESTART, duration).arg("--"), key)
}

/// Replaces this process by `command`, which gets its arguments and its key. Returns only on failure.
pub fn continue_as(command: &mut Command, key: Option<&EncryptionKey>) -> io::Error {
    key_file::hand_over(key, command).err().unwrap_or_else(|| command.args(std::env::args_os().skip(1)).exec())
}

/// Runs in the process after [`crash`]. Returns only if it cannot start the node.
pub fn restart<'a>(duration: Duration, arguments: impl Iterator<Item = &'a OsString>) -> io::Error {
    restore_name();
    std::thread::sleep(duration);
    this_program().args(arguments).exec()
}

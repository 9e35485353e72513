//! Service notifications for systemd, if it asks for them: sd_notify(3) and sd_watchdog_enabled(3).
//! The sd-notify crate cannot replace this: it treats an abstract socket name (`@name`) as a path.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

fn notify(state: &str) {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else { return };
    if let Err(error) = send(&name, state) {
        tracing::warn!(error.message = %error, "cannot notify the service manager");
    }
}

fn send(name: &OsStr, state: &str) -> io::Result<()> {
    let address = match name.as_bytes() {
        // A name in the abstract socket namespace.
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    // The calling thread also handles a node's changes of role.
    socket.set_write_timeout(Some(Duration::from_secs(1)))?;
    socket.send_to_addr(state.as_bytes(), &address).map(drop)
}

pub fn ready(status: &str) {
    notify(&format!("READY=1\nSTATUS={status}\n"));
}

/// Reports that a long startup is making progress. The watchdog is already armed if the process has
/// restarted itself.
pub fn still_starting(status: &str) {
    notify(&format!("EXTEND_TIMEOUT_USEC=900000000\nWATCHDOG=1\nSTATUS={status}\n"));
}

pub fn stopping() {
    notify("STOPPING=1\n");
}

pub fn alive() {
    notify("WATCHDOG=1\n");
}

/// The interval for watchdog pings: half of the watchdog timeout.
pub fn watchdog_interval() -> Option<Duration> {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>());
    // Without `WATCHDOG_PID`, the watchdog applies to any process that reads the variable.
    let is_ours = number("WATCHDOG_PID").is_none_or(|pid| pid == Ok(std::process::id().into()));
    let microseconds = number("WATCHDOG_USEC")?.ok().filter(|time| *time > 0 && is_ours)?;
    Some(Duration::from_micros(microseconds) / 2)
}

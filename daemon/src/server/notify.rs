//! Tells systemd how the service is, where there is one that asks: sd_notify(3) and sd_watchdog_enabled(3).
//! The sd-notify crate cannot replace this: it takes an abstract socket name (`@name`) for a path.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

fn tell(state: &str) {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else { return };
    if let Err(error) = send(&name, state) {
        tracing::warn!(error.message = %error, "the service manager cannot be told");
    }
}

fn send(name: &OsStr, state: &str) -> io::Result<()> {
    let address = match name.as_bytes() {
        // A name that stands in no directory.
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(name)?,
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address).map(drop)
}

pub fn ready(status: &str) {
    tell(&format!("READY=1\nSTATUS={status}\n"));
}

/// A start that takes long is making progress. The watchdog is armed already if the process has restarted itself.
pub fn still_starting(status: &str) {
    tell(&format!("EXTEND_TIMEOUT_USEC=900000000\nWATCHDOG=1\nSTATUS={status}\n"));
}

pub fn stopping() {
    tell("STOPPING=1\n");
}

pub fn alive() {
    tell("WATCHDOG=1\n");
}

/// How often it wants to hear that we are alive: half of its patience.
pub fn watchdog_interval() -> Option<Duration> {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>());
    // Without a process's number it is meant for whoever reads it.
    let is_ours = number("WATCHDOG_PID").is_none_or(|pid| pid == Ok(std::process::id().into()));
    let microseconds = number("WATCHDOG_USEC")?.ok().filter(|time| *time > 0 && is_ours)?;
    Some(Duration::from_micros(microseconds) / 2)
}

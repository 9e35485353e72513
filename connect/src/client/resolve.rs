//! Looks up host names within a deadline, which `getaddrinfo` does not have.

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc;
use std::time::Duration;

use crate::signals::without_signals;
use crate::{Error, Result};

/// Returns the addresses of `host:port`. A lookup that outlasts `timeout` ends in the background.
pub fn resolve(address: &str, timeout: Duration) -> Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    let ((sender, receiver), name) = (mpsc::sync_channel(1), address.to_owned());
    let look_up = move || _ = sender.send(name.to_socket_addrs().map(Vec::from_iter));
    without_signals(|| std::thread::Builder::new().name("corering-lookup".into()).spawn(look_up))?;
    Ok(receiver.recv_timeout(timeout).map_err(|_| Error::disconnected("the name server did not answer in time"))??)
}

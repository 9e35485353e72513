//! Remembers the address at which each node's name was last reached, so that a failover needs no DNS.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;

use parking_lot::Mutex;

#[derive(Default)]
pub struct Resolver(Mutex<HashMap<String, SocketAddr>>);

impl Resolver {
    /// Tries the last address of `name`, and then those from `look_up`. `connect` must fail if it
    /// reaches another node.
    pub fn connect<T, A: IntoIterator<Item = SocketAddr>>(
        &self,
        name: &str,
        look_up: impl FnOnce() -> io::Result<A>,
        connect: impl Fn(SocketAddr) -> io::Result<T>,
    ) -> io::Result<T> {
        let last = self.0.lock().get(name).copied();
        let mut error = match last.map(&connect) {
            Some(Ok(connected)) => return Ok(connected),
            Some(Err(error)) => error,
            None => io::Error::new(io::ErrorKind::NotFound, format!("{name} has no address")),
        };
        for address in look_up()?.into_iter().filter(|address| Some(*address) != last) {
            match connect(address) {
                Ok(connected) => {
                    self.0.lock().insert(name.to_owned(), address);
                    return Ok(connected);
                }
                Err(next) => error = next,
            }
        }
        Err(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_node_is_reached_without_dns_and_a_moved_one_with_it() {
        let resolver = Resolver::default();
        let reaches = |dns: Option<u16>, actual: u16| {
            let look_up = || Ok([SocketAddr::from(([127, 0, 0, 1], dns.ok_or(io::ErrorKind::TimedOut)?))]);
            let connect = |at: SocketAddr| if at.port() == actual { Ok(()) } else { Err(io::Error::other("refused")) };
            resolver.connect("node", look_up, connect).is_ok()
        };
        let steps = [(None, 1), (Some(1), 1), (None, 1), (None, 2), (None, 1), (Some(2), 2), (None, 2)];
        assert_eq!(steps.map(|(dns, actual)| reaches(dns, actual)), [false, true, true, false, true, true, true]);
    }
}

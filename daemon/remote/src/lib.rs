//! A blocking RESP client for any Redis-compatible server, over TCP, TLS or a Unix socket.
//!
//! The subcommands of `corering`, its load generator and `MIGRATE` use it. Requests are buffered
//! until [`Connection::flush`], so a caller can pipeline them.

#![deny(unsafe_code)]

mod socket;
mod tls;

use std::fmt;
use std::io;
use std::time::Instant;

use corering_resp::reader::BadReply;
use corering_resp::{ReplyReader, Value};

pub use self::socket::Socket;
pub use self::tls::TlsOptions;

const READ_BYTES: usize = 64 << 10;

/// Why no reply could be read. An error reply is a [`Value`], not an `Error`.
#[derive(Debug)]
pub enum Error {
    Io(io::Error),
    Closed,
    Protocol(BadReply),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        Error::Io(error)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Io(error) => write!(f, "the connection failed: {error}"),
            Error::Closed => f.write_str("the server closed the connection"),
            Error::Protocol(error) => write!(f, "the server sent an invalid reply: {}", error.0),
        }
    }
}

impl std::error::Error for Error {}

pub struct Connection {
    socket: Socket,
    requests: Vec<u8>,
    replies: ReplyReader,
    buffer: Vec<u8>,
    deadline: Option<Instant>,
}

impl Connection {
    pub fn new(socket: Socket) -> Connection {
        let buffer = vec![0; READ_BYTES];
        Connection { socket, requests: Vec::new(), replies: ReplyReader::new(), buffer, deadline: None }
    }

    /// Returns a second handle to the socket, so that another thread can read the replies.
    /// Fails for TLS.
    pub fn try_clone(&self) -> io::Result<Connection> {
        self.socket.try_clone().map(Connection::new)
    }

    /// Makes reads time out at `deadline`, however slowly the server sends. Without a deadline, the
    /// socket's timeout applies to each read.
    pub fn set_deadline(&mut self, deadline: Instant) {
        self.deadline = Some(deadline);
    }

    /// Starts a request. Exactly `arguments` calls of [`Connection::argument`] must follow.
    pub fn begin(&mut self, arguments: usize) {
        self.header(b'*', arguments);
    }

    pub fn argument(&mut self, bytes: &[u8]) {
        self.header(b'$', bytes.len());
        self.requests.extend_from_slice(bytes);
        self.requests.extend_from_slice(b"\r\n");
    }

    fn header(&mut self, prefix: u8, count: usize) {
        self.requests.push(prefix);
        self.requests.extend_from_slice(itoa::Buffer::new().format(count).as_bytes());
        self.requests.extend_from_slice(b"\r\n");
    }

    /// Sends the buffered requests.
    pub fn flush(&mut self) -> io::Result<()> {
        let sent = self.socket.write_all(&self.requests);
        self.requests.clear();
        sent
    }

    /// Sends one request, after any that are buffered.
    pub fn send(&mut self, arguments: &[impl AsRef<[u8]>]) -> io::Result<()> {
        self.begin(arguments.len());
        arguments.iter().for_each(|argument| self.argument(argument.as_ref()));
        self.flush()
    }

    pub fn read_reply(&mut self) -> Result<Value, Error> {
        self.read_with(ReplyReader::next_value)
    }

    /// Discards the next reply without decoding it. Returns whether it was an error reply.
    pub fn skip_reply(&mut self) -> Result<bool, Error> {
        self.read_with(ReplyReader::next_is_error)
    }

    fn read_with<T>(&mut self, next: impl Fn(&mut ReplyReader) -> Result<Option<T>, BadReply>) -> Result<T, Error> {
        loop {
            if let Some(reply) = next(&mut self.replies).map_err(Error::Protocol)? {
                return Ok(reply);
            }
            if let Some(deadline) = self.deadline {
                let left = deadline.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    return Err(Error::Io(io::ErrorKind::TimedOut.into()));
                }
                self.socket.set_read_timeout(left)?;
            }
            match self.socket.read(&mut self.buffer)? {
                0 => return Err(Error::Closed),
                count => self.replies.feed(&self.buffer[..count]),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    use super::*;

    fn pair() -> (Connection, UnixStream) {
        let (client, server) = UnixStream::pair().unwrap();
        (Connection::new(Socket::Unix(client)), server)
    }

    #[test]
    fn pipelined_requests_and_replies_keep_their_order() {
        let (mut client, mut server) = pair();
        client.begin(1);
        client.argument(b"PING");
        client.send(&["GET", "a\r\n"]).unwrap();
        let expected = b"*1\r\n$4\r\nPING\r\n*2\r\n$3\r\nGET\r\n$3\r\na\r\n\r\n";
        let mut received = vec![0; expected.len()];
        server.read_exact(&mut received).unwrap();
        assert_eq!(received, expected);
        server.write_all(b"+PONG\r\n-ERR no\r\n:7\r\n").unwrap();
        assert!(!client.skip_reply().unwrap());
        assert!(client.skip_reply().unwrap());
        assert_eq!(client.read_reply().unwrap(), Value::Integer(7));
    }

    #[test]
    fn a_truncated_invalid_or_late_reply_is_an_error() {
        let (mut client, mut server) = pair();
        server.write_all(b"$5\r\nab").unwrap();
        client.set_deadline(Instant::now() + Duration::from_millis(10));
        assert!(matches!(client.read_reply(), Err(Error::Io(_))));
        drop(server);
        client.set_deadline(Instant::now() + Duration::from_secs(60));
        assert!(matches!(client.read_reply(), Err(Error::Closed)));
        let (mut client, mut server) = pair();
        server.write_all(b"HTTP/1.1 400\r\n").unwrap();
        assert!(matches!(client.read_reply(), Err(Error::Protocol(_))));
    }
}

//! A server that only sends canned replies. Its rate is the limit set by the load generator and the
//! kernel.
//!
//! Does not: store data or distinguish requests. redis-benchmark repeats one request of constant
//! length on each connection, so the first request determines the reply.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::io::retry_on_intr;

use crate::store::Outcome;

/// Larger than 16 of the longest requests.
const RECEIVE_BUFFER_BYTES: usize = 64 << 10;

struct Connection {
    stream: TcpStream,
    /// The bytes of an incomplete request.
    partial: Vec<u8>,
    request: Option<Request>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Request {
    len: usize,
    reply: &'static [u8],
}

impl Request {
    /// Parses the first request, if it is complete.
    fn parse_first(bytes: &[u8]) -> Option<Request> {
        // Parses the number after a type marker, and returns it with the offset of the next line.
        let number = |at: usize, mark: u8| {
            let line = bytes.get(at..)?.split(|byte| *byte == b'\n').next()?;
            let digits = line.strip_prefix(&[mark])?.strip_suffix(b"\r")?;
            Some((std::str::from_utf8(digits).ok()?.parse::<usize>().ok()?, at + line.len() + 1))
        };
        let (words, mut at) = number(0, b'*')?;
        let mut name = None;
        for _ in 0..words {
            let (len, begin) = number(at, b'$')?;
            name = name.or(bytes.get(begin..begin + len));
            at = begin + len + 2;
        }
        (at <= bytes.len()).then(|| Request { len: at, reply: reply_to(name.unwrap_or_default()) })
    }
}

fn reply_to(command: &[u8]) -> &'static [u8] {
    match command {
        b"GET" => concat!(
            "$100\r\n",
            "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx",
            "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx\r\n"
        )
        .as_bytes(),
        b"INCR" => b":1\r\n",
        b"CONFIG" => b"*2\r\n$1\r\nx\r\n$0\r\n\r\n",
        _ => b"+OK\r\n",
    }
}

impl Connection {
    /// Replies to the requests received. Returns false if the client has disconnected.
    fn serve(&mut self, received: &mut [u8], replies: &mut Vec<u8>) -> std::io::Result<bool> {
        let input = match self.stream.read(received) {
            Ok(0) => return Ok(false),
            Ok(len) => &received[..len],
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(true),
            Err(error) => return Err(error),
        };
        self.partial.extend_from_slice(input);
        if self.request.is_none() {
            self.request = Request::parse_first(&self.partial);
        }
        let Some(Request { len, reply }) = self.request else { return Ok(true) };
        let complete = self.partial.len() / len;
        self.partial.drain(..complete * len);
        replies.clear();
        (0..complete).for_each(|_| replies.extend_from_slice(reply));
        // The replies fit in the socket buffer: the client sends no more until it has read them.
        self.stream.write_all(replies).map(|()| true)
    }
}

/// Serves until the process is killed.
pub fn serve(port: u16) -> Outcome<()> {
    let fault = |error: std::io::Error| error.to_string();
    let listener = TcpListener::bind(("127.0.0.1", port)).map_err(fault)?;
    let epoll = epoll::create(CreateFlags::CLOEXEC).map_err(|error| error.to_string())?;
    let watch = |source: &dyn std::os::fd::AsFd, number: usize| {
        epoll::add(&epoll, source, EventData::new_u64(number as u64), EventFlags::IN).map_err(|error| error.to_string())
    };
    watch(&listener, 0)?;
    let mut connections: Vec<Option<Connection>> = vec![None];
    let (mut received, mut replies) = (vec![0; RECEIVE_BUFFER_BYTES], Vec::new());
    let mut events = Vec::with_capacity(64);
    loop {
        events.clear();
        // The wait fails with EINTR after the process was stopped between its turns.
        let waited = retry_on_intr(|| epoll::wait(&epoll, spare_capacity(&mut events), None));
        waited.map_err(|error| error.to_string())?;
        for event in &events {
            let number = event.data.u64() as usize;
            if number == 0 {
                let (stream, _) = listener.accept().map_err(fault)?;
                stream.set_nonblocking(true).and_then(|()| stream.set_nodelay(true)).map_err(fault)?;
                watch(&stream, connections.len())?;
                connections.push(Some(Connection { stream, partial: Vec::new(), request: None }));
            } else if let Some(connection) = &mut connections[number]
                && !connection.serve(&mut received, &mut replies).unwrap_or(false)
            {
                connections[number] = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_parsed_once_it_is_complete() {
        let request = b"*3\r\n$3\r\nSET\r\n$2\r\n\r\n\r\n$1\r\nv\r\n";
        for len in 0..request.len() {
            assert_eq!(Request::parse_first(&request[..len]), None, "{len}");
        }
        let twice = request.repeat(2);
        assert_eq!(Request::parse_first(&twice), Some(Request { len: request.len(), reply: b"+OK\r\n" }));
        assert_eq!(reply_to(b"GET").len(), 100 + 8);
    }

    #[test]
    fn each_request_gets_a_reply() {
        let port = crate::server::free_port().unwrap();
        // The thread ends with the process.
        std::thread::spawn(move || serve(port));
        let connect = || TcpStream::connect(("127.0.0.1", port));
        let mut client = (0..500).find_map(|_| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            connect().ok()
        });
        let client = client.as_mut().expect("the server starts listening");
        let requests = b"*2\r\n$4\r\nINCR\r\n$1\r\nk\r\n".repeat(3);
        for part in requests.chunks(7) {
            client.write_all(part).unwrap();
        }
        let mut replies = [0; 12];
        client.read_exact(&mut replies).unwrap();
        assert_eq!(&replies, b":1\r\n:1\r\n:1\r\n");
    }
}

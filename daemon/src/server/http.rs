//! HTTP for the metrics and the console: hyper on blocking sockets, with one thread and one request
//! for each connection.
//!
//! Guards: the request head is limited in size and time. The body is never waited for. At the
//! connection limit, the oldest connection is closed to admit the newest.

use std::cell::Cell;
use std::collections::VecDeque;
use std::future::ready;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use corering_exec::exit::{self, Failure};
use hyper::body::Incoming;
use hyper::rt::ReadBufCursor;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use parking_lot::Mutex;

/// The maximum number of concurrent connections of a listener. A request takes a few milliseconds.
const CONNECTIONS_MAX: usize = 64;
/// Time limit for each write of the response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Requests from browsers and scrapers are far smaller.
pub const REQUEST_BYTES_MAX: usize = 16 << 10;

/// Begins a response, with the headers that HTTP requires for its status.
pub fn response_with(status: StatusCode) -> hyper::http::response::Builder {
    let response = Response::builder().status(status);
    match status {
        StatusCode::METHOD_NOT_ALLOWED => response.header(hyper::header::ALLOW, "GET, HEAD"),
        // A scheme that browsers do not know, so that they show no dialog of their own.
        StatusCode::UNAUTHORIZED => response.header(hyper::header::WWW_AUTHENTICATE, "Corering"),
        _ => response,
    }
}

pub fn bind(address: SocketAddr, setting: &str) -> Result<TcpListener, Failure> {
    TcpListener::bind(address)
        .map_err(|error| Failure::new(exit::IN_USE, format!("cannot listen on {address} ({setting}): {error}")))
}

/// Open connections, oldest first.
#[derive(Default)]
struct Connections(Mutex<VecDeque<(u64, TcpStream)>>);

impl Connections {
    fn register(&self, id: u64, stream: TcpStream) {
        let mut connections = self.0.lock();
        if connections.len() >= CONNECTIONS_MAX
            && let Some((_, oldest)) = connections.pop_front()
        {
            // This wakes the connection's thread. An error means that the peer is already gone.
            let _ = oldest.shutdown(Shutdown::Both);
        }
        connections.push_back((id, stream));
    }

    fn unregister(&self, id: u64) {
        self.0.lock().retain(|(other, _)| *other != id);
    }
}

/// Serves connections on background threads until the process exits.
pub fn accept_all(
    listener: TcpListener,
    thread_name: &'static str,
    serve: impl Fn(TcpStream) -> io::Result<()> + Clone + Send + 'static,
) -> io::Result<()> {
    let connections = Arc::new(Connections::default());
    let accept = move || {
        for (id, stream) in (0..).zip(listener.incoming()) {
            let duplicate = stream.and_then(|stream| Ok((stream.try_clone()?, stream)));
            let Ok((duplicate, stream)) = duplicate else {
                // For example, the process is out of file descriptors. Do not retry immediately.
                std::thread::sleep(Duration::from_millis(100));
                continue;
            };
            connections.register(id, duplicate);
            let (serve, thread_connections) = (serve.clone(), Arc::clone(&connections));
            let started = std::thread::Builder::new().name(format!("{thread_name}-peer")).spawn(move || {
                // Errors are ignored, because the client retries.
                let _ = serve(stream);
                thread_connections.unregister(id);
            });
            if started.is_err() {
                connections.unregister(id);
            }
        }
    };
    std::thread::Builder::new().name(thread_name.to_owned()).spawn(accept).map(drop)
}

pub trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

/// A socket whose reads share one deadline, however slowly the peer sends.
pub struct TimedStream {
    stream: TcpStream,
    deadline: Instant,
}

impl TimedStream {
    pub fn new(stream: TcpStream, timeout: Duration) -> io::Result<TimedStream> {
        stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
        Ok(TimedStream { stream, deadline: Instant::now() + timeout })
    }

    /// Waits for the next byte without consuming it.
    pub fn peek(&self) -> io::Result<Option<u8>> {
        let mut byte = [0];
        self.limit_next_read()?;
        Ok((self.stream.peek(&mut byte)? == 1).then_some(byte[0]))
    }

    fn limit_next_read(&self) -> io::Result<()> {
        match self.deadline.saturating_duration_since(Instant::now()) {
            Duration::ZERO => Err(ErrorKind::TimedOut.into()),
            remaining => self.stream.set_read_timeout(Some(remaining)),
        }
    }
}

impl Read for TimedStream {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.limit_next_read()?;
        self.stream.read(into)
    }
}

impl Write for TimedStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub fn serve_request(
    stream: &mut dyn Stream,
    respond: &dyn Fn(&Request<Incoming>) -> Response<String>,
) -> io::Result<()> {
    let has_head = Cell::new(false);
    let socket = Socket { stream, has_head: &has_head, has_read: false, has_written: false };
    let service = service_fn(|request| {
        has_head.set(true);
        ready(Ok::<_, !>(respond(&request)))
    });
    let connection = http1::Builder::new()
        .keep_alive(false)
        .half_close(true)
        .max_header_size(REQUEST_BYTES_MAX)
        // Only the size limits the number of headers: the shortest has four bytes.
        .max_headers(REQUEST_BYTES_MAX / 4)
        .ignore_invalid_headers(true)
        .title_case_headers(true)
        .auto_date_header(false)
        .serve_connection(socket, service);
    futures_lite::future::block_on(connection).map_err(io::Error::other)
}

/// Blocks instead of returning `Pending`: each connection has a thread.
struct Socket<'a> {
    stream: &'a mut dyn Stream,
    /// Once set, reads report the end of input.
    has_head: &'a Cell<bool>,
    has_read: bool,
    has_written: bool,
}

impl hyper::rt::Read for Socket<'_> {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, mut into: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        const VERSION: &[u8] = b" HTTP/1.0";
        if self.has_head.get() {
            return Poll::Ready(Ok(()));
        }
        let mut bytes = vec![0; into.remaining().min(4096)];
        let count = self.stream.read(&mut bytes)?;
        bytes.truncate(count);
        // Scripts may send `GET /metrics` without a version, which hyper refuses.
        if !std::mem::replace(&mut self.has_read, true)
            && let Some(end) = memchr::memchr(b'\r', &bytes)
            && memchr::memchr_iter(b' ', &bytes[..end]).count() == 1
            && count + VERSION.len() <= into.remaining()
        {
            bytes.splice(end..end, VERSION.iter().copied());
        }
        into.put_slice(&bytes);
        Poll::Ready(Ok(()))
    }
}

impl hyper::rt::Write for Socket<'_> {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // hyper echoes the client's version. Health checks may match `HTTP/1.1 200` for any
        // request.
        let is_first = !std::mem::replace(&mut self.has_written, true);
        match bytes.strip_prefix(b"HTTP/1.0").filter(|_| is_first) {
            Some(rest) => self.stream.write_all(&[b"HTTP/1.1", rest].concat())?,
            None => self.stream.write_all(bytes)?,
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.stream.flush())
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

//! Serves one HTTP request with hyper on a blocking socket, without an async runtime.
//!
//! Guards: the request head is limited in size and time. The body is never waited for.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::ready;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE};
use hyper::rt::ReadBufCursor;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};

/// Time limit for the whole request head.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for each write of the response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Requests from browsers and scrapers are far smaller.
const REQUEST_BYTES_MAX: usize = 16 << 10;
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// `metrics` returns the page, or `None` while there is nothing to report.
pub fn serve_request(stream: TcpStream, metrics: impl Fn() -> Option<String>) -> io::Result<()> {
    stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
    let has_head = Cell::new(false);
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let socket = Socket { stream, deadline, has_head: &has_head, has_read: false, has_written: false };
    let service = service_fn(|request| {
        has_head.set(true);
        ready(Ok::<_, Infallible>(respond(&request, &metrics)))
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

fn respond<B>(request: &Request<B>, metrics: impl Fn() -> Option<String>) -> Response<String> {
    let (status, body) = match (request.method(), request.uri().path()) {
        (&Method::GET | &Method::HEAD, "/metrics") => match metrics() {
            Some(text) => (StatusCode::OK, text),
            None => (StatusCode::SERVICE_UNAVAILABLE, "The server is starting or stopping.\n".to_owned()),
        },
        (&Method::GET | &Method::HEAD, _) => (StatusCode::NOT_FOUND, "The metrics are at /metrics.\n".to_owned()),
        _ => (StatusCode::METHOD_NOT_ALLOWED, "Only GET and HEAD are supported.\n".to_owned()),
    };
    Response::builder()
        .status(status)
        .header(CONTENT_TYPE, PROMETHEUS_TEXT)
        .header(CONTENT_LENGTH, body.len())
        .header(CONNECTION, "close")
        .body(body)
        .expect("the headers are valid")
}

/// Blocks instead of returning `Pending`: each connection has a thread.
struct Socket<'a> {
    stream: TcpStream,
    deadline: Instant,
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
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Poll::Ready(Err(ErrorKind::TimedOut.into()));
        }
        self.stream.set_read_timeout(Some(remaining))?;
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

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    /// The request is sent before the server starts its clock. The client keeps its side open.
    fn exchange(request: &str, page: Option<&str>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.write_all(request.as_bytes()).unwrap();
        let _ = serve_request(listener.accept().unwrap().0, || page.map(str::to_owned));
        let mut response = Vec::new();
        // Unread input makes the server's close a reset.
        let _ = client.read_to_end(&mut response);
        String::from_utf8(response).unwrap()
    }

    #[test]
    fn every_form_of_a_scrape_gets_the_same_response() {
        let head = "HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\n\
                    Content-Length: 4\r\nConnection: close\r\n\r\n";
        for request in [
            "GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: keep-alive\r\n\r\n",
            "GET /metrics?a=b HTTP/1.1\r\n\r\n",
            "GET /metrics HTTP/1.0\r\n\r\n",
            "GET /metrics HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
            "GET /metrics\r\n\r\n",
            "GET /metrics HTTP/1.1\r\nnot a header\r\n\r\n",
            "GET /metrics HTTP/1.1\r\nContent-Length: 10\r\n\r\n",
            &format!("GET /metrics HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(2000)),
        ] {
            assert_eq!(exchange(request, Some("a 1\n")), format!("{head}a 1\n"), "{request:.60}");
        }
        assert_eq!(exchange("HEAD /metrics HTTP/1.1\r\n\r\n", Some("a 1\n")), head);
    }

    #[test]
    fn other_requests_get_their_status() {
        for (request, status) in [
            ("GET /metrics HTTP/1.1\r\n\r\n", "503 Service Unavailable"),
            ("GET / HTTP/1.1\r\n\r\n", "404 Not Found"),
            ("POST /metrics HTTP/1.1\r\nContent-Length: 10\r\n\r\n", "405 Method Not Allowed"),
        ] {
            let response = exchange(request, None);
            assert!(response.starts_with(&format!("HTTP/1.1 {status}\r\n")), "{request}: {response}");
        }
    }

    #[test]
    fn a_head_is_limited_in_size_and_time() {
        let with_size = |size: usize| format!("{:a<1$}\r\n\r\n", "GET /metrics HTTP/1.1\r\nx: ", size - 4);
        assert!(exchange(&with_size(REQUEST_BYTES_MAX), Some("")).starts_with("HTTP/1.1 200 "));
        assert!(exchange(&with_size(REQUEST_BYTES_MAX + 1), Some("")).starts_with("HTTP/1.1 431 "));
        assert_eq!(exchange("GET /metr", Some("")), "");
    }
}

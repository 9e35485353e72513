//! The HTTP responses of the Prometheus endpoint.

use std::io;
use std::net::TcpStream;
use std::time::Duration;

use hyper::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE};
use hyper::{Method, Request, Response, StatusCode};

use crate::server::http::{self, TimedStream};

/// Time limit for the whole request head.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// `metrics` returns the page, or `None` while there is nothing to report.
pub fn serve_request(
    stream: TcpStream,
    metrics: impl Fn() -> Option<String>,
    is_ready: impl Fn() -> bool,
) -> io::Result<()> {
    http::serve_request(&mut TimedStream::new(stream, REQUEST_TIMEOUT)?, &|request| {
        respond(request, &metrics, &is_ready)
    })
}

fn respond<B>(
    request: &Request<B>,
    metrics: impl Fn() -> Option<String>,
    is_ready: impl Fn() -> bool,
) -> Response<String> {
    let (status, body) = match (request.method(), request.uri().path()) {
        (&Method::GET | &Method::HEAD, "/metrics") => match metrics() {
            Some(text) => (StatusCode::OK, text),
            None => (StatusCode::SERVICE_UNAVAILABLE, "The server is starting or stopping.\n".to_owned()),
        },
        (&Method::GET | &Method::HEAD, "/ready") => match is_ready() {
            true => (StatusCode::OK, "The server is ready.\n".to_owned()),
            false => (
                StatusCode::SERVICE_UNAVAILABLE,
                "The server has no data to serve, no leader, or a faulty disk.\n".to_owned(),
            ),
        },
        (&Method::GET | &Method::HEAD, _) => (StatusCode::NOT_FOUND, "The metrics are at /metrics.\n".to_owned()),
        _ => (StatusCode::METHOD_NOT_ALLOWED, "Only GET and HEAD are supported.\n".to_owned()),
    };
    http::response_with(status)
        .header(CONTENT_TYPE, PROMETHEUS_TEXT)
        .header(CONTENT_LENGTH, body.len())
        .header(CONNECTION, "close")
        .body(body)
        .expect("the headers are valid")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::http::REQUEST_BYTES_MAX;
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;

    /// The request is sent before the server starts its clock. The client keeps its side open.
    fn exchange(request: &str, page: Option<&str>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.write_all(request.as_bytes()).unwrap();
        let _ = serve_request(listener.accept().unwrap().0, || page.map(str::to_owned), || page.is_some());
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
            ("GET /ready HTTP/1.1\r\n\r\n", "503 Service Unavailable"),
            ("GET / HTTP/1.1\r\n\r\n", "404 Not Found"),
            ("POST /metrics HTTP/1.1\r\nContent-Length: 10\r\n\r\n", "405 Method Not Allowed"),
        ] {
            let response = exchange(request, None);
            assert!(response.starts_with(&format!("HTTP/1.1 {status}\r\n")), "{request}: {response}");
            assert_eq!(response.contains("\r\nAllow: GET, HEAD\r\n"), status.starts_with("405"), "{response}");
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

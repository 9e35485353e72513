//! The web console (docs/console.md): a page, and the JSON that it polls.
//!
//! Guards: the console admits nobody whom the client port would refuse. Each request carries its
//! credentials in a header, so there is no session to revoke and no cookie that another site could use.

mod client;
mod history;
mod keys;
mod text;
mod views;

use std::io::{self, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::{Arc, Weak};
use std::time::Duration;

use corering_cluster::access::LiveAccess;
use corering_cluster::identity::unhex;
use corering_exec::exit::{self, Failure};
use hyper::body::Incoming;
use hyper::http::uri::Authority;
use hyper::{Method, Request, Response, StatusCode, header};
use parking_lot::Mutex;
use rustls::{ServerConnection, StreamOwned};

use self::client::Client;
use self::history::History;
use super::http::{self, TimedStream};
use super::threads::ServingThreads;
use crate::connection::shared::Shared;

/// Browsers connect before they have a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The first byte that a TLS client sends.
const TLS_HANDSHAKE: u8 = 22;
/// The browser loads nothing from elsewhere, and lets no script parse a string as markup.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

/// Path, media type and content.
const FILES: [(&str, &str, &str); 8] = [
    ("/", "text/html", include_str!("page/index.html")),
    ("/style.css", "text/css", include_str!("page/style.css")),
    ("/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
    ("/app.js", "text/javascript", include_str!("page/app.js")),
    ("/charts.js", "text/javascript", include_str!("page/charts.js")),
    ("/dom.js", "text/javascript", include_str!("page/dom.js")),
    ("/overview.js", "text/javascript", include_str!("page/overview.js")),
    ("/tables.js", "text/javascript", include_str!("page/tables.js")),
];

/// A status, and the message that the page shows.
struct HttpError(StatusCode, String);

impl HttpError {
    fn unavailable(reason: impl ToString) -> HttpError {
        HttpError(StatusCode::SERVICE_UNAVAILABLE, reason.to_string())
    }

    fn not_serving() -> HttpError {
        HttpError::unavailable("The server is starting, stopping, or waiting for its cluster.")
    }

    fn into_response(self) -> Response<String> {
        response(self.0, "text/plain", self.1)
    }
}

/// A request's query string.
#[derive(Clone, Copy)]
struct Query<'a>(&'a str);

impl Query<'_> {
    fn parse<T: Default>(self, name: &str, parse: fn(&str) -> Option<T>) -> Result<T, HttpError> {
        let value = self.0.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        let invalid = || HttpError(StatusCode::BAD_REQUEST, format!("The parameter {name} is invalid."));
        value.map_or_else(|| Some(T::default()), parse).ok_or_else(invalid)
    }

    fn number(self, name: &str) -> Result<u64, HttpError> {
        self.parse(name, |value| value.parse().ok())
    }

    fn bytes(self, name: &str) -> Result<Vec<u8>, HttpError> {
        self.parse(name, unhex)
    }
}

pub struct Console {
    access: Arc<LiveAccess>,
    server: Mutex<Weak<Shared>>,
    threads: Mutex<Weak<ServingThreads>>,
    history: History,
}

impl Console {
    /// Serves browsers on background threads until the process exits.
    pub fn start(address: SocketAddr, access: Arc<LiveAccess>) -> Result<Arc<Console>, Failure> {
        let listener = http::bind(address, "console")?;
        let failed = |error| Failure::new(exit::UNSUPPORTED, format!("cannot start the console: {error}"));
        let has_tls = access.get().tls.is_some();
        let address = listener.local_addr().map_err(failed)?;
        tracing::info!("console at {}://{address}/", if has_tls { "https" } else { "http" });
        if !has_tls && !address.ip().is_loopback() {
            tracing::warn!("the console receives passwords unencrypted: set tls, or give it a loopback address");
        }
        let (server, threads, history) = Default::default();
        let console = Arc::new(Console { access, server, threads, history });
        let (sampled, served) = (Arc::clone(&console), Arc::clone(&console));
        let sampler = std::thread::Builder::new().name("console-history".to_owned());
        sampler.spawn(move || sampled.history.record(|| sampled.server())).map_err(failed)?;
        http::accept_all(listener, "console", move |stream| served.serve(stream)).map_err(failed)?;
        Ok(console)
    }

    /// Switches to another server: a standalone one may become a cluster node.
    pub fn attach(&self, server: &Arc<Shared>, threads: &Arc<ServingThreads>) {
        *self.threads.lock() = Arc::downgrade(threads);
        *self.server.lock() = Arc::downgrade(server);
    }

    fn server(&self) -> Option<Arc<Shared>> {
        self.server.lock().upgrade().filter(|server| !server.services.is_stopping())
    }

    fn serve(&self, stream: TcpStream) -> io::Result<()> {
        let browser = stream.peer_addr()?;
        stream.set_nodelay(true)?;
        let mut stream = TimedStream::new(stream, REQUEST_TIMEOUT)?;
        let respond =
            |request: &Request<Incoming>| self.respond(request, browser).unwrap_or_else(HttpError::into_response);
        let is_tls = stream.peek()? == Some(TLS_HANDSHAKE);
        match self.access.get().tls {
            Some(tls) if is_tls => {
                let mut stream =
                    StreamOwned::new(ServerConnection::new(tls.config()).map_err(io::Error::other)?, stream);
                http::serve_request(&mut stream, &respond)?;
                stream.conn.send_close_notify();
                stream.flush()
            }
            Some(tls) if tls.is_required() => http::serve_request(&mut stream, &|_| {
                HttpError(StatusCode::FORBIDDEN, "This server requires TLS: use https://.".into()).into_response()
            }),
            _ => http::serve_request(&mut stream, &respond),
        }
    }

    fn respond<B>(&self, request: &Request<B>, browser: SocketAddr) -> Result<Response<String>, HttpError> {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            return Err(HttpError(StatusCode::METHOD_NOT_ALLOWED, "Only GET and HEAD are supported.".into()));
        }
        if !browser.ip().to_canonical().is_loopback() && self.access.get().protection().is_local_only() {
            let reason = "Protected mode admits only browsers on the server's host, because no password is set.";
            return Err(HttpError(StatusCode::FORBIDDEN, reason.into()));
        }
        let path = request.uri().path();
        if let Some((_, media_type, content)) = FILES.iter().find(|file| file.0 == path) {
            return Ok(response(StatusCode::OK, media_type, (*content).to_owned()));
        }
        let view = path.strip_prefix("/api/").and_then(views::find);
        let view = view.ok_or_else(|| HttpError(StatusCode::NOT_FOUND, "The console is at /.".into()))?;
        let header = |name| request.headers().get::<header::HeaderName>(name).and_then(|value| value.to_str().ok());
        let mut client = Client::connect(self, browser, header(header::AUTHORIZATION).unwrap_or_default())?;
        // Any site can point a name of its own at this address (DNS rebinding). It has no password.
        if client.user.needs_no_password() && !header(header::HOST).is_some_and(is_literal_host) {
            let reason = "A user without a password must open the console by its IP address or as localhost.";
            return Err(HttpError(StatusCode::UNAUTHORIZED, reason.into()));
        }
        let json = view(&mut client, Query(request.uri().query().unwrap_or_default()))?;
        Ok(response(StatusCode::OK, "application/json", json.to_string()))
    }
}

fn is_literal_host(host: &str) -> bool {
    let is_literal = |host: &str| host == "localhost" || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    host.parse::<Authority>().is_ok_and(|authority| is_literal(authority.host()))
}

fn response(status: StatusCode, media_type: &str, body: String) -> Response<String> {
    http::response_with(status)
        .header(header::CONTENT_TYPE, format!("{media_type}; charset=utf-8"))
        .header(header::CONTENT_LENGTH, body.len())
        .header(header::CONTENT_SECURITY_POLICY, CONTENT_POLICY)
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(header::CACHE_CONTROL, "no-store")
        .body(body)
        .expect("the headers are valid")
}

#[cfg(test)]
mod tests {
    use corering_cluster::access::Access;
    use corering_exec::config::Settings;

    use super::*;

    #[test]
    fn protected_mode_applies_to_browsers() {
        let admits = |browser: &str, settings: Settings| {
            let users = Arc::clone(&crate::server::users::load(&settings).unwrap().users());
            let access = Arc::new(LiveAccess::new(Access { settings: Arc::new(settings), users, tls: None }));
            let (server, threads, history) = Default::default();
            Console { access, server, threads, history }.respond(&Request::new(()), browser.parse().unwrap()).is_ok()
        };
        assert!(admits("[::ffff:127.0.0.1]:5", Settings::default()));
        assert!(!admits("192.0.2.1:5", Settings::default()));
        assert!(admits("192.0.2.1:5", Settings { requirepass: format!("#{}", "0".repeat(64)), ..Settings::default() }));
    }
}

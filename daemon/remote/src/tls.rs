//! TLS for connections to a server.

use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use corering_acl::redact::redacted_path;
use corering_connect::tls::{server_name, trusting};
use corering_tls::{certificates, certified_key};

use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

/// Errors name these files by their flags: `--cacert`, `--cert` and `--key`.
pub struct TlsOptions<'a> {
    /// The server's certificate or its CA. Without it, the system's CAs are trusted.
    pub cacert: Option<&'a Path>,
    /// The client's certificate and private key.
    pub identity: Option<(&'a Path, &'a Path)>,
    /// The protocol to offer by ALPN.
    pub alpn: Option<&'a str>,
}

fn config(options: &TlsOptions<'_>) -> Result<ClientConfig, String> {
    let trusted = options.cacert.map(|path| certificates("--cacert", path)).transpose()?;
    let builder = trusting(trusted).map_err(|error| format!("--cacert: {error}"))?;
    let Some((cert, key)) = options.identity else { return Ok(builder.with_no_client_auth()) };
    let private =
        PrivateKeyDer::from_pem_file(key).map_err(|error| format!("--key {}: {error}", redacted_path(key)))?;
    let identity = certified_key(certificates("--cert", cert)?, private, builder.crypto_provider());
    let identity = identity.map_err(|error| format!("--cert and --key: {error}"))?;
    Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))))
}

/// Completes the handshake with the server at `address`.
pub(crate) fn handshake(
    options: &TlsOptions<'_>,
    address: &str,
    mut stream: TcpStream,
) -> Result<StreamOwned<ClientConnection, TcpStream>, String> {
    let mut config = config(options)?;
    config.alpn_protocols.extend(options.alpn.map(|protocol| protocol.as_bytes().to_vec()));
    let name = server_name(address)?;
    let mut connection = ClientConnection::new(Arc::new(config), name).map_err(|error| error.to_string())?;
    while connection.is_handshaking() {
        connection.complete_io(&mut stream).map_err(|error| format!("TLS: {error}"))?;
    }
    Ok(StreamOwned::new(connection, stream))
}

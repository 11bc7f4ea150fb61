//! Connections to servers outside the cluster: the identity provider and webhook endpoints.

use hyper::Uri;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::env::{ByteStream, Net};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// How long to try one address of a server before the next.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Builds a TLS client that trusts the certificates in `ca_file`, which is the setting `key`, and
/// optionally those of the system. This blocks on the disk.
pub(crate) fn tls_connector(
    key: &str,
    ca_file: Option<&Path>,
    trusts_system: bool,
) -> Result<TlsConnector, String> {
    let mut roots = rustls::RootCertStore::empty();
    if trusts_system {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    if let Some(file) = ca_file {
        let certificates = CertificateDer::pem_file_iter(file).into_iter().flatten();
        if roots.add_parsable_certificates(certificates.map_while(Result::ok)).0 == 0 {
            let file = file.display();
            return Err(format!(
                "{key}: cannot read a certificate from {file}; specify a readable PEM file"
            ));
        }
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(config)))
}

pub(crate) fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

/// Returns the `host:port` that a URL connects to.
pub(crate) fn host_port(url: &Uri) -> String {
    let port = url.port_u16().unwrap_or(if is_https(url) { 443 } else { 80 });
    format!("{}:{port}", url.host().unwrap_or_default())
}

/// Connects to the first of the addresses that accepts. With `tls`, the server must have a
/// certificate for the host of `url`.
pub(crate) async fn connect(
    net: &dyn Net,
    addresses: &[SocketAddr],
    url: &Uri,
    tls: Option<&TlsConnector>,
) -> io::Result<Box<dyn ByteStream>> {
    let mut result = Err(io::Error::other("the host has no address"));
    for address in addresses {
        let attempt = timeout(CONNECT_TIMEOUT, net.connect(*address)).await;
        result = attempt.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        if result.is_ok() {
            break;
        }
    }
    let Some(tls) = tls else { return result };
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    Ok(Box::new(tls.connect(name, result?).await?))
}

//! The node's HTTP/1.1 client, for the identity provider, webhook endpoints and the readiness probe.
//!
//! The caller resolves the host, so that it can check the addresses, and sets the deadline.

use bytes::Bytes;
use futures_util::future::{Fuse, FutureExt as _};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::env::{ByteStream, Net};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// How long to try one address of a server before the next.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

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

async fn connect(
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

type Driver = http1::Connection<TokioIo<Box<dyn ByteStream>>, Full<Bytes>>;

/// A connection without a task of its own, so that dropping it always closes the socket.
pub(crate) struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    driver: Pin<Box<Fuse<Driver>>>,
}

impl Connection {
    /// Connects to the first of the addresses that accepts. With `tls`, the server must have a
    /// certificate for the host of `url`.
    ///
    /// `head_bytes_max` replaces hyper's limit on the head of a response, which is about 400 KiB.
    pub(crate) async fn open(
        net: &dyn Net,
        addresses: &[SocketAddr],
        url: &Uri,
        tls: Option<&TlsConnector>,
        head_bytes_max: Option<usize>,
    ) -> io::Result<Self> {
        let stream = TokioIo::new(connect(net, addresses, url, tls).await?);
        let mut builder = http1::Builder::new();
        if let Some(max) = head_bytes_max {
            builder.max_buf_size(max);
        }
        let (sender, driver) = builder.handshake(stream).await.map_err(io::Error::other)?;
        Ok(Self { sender, driver: Box::pin(driver.fuse()) })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Sends a request and waits for the head of the response.
    pub(crate) async fn send(
        &mut self,
        request: Request<Full<Bytes>>,
    ) -> hyper::Result<Response<Incoming>> {
        let sender = &mut self.sender;
        let exchange = async {
            sender.ready().await?;
            sender.send_request(request).await
        };
        drive(self.driver.as_mut(), exchange).await
    }

    /// Reads the body of a response. Fails if it is larger than `bytes_max`.
    pub(crate) async fn read_body(
        &mut self,
        body: Incoming,
        bytes_max: usize,
    ) -> Result<Bytes, BoxError> {
        let body = drive(self.driver.as_mut(), Limited::new(body, bytes_max).collect()).await?;
        Ok(body.to_bytes())
    }
}

/// Performs a connection's I/O until `future` completes. A driver that ends is dropped, which fails
/// whatever still waits for it.
async fn drive<T>(driver: Pin<&mut Fuse<Driver>>, future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    tokio::select! {
        biased;
        output = &mut future => output,
        _ = driver => future.await,
    }
}

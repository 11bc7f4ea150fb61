//! An HTTPS client that costs little: one HTTP/1.1 connection, one request at a time.

use super::CONNECT_TIME;
use super::answer::{ClientAnswer, Failure, NoConnection};
use super::endpoint::Endpoint;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderName, HeaderValue, RETRY_AFTER};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::limits;
use tertulia_base::seams::{Net, Spawn};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Bytes of an answer: a full receive, its receipts, and what JSON adds.
const ANSWER_BYTES_MAX: usize = 4 * limits::RECEIVE_BYTES_MAX;

/// Why there is no client.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The certificates to trust are not readable.
    #[error("the file with the certificates to trust holds none, or a broken one")]
    Ca,
    /// TLS cannot be set up with them.
    #[error("TLS: {0}")]
    Tls(#[from] rustls::Error),
}

/// A request, as JSON.
#[derive(Clone, Debug)]
pub struct Call<'a> {
    /// What to do.
    pub method: Method,
    /// The path, with its query.
    pub path: &'a str,
    /// The body; empty: none.
    pub body: Bytes,
    /// The `Idempotency-Key`, of a send, publish or receive.
    pub key: Option<&'a str>,
}

impl<'a> Call<'a> {
    /// A request without a key.
    #[must_use]
    pub fn new(method: Method, path: &'a str, body: Bytes) -> Self {
        Self { method, path, body, key: None }
    }
}

/// What all connections share.
pub struct Client {
    net: Arc<dyn Net>,
    spawn: Arc<dyn Spawn>,
    tls: TlsConnector,
    endpoints: Vec<Endpoint>,
}

impl Client {
    /// A client of these endpoints (at least one) that trusts the certificates in `ca_pem`.
    ///
    /// # Errors
    /// [`ClientError`] when nothing can be trusted that way.
    pub fn new(
        net: Arc<dyn Net>,
        spawn: Arc<dyn Spawn>,
        endpoints: Vec<Endpoint>,
        ca_pem: &[u8],
    ) -> Result<Self, ClientError> {
        let mut roots = rustls::RootCertStore::empty();
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(ca_pem).collect();
        // A system's bundle has old ones that nobody can check against.
        roots.add_parsable_certificates(certificates.map_err(|_| ClientError::Ca)?);
        if roots.is_empty() && !endpoints.iter().all(Endpoint::is_plain) {
            return Err(ClientError::Ca);
        }
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let tls = TlsConnector::from(Arc::new(config));
        Ok(Self { net, spawn, tls, endpoints })
    }

    /// A connection that is opened when it is needed, to the endpoint whose turn `turn` is.
    #[must_use]
    pub fn connection(self: &Arc<Self>, turn: usize) -> Connection {
        let endpoint = turn % self.endpoints.len();
        Connection { client: self.clone(), endpoint, open: None, authorization: None }
    }
}

/// One connection, opened anew (at the next endpoint) after it broke.
pub struct Connection {
    client: Arc<Client>,
    endpoint: usize,
    open: Option<http1::SendRequest<Full<Bytes>>>,
    authorization: Option<HeaderValue>,
}

/// Who asks.
#[derive(Clone)]
pub struct Authorization(HeaderValue);

impl Authorization {
    /// By the token of a session or the secret of an API key; `None` where it cannot be one.
    #[must_use]
    pub fn bearer(token: &str) -> Option<Self> {
        let mut value = HeaderValue::from_str(&format!("Bearer {token}")).ok()?;
        value.set_sensitive(true);
        Some(Self(value))
    }
}

impl Connection {
    /// Makes all requests from now on by this authorization.
    pub fn authorize(&mut self, authorization: &Authorization) {
        self.authorization = Some(authorization.0.clone());
    }

    /// Where the next request goes.
    #[must_use]
    pub fn endpoint(&self) -> &Endpoint {
        &self.client.endpoints[self.endpoint]
    }

    /// Turns to the next endpoint.
    pub fn turn(&mut self) {
        self.open = None;
        self.endpoint = (self.endpoint + 1) % self.client.endpoints.len();
    }

    /// Asks once. A connection that was closed while it was idle is opened anew.
    ///
    /// # Errors
    /// [`Failure`]; the next request goes to the next endpoint then.
    pub async fn call(&mut self, call: &Call<'_>, time: Duration) -> Result<ClientAnswer, Failure> {
        let answer = timeout(time, self.call_untimed(call)).await;
        let answer = answer.unwrap_or(Err(Failure::Timeout));
        if answer.is_err() {
            self.turn();
        }
        answer
    }

    async fn call_untimed(&mut self, call: &Call<'_>) -> Result<ClientAnswer, Failure> {
        let mut reused = self.open.is_some();
        let mut request = self.request(call)?;
        loop {
            let mut open = match self.open.take() {
                Some(open) => open,
                None => self.connect_in_time().await.map_err(Failure::Connect)?,
            };
            let sent = match open.ready().await {
                Ok(()) => open.try_send_request(request).await,
                Err(_) if reused => {
                    reused = false;
                    continue;
                }
                Err(_) => return Err(Failure::Connect(NoConnection::NoBroker)),
            };
            match sent {
                Ok(answer) => {
                    let answer = read(answer).await?;
                    self.open = Some(open);
                    return Ok(answer);
                }
                // Not a byte of it was written.
                Err(mut error) => match error.take_message() {
                    Some(unsent) if reused => {
                        reused = false;
                        request = unsent;
                    }
                    Some(_) => return Err(Failure::Connect(NoConnection::NoBroker)),
                    None => return Err(Failure::Broken),
                },
            }
        }
    }

    fn request(&self, call: &Call<'_>) -> Result<Request<Full<Bytes>>, Failure> {
        let authority = self.endpoint().authority.clone();
        let mut request =
            Request::builder().method(call.method.clone()).uri(call.path).header(HOST, authority);
        if !call.body.is_empty() {
            request = request.header(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        if let Some(key) = call.key {
            request = request.header(IDEMPOTENCY_KEY, key);
        }
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization.clone());
        }
        // Paths are made of validated names and receipts; what fits no URL is asked nowhere.
        let unfit = |_| Failure::Connect(NoConnection::System(io::ErrorKind::InvalidInput));
        request.body(Full::new(call.body.clone())).map_err(unfit)
    }

    async fn connect_in_time(&self) -> Result<http1::SendRequest<Full<Bytes>>, NoConnection> {
        timeout(CONNECT_TIME, self.connect()).await.unwrap_or(Err(NoConnection::Silence))
    }

    async fn connect(&self) -> Result<http1::SendRequest<Full<Bytes>>, NoConnection> {
        let endpoint = self.endpoint();
        let addresses = tokio::net::lookup_host((endpoint.host.as_str(), endpoint.port)).await;
        let mut stream = Err(NoConnection::Host);
        // A password must not leave this machine in the clear, whatever `localhost` is said to be.
        let is_safe = |address: &SocketAddr| !endpoint.is_plain() || address.ip().is_loopback();
        for address in addresses.map_err(|_| NoConnection::Host)?.filter(is_safe) {
            stream = self.client.net.connect(address).await.map_err(NoConnection::from);
            if stream.is_ok() {
                break;
            }
        }
        let mut stream = stream?;
        if let Some(name) = endpoint.name.clone() {
            stream = Box::new(self.client.tls.connect(name, stream).await?);
        }
        let shaken = http1::handshake(TokioIo::new(stream)).await;
        let (open, connection) = shaken.map_err(|_| NoConnection::NoBroker)?;
        self.client.spawn.task(Box::pin(async move {
            // What goes wrong here is what the request is answered with.
            let _ = connection.await;
        }));
        Ok(open)
    }
}

async fn read(answer: hyper::Response<hyper::body::Incoming>) -> Result<ClientAnswer, Failure> {
    let status = answer.status().as_u16();
    let retry_after = answer.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
    let retry_after_seconds = retry_after.and_then(|text| text.parse().ok());
    let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await;
    let body = body.map_err(|_| Failure::Broken)?.to_bytes();
    Ok(ClientAnswer { status, retry_after_seconds, body })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn no_token_is_printed() {
        let token = Authorization::bearer("tts_secret").unwrap();
        assert!(!format!("{:?}", token.0).contains("secret"));
        assert!(Authorization::bearer("two\nlines").is_none());
    }
}

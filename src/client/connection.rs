//! A lightweight HTTPS client that sends one request at a time on an HTTP/1.1 connection.

use super::CONNECT_TIMEOUT;
use super::endpoint::Endpoint;
use super::response::{ConnectError, Response, TransportError};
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
use tertulia_base::env::{Net, Spawn};
use tertulia_base::limits;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// The maximum response size: a full receive, plus receipts and JSON overhead.
const RESPONSE_BYTES_MAX: usize = 4 * limits::RECEIVE_BYTES_MAX;

/// An error in creating a client.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The CA certificates could not be parsed.
    #[error("the CA file is malformed or contains no certificates")]
    InvalidCa,
    /// The TLS configuration is invalid.
    #[error("failed to set up TLS: {0}")]
    Tls(#[from] rustls::Error),
}

/// A request with a JSON body.
#[derive(Clone, Debug)]
pub struct Call<'a> {
    /// The HTTP method.
    pub method: Method,
    /// The path, including the query string.
    pub path: &'a str,
    /// Empty for a request without a body.
    pub body: Bytes,
    /// The `Idempotency-Key` header of a send, publish or receive.
    pub idempotency_key: Option<&'a str>,
}

impl<'a> Call<'a> {
    /// Creates a request without an idempotency key.
    pub fn new(method: Method, path: &'a str, body: Bytes) -> Self {
        Self { method, path, body, idempotency_key: None }
    }
}

/// The configuration shared by all connections.
pub struct Client {
    net: Arc<dyn Net>,
    spawn: Arc<dyn Spawn>,
    tls: TlsConnector,
    endpoints: Vec<Endpoint>,
}

impl Client {
    /// Creates a client that trusts the certificates in `ca_pem`. `endpoints` must not be empty.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if `ca_pem` has no usable certificate or TLS cannot be configured.
    pub fn new(
        net: Arc<dyn Net>,
        spawn: Arc<dyn Spawn>,
        endpoints: Vec<Endpoint>,
        ca_pem: &[u8],
    ) -> Result<Self, ClientError> {
        let mut roots = rustls::RootCertStore::empty();
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(ca_pem).collect();
        // System bundles contain old certificates that cannot be parsed, so skip those.
        roots.add_parsable_certificates(certificates.map_err(|_| ClientError::InvalidCa)?);
        if roots.is_empty() && !endpoints.iter().all(Endpoint::is_plain_http) {
            return Err(ClientError::InvalidCa);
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

    /// Returns a lazily opened connection to the endpoint at `index`, modulo the number of
    /// endpoints.
    pub fn connection(self: &Arc<Self>, index: usize) -> Connection {
        let endpoint = index % self.endpoints.len();
        Connection { client: self.clone(), endpoint, sender: None, authorization: None }
    }
}

/// A connection that reconnects to the next endpoint after a failure.
pub struct Connection {
    client: Arc<Client>,
    endpoint: usize,
    sender: Option<http1::SendRequest<Full<Bytes>>>,
    authorization: Option<HeaderValue>,
}

/// The value of an `Authorization` header.
#[derive(Clone)]
pub struct Authorization(HeaderValue);

impl Authorization {
    /// Builds the header from a session token or an API key secret. Returns `None` if the token has
    /// invalid characters.
    pub fn bearer(token: &str) -> Option<Self> {
        let mut value = HeaderValue::from_str(&format!("Bearer {token}")).ok()?;
        value.set_sensitive(true);
        Some(Self(value))
    }
}

impl Connection {
    /// Sets the authorization for all later requests.
    pub fn authorize(&mut self, authorization: &Authorization) {
        self.authorization = Some(authorization.0.clone());
    }

    /// Returns another lazily opened connection with the same endpoint and authorization.
    pub fn fork(&self) -> Self {
        Self { authorization: self.authorization.clone(), ..self.client.connection(self.endpoint) }
    }

    /// Returns the endpoint for the next request.
    pub fn endpoint(&self) -> &Endpoint {
        &self.client.endpoints[self.endpoint]
    }

    /// Closes the connection and switches to the next endpoint.
    pub fn switch_to_next_endpoint(&mut self) {
        self.sender = None;
        self.endpoint = (self.endpoint + 1) % self.client.endpoints.len();
    }

    /// Sends a request once. A connection that was closed while idle is reopened first.
    ///
    /// # Errors
    /// Returns a [`TransportError`] if no response arrives. The next request then goes to the next
    /// endpoint.
    #[inline]
    pub async fn call(
        &mut self,
        call: &Call<'_>,
        request_timeout: Duration,
    ) -> Result<Response, TransportError> {
        let result = timeout(request_timeout, self.call_without_timeout(call)).await;
        let result = result.unwrap_or(Err(TransportError::Timeout));
        if result.is_err() {
            self.switch_to_next_endpoint();
        }
        result
    }

    async fn call_without_timeout(&mut self, call: &Call<'_>) -> Result<Response, TransportError> {
        let mut is_reused = self.sender.is_some();
        let mut request = self.build_request(call)?;
        loop {
            let mut sender = match self.sender.take() {
                Some(sender) => sender,
                None => self.connect_with_timeout().await.map_err(TransportError::Connect)?,
            };
            let sent = match sender.ready().await {
                Ok(()) => sender.try_send_request(request).await,
                Err(_) if is_reused => {
                    is_reused = false;
                    continue;
                }
                Err(_) => return Err(TransportError::Connect(ConnectError::Protocol)),
            };
            match sent {
                Ok(response) => {
                    let response = read_response(response).await?;
                    self.sender = Some(sender);
                    return Ok(response);
                }
                // If hyper returns the request, none of it was written.
                Err(mut error) => match error.take_message() {
                    Some(unsent) if is_reused => {
                        is_reused = false;
                        request = unsent;
                    }
                    Some(_) => return Err(TransportError::Connect(ConnectError::Protocol)),
                    None => return Err(TransportError::Disconnected),
                },
            }
        }
    }

    fn build_request(&self, call: &Call<'_>) -> Result<Request<Full<Bytes>>, TransportError> {
        let authority = self.endpoint().authority.clone();
        let mut request =
            Request::builder().method(call.method.clone()).uri(call.path).header(HOST, authority);
        if !call.body.is_empty() {
            request = request.header(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        if let Some(key) = call.idempotency_key {
            request = request.header(IDEMPOTENCY_KEY, key);
        }
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization.clone());
        }
        // Building the request should not fail, because paths consist of validated names and
        // receipts. If it does, report a connect error, which tells the caller that nothing was
        // sent.
        let invalid = |_| TransportError::Connect(ConnectError::Io(io::ErrorKind::InvalidInput));
        request.body(Full::new(call.body.clone())).map_err(invalid)
    }

    async fn connect_with_timeout(&self) -> Result<http1::SendRequest<Full<Bytes>>, ConnectError> {
        timeout(CONNECT_TIMEOUT, self.connect()).await.unwrap_or(Err(ConnectError::Timeout))
    }

    async fn connect(&self) -> Result<http1::SendRequest<Full<Bytes>>, ConnectError> {
        let endpoint = self.endpoint();
        let addresses = tokio::net::lookup_host((endpoint.host.as_str(), endpoint.port)).await;
        let mut stream = Err(ConnectError::UnknownHost);
        // Never send a password to another machine in plaintext, even if `localhost` resolves to
        // one.
        let is_safe =
            |address: &SocketAddr| !endpoint.is_plain_http() || address.ip().is_loopback();
        for address in addresses.map_err(|_| ConnectError::UnknownHost)?.filter(is_safe) {
            stream = self.client.net.connect(address).await.map_err(ConnectError::from);
            if stream.is_ok() {
                break;
            }
        }
        let mut stream = stream?;
        if let Some(name) = endpoint.tls_name.clone() {
            stream = Box::new(self.client.tls.connect(name, stream).await?);
        }
        let handshake = http1::handshake(TokioIo::new(stream)).await;
        let (sender, connection) = handshake.map_err(|_| ConnectError::Protocol)?;
        self.client.spawn.task(Box::pin(async move {
            // Connection errors surface as errors of the pending request.
            let _ = connection.await;
        }));
        Ok(sender)
    }
}

async fn read_response(
    response: hyper::Response<hyper::body::Incoming>,
) -> Result<Response, TransportError> {
    let status = response.status().as_u16();
    let retry_after = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
    let retry_after_seconds = retry_after.and_then(|text| text.parse().ok());
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
    let body = body.map_err(|_| TransportError::Disconnected)?.to_bytes();
    Ok(Response { status, retry_after_seconds, body })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn token_is_hidden_from_debug_output() {
        let token = Authorization::bearer("tts_secret").unwrap();
        assert!(!format!("{:?}", token.0).contains("secret"));
        assert!(Authorization::bearer("two\nlines").is_none());
    }
}

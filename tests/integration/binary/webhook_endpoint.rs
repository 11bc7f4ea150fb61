//! An HTTPS endpoint that echoes the challenge of a new webhook, and acknowledges every message.

use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use rustls::pki_types::PrivateKeyDer;
use serde_json::Value;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// Serves until the runtime of the test shuts down.
pub struct WebhookEndpoint {
    /// The address and port.
    pub host: String,
    certificate: tempfile::NamedTempFile,
}

impl WebhookEndpoint {
    pub async fn start() -> Self {
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let certificate = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&certificate, identity.cert.pem()).unwrap();
        let key = PrivateKeyDer::try_from(identity.signing_key.serialize_der()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key);
        let tls = TlsAcceptor::from(Arc::new(config.unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let handshake = tls.accept(stream);
                tokio::spawn(async move {
                    let Ok(stream) = handshake.await else { return };
                    let stream = TokioIo::new(stream);
                    let service = service_fn(respond);
                    let _ = http1::Builder::new().serve_connection(stream, service).await;
                });
            }
        });
        Self { host, certificate }
    }

    /// Returns the environment variables that let a node call this endpoint.
    pub fn settings(&self) -> [(&str, &str); 3] {
        [
            ("TERTULIA_WEBHOOKS__ENABLED", "true"),
            ("TERTULIA_WEBHOOKS__ALLOW", "127.0.0.1"),
            ("TERTULIA_WEBHOOKS__CA_FILE", self.certificate.path().to_str().unwrap()),
        ]
    }
}

async fn respond(request: Request<Incoming>) -> hyper::Result<Response<Full<Bytes>>> {
    let body = request.into_body().collect().await?.to_bytes();
    let body: Value = serde_json::from_slice(&body).unwrap();
    Ok(Response::new(body["challenge"].as_str().unwrap_or_default().to_owned().into()))
}

//! A readiness probe for the node on this machine.

use crate::outbound::{BoxError, Connection};
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::HOST;
use hyper::{Request, StatusCode, Uri};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::{DigitallySignedStruct, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use serde_json::Value;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::env::SystemNet;
use tokio_rustls::TlsConnector;

/// Shorter than the timeout of the image's health check, so that its log shows the reason.
const TIMEOUT: Duration = Duration::from_secs(4);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Requests `/readyz` from the node that listens on `listen`.
///
/// # Errors
/// Returns the reason if the node is not ready or does not respond.
#[boxed]
pub async fn check_ready(listen: SocketAddr) -> Result<(), String> {
    let mut addr = listen;
    match listen.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => addr.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => addr.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }

    let (status, body) = tokio::time::timeout(TIMEOUT, get_readiness(addr))
        .await
        .map_err(|_| format!("no response from {addr} within {} s", TIMEOUT.as_secs()))?
        .map_err(|error| format!("no response from {addr}: {error}"))?;

    if status == StatusCode::OK {
        return Ok(());
    }
    let problem: Value = serde_json::from_slice(&body).unwrap_or_default();
    Err(format!("not ready: {}", problem["detail"].as_str().unwrap_or(status.as_str())))
}

async fn get_readiness(addr: SocketAddr) -> Result<(StatusCode, Bytes), BoxError> {
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate))
        .with_no_client_auth();
    let tls = TlsConnector::from(Arc::new(config));

    let url = Uri::from_static("https://localhost");
    let mut connection = Connection::open(&SystemNet, &[addr], &url, Some(&tls), None).await?;
    let request = Request::get("/readyz").header(HOST, "localhost").body(Full::default())?;
    let (head, body) = connection.send(request).await?.into_parts();
    Ok((head.status, connection.read_body(body, RESPONSE_BYTES_MAX).await?))
}

/// Skips verification, as Kubernetes probes do. An operator's certificate can have any name and
/// issuer, and the probe sends no credentials.
#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider().signature_verification_algorithms.supported_schemes()
    }
}

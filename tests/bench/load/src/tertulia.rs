//! What Tertulia's HTTP and WebSocket clients have in common: TLS, the token and JSON bodies.

use crate::ledger::{Batch, Ledger};
use crate::options::Options;
use anyhow::{Context as _, Result, ensure};
use hyper::header::HeaderValue;
use serde::Deserialize;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

pub type TlsStream = tokio_rustls::client::TlsStream<TcpStream>;

#[derive(Deserialize)]
pub struct Message<'a> {
    pub body: &'a str,
    pub receipt: &'a str,
}

/// The response to a send or to a list of acknowledgments.
#[derive(Deserialize)]
pub struct Outcome {
    #[serde(default)]
    failed_count: usize,
}

impl Outcome {
    pub fn check(&self) -> Result<()> {
        ensure!(self.failed_count == 0, "some items failed");
        Ok(())
    }
}

pub async fn connect(options: &Options, address: &str, alpn: &str) -> Result<TlsStream> {
    let mut roots = RootCertStore::empty();
    for certificate in
        CertificateDer::pem_file_iter(options.ca.as_ref().context("--ca is missing")?)?
    {
        roots.add(certificate?)?;
    }
    #[allow(deprecated, reason = "ring builds quickly, and handshakes are not measured")]
    let provider = Arc::new(tokio_rustls::rustls::crypto::ring::default_provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![alpn.into()];
    let (host, _) = address.rsplit_once(':').context("an endpoint has no port")?;
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let name = ServerName::try_from(host.to_owned())?;
    Ok(TlsConnector::from(Arc::new(config)).connect(name, stream).await?)
}

pub fn authorization() -> Result<HeaderValue> {
    let token = std::env::var("TERTULIA_BENCH_TOKEN").context("TERTULIA_BENCH_TOKEN")?;
    Ok(format!("Bearer {token}").try_into()?)
}

/// Returns a JSON object with the batch's `messages`. `fields` is empty or ends with a comma.
pub fn encode_send(options: &Options, ledger: &Ledger, batch: &Batch, fields: &str) -> Vec<u8> {
    let mut json = Vec::with_capacity(fields.len() + batch.numbers.len() * (options.size + 32));
    json.push(b'{');
    json.extend_from_slice(fields.as_bytes());
    json.extend_from_slice(br#""messages":["#);
    for number in batch.numbers.clone() {
        json.extend_from_slice(br#"{"body":""#);
        ledger.write_body(batch, number, &mut json);
        json.extend_from_slice(br#""},"#);
    }
    json.pop();
    json.extend_from_slice(b"]}");
    json
}

//! The certificate that a listener serves, which can be replaced at runtime.

use super::TlsError;
use parking_lot::RwLock;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::sync::Arc;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// A certificate chain with its matching private key.
pub struct Certificate {
    certified: Arc<CertifiedKey>,
    not_after_ms: u64,
}

impl Certificate {
    /// Parses a PEM chain and a PEM key.
    ///
    /// # Errors
    /// Returns a [`TlsError`] if either is not valid PEM or the key does not match the certificate.
    pub fn parse(chain_pem: &[u8], key_pem: &[u8]) -> Result<Self, TlsError> {
        let chain = CertificateDer::pem_slice_iter(chain_pem)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|_| TlsError::CertificateUnreadable)?;
        let leaf = chain.first().ok_or(TlsError::CertificateUnreadable)?;
        let not_after_ms = X509Certificate::from_der(leaf)
            .map(|(_, leaf)| u64::try_from(leaf.validity().not_after.timestamp()).unwrap_or(0))
            .map_err(|_| TlsError::CertificateUnreadable)?
            .saturating_mul(1_000);
        let key = PrivateKeyDer::from_pem_slice(key_pem).map_err(|_| TlsError::KeyUnreadable)?;
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let certified = Arc::new(CertifiedKey::from_der(chain, key, &provider)?);
        Ok(Self { certified, not_after_ms })
    }

    /// Returns the expiry time, in ms since the Unix epoch.
    pub fn not_after_ms(&self) -> u64 {
        self.not_after_ms
    }
}

/// The certificate that a listener presents in handshakes. Replacing it does not affect established
/// connections.
pub struct ServingCert(RwLock<Arc<CertifiedKey>>);

impl ServingCert {
    /// Creates a resolver that serves `certificate`.
    pub fn new(certificate: &Certificate) -> Arc<Self> {
        Arc::new(Self(RwLock::new(certificate.certified.clone())))
    }

    /// Serves `certificate` in all future handshakes.
    pub fn replace(&self, certificate: &Certificate) {
        *self.0.write() = certificate.certified.clone();
    }
}

impl ResolvesServerCert for ServingCert {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.read().clone())
    }
}

/// Omits the key.
impl std::fmt::Debug for ServingCert {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ServingCert")
    }
}

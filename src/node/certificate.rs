//! The certificate that clients see, and the worker that keeps it fresh: it shows what the
//! operator's files hold when they change, and issues another before the one it issued is old.

use super::deps::NodeDeps;
use crate::config::{CertificateFiles, Settings};
use sha2::{Digest as _, Sha256};
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::env::{Clock, Rng, Spawn, blocking};
use tertulia_base::tasks::Task;
use tertulia_security::{Certificate, ClientCa, Keys, ServingCert, TlsError, server_config};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::sync::{mpsc, oneshot};
use zeroize::Zeroizing;

/// How often the certificate is checked, give or take a tenth.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Bytes of a file with a chain or a key: enough for any, and little to read.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Why there is no certificate, or no other one.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// A file of the operator's cannot be read.
    #[error("cannot read {}: {error}; check http.certificate_file and http.key_file", .path.display())]
    Unreadable {
        /// Which.
        path: PathBuf,
        /// What the operating system says.
        error: io::Error,
    },
    /// The operator's files hold nothing that can serve.
    #[error(
        "{} and {}: {error}; provide a PEM certificate chain (server certificate first) and the \
         matching PEM private key",
        .files.certificate_file.display(), .files.key_file.display()
    )]
    Invalid {
        /// The files.
        files: CertificateFiles,
        /// What is wrong.
        error: TlsError,
    },
    /// None can be issued, or TLS cannot be served at all.
    #[error("TLS setup failed: {0}")]
    Tls(#[from] TlsError),
}

/// Where certificates come from.
enum CertificateSource {
    /// The operator's files; `loaded_digest` names what they held when it was shown.
    Files { files: CertificateFiles, loaded_digest: [u8; 32] },
    /// The cluster's authority. It issues anew from `renew_at_ms` on, and when the clock was set back
    /// so far that the certificate shown begins in its future.
    ClusterCa { ca: Box<ClientCa>, hosts: Vec<String>, issued_ms: u64, renew_at_ms: u64 },
}

/// How far a machine's clock may be set back before a certificate is issued anew, in ms: less than
/// it is backdated.
const CLOCK_SETBACK_MS_MAX: u64 = 30 * 60_000;

/// Worker: keeps the certificate fresh.
pub(super) struct CertReloader {
    serving_cert: Arc<ServingCert>,
    config: Arc<rustls::ServerConfig>,
    source: CertificateSource,
    clock: Arc<dyn Clock>,
    rng: Arc<dyn Rng>,
    spawn: Arc<dyn Spawn>,
    /// Why the last look changed nothing though it should have.
    last_error: Option<String>,
}

impl CertReloader {
    /// Takes the operator's certificate if the settings name one, else issues one for `hosts`.
    ///
    /// # Errors
    /// [`CertificateError`].
    pub(super) async fn new(
        deps: &NodeDeps,
        settings: &Settings,
        keys: &Keys,
        hosts: Vec<String>,
    ) -> Result<Self, CertificateError> {
        let (clock, rng, spawn) = (deps.clock.clone(), deps.rng.clone(), deps.spawn.clone());
        let (source, certificate) = if let Some(files) = &settings.http.certificate {
            let pem = read_pem_files(&*spawn, files).await?;
            (
                CertificateSource::Files { files: files.clone(), loaded_digest: pem.digest() },
                pem.parse(files)?,
            )
        } else {
            let ca = Box::new(ClientCa::derive(
                keys,
                &settings.cluster.name,
                &settings.http.ca_permitted_names,
            ));
            let now_ms = clock.wall_ms();
            let (certificate, renew_at_ms) = issue(&ca, &hosts, now_ms, &*rng)?;
            (
                CertificateSource::ClusterCa { ca, hosts, issued_ms: now_ms, renew_at_ms },
                certificate,
            )
        };
        let serving_cert = ServingCert::new(&certificate);
        let config = Arc::new(server_config(serving_cert.clone())?);
        let reloader = Self { serving_cert, config, source, clock, rng, spawn, last_error: None };
        reloader.report_expiry(&certificate);
        Ok(reloader)
    }

    /// For listeners: it shows whatever certificate is the current one.
    pub(super) fn config(&self) -> Arc<rustls::ServerConfig> {
        self.config.clone()
    }

    /// Checks the certificate at intervals, for ever, and at once on request. The requester is notified
    /// when that is done.
    pub(super) async fn run(
        mut self,
        mut requests: mpsc::Receiver<oneshot::Sender<()>>,
        task: Task,
    ) {
        loop {
            let tenth = CHECK_INTERVAL / 10;
            let jitter = Duration::from_millis((*self.rng).u64() % (2 * tenth).as_millis() as u64);
            let request =
                tokio::time::timeout(CHECK_INTERVAL - tenth + jitter, requests.recv()).await;
            task.start_run();
            self.reload().await;
            task.finish_run(0, self.last_error.clone());
            match request {
                Ok(Some(reply)) => drop(reply.send(())),
                // All senders are gone, and so is the node.
                Ok(None) => return,
                Err(_) => {}
            }
        }
    }

    /// Checks the certificate once. Whatever is wrong, the one shown so far stays.
    async fn reload(&mut self) {
        match self.load_next().await {
            Ok(Some(next)) => {
                self.serving_cert.replace(&next);
                self.report_expiry(&next);
                self.last_error = None;
                count_reload("replaced");
            }
            Ok(None) => self.last_error = None,
            Err(error) => {
                let message = error.to_string();
                // Logged once, not at every check.
                if self.last_error.as_ref() != Some(&message) {
                    tracing::warn!(
                        error = message,
                        "failed to reload certificate; keeping the current one"
                    );
                    count_reload("rejected");
                }
                self.last_error = Some(message);
            }
        }
    }

    /// Another certificate, if it is time for one.
    async fn load_next(&mut self) -> Result<Option<Certificate>, CertificateError> {
        match &mut self.source {
            CertificateSource::Files { files, loaded_digest } => {
                let pem = read_pem_files(&*self.spawn, files).await?;
                let digest = pem.digest();
                if digest == *loaded_digest {
                    return Ok(None);
                }
                let next = pem.parse(files)?;
                *loaded_digest = digest;
                Ok(Some(next))
            }
            CertificateSource::ClusterCa { ca, hosts, issued_ms, renew_at_ms } => {
                let now_ms = self.clock.wall_ms();
                let is_clock_set_back = now_ms.saturating_add(CLOCK_SETBACK_MS_MAX) < *issued_ms;
                if now_ms < *renew_at_ms && !is_clock_set_back {
                    return Ok(None);
                }
                let (next, next_renewal_ms) = issue(ca, hosts, now_ms, &*self.rng)?;
                (*issued_ms, *renew_at_ms) = (now_ms, next_renewal_ms);
                Ok(Some(next))
            }
        }
    }

    /// Reports to operators when the certificate expires.
    fn report_expiry(&self, certificate: &Certificate) {
        let not_after_ms = certificate.not_after_ms();
        metrics::gauge!("tertulia_certificate_expiry_timestamp_seconds")
            .set((not_after_ms / 1_000) as f64);
        let expires = format_timestamp(not_after_ms);
        if not_after_ms <= self.clock.wall_ms() {
            tracing::warn!(expires, "loaded an expired certificate; replace it");
        } else {
            tracing::info!(expires, "loaded certificate");
        }
    }
}

fn count_reload(outcome: &'static str) {
    metrics::counter!("tertulia_certificate_reloads_total", "outcome" => outcome).increment(1);
}

fn format_timestamp(at_ms: u64) -> String {
    let time = i64::try_from(at_ms / 1_000).ok();
    let time = time.and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok());
    time.and_then(|time| time.format(&Rfc3339).ok()).unwrap_or_else(|| format!("{at_ms} ms"))
}

/// A certificate, and when to issue the next one: at half of its life.
fn issue(
    ca: &ClientCa,
    hosts: &[String],
    now_ms: u64,
    rng: &dyn Rng,
) -> Result<(Certificate, u64), CertificateError> {
    let issued = ca.issue(hosts, now_ms, rng)?;
    let half_ms = issued.not_after_ms.saturating_sub(now_ms) / 2;
    let certificate = Certificate::parse(issued.chain_pem.as_bytes(), issued.key_pem.as_bytes())?;
    Ok((certificate, now_ms + half_ms))
}

/// What the operator's files hold.
struct PemFiles {
    chain: Zeroizing<Vec<u8>>,
    key: Zeroizing<Vec<u8>>,
}

impl PemFiles {
    /// Names the content: files are judged by it, not by their dates.
    fn digest(&self) -> [u8; 32] {
        let chain_bytes = (self.chain.len() as u64).to_be_bytes();
        let hash = Sha256::new().chain_update(chain_bytes);
        hash.chain_update(&*self.chain).chain_update(&*self.key).finalize().into()
    }

    fn parse(&self, files: &CertificateFiles) -> Result<Certificate, CertificateError> {
        let invalid = |error| CertificateError::Invalid { files: files.clone(), error };
        Certificate::parse(&self.chain, &self.key).map_err(invalid)
    }
}

async fn read_pem_files(
    spawn: &dyn Spawn,
    files: &CertificateFiles,
) -> Result<PemFiles, CertificateError> {
    let files = files.clone();
    blocking(spawn, move || {
        Ok(PemFiles {
            chain: read_file(&files.certificate_file)?,
            key: read_file(&files.key_file)?,
        })
    })
    .await
}

fn read_file(path: &Path) -> Result<Zeroizing<Vec<u8>>, CertificateError> {
    let mut bytes = Zeroizing::new(Vec::new());
    let result = File::open(path).and_then(|file| {
        // Reserved at once: growing would leave copies of a key behind.
        let len = file.metadata()?.len();
        if len > FILE_BYTES_MAX {
            return Err(io::Error::other(format!(
                "file has {len} bytes, exceeding the limit of {FILE_BYTES_MAX}"
            )));
        }
        bytes.reserve_exact(usize::try_from(len).unwrap_or(0) + 1);
        file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)
    });
    match result {
        Ok(_) => Ok(bytes),
        Err(error) => Err(CertificateError::Unreadable { path: path.to_owned(), error }),
    }
}

#[cfg(test)]
#[path = "certificate_tests.rs"]
mod tests;

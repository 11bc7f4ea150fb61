//! Fetches the provider's key set.

use crate::config::{KeySource, OidcSettings, parse_provider_url};
use crate::outbound::{self, BoxError, Connection, is_https};
use http_body_util::Full;
use hyper::header::{ACCEPT, HOST, USER_AGENT};
use hyper::{Request, StatusCode, Uri};
use serde_json::Value;
use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;
use tertulia_base::env::{Net, Spawn, blocking};
use tertulia_base::limits::{OIDC_DOCUMENT_BYTES_MAX, OIDC_FETCH_TIMEOUT};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Fetches the key set from the configured source. Redirects are not followed.
pub(super) struct Fetcher {
    net: Arc<dyn Net>,
    spawn: Arc<dyn Spawn>,
    tls: TlsConnector,
}

impl Fetcher {
    /// Loads the CA certificates, which blocks on the disk.
    pub(super) fn new(
        settings: &OidcSettings,
        net: Arc<dyn Net>,
        spawn: Arc<dyn Spawn>,
    ) -> Result<Self, String> {
        let ca_file = settings.ca_file.as_deref();
        let is_remote = !matches!(settings.key_source(), KeySource::File(_));
        Ok(Self {
            net,
            spawn,
            tls: outbound::tls_connector("auth.oidc.ca_file", ca_file, is_remote)?,
        })
    }

    /// Returns the key set as JSON, or a description of the failure.
    pub(super) async fn fetch(&self, settings: &OidcSettings) -> Result<Value, String> {
        let result = timeout(OIDC_FETCH_TIMEOUT, self.fetch_from_source(settings)).await;
        result.map_err(|_| format!("no response within {} s", OIDC_FETCH_TIMEOUT.as_secs()))?
    }

    async fn fetch_from_source(&self, settings: &OidcSettings) -> Result<Value, String> {
        let url = match &settings.key_source() {
            KeySource::File(path) => {
                let path = path.clone();
                return blocking(&*self.spawn, move || read_json(&path)).await;
            }
            KeySource::Url(url) => url.clone(),
            KeySource::Discovery(url) => self.discover(url, &settings.issuer).await?,
        };
        self.get(&url).await.map_err(|error| format!("{url}: {error}"))
    }

    /// Returns the URL of the key set from the discovery document at `url`.
    async fn discover(&self, url: &Uri, issuer: &str) -> Result<Uri, String> {
        let document = self.get(url).await.map_err(|error| format!("{url}: {error}"))?;
        if document["issuer"].as_str() != Some(issuer) {
            return Err(format!("{url}: `issuer` differs from auth.oidc.issuer"));
        }

        // A remote provider must not direct requests at plain HTTP services on this host.
        document["jwks_uri"]
            .as_str()
            .and_then(parse_provider_url)
            .filter(|jwks_url| is_https(jwks_url) || !is_https(url))
            .ok_or_else(|| format!("{url}: `jwks_uri` is not an HTTPS URL"))
    }

    async fn get(&self, url: &Uri) -> Result<Value, BoxError> {
        let addresses = self.net.resolve(&outbound::host_port(url)).await?;
        let tls = is_https(url).then_some(&self.tls);
        let mut connection = Connection::open(&*self.net, &addresses, url, tls, None).await?;

        let request = Request::get(url.path_and_query().map_or("/", |it| it.as_str()))
            .header(HOST, url.authority().map_or("", |it| it.as_str()))
            .header(ACCEPT, "application/json")
            .header(USER_AGENT, "tertulia")
            .body(Full::default())?;
        let (head, body) = connection.send(request).await?.into_parts();

        if head.status != StatusCode::OK {
            return Err(format!("unexpected status {}", head.status).into());
        }
        Ok(serde_json::from_slice(&connection.read_body(body, OIDC_DOCUMENT_BYTES_MAX).await?)?)
    }
}

/// Reads a JSON file of limited size.
pub(super) fn read_json(path: &Path) -> Result<Value, String> {
    let read = || -> Result<Value, BoxError> {
        let file = std::fs::File::open(path)?.take(2 * OIDC_DOCUMENT_BYTES_MAX as u64);
        Ok(serde_json::from_reader(std::io::BufReader::new(file))?)
    };
    read().map_err(|error| format!("{}: {error}", path.display()))
}

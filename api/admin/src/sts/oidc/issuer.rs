//! Settings for connections to identity providers, which OpenID Connect calls issuers. The settings
//! determine which addresses are allowed, which CA is trusted, and which bearer token is sent.

use hyper::Uri;
use hyper::header::HeaderValue;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tenfour_outbound::http_client::{HttpClient, HttpClientOptions, port_or_default};
use tenfour_outbound::tls_client::{self, TlsClientError};
use tokio::task::{JoinError, spawn_blocking};

/// Why an identity provider's connection settings cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IssuerError {
    /// `url` or `jwks_url` is not an HTTP or HTTPS URL.
    #[error(
        "invalid URL {0:?} for an identity provider: expected a form such as https://id.example"
    )]
    InvalidUrl(String),
    /// `ca_file` is set, but would have no effect because no URL uses HTTPS.
    #[error("an identity provider's `ca_file` option can be used only with an https:// URL")]
    CaWithoutHttps,
    /// The CA file is unusable.
    #[error(transparent)]
    Tls(#[from] TlsClientError),
    /// The token file is unreadable.
    #[error("cannot read the identity provider's token file {0}: {1}")]
    ReadTokenFile(PathBuf, io::Error),
    /// The token file is empty, or not a valid header value.
    #[error(
        "the identity provider's token file {0} does not contain a token: it is empty, or has invalid characters"
    )]
    InvalidTokenFile(PathBuf),
    /// The background task that reads the CA file or the token file panicked or was cancelled.
    #[error(transparent)]
    ReadTaskFailed(#[from] JoinError),
}

/// Connection settings for one identity provider. These settings alone do not make the cluster
/// trust the provider's tokens. The provider must also be registered with IAM.
#[derive(Clone, Debug, Default)]
pub struct IdentityProviderConfig {
    /// The issuer's URL.
    pub url: String,
    /// A PEM file of CA certificates to trust instead of the system's root certificates.
    pub ca_file: Option<PathBuf>,
    /// File with a bearer token to send when fetching the discovery document and the signing keys.
    pub token_file: Option<PathBuf>,
    /// URL from which to fetch the signing keys. If unset, the URL is taken from the provider's
    /// discovery document.
    pub jwks_url: Option<String>,
}

impl IdentityProviderConfig {
    /// Whether these settings apply to the issuer at `issuer_url`. A trailing slash is ignored.
    pub fn matches_issuer(&self, issuer_url: &str) -> bool {
        self.url.trim_end_matches('/') == issuer_url.trim_end_matches('/')
    }

    /// Checks the URLs and reads the CA and token files, so that configuration errors are reported
    /// at startup. Performs blocking I/O.
    pub fn validate(&self) -> Result<(), IssuerError> {
        let jwks_url = self.jwks_url.as_ref().unwrap_or(&self.url);
        for url in [&self.url, jwks_url] {
            let is_valid = |uri: Uri| {
                matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some()
            };
            if !url.parse().is_ok_and(is_valid) {
                return Err(IssuerError::InvalidUrl(url.clone()));
            }
        }
        if self.ca_file.is_some() {
            if !self.url.starts_with("https://") && !jwks_url.starts_with("https://") {
                return Err(IssuerError::CaWithoutHttps);
            }
            tls_client::build_config(self.ca_file.as_deref())?;
        }
        self.token_file
            .as_deref()
            .map(read_bearer_header)
            .transpose()
            .map(drop)
    }
}

/// The connection settings of all issuers.
pub struct Issuers {
    allows_local_addresses: bool,
    configs: Vec<IdentityProviderConfig>,
}

impl Issuers {
    /// If `allows_local_addresses` is set, providers' host names may resolve to loopback and
    /// link-local addresses.
    pub fn new(allows_local_addresses: bool, configs: &[IdentityProviderConfig]) -> Self {
        Self {
            allows_local_addresses,
            configs: configs.to_vec(),
        }
    }

    /// Returns the issuer with this URL. An issuer that is not configured gets the default
    /// connection settings.
    pub fn for_url<'a>(&'a self, url: &'a str) -> Issuer<'a> {
        let config = self
            .configs
            .iter()
            .find(|config| config.matches_issuer(url));
        Issuer {
            url,
            allows_local_addresses: self.allows_local_addresses,
            config,
        }
    }
}

/// One issuer and its connection settings.
#[derive(Clone, Copy)]
pub struct Issuer<'a> {
    pub(super) url: &'a str,
    pub(super) allows_local_addresses: bool,
    pub(super) config: Option<&'a IdentityProviderConfig>,
}

impl Issuer<'_> {
    /// Builds an HTTP client. Reads the CA file on every call, so that the CA can be rotated
    /// without a restart.
    pub(super) async fn build_client(
        self,
        uri: &Uri,
        pinned_addresses: Option<Vec<SocketAddr>>,
        connect_timeout: Duration,
    ) -> Result<HttpClient, IssuerError> {
        let config = self.config.filter(|_| uri.scheme_str() == Some("https"));
        let ca_file = config.and_then(|config| config.ca_file.clone());
        let connect_timeout = Some(connect_timeout);
        let build_task = spawn_blocking(move || {
            HttpClient::new(HttpClientOptions {
                ca_file: ca_file.as_deref(),
                pinned_addresses,
                connect_timeout,
            })
        });
        Ok(build_task.await??)
    }

    /// Returns the `Authorization` header for a GET of `uri`, or `None` if no bearer token should
    /// be sent.
    ///
    /// A provider's discovery document can point to any host. The token is therefore sent only to:
    ///
    /// - the issuer's own origin, or
    /// - an HTTPS host whose certificate is verified against the configured `ca_file`.
    ///
    /// Kubernetes needs the second case, because the `jwks_uri` in its discovery document names the
    /// API server by IP address.
    pub(super) async fn bearer_header_for(
        self,
        uri: &Uri,
    ) -> Result<Option<HeaderValue>, IssuerError> {
        let Some(IdentityProviderConfig {
            token_file: Some(token_file),
            ca_file,
            ..
        }) = self.config
        else {
            return Ok(None);
        };
        let is_same_origin = self
            .url
            .parse()
            .is_ok_and(|issuer_uri: Uri| origin(&issuer_uri) == origin(uri));
        let uses_configured_ca = ca_file.is_some() && uri.scheme_str() == Some("https");
        if !is_same_origin && !uses_configured_ca {
            return Ok(None);
        }
        let token_file = token_file.clone();
        spawn_blocking(move || read_bearer_header(&token_file))
            .await?
            .map(Some)
    }
}

fn origin(uri: &Uri) -> (Option<&str>, Option<&str>, u16) {
    (uri.scheme_str(), uri.host(), port_or_default(uri))
}

fn read_bearer_header(token_file: &Path) -> Result<HeaderValue, IssuerError> {
    let text = std::fs::read_to_string(token_file)
        .map_err(|error| IssuerError::ReadTokenFile(token_file.to_owned(), error))?;
    let token = text.trim();
    let header = HeaderValue::from_str(&format!("Bearer {token}"))
        .ok()
        .filter(|_| !token.is_empty());
    let mut header = header.ok_or_else(|| IssuerError::InvalidTokenFile(token_file.to_owned()))?;
    header.set_sensitive(true);
    Ok(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn token_is_sent_only_to_issuer_origin_or_host_with_configured_ca() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "first\n").unwrap();
        let url = "https://id.example";
        let public_ca_config = IdentityProviderConfig {
            url: url.into(),
            token_file: Some(file.path().into()),
            ..Default::default()
        };
        let private_ca_config = IdentityProviderConfig {
            ca_file: Some("ca.crt".into()),
            ..public_ca_config.clone()
        };
        let bearer_header_sent_to = async |config: &IdentityProviderConfig, destination: &str| {
            let issuers = Issuers::new(false, std::slice::from_ref(config));
            issuers
                .for_url(url)
                .bearer_header_for(&destination.parse().unwrap())
                .await
                .unwrap()
        };
        assert_eq!(
            bearer_header_sent_to(&public_ca_config, "https://id.example:443/keys")
                .await
                .unwrap(),
            "Bearer first"
        );
        assert_eq!(
            bearer_header_sent_to(&public_ca_config, "https://other.example/keys").await,
            None
        );
        assert_eq!(
            bearer_header_sent_to(&public_ca_config, "https://id.example:8443/keys").await,
            None
        );
        assert_eq!(
            bearer_header_sent_to(&private_ca_config, "http://id.example/keys").await,
            None
        );
        std::fs::write(&file, "rotated").unwrap();
        assert_eq!(
            bearer_header_sent_to(&private_ca_config, "https://other.example/keys")
                .await
                .unwrap(),
            "Bearer rotated"
        );
    }
}

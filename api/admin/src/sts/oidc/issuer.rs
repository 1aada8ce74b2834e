//! How this gateway reaches identity providers: which addresses are allowed, which CA it trusts, and which token it presents.

use hyper::Uri;
use hyper::header::HeaderValue;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tenfour_outbound::tls_client;
use tokio::task::spawn_blocking;
use tokio_rustls::TlsConnector;

/// Connection settings for one provider. They grant no trust: the provider must also be registered with IAM.
#[derive(Clone, Debug, Default)]
pub struct IdentityProviderConfig {
    /// The issuer's URL.
    pub url: String,
    /// PEM certificates that replace the system's roots.
    pub ca_file: Option<PathBuf>,
    /// A bearer token for the discovery document and the signing keys.
    pub token_file: Option<PathBuf>,
    /// Where the signing keys are fetched without discovery.
    pub jwks_url: Option<String>,
}

impl IdentityProviderConfig {
    /// Whether these are the settings of an issuer. A trailing slash is ignored.
    pub fn is_for(&self, issuer: &str) -> bool {
        self.url.trim_end_matches('/') == issuer.trim_end_matches('/')
    }

    /// Checks the URLs and reads the files, so that a mistake is reported at startup. Blocks.
    pub fn validate(&self) -> Result<(), String> {
        let keys_url = self.jwks_url.as_ref().unwrap_or(&self.url);
        for url in [&self.url, keys_url] {
            let is_valid =
                |uri: Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some();
            if !url.parse().is_ok_and(is_valid) {
                return Err(format!("{url:?} is not a URL such as https://id.example"));
            }
        }
        if self.ca_file.is_some() {
            if !self.url.starts_with("https://") && !keys_url.starts_with("https://") {
                return Err("`ca_file` requires an https:// URL".to_owned());
            }
            tls_client::config(self.ca_file.as_deref()).map_err(|error| error.to_string())?;
        }
        self.token_file.as_deref().map(read_token).transpose().map(drop)
    }
}

/// The connection settings of all providers.
pub struct Issuers {
    allows_local: bool,
    configs: Vec<IdentityProviderConfig>,
}

impl Issuers {
    /// `allows_local`: host names may resolve to loopback and link-local addresses.
    pub fn new(allows_local: bool, configs: &[IdentityProviderConfig]) -> Self {
        Self { allows_local, configs: configs.to_vec() }
    }

    /// The issuer with this URL.
    pub fn get<'a>(&'a self, url: &'a str) -> Issuer<'a> {
        let config = self.configs.iter().find(|config| config.is_for(url));
        Issuer { url, allows_local: self.allows_local, config }
    }
}

/// One issuer and its connection settings.
#[derive(Clone, Copy)]
pub struct Issuer<'a> {
    pub(super) url: &'a str,
    pub(super) allows_local: bool,
    pub(super) config: Option<&'a IdentityProviderConfig>,
}

impl Issuer<'_> {
    /// Reads the CA file on every call, so that it can be rotated.
    pub(super) async fn connector(self) -> Result<TlsConnector, String> {
        let ca_file = self.config.and_then(|config| config.ca_file.clone());
        let config = spawn_blocking(move || tls_client::config(ca_file.as_deref())).await;
        let config = config.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        Ok(Arc::new(config).into())
    }

    /// The `Authorization` header for a GET of `uri`.
    ///
    /// A discovery document can name any host, so the token goes only to the issuer's own, or to one that the configured CA certifies:
    /// Kubernetes advertises its keys at the API server's IP address.
    pub(super) async fn bearer_token(self, uri: &Uri) -> Result<Option<HeaderValue>, String> {
        let Some(IdentityProviderConfig { token_file: Some(file), ca_file, .. }) = self.config else {
            return Ok(None);
        };
        let is_own = self.url.parse().is_ok_and(|own: Uri| origin(&own) == origin(uri));
        let is_certified = ca_file.is_some() && uri.scheme_str() == Some("https");
        if !is_own && !is_certified {
            return Ok(None);
        }
        let file = file.clone();
        spawn_blocking(move || read_token(&file)).await.map_err(|error| error.to_string())?.map(Some)
    }
}

/// The port of a URL, or the default of its scheme.
pub(super) fn port(uri: &Uri) -> u16 {
    uri.port_u16().unwrap_or(if uri.scheme_str() == Some("https") { 443 } else { 80 })
}

fn origin(uri: &Uri) -> (Option<&str>, Option<&str>, u16) {
    (uri.scheme_str(), uri.host(), port(uri))
}

fn read_token(file: &Path) -> Result<HeaderValue, String> {
    let path = file.display();
    let text = std::fs::read_to_string(file).map_err(|error| format!("cannot read {path}: {error}"))?;
    let token = text.trim();
    let header = HeaderValue::from_str(&format!("Bearer {token}")).ok().filter(|_| !token.is_empty());
    let mut header = header.ok_or_else(|| format!("{path} does not contain a token"))?;
    header.set_sensitive(true);
    Ok(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn token_goes_only_to_the_issuer_or_to_hosts_of_its_ca() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "first\n").unwrap();
        let url = "https://id.example";
        let public = IdentityProviderConfig {
            url: url.into(),
            token_file: Some(file.path().into()),
            ..Default::default()
        };
        let private = IdentityProviderConfig { ca_file: Some("ca.crt".into()), ..public.clone() };
        let sent = async |config: &IdentityProviderConfig, to: &str| {
            let issuers = Issuers::new(false, std::slice::from_ref(config));
            issuers.get(url).bearer_token(&to.parse().unwrap()).await.unwrap()
        };
        assert_eq!(sent(&public, "https://id.example:443/keys").await.unwrap(), "Bearer first");
        assert_eq!(sent(&public, "https://other.example/keys").await, None);
        assert_eq!(sent(&public, "https://id.example:8443/keys").await, None);
        assert_eq!(sent(&private, "http://id.example/keys").await, None);
        std::fs::write(&file, "rotated").unwrap();
        assert_eq!(sent(&private, "https://other.example/keys").await.unwrap(), "Bearer rotated");
    }
}

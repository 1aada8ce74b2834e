//! The `[proxies]` section of a gateway's configuration file.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tenfour_s3::TrustedProxies;

/// The load balancers in front of a gateway.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProxiesSection {
    /// IP addresses of the proxies, or networks that contain only proxies. `X-Forwarded-For`
    /// headers from these addresses are trusted.
    pub trusted: Vec<String>,
    /// Whether the proxies terminate TLS. If so, their requests count as secure unless
    /// `X-Forwarded-Proto` is `http`.
    #[serde(default)]
    pub end_tls: bool,
    /// The sub-path under which the proxies serve the store, such as `/storage`. If set, it is the
    /// only `X-Forwarded-Prefix` that counts. Otherwise any prefix counts that contains no bucket's
    /// name, except in virtual-hosted requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_prefix: Option<String>,
}

impl ProxiesSection {
    pub fn to_trusted_proxies(&self) -> Result<TrustedProxies> {
        let proxies = TrustedProxies::new(&self.trusted, self.end_tls)
            .context("invalid address or network in proxies.trusted")?;
        match &self.path_prefix {
            Some(prefix) => proxies
                .with_path_prefix(prefix)
                .context("invalid proxies.path_prefix"),
            None => Ok(proxies),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trusted_proxy_networks_are_validated() {
        let parse_proxies = |text: &str| {
            toml::from_str::<ProxiesSection>(text)
                .unwrap()
                .to_trusted_proxies()
        };
        assert_eq!(
            parse_proxies("trusted = [\"10.0.0.2\"]").unwrap(),
            TrustedProxies::new(&["10.0.0.2"], false).unwrap()
        );
        let error = format!(
            "{:#}",
            parse_proxies("trusted = [\"10.0.0.0/33\"]\nend_tls = true").unwrap_err()
        );
        assert!(
            error.contains("proxies.trusted") && error.contains("10.0.0.0/33"),
            "{error}"
        );
        assert!(parse_proxies("trusted = []\npath_prefix = '/s3'").is_ok());
        assert!(parse_proxies("trusted = []\npath_prefix = 's3'").is_err());
        assert!(
            toml::from_str::<ProxiesSection>("end_tls = true").is_err(),
            "`trusted` is required"
        );
    }
}

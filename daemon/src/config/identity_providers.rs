//! The `[[identity_providers]]` sections of a gateway's configuration file.

use anyhow::{Result, anyhow, ensure};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use tenfour_admin::IdentityProviderConfig;

/// Connection settings for one OpenID Connect provider.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IdentityProviderSection {
    /// The provider's issuer URL, as registered through the IAM API.
    pub url: String,
    /// PEM file with the CA certificates to trust for this provider, instead of the system's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// File with a bearer token to send when fetching the provider's discovery document and signing
    /// keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// URL from which to fetch the signing keys, bypassing discovery.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jwks_url: Option<String>,
}

/// Converts the sections to identity provider configurations. Validates each section, including the
/// CA and token files that it names.
pub fn build_identity_provider_configs(
    sections: &[IdentityProviderSection],
) -> Result<Vec<IdentityProviderConfig>> {
    let mut configs: Vec<IdentityProviderConfig> = Vec::new();
    for IdentityProviderSection {
        url,
        ca_file,
        token_file,
        jwks_url,
    } in sections.iter().cloned()
    {
        let section_label = format!("[[identity_providers]] {url:?}");
        ensure!(
            !configs.iter().any(|existing| existing.matches_issuer(&url)),
            "{section_label}: the issuer is configured twice"
        );
        let config = IdentityProviderConfig {
            url,
            ca_file,
            token_file,
            jwks_url,
        };
        config
            .validate()
            .map_err(|error| anyhow!("{section_label}: {error}"))?;
        configs.push(config);
    }
    Ok(configs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_providers_are_rejected_at_startup() {
        let parse_and_validate = |section_texts: &[&str]| {
            let sections: Vec<_> = section_texts
                .iter()
                .map(|text| toml::from_str(text).unwrap())
                .collect();
            build_identity_provider_configs(&sections).map_err(|error| error.to_string())
        };
        assert_eq!(
            parse_and_validate(&["url = 'https://a'", "url = 'https://b'"])
                .unwrap()
                .len(),
            2
        );
        for (section_texts, expected_message) in [
            (&["url = 'https://a'", "url = 'https://a/'"][..], "twice"),
            (&["url = 'a'"], "invalid URL"),
            (&["url = 'https://a'\njwks_url = '/keys'"], "invalid URL"),
            (
                &["url = 'https://a'\nca_file = '/nowhere/ca'"],
                "/nowhere/ca",
            ),
            (
                &["url = 'http://localhost'\nca_file = '/nowhere/ca'"],
                "https://",
            ),
            (
                &["url = 'https://a'\ntoken_file = '/nowhere/token'"],
                "/nowhere/token",
            ),
        ] {
            let error = parse_and_validate(section_texts).unwrap_err();
            assert!(error.contains(expected_message), "{error}");
        }
    }
}

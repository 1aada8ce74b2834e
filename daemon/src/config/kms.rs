//! The `[[kms]]` sections of a gateway's configuration file, which define external key management
//! services.

use super::defaults;
use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use tenfour_kms::service::{KeyServices, ServiceApiConfig, ServiceConfig};
use tenfour_report::units::Period;

/// Contents of the file passed to `tenfour up --kms`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KmsFile {
    pub kms: Vec<KmsSection>,
}

/// One key management service: either the transit secrets engine of Vault or OpenBao, or an
/// endpoint compatible with AWS KMS.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KmsSection {
    /// The URL of Vault or OpenBao.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vault: Option<String>,
    /// Mount path of the transit engine; `transit` by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mount: Option<String>,
    /// The Vault namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// File with the Vault token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// URL of an endpoint compatible with AWS KMS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aws: Option<String>,
    /// Region of the `aws` endpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// File with the `access_key` and `secret_key` for the `aws` endpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credentials_file: Option<PathBuf>,
    /// Profile to use from `credentials_file`. Defaults to the profile named `default`, or to the
    /// only profile in the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub profile: Option<String>,
    /// Ids of the keys that this service holds. The entry `*` matches any key that no other service
    /// lists.
    pub keys: Vec<String>,
    /// The key to use when an SSE-KMS request gives no key id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_key: Option<String>,
    /// PEM file with the CA certificates to trust for this service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// Timeout of each request attempt.
    #[serde(default = "defaults::kms_timeout")]
    pub timeout: Period,
    /// How long the gateway caches a key in memory after this service has unwrapped (decrypted) it.
    #[serde(default = "defaults::kms_cache")]
    pub cache: Period,
}

impl KmsSection {
    /// Builds the service configuration. Fails unless the section configures exactly one of `vault`
    /// and `aws`.
    pub fn to_service_config(&self) -> Result<ServiceConfig> {
        let (url, api_config) = match self.clone() {
            Self {
                vault: Some(url),
                token_file: Some(token_file),
                mount,
                namespace,
                aws: None,
                region: None,
                credentials_file: None,
                profile: None,
                ..
            } => {
                let mount = mount.unwrap_or_else(|| "transit".to_owned());
                (
                    url,
                    ServiceApiConfig::Vault {
                        mount_path: mount,
                        namespace,
                        token_file,
                    },
                )
            }
            Self {
                aws: Some(url),
                region: Some(region),
                credentials_file: Some(credentials_file),
                profile,
                vault: None,
                mount: None,
                namespace: None,
                token_file: None,
                ..
            } => (
                url,
                ServiceApiConfig::Aws {
                    region,
                    credentials_file,
                    profile,
                },
            ),
            _ => bail!(
                "kms: the service for keys {:?} must set either `vault` and `token_file` \
                 (optionally `mount`, `namespace`), or `aws`, `region` and `credentials_file` \
                 (optionally `profile`)",
                self.keys
            ),
        };
        Ok(ServiceConfig {
            url,
            api: api_config,
            keys: self.keys.clone(),
            default_key: self.default_key.clone(),
            ca_file: self.ca_file.clone(),
            attempt_timeout: self.timeout.0,
            cache_ttl: self.cache.0,
        })
    }

    fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        [
            &mut self.token_file,
            &mut self.credentials_file,
            &mut self.ca_file,
        ]
        .into_iter()
        .flatten()
    }
}

/// Reads and validates a file of `[[kms]]` sections. Makes the paths in it absolute, so that
/// gateway processes can use them from any working directory.
pub fn read_kms_file(config_path: &Path) -> Result<Vec<KmsSection>> {
    let mut sections = super::read_toml_file::<KmsFile>(config_path)?.kms;
    for path in sections.iter_mut().flat_map(KmsSection::paths_mut) {
        *path = std::path::absolute(&*path)?;
    }
    build_service_configs(&sections)?;
    Ok(sections)
}

/// Builds the configuration of each key service. Rejects conflicts, such as two services that list
/// the same key id.
pub fn build_service_configs(sections: &[KmsSection]) -> Result<Vec<ServiceConfig>> {
    let configs: Vec<_> = sections
        .iter()
        .map(KmsSection::to_service_config)
        .collect::<Result<_>>()?;
    KeyServices::new(&configs)?;
    Ok(configs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_service_configs(text: &str) -> Result<Vec<ServiceConfig>> {
        build_service_configs(&toml::from_str::<KmsFile>(text)?.kms)
    }

    #[test]
    fn invalid_or_conflicting_kms_sections_are_rejected() {
        let vault_section = "[[kms]]\nvault = \"http://127.0.0.1:8200\"\ntoken_file = \"t\"\nkeys = [\"a\", \
             \"b\"]\n";
        let aws_section = "[[kms]]\naws = \"http://127.0.0.1:1\"\nregion = \"r\"\ncredentials_file = \
             \"c\"\nkeys = [\"*\"]\n";
        let configs = parse_service_configs(&format!(
            "{vault_section}default_key = \"a\"\n{aws_section}"
        ))
        .unwrap();
        assert_eq!(
            (
                configs[0].attempt_timeout.as_secs(),
                configs[0].cache_ttl.as_secs()
            ),
            (5, 300)
        );
        assert!(
            matches!(&configs[0].api, ServiceApiConfig::Vault { mount_path: mount, .. } if mount == "transit")
        );
        for (invalid_text, expected_message) in [
            ("[[kms]]\nkeys = [\"a\"]\n".to_owned(), "either `vault`"),
            (format!("{vault_section}region = \"r\"\n"), "either `vault`"),
            (format!("{aws_section}mount = \"m\"\n"), "either `vault`"),
            (vault_section.replace("http:", "ftp:"), "invalid URL"),
            (
                vault_section.replace("[\"a\", \"b\"]", "[]"),
                "list the `keys`",
            ),
            (
                format!("{vault_section}{vault_section}"),
                "the key \"a\" is listed by two services",
            ),
            (
                format!("{vault_section}default_key = \"c\"\n"),
                "not among the `keys`",
            ),
            (
                format!("{vault_section}default_key = \"a\"\n{aws_section}default_key = \"d\"\n"),
                "only one service",
            ),
            (format!("{vault_section}mount = \"a b\"\n"), "`mount`"),
            (
                format!("{vault_section}ca_file = \"/nowhere/ca.pem\"\n"),
                "/nowhere/ca.pem",
            ),
        ] {
            let error = parse_service_configs(&invalid_text)
                .unwrap_err()
                .to_string();
            assert!(
                error.starts_with("kms: ") && error.contains(expected_message),
                "{invalid_text}: {error}"
            );
        }
    }
}

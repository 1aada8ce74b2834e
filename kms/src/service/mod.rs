//! External key services named in the gateway's configuration: HashiCorp Vault, OpenBao, or an
//! endpoint with the AWS KMS API.
//!
//! Three keys are involved in encrypting an object:
//!
//! - The *service key* never leaves the service.
//! - The service creates a *generated key*, and returns it both in plaintext and wrapped
//!   (encrypted) with the service key. The wrapped form is stored with the object.
//! - The generated key wraps the object's *data key*.
//!
//! Normally each object gets its own generated key. With `BucketKeyEnabled`, a generated key is
//! cached for a few minutes. All objects with the same service key and encryption context then
//! share the cached key, so only the first of them needs a request to the service.

mod aws;
mod client;
mod secret_file;
#[cfg(test)]
mod tests;
mod ttl_cache;
mod vault;

use crate::KeyError;
use aws::AwsKms;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
pub use client::ClientError;
use client::KeyServiceClient;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tenfour_encryption::data_key::KEY_BYTES;
use tenfour_encryption::wrap::WRAPPED_KEY_BYTES;
use tenfour_encryption::{DataKey, WrappingKey};
use tenfour_types::Scaled as _;
use thiserror::Error;
use ttl_cache::{TtlCache, digest_of_parts};
use vault::VaultTransit;
use zeroize::Zeroizing;

/// The wildcard entry in `ServiceConfig::keys`. It matches any key that is not in the cluster's own
/// keyring and that no service lists by name.
pub const WILDCARD_KEY: &str = "*";

/// The configuration of one key service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceConfig {
    /// An `http://` or `https://` URL.
    pub url: String,
    pub api: ServiceApiConfig,
    /// The names by which requests refer to this service's keys. May include `WILDCARD_KEY`.
    pub keys: Vec<String>,
    /// The key used for SSE-S3, and for SSE-KMS without a key id.
    pub default_key: Option<String>,
    /// PEM file with the certificates to trust. Defaults to the system's root certificates.
    pub ca_file: Option<PathBuf>,
    /// Timeout of each request attempt.
    pub attempt_timeout: Duration,
    /// How long the plaintext of a generated key is cached in memory.
    pub cache_ttl: Duration,
}

/// The API of a key service, and its credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceApiConfig {
    /// The transit engine of HashiCorp Vault or OpenBao.
    Vault {
        /// The engine's mount path, such as `transit`.
        mount_path: String,
        /// The Vault namespace, if any.
        namespace: Option<String>,
        /// File that contains the Vault token.
        token_file: PathBuf,
    },
    /// The JSON API of AWS KMS.
    Aws {
        region: String,
        /// File that contains the access key and secret key.
        credentials_file: PathBuf,
        /// The profile to use from `credentials_file`. Defaults to the file's only profile, or to
        /// `default` if the file has several.
        profile: Option<String>,
    },
}

/// An invalid key service configuration.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ServiceConfigError {
    /// The URL or TLS configuration is invalid.
    #[error("kms: {0}")]
    Client(#[from] ClientError),
    /// The Vault mount path is not a valid URL path, or the Vault namespace is not a valid HTTP
    /// header value.
    #[error("kms: invalid `mount` or `namespace` for the key service {0:?}")]
    InvalidMountOrNamespace(String),
    #[error(
        "kms: the key service {0:?} has no keys; list the `keys`, or use \"*\" for all keys not listed elsewhere"
    )]
    NoKeys(String),
    #[error("kms: the key {0:?} is listed by two services")]
    DuplicateKey(String),
    #[error("kms: the `default_key` {0:?} is not among the `keys` of its service")]
    UnlistedDefaultKey(String),
    #[error("kms: only one service may have a `default_key`")]
    MultipleDefaultKeys,
}

/// A key that a key service generated, in plaintext and wrapped form.
#[derive(Clone)]
struct GeneratedKey {
    plaintext_key: DataKey,
    wrapped_key: Vec<u8>,
}

enum ServiceApi {
    Vault(VaultTransit),
    Aws(AwsKms),
}

struct KeyService {
    key_names: Vec<String>,
    default_key: Option<String>,
    api: ServiceApi,
    client: KeyServiceClient,
    /// Plaintext of generated keys, looked up by their wrapped form and associated data.
    unwrapped_keys: TtlCache<DataKey>,
    /// Generated keys that objects with `BucketKeyEnabled` share, looked up by key id and
    /// associated data.
    bucket_keys: TtlCache<GeneratedKey>,
}

/// Identifies a service key, and the service that holds it. Contains no key material.
pub struct ServiceKey<'a> {
    /// The key's id within the service.
    pub id: &'a str,
    service: &'a KeyService,
}

/// All key services of a gateway.
#[derive(Default)]
pub struct KeyServices(Vec<KeyService>);

impl KeyServices {
    /// Validates the configurations. The services are not contacted until they are needed.
    pub fn new(configs: &[ServiceConfig]) -> Result<Self, ServiceConfigError> {
        let mut services: Vec<KeyService> = Vec::new();
        for config in configs {
            if config.keys.is_empty() {
                return Err(ServiceConfigError::NoKeys(config.url.clone()));
            }
            let is_already_listed = |key_name: &&String| {
                services
                    .iter()
                    .any(|service| service.key_names.contains(key_name))
            };
            if let Some(duplicate_key) = config.keys.iter().find(is_already_listed) {
                return Err(ServiceConfigError::DuplicateKey(duplicate_key.clone()));
            }
            if let Some(default_key) = &config.default_key {
                if !config.keys.contains(default_key)
                    && !config.keys.iter().any(|key| key == WILDCARD_KEY)
                {
                    return Err(ServiceConfigError::UnlistedDefaultKey(default_key.clone()));
                }
                if services.iter().any(|service| service.default_key.is_some()) {
                    return Err(ServiceConfigError::MultipleDefaultKeys);
                }
            }
            services.push(KeyService::new(config)?);
        }
        Ok(Self(services))
    }

    /// Finds a key that a service lists explicitly, ignoring wildcard entries. The key may be
    /// listed as `key_name`, the name in the request, or as `key_id`, the id extracted from that
    /// name.
    pub fn find_listed_key<'a>(
        &'a self,
        key_name: &'a str,
        key_id: &'a str,
    ) -> Option<ServiceKey<'a>> {
        let find_in_service = |service: &'a KeyService| {
            let listed_name = service
                .key_names
                .iter()
                .find(|key| *key != WILDCARD_KEY && (*key == key_name || *key == key_id));
            listed_name.map(|id| ServiceKey { id, service })
        };
        self.0.iter().find_map(find_in_service)
    }

    /// Returns a reference to the named key in the service whose `keys` include the wildcard entry,
    /// if there is such a service.
    pub fn find_key_via_wildcard<'a>(
        &'a self,
        key_name: &'a str,
        key_id: &'a str,
    ) -> Option<ServiceKey<'a>> {
        let service = self
            .0
            .iter()
            .find(|service| service.key_names.iter().any(|key| key == WILDCARD_KEY))?;
        // AWS KMS accepts ARNs, including those of other accounts, so keep the full key name
        // instead of extracting the id.
        let id = if matches!(service.api, ServiceApi::Aws(_)) {
            key_name
        } else {
            key_id
        };
        Some(ServiceKey { id, service })
    }

    /// Returns the configured default key, if any.
    pub fn default_key(&self) -> Option<ServiceKey<'_>> {
        self.0.iter().find_map(|service| {
            Some(ServiceKey {
                id: service.default_key.as_deref()?,
                service,
            })
        })
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Tests each configured key by asking its service to generate a key and then to unwrap it.
    /// Returns a label and a result for each key. The label names the service URL and the key id. A
    /// successful result holds the elapsed time.
    pub async fn self_test(&self) -> Vec<(String, Result<Duration, KeyError>)> {
        let mut results = Vec::new();
        for service in &self.0 {
            let key_ids = service
                .key_names
                .iter()
                .filter(|key| *key != WILDCARD_KEY)
                .chain(&service.default_key);
            let key_ids: BTreeSet<&String> = key_ids.collect();
            for key_id in key_ids {
                let service_key = ServiceKey {
                    id: key_id,
                    service,
                };
                let start_time = Instant::now();
                let result = match service_key.request_generated_key(b"check", None).await {
                    Ok(generated_key) => service_key
                        .unwrap_generated_key(&generated_key.wrapped_key, b"check", None)
                        .await
                        .map(|_| start_time.elapsed()),
                    Err(error) => Err(error),
                };
                results.push((
                    format!("{}, key {key_id}", service.client.base_url()),
                    result,
                ));
            }
        }
        results
    }

    /// Clears expired keys from the caches.
    pub fn evict_expired(&self) {
        for service in &self.0 {
            service.unwrapped_keys.evict_expired();
            service.bucket_keys.evict_expired();
        }
    }
}

impl KeyService {
    fn new(config: &ServiceConfig) -> Result<Self, ServiceConfigError> {
        let api = match &config.api {
            ServiceApiConfig::Vault {
                mount_path,
                namespace,
                token_file,
            } => {
                let vault = VaultTransit::new(mount_path, namespace.as_deref(), token_file);
                ServiceApi::Vault(vault.ok_or_else(|| {
                    ServiceConfigError::InvalidMountOrNamespace(config.url.clone())
                })?)
            }
            ServiceApiConfig::Aws {
                region,
                credentials_file,
                profile,
            } => ServiceApi::Aws(AwsKms::new(region, credentials_file, profile.clone())),
        };
        Ok(Self {
            key_names: config.keys.clone(),
            default_key: config.default_key.clone(),
            api,
            client: KeyServiceClient::new(
                &config.url,
                config.ca_file.as_deref(),
                config.attempt_timeout,
            )?,
            unwrapped_keys: TtlCache::new(config.cache_ttl.scaled()),
            bucket_keys: TtlCache::new(config.cache_ttl.scaled()),
        })
    }
}

impl ServiceKey<'_> {
    /// Wraps a data key with a key that the service generates. Returns the wrapped data key
    /// followed by the wrapped generated key. If `is_bucket_key_enabled` is set, reuses a cached
    /// generated key that has the same associated data.
    pub async fn wrap_data_key(
        &self,
        data_key: &DataKey,
        associated_data: &[u8],
        encryption_context: Option<&str>,
        is_bucket_key_enabled: bool,
    ) -> Result<Vec<u8>, KeyError> {
        let cache_key = digest_of_parts(&[self.id.as_bytes(), associated_data]);
        let cached_bucket_key = is_bucket_key_enabled
            .then(|| self.service.bucket_keys.get(&cache_key))
            .flatten();
        let generated_key = match cached_bucket_key {
            Some(generated_key) => generated_key,
            None => {
                let generated_key = self
                    .request_generated_key(associated_data, encryption_context)
                    .await?;
                self.service.unwrapped_keys.insert(
                    digest_of_parts(&[&generated_key.wrapped_key, associated_data]),
                    generated_key.plaintext_key.clone(),
                );
                if is_bucket_key_enabled {
                    self.service
                        .bucket_keys
                        .insert(cache_key, generated_key.clone());
                }
                generated_key
            }
        };
        Ok([
            WrappingKey::from_data_key(generated_key.plaintext_key)
                .wrap_key(data_key, associated_data),
            generated_key.wrapped_key,
        ]
        .concat())
    }

    /// Unwraps a data key from the `payload` that `wrap_data_key` returned.
    pub async fn unwrap_data_key(
        &self,
        payload: &[u8],
        associated_data: &[u8],
        encryption_context: Option<&str>,
    ) -> Result<DataKey, KeyError> {
        let (wrapped_data_key, wrapped_generated_key) = payload
            .split_at_checked(WRAPPED_KEY_BYTES)
            .ok_or(KeyError::Damaged)?;
        let cache_key = digest_of_parts(&[wrapped_generated_key, associated_data]);
        let plaintext_generated_key = match self.service.unwrapped_keys.get(&cache_key) {
            Some(plaintext_generated_key) => plaintext_generated_key,
            None => {
                let plaintext_generated_key = self
                    .unwrap_generated_key(
                        wrapped_generated_key,
                        associated_data,
                        encryption_context,
                    )
                    .await?;
                self.service
                    .unwrapped_keys
                    .insert(cache_key, plaintext_generated_key.clone());
                plaintext_generated_key
            }
        };
        WrappingKey::from_data_key(plaintext_generated_key)
            .unwrap_key(wrapped_data_key, associated_data)
            .map_err(|_| KeyError::Damaged)
    }

    async fn request_generated_key(
        &self,
        associated_data: &[u8],
        encryption_context: Option<&str>,
    ) -> Result<GeneratedKey, KeyError> {
        let client = &self.service.client;
        match &self.service.api {
            ServiceApi::Vault(vault) => {
                vault
                    .generate_data_key(client, self.id, associated_data)
                    .await
            }
            ServiceApi::Aws(aws) => {
                aws.generate_data_key(client, self.id, encryption_context)
                    .await
            }
        }
    }

    async fn unwrap_generated_key(
        &self,
        wrapped_generated_key: &[u8],
        associated_data: &[u8],
        encryption_context: Option<&str>,
    ) -> Result<DataKey, KeyError> {
        let client = &self.service.client;
        match &self.service.api {
            ServiceApi::Vault(vault) => {
                vault
                    .decrypt(client, self.id, wrapped_generated_key, associated_data)
                    .await
            }
            ServiceApi::Aws(aws) => {
                aws.decrypt(client, self.id, wrapped_generated_key, encryption_context)
                    .await
            }
        }
    }
}

/// Decodes Base64 from a service's response.
fn decode_base64(text: &str) -> Result<Zeroizing<Vec<u8>>, KeyError> {
    let malformed_response_error =
        |_| KeyError::Unavailable("the key service's response is not valid Base64".to_owned());
    STANDARD
        .decode(text)
        .map(Zeroizing::new)
        .map_err(malformed_response_error)
}

fn parse_key(bytes: &[u8]) -> Result<DataKey, KeyError> {
    let malformed_response_error = |_| {
        KeyError::Unavailable(
            "the key service's response does not contain a 256-bit key".to_owned(),
        )
    };
    <[u8; KEY_BYTES]>::try_from(bytes)
        .map(DataKey::new)
        .map_err(malformed_response_error)
}

//! Key management. Each object is encrypted with its own data key. This crate generates and wraps
//! (encrypts) that key when the object is stored, and unwraps it when the object is read.
//!
//! Start with [`KeyManager`]. It wraps a data key with one of these:
//!
//! - A key from the [`keyring`], which the cluster stores with its IAM documents. The keyring is
//!   sealed (encrypted) with [`master`] keys that operators supply to the gateways.
//! - A key from an external key [`service`] (Vault or AWS KMS).
//! - A key that the client sends (SSE-C).
//!
//! A keyring key is unsealed for each use and then dropped, so its plaintext does not stay in a
//! gateway's memory. Master keys, data keys in use, and cached keys from key services do stay in
//! memory.

pub mod deletion;
pub mod keyring;
mod maintenance;
pub mod master;
pub mod service;
pub mod store;
#[cfg(test)]
mod tests;

use keyring::{DEFAULT_KEY_ID, Keyring};
use master::MasterKeys;
use service::{KeyServices, ServiceConfig, ServiceConfigError, ServiceKey};
use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;
use store::{KeyringStore, MemoryKeyringStore};
use tenfour_access::ACCOUNT_ID;
use tenfour_encryption::{DataKey, WrappingKey};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::Config;
use tenfour_types::{Encryption, EncryptionKind};
use thiserror::Error;

/// First byte of a stored data key that was wrapped with a keyring key. The next four bytes hold
/// the version id of that keyring key, as a big-endian `u32`. The wrapped data key follows.
const KEYRING_WRAPPED_TAG: u8 = 1;
/// First byte of a stored data key that was wrapped through an external key service.
const SERVICE_WRAPPED_TAG: u8 = 2;

/// A gateway's master keys and key services.
#[derive(Clone, Debug)]
pub struct KeysConfig {
    /// The keys that seal the keyring. Empty by default. Without a master key, the gateway can
    /// neither use nor create keyring keys.
    pub master_keys: MasterKeys,
    /// External key services. Empty by default.
    pub services: Vec<ServiceConfig>,
    /// The region in the ARNs of keyring keys, as used in policies. Default `us-east-1`.
    pub region: String,
}

impl Default for KeysConfig {
    fn default() -> Self {
        let region = "us-east-1".to_owned();
        Self {
            master_keys: MasterKeys::default(),
            services: Vec::new(),
            region,
        }
    }
}

/// The encryption to apply to an object, as specified by the request or by the bucket's default.
#[derive(Debug, Clone)]
pub enum EncryptionRequest {
    /// SSE-S3, with the cluster's default key.
    S3,
    /// SSE-KMS, with a named key or the default key.
    SseKms {
        /// The key's id or ARN.
        key_id: Option<String>,
        /// The SSE-KMS encryption context, as the JSON text that the client sent.
        encryption_context: Option<String>,
        /// Whether several objects may share one key that a key service generated, which saves
        /// requests to that service. Reported to clients as `BucketKeyEnabled`.
        is_bucket_key_enabled: bool,
    },
    /// SSE-C, with a key sent in each request.
    SseC(CustomerKey),
}

/// The key that a client sends with each request for an object (SSE-C).
#[derive(Clone)]
pub struct CustomerKey(pub DataKey);

impl fmt::Debug for CustomerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CustomerKey(…)")
    }
}

/// Why a key operation failed. No object data was stored or read.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum KeyError {
    #[error(
        "this gateway has no master key, so it cannot use or create the cluster's keys; set \
         `master_key_file`"
    )]
    NoMasterKey,
    #[error(
        "this gateway does not have the master key {0}, which is needed to decrypt the requested key; add that master key to the file \
         named by `master_key_file`"
    )]
    WrongMasterKey(String),
    #[error("the key {0} does not exist")]
    NoSuchKey(String),
    #[error("the key {0} is disabled")]
    Disabled(String),
    /// The key service does not allow the gateway to use the key.
    #[error("the key service denied access to the key: {0}")]
    DeniedByService(String),
    /// The metadata service or the key service is unreachable, or returned an invalid response.
    #[error("the key is temporarily unavailable: {0}")]
    Unavailable(String),
    #[error("the customer-provided key (SSE-C) is not the key that the object was encrypted with")]
    WrongCustomerKey,
    #[error(
        "the object was encrypted with a customer-provided key (SSE-C); send that key with the \
         request"
    )]
    CustomerKeyNeeded,
    /// A stored key (a wrapped data key or a sealed keyring key) is malformed, or fails
    /// authentication even with the correct wrapping key.
    #[error("the object's data key cannot be decrypted: the stored key is damaged")]
    Damaged,
    /// The requested key operation is invalid. The string says why.
    #[error("{0}")]
    Rejected(String),
}

/// Wraps and unwraps data keys. `KeyManager::default()` has no master key, so it supports only
/// SSE-C.
pub struct KeyManager {
    master_keys: MasterKeys,
    services: KeyServices,
    region: String,
    store: Arc<dyn KeyringStore>,
}

impl Default for KeyManager {
    fn default() -> Self {
        let KeysConfig {
            master_keys,
            region,
            ..
        } = KeysConfig::default();
        Self {
            master_keys,
            services: KeyServices::default(),
            region,
            store: Arc::<MemoryKeyringStore>::default(),
        }
    }
}

impl KeyManager {
    /// For tests: creates a manager with one master key and an in-memory keyring.
    pub fn with_in_memory_keyring(master_key: &DataKey) -> Self {
        Self {
            master_keys: MasterKeys::from_single_key(master_key),
            ..Self::default()
        }
    }

    /// Creates a manager whose keyring is stored in the cluster's metadata.
    pub fn for_cluster(metadata: Metadata, config: KeysConfig) -> Result<Self, ServiceConfigError> {
        let KeysConfig {
            master_keys,
            services,
            region,
        } = config;
        Ok(Self {
            master_keys,
            services: KeyServices::new(&services)?,
            region,
            store: Arc::new(metadata),
        })
    }

    /// If the object's data key is wrapped by a restricted keyring key, returns that keyring key's
    /// ARN. A restricted key may be used only if a policy allows it.
    pub fn restricted_key_arn(&self, config: &Config, encryption: &Encryption) -> Option<String> {
        let Encryption {
            kind,
            data_key,
            key_id,
            ..
        } = encryption;
        if *kind != EncryptionKind::Kms || data_key.first() != Some(&KEYRING_WRAPPED_TAG) {
            return None;
        }
        let keyring = self.cached_keyring(config);
        let key = keyring.find(key_id).ok().filter(|key| key.restricted)?;
        Some(self.key_arn(&key.id))
    }

    /// Returns the ARNs of all restricted keys of the keyring.
    pub fn restricted_key_arns(&self, config: &Config) -> Vec<String> {
        let keyring = self.cached_keyring(config);
        let restricted_keys = keyring.keys().filter(|key| key.restricted);
        restricted_keys.map(|key| self.key_arn(&key.id)).collect()
    }

    fn key_arn(&self, key_id: &str) -> String {
        format!("arn:aws:kms:{}:{ACCOUNT_ID}:key/{key_id}", self.region)
    }

    /// Returns whether the keyring key that wraps an object's data key is disabled or pending
    /// deletion. Returns false if the key is missing, or is not a keyring key.
    pub fn is_key_disabled(&self, config: &Config, encryption: &Encryption) -> bool {
        matches!(
            self.check_key_usable_cached(config, encryption),
            Err(KeyError::Disabled(_))
        )
    }

    /// Fails if the keyring key that wraps an object's data key is missing, disabled or pending
    /// deletion. The error is the one that [`KeyManager::unwrap_data_key`] would return. This check
    /// unwraps nothing, so it needs no master key or key service.
    pub async fn check_key_usable(
        &self,
        config: &Config,
        encryption: &Encryption,
    ) -> Result<(), KeyError> {
        match self.check_key_usable_cached(config, encryption) {
            // The key may have been created after the keyring was cached.
            Err(KeyError::NoSuchKey(_)) => {
                Keyring::from_config(&*self.store.latest_config().await?)
                    .find_enabled(&encryption.key_id)?;
                Ok(())
            }
            result => result,
        }
    }

    /// Like `check_key_usable`, but uses only the cached keyring.
    pub fn check_key_usable_cached(
        &self,
        config: &Config,
        encryption: &Encryption,
    ) -> Result<(), KeyError> {
        let Encryption {
            kind,
            data_key,
            key_id,
            ..
        } = encryption;
        if *kind != EncryptionKind::Customer && data_key.first() == Some(&KEYRING_WRAPPED_TAG) {
            self.cached_keyring(config).find_enabled(key_id)?;
        }
        Ok(())
    }

    /// Generates a data key. Returns the plaintext key, and the `Encryption` record to store with
    /// the object. The record contains the wrapped key.
    pub async fn generate_data_key(
        &self,
        config: &Config,
        request: &EncryptionRequest,
    ) -> Result<(DataKey, Encryption), KeyError> {
        let data_key = DataKey::random();
        let encryption = match request {
            EncryptionRequest::S3 => {
                self.wrap_data_key(config, &data_key, EncryptionKind::S3, None, None, true)
                    .await?
            }
            EncryptionRequest::SseKms {
                key_id,
                encryption_context,
                is_bucket_key_enabled,
            } => {
                let key_id = key_id.as_deref();
                let context = encryption_context.as_deref();
                self.wrap_data_key(
                    config,
                    &data_key,
                    EncryptionKind::Kms,
                    key_id,
                    context,
                    *is_bucket_key_enabled,
                )
                .await?
            }
            EncryptionRequest::SseC(customer_key) => {
                let kind = EncryptionKind::Customer;
                let wrapped_data_key = WrappingKey::from_data_key(customer_key.0.clone())
                    .wrap_key(&data_key, &build_associated_data(kind, "", None));
                Encryption {
                    kind,
                    data_key: wrapped_data_key,
                    key_id: String::new(),
                    context: None,
                    bucket_key: false,
                }
            }
        };
        Ok((data_key, encryption))
    }

    /// False if nothing can be encrypted with SSE-S3 yet, whose key is created at its first use.
    pub fn may_have_sse_s3_objects(&self, config: &Config) -> bool {
        !self.services.is_empty() || Keyring::from_config(config).find(DEFAULT_KEY_ID).is_ok()
    }

    /// Unwraps the data key of an existing object.
    pub async fn unwrap_data_key(
        &self,
        config: &Config,
        encryption: &Encryption,
        customer_key: Option<&CustomerKey>,
    ) -> Result<DataKey, KeyError> {
        let Encryption {
            kind,
            data_key,
            key_id,
            context,
            ..
        } = encryption;
        let context = context.as_deref();
        let associated_data = build_associated_data(*kind, key_id, context);
        if *kind == EncryptionKind::Customer {
            let wrapping_key = WrappingKey::from_data_key(
                customer_key.ok_or(KeyError::CustomerKeyNeeded)?.0.clone(),
            );
            return wrapping_key
                .unwrap_key(data_key, &associated_data)
                .map_err(|_| KeyError::WrongCustomerKey);
        }
        match data_key.split_first().ok_or(KeyError::Damaged)? {
            (&KEYRING_WRAPPED_TAG, payload) => {
                let (version_id_bytes, wrapped_key) =
                    payload.split_first_chunk().ok_or(KeyError::Damaged)?;
                let wrapping_key = self
                    .unseal_version(config, key_id, u32::from_be_bytes(*version_id_bytes))
                    .await?;
                wrapping_key
                    .unwrap_key(wrapped_key, &associated_data)
                    .map_err(|_| KeyError::Damaged)
            }
            (&SERVICE_WRAPPED_TAG, wrapped_key) => {
                let listed_key = self
                    .services
                    .find_listed_key(key_id, key_id_from_name(key_id));
                let service_key = listed_key
                    .or_else(|| {
                        self.services
                            .find_key_via_wildcard(key_id, key_id_from_name(key_id))
                    })
                    .ok_or_else(|| {
                        KeyError::Unavailable(format!(
                            "no `[[kms]]` entry of this gateway lists the key {key_id}"
                        ))
                    })?;
                service_key
                    .unwrap_data_key(wrapped_key, &associated_data, context)
                    .await
            }
            _ => Err(KeyError::Damaged),
        }
    }

    async fn wrap_data_key(
        &self,
        config: &Config,
        data_key: &DataKey,
        kind: EncryptionKind,
        key_name: Option<&str>,
        encryption_context: Option<&str>,
        is_bucket_key_enabled: bool,
    ) -> Result<Encryption, KeyError> {
        let (wrapping_key_id, service_key) = match key_name {
            None => match self.services.default_key() {
                Some(service_key) => (service_key.id, Some(service_key)),
                None => (DEFAULT_KEY_ID, None),
            },
            Some(key_name) => self.resolve_key(config, key_name),
        };
        let associated_data = build_associated_data(kind, wrapping_key_id, encryption_context);
        let wrapped_data_key = match service_key {
            Some(service_key) => {
                let wrapped_key = service_key
                    .wrap_data_key(
                        data_key,
                        &associated_data,
                        encryption_context,
                        is_bucket_key_enabled,
                    )
                    .await?;
                [&[SERVICE_WRAPPED_TAG][..], &wrapped_key].concat()
            }
            None => {
                self.wrap_with_keyring(config, wrapping_key_id, data_key, &associated_data)
                    .await?
            }
        };
        let key_id = wrapping_key_id.to_owned();
        let encryption_context = encryption_context.map(str::to_owned);
        // `BucketKeyEnabled` is not reported for SSE-S3.
        Ok(Encryption {
            kind,
            data_key: wrapped_data_key,
            key_id,
            context: encryption_context,
            bucket_key: is_bucket_key_enabled && kind == EncryptionKind::Kms,
        })
    }

    /// Resolves the key name from a request. Returns the key's id, and a `ServiceKey` if a key
    /// service holds the key. Looks in this order:
    ///
    /// 1. A key service whose configuration lists the key by name.
    /// 2. The keyring.
    /// 3. A key service that is configured to accept any key name (wildcard).
    ///
    /// Uses the cached keyring to avoid a metadata query per write. The cache is recent enough,
    /// because creating a key succeeds only after all gateways have received the key.
    fn resolve_key<'a>(
        &'a self,
        config: &Config,
        key_name: &'a str,
    ) -> (&'a str, Option<ServiceKey<'a>>) {
        let key_id = key_id_from_name(key_name);
        if let Some(service_key) = self.services.find_listed_key(key_name, key_id) {
            return (service_key.id, Some(service_key));
        }
        let is_not_in_keyring = matches!(
            self.cached_keyring(config).find(key_id),
            Err(KeyError::NoSuchKey(_))
        );
        match self
            .services
            .find_key_via_wildcard(key_name, key_id)
            .filter(|_| is_not_in_keyring)
        {
            Some(service_key) => (service_key.id, Some(service_key)),
            None => (key_id, None),
        }
    }

    async fn wrap_with_keyring(
        &self,
        config: &Config,
        key_id: &str,
        data_key: &DataKey,
        associated_data: &[u8],
    ) -> Result<Vec<u8>, KeyError> {
        let keyring = match self.get_keyring_containing(config, key_id).await {
            Err(KeyError::NoSuchKey(missing_id)) if missing_id == DEFAULT_KEY_ID => {
                self.ensure_default_key().await?
            }
            result => result?,
        };
        let (version_id, wrapping_key) = keyring
            .find_enabled(key_id)?
            .unseal_newest_version(&self.master_keys)?;
        Ok([
            &[KEYRING_WRAPPED_TAG][..],
            &version_id.to_be_bytes(),
            &wrapping_key.wrap_key(data_key, associated_data),
        ]
        .concat())
    }

    /// Unseals a key version. Fetches the latest keyring if the cached one lacks that version.
    async fn unseal_version(
        &self,
        config: &Config,
        key_id: &str,
        version_id: u32,
    ) -> Result<WrappingKey, KeyError> {
        let keyring = self.get_keyring_containing(config, key_id).await?;
        match keyring
            .find_enabled(key_id)?
            .unseal_version(version_id, &self.master_keys)
        {
            Err(KeyError::NoSuchKey(_)) => {}
            result => return result,
        }
        Keyring::from_config(&*self.store.latest_config().await?)
            .find_enabled(key_id)?
            .unseal_version(version_id, &self.master_keys)
    }

    /// Returns the keyring from either `config` or the store's cached configuration, whichever is
    /// newer.
    fn cached_keyring(&self, config: &Config) -> Arc<Keyring> {
        let cached_config = self.store.cached_config();
        Keyring::from_config(if cached_config.version > config.version {
            &cached_config
        } else {
            config
        })
    }

    /// Returns the cached keyring if it contains `key_id`. Otherwise fetches the latest keyring,
    /// and fails if that one lacks the key too.
    async fn get_keyring_containing(
        &self,
        config: &Config,
        key_id: &str,
    ) -> Result<Arc<Keyring>, KeyError> {
        let keyring = self.cached_keyring(config);
        match keyring.find(key_id) {
            Err(KeyError::NoSuchKey(_)) => {}
            result => return result.map(|_| keyring.clone()),
        }
        let keyring = Keyring::from_config(&*self.store.latest_config().await?);
        keyring.find(key_id)?;
        Ok(keyring)
    }

    async fn ensure_default_key(&self) -> Result<Arc<Keyring>, KeyError> {
        let description = "created automatically, for SSE-S3 and for SSE-KMS without a key id";
        let create_if_missing = |keyring: &Keyring| match keyring.find(DEFAULT_KEY_ID) {
            Err(KeyError::NoSuchKey(_)) => keyring.changes_to_create_key(
                &self.master_keys,
                DEFAULT_KEY_ID,
                description,
                now_s(),
            ),
            result => result.map(|_| Vec::new()),
        };
        let config = store::update_keyring(&*self.store, create_if_missing).await?;
        tracing::info!(
            key = DEFAULT_KEY_ID,
            "created the cluster's default encryption key"
        );
        Ok(Keyring::from_config(&config))
    }
}

/// Returns the current time on this machine's clock, in Unix seconds.
pub fn now_s() -> u64 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |time_since_epoch| time_since_epoch.as_secs())
}

/// Extracts the key id from a key name. The name is a bare id, an ARN, `key/ID` or `alias/ID`.
pub fn key_id_from_name(key_name: &str) -> &str {
    let resource = if key_name.starts_with("arn:") {
        key_name.rsplit(':').next().unwrap_or(key_name)
    } else {
        key_name
    };
    resource
        .strip_prefix("key/")
        .or_else(|| resource.strip_prefix("alias/"))
        .unwrap_or(resource)
}

/// Returns the associated data that binds a wrapped key to its encryption kind, key id and SSE-KMS
/// encryption context. Unwrapping fails if any of them differs.
fn build_associated_data(
    kind: EncryptionKind,
    key_id: &str,
    encryption_context: Option<&str>,
) -> Vec<u8> {
    let kind_label = match kind {
        EncryptionKind::S3 => "s3",
        EncryptionKind::Kms => "kms",
        EncryptionKind::Customer => "customer",
    };
    format!(
        "tenfour data key v1\0{kind_label}\0{key_id}\0{}",
        encryption_context.unwrap_or_default()
    )
    .into_bytes()
}

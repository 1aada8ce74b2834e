//! Stores remotes, which are the external S3 endpoints that operators have configured. Each remote
//! is a JSON document in the cluster configuration.
//!
//! Each remote's secret access key is encrypted with its own data key. That data key is in turn
//! encrypted (wrapped), in the same way as the data key of an SSE-S3 object.

use crate::client::{Endpoint, RemoteClient, RemoteError};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Arc;
use tenfour_encryption::DataKey;
use tenfour_kms::{EncryptionRequest, KeyError, KeyManager};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::index::IMPORT_DOCUMENT;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection, Config};
use tenfour_ops::OpError;
use tenfour_types::{BucketName, Encryption};
use zeroize::Zeroizing;

const DOCUMENT_PREFIX: &str = "remote/";
const NAME_BYTES_MAX: usize = 63;
/// Maximum number of attempts to commit a change that conflicts with concurrent changes.
const COMMIT_ATTEMPTS_MAX: usize = 10;
/// Names of the bucket settings that link a bucket to a remote. Each such setting is a JSON object
/// whose `remote` field holds the remote's name.
const SETTINGS_WITH_REMOTE: [&str; 2] = [IMPORT_DOCUMENT, "replication"];

/// A configured remote.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Remote {
    pub name: String,
    pub endpoint: Endpoint,
    encryption: Encryption,
    encrypted_secret_key: Vec<u8>,
}

impl Remote {
    /// Creates a remote, and encrypts its secret key.
    pub async fn new(
        name: &str,
        endpoint: Endpoint,
        secret_key: &str,
        key_manager: &KeyManager,
        config: &Config,
    ) -> Result<Self, RemoteError> {
        let is_allowed_byte =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed_byte) {
            return Err(RemoteError::Configuration(format!(
                "invalid remote name {name:?}: use 1 to {NAME_BYTES_MAX} characters from a-z, 0-9 and '-'"
            )));
        }
        let (data_key, encryption) = key_manager
            .generate_data_key(config, &EncryptionRequest::S3)
            .await?;
        let mut encrypted_secret_key = secret_key.as_bytes().to_vec();
        create_cipher(&data_key)?
            .seal_in_place_append_tag(
                zero_nonce(),
                associated_data(&endpoint),
                &mut encrypted_secret_key,
            )
            .map_err(|_| KeyError::Damaged)?;
        Ok(Self {
            name: name.to_owned(),
            endpoint,
            encryption,
            encrypted_secret_key,
        })
    }

    pub fn find(config: &Config, name: &str) -> Option<Self> {
        serde_json::from_str(find_document(config, name)?).ok()
    }

    /// Returns all remotes, sorted by name.
    pub fn list(config: &Config) -> Vec<Self> {
        config
            .identities
            .documents
            .range(DOCUMENT_PREFIX.to_owned()..)
            .take_while(|(document_name, _)| document_name.starts_with(DOCUMENT_PREFIX))
            .filter_map(|(_, text)| serde_json::from_str(text).ok())
            .collect()
    }

    /// Returns the buckets that import from or replicate to this remote.
    pub fn linked_buckets(&self, config: &Config) -> Vec<BucketName> {
        let mut bucket_names = Vec::new();
        for document_name in SETTINGS_WITH_REMOTE {
            for bucket_id in config.buckets_with_document(document_name).keys() {
                let settings = config.bucket_settings(*bucket_id);
                let setting_json = settings
                    .documents
                    .get(document_name)
                    .and_then(|text| serde_json::from_str::<serde_json::Value>(text).ok());
                if setting_json.is_some_and(|json| json["remote"] == self.name.as_str()) {
                    bucket_names.extend(
                        config
                            .bucket_by_id(*bucket_id)
                            .map(|bucket| bucket.name.clone()),
                    );
                }
            }
        }
        bucket_names
    }

    /// Stores the remote, replacing any with the same name.
    pub async fn save(&self, metadata: &Metadata) -> Result<(), OpError> {
        set_document(
            metadata,
            &self.name,
            Some(serde_json::json!(self).to_string()),
        )
        .await
    }

    pub async fn remove(&self, metadata: &Metadata) -> Result<(), OpError> {
        set_document(metadata, &self.name, None).await
    }

    /// Decrypts the secret key, and returns a new client.
    pub async fn create_client(
        &self,
        key_manager: &KeyManager,
        config: &Config,
    ) -> Result<RemoteClient, RemoteError> {
        let data_key = key_manager
            .unwrap_data_key(config, &self.encryption, None)
            .await?;
        let mut buffer = Zeroizing::new(self.encrypted_secret_key.clone());
        let secret_key = create_cipher(&data_key)?
            .open_in_place(zero_nonce(), associated_data(&self.endpoint), &mut buffer)
            .map_err(|_| KeyError::Damaged)?;
        RemoteClient::new(self.endpoint.clone(), &String::from_utf8_lossy(secret_key))
    }
}

/// Caches one client, with its connection pool, for each remote in use. Maps the remote's name to
/// its JSON document and the client built from that document.
#[derive(Default)]
pub struct RemoteClientCache(Mutex<HashMap<String, (String, Arc<RemoteClient>)>>);

impl RemoteClientCache {
    /// Returns the client of a remote. The cached client is replaced when the remote's document
    /// changes.
    pub async fn get_or_create(
        &self,
        key_manager: &KeyManager,
        config: &Config,
        remote_name: &str,
    ) -> Result<Arc<RemoteClient>, RemoteError> {
        let no_such_remote_error = || {
            RemoteError::Configuration(format!(
                "there is no remote named {remote_name:?}; see `tenfour remote list`"
            ))
        };
        let document = find_document(config, remote_name).ok_or_else(no_such_remote_error)?;
        if let Some((cached_document, client)) = self.0.lock().get(remote_name)
            && cached_document == document
        {
            return Ok(client.clone());
        }
        let remote = Remote::find(config, remote_name).ok_or_else(no_such_remote_error)?;
        let client = Arc::new(remote.create_client(key_manager, config).await?);
        let mut clients_by_remote_name = self.0.lock();
        clients_by_remote_name.retain(|name, _| find_document(config, name).is_some());
        clients_by_remote_name.insert(remote_name.to_owned(), (document.clone(), client.clone()));
        Ok(client)
    }
}

fn find_document<'a>(config: &'a Config, remote_name: &str) -> Option<&'a String> {
    config
        .identities
        .documents
        .get(&format!("{DOCUMENT_PREFIX}{remote_name}"))
}

async fn set_document(
    metadata: &Metadata,
    remote_name: &str,
    document: Option<String>,
) -> Result<(), OpError> {
    for _ in 0..COMMIT_ATTEMPTS_MAX {
        let change = IdentityChange {
            expected_revision: metadata.refresh_config().await?.identities.revision,
            documents: vec![(format!("{DOCUMENT_PREFIX}{remote_name}"), document.clone())],
            ..IdentityChange::default()
        };
        match metadata
            .cluster_command(ClusterCommand::ChangeIdentities { change })
            .await?
        {
            Err(ClusterRejection::IdentitiesChanged) => {}
            reply => return Ok(reply.map(drop)?),
        }
    }
    Err(ClusterRejection::IdentitiesChanged.into())
}

fn create_cipher(data_key: &DataKey) -> Result<LessSafeKey, KeyError> {
    let key = UnboundKey::new(&AES_256_GCM, data_key.bytes());
    key.map(LessSafeKey::new).map_err(|_| KeyError::Damaged)
}

/// A constant nonce is safe, because each data key encrypts only one message.
fn zero_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// Binds the encrypted secret key to the remote's URL and access key. Editing the stored document
/// then cannot redirect signed requests to another server.
fn associated_data(endpoint: &Endpoint) -> Aad<String> {
    Aad::from(format!(
        "tenfour remote v1\0{}\0{}",
        endpoint.url, endpoint.access_key
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn secret_key_is_encrypted_and_bound_to_the_address() {
        let key_manager = KeyManager::with_in_memory_keyring(&DataKey::random());
        let config = Config::default();
        let endpoint = Endpoint::new("http://127.0.0.1:1", "us-east-1", "key").unwrap();
        let mut remote = Remote::new("old", endpoint, "top-secret", &key_manager, &config)
            .await
            .unwrap();
        assert!(!remote.encrypted_secret_key.starts_with(b"top"));
        assert!(remote.create_client(&key_manager, &config).await.is_ok());
        remote.endpoint.url = "http://127.0.0.1:2".to_owned();
        let result = remote.create_client(&key_manager, &config).await;
        assert!(matches!(
            result,
            Err(RemoteError::SecretKey(KeyError::Damaged))
        ));
    }
}

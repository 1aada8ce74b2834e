//! The keyring holds the encryption keys that the cluster manages itself. These keys wrap (encrypt)
//! the data keys of objects. Their own key material is sealed (encrypted) with a master key, which
//! operators supply.
//!
//! Each key is a JSON document, stored alongside the IAM documents in the cluster configuration.
//! Later releases may add fields to the documents. A field that an older document lacks takes its
//! default value.
//!
//! This module only computes changes to the documents. [`super::store`] commits them.

use crate::KeyError;
use crate::master::{MasterKey, MasterKeys};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tenfour_encryption::{DataKey, WrappingKey};
use tenfour_metadata_client::api::Config;
use tenfour_types::SharedMap;

/// The key that wraps data keys for SSE-S3, and for SSE-KMS requests that name no key. Created on
/// first use.
pub const DEFAULT_KEY_ID: &str = "default";
/// Placeholder value of `delete_at_s`. It means that the key is pending deletion, but that the
/// waiting period has not started yet.
pub const DELETION_TIME_UNSET: u64 = u64::MAX;
const KEY_ID_BYTES_MAX: usize = 128;
const DESCRIPTION_CHARS_MAX: usize = 8192;
/// Maximum number of versions per key: 50 years of monthly rotation.
const VERSIONS_PER_KEY_MAX: usize = 600;
/// Prefix of the keyring's document names.
const DOCUMENT_PREFIX: &str = "key/";

/// Whether a key may be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KeyState {
    #[default]
    Enabled,
    /// Unusable until it is enabled again.
    Disabled,
    /// Unusable, and deleted permanently at `delete_at_s` unless the deletion is cancelled first.
    PendingDeletion,
}

/// A key in the keyring.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyringKey {
    /// The id by which requests name the key.
    pub id: String,
    pub description: String,
    /// Creation time, in Unix seconds.
    pub created_s: u64,
    pub state: KeyState,
    /// Scheduled deletion time, in Unix seconds.
    ///
    /// The deletion is timed by the metadata service's clock (cluster time). The service advances
    /// that clock as long as any key document contains the name of this field. The JSON must
    /// therefore omit this field when it is unset.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delete_at_s: Option<u64>,
    /// If set, a requester may use the key with SSE-KMS only if a policy allows that use.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub restricted: bool,
    /// Key material, oldest first. The newest version wraps new data keys; all versions can unwrap.
    pub versions: Vec<KeyVersion>,
}

/// One version of a key's material.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyVersion {
    /// A random id, so that a key that is deleted and recreated does not reuse its old version ids.
    pub id: u32,
    /// Creation time, in Unix seconds.
    pub created_s: u64,
    /// The name of the master key that seals this version.
    pub master: String,
    pub sealed: String,
}

/// All keys of the cluster, as of one version of the cluster configuration.
#[derive(Debug, Default)]
pub struct Keyring {
    keys: BTreeMap<String, KeyringKey>,
    /// Ids of keys whose documents cannot be parsed.
    unparsable_ids: BTreeSet<String>,
}

/// Pairs of document name and new JSON text. `None` deletes the document.
pub type DocumentChanges = Vec<(String, Option<String>)>;

impl Keyring {
    /// Returns the keyring stored in `config`. The keyring is parsed once per configuration
    /// version, and cached.
    pub fn from_config(config: &Config) -> Arc<Self> {
        config
            .version_cache
            .get_or_init(|| Self::from_documents(&config.identities.documents))
    }

    fn from_documents(documents: &SharedMap<String, String>) -> Self {
        let mut keyring = Self::default();
        for (document_name, text) in documents.range(DOCUMENT_PREFIX.to_owned()..) {
            let Some(key_id) = document_name.strip_prefix(DOCUMENT_PREFIX) else {
                break;
            };
            match serde_json::from_str::<KeyringKey>(text) {
                Ok(key) if key.id == key_id => drop(keyring.keys.insert(key_id.to_owned(), key)),
                _ => drop(keyring.unparsable_ids.insert(key_id.to_owned())),
            }
        }
        keyring
    }

    /// Returns all keys, ordered by id.
    pub fn keys(&self) -> impl Iterator<Item = &KeyringKey> {
        self.keys.values()
    }

    /// Returns the keys' metadata for operators, without key material.
    pub fn metadata_json(&self) -> Value {
        let key_json = |key: &KeyringKey| {
            let delete_at_s = key
                .delete_at_s
                .filter(|delete_at_s| *delete_at_s != DELETION_TIME_UNSET);
            json!({ "id": key.id, "state": key.state, "restricted": key.restricted, "created_s": key.created_s, "delete_at_s": delete_at_s, "versions": key.versions.len(),
                "description": key.description, "rotated_s": key.versions.last().map(|version| version.created_s) })
        };
        self.keys().map(key_json).collect()
    }

    /// Returns the ids of keys whose documents cannot be parsed, perhaps because a newer release
    /// wrote them.
    pub fn unparsable_ids(&self) -> impl Iterator<Item = &str> {
        self.unparsable_ids.iter().map(String::as_str)
    }

    pub fn find(&self, key_id: &str) -> Result<&KeyringKey, KeyError> {
        if self.unparsable_ids.contains(key_id) {
            let reason = format!(
                "this release of tenfour cannot parse the stored record of the encryption key {key_id}"
            );
            return Err(KeyError::Unavailable(reason));
        }
        self.keys
            .get(key_id)
            .ok_or_else(|| KeyError::NoSuchKey(key_id.to_owned()))
    }

    /// Returns the key with this id, if it is enabled.
    pub fn find_enabled(&self, key_id: &str) -> Result<&KeyringKey, KeyError> {
        let key = self.find(key_id)?;
        if key.state == KeyState::Enabled {
            Ok(key)
        } else {
            Err(KeyError::Disabled(key_id.to_owned()))
        }
    }

    /// Returns the names of the master keys that seal the keyring.
    pub fn master_key_names(&self) -> BTreeSet<&str> {
        self.all_key_versions()
            .map(|version| version.master.as_str())
            .collect()
    }

    fn all_key_versions(&self) -> impl Iterator<Item = &KeyVersion> {
        self.keys.values().flat_map(|key| &key.versions)
    }

    /// Returns the master key with which to seal new key material. This is the one that sealed the
    /// newest key version, or the first configured master key if the keyring is empty.
    ///
    /// A newly configured master key may not have reached every gateway yet. It is therefore not
    /// used until the keyring is resealed with it.
    fn master_key_for_sealing<'a>(
        &self,
        master_keys: &'a MasterKeys,
    ) -> Result<&'a MasterKey, KeyError> {
        let newest_version = self
            .all_key_versions()
            .max_by_key(|version| version.created_s);
        match newest_version {
            Some(version) => master_keys
                .find(&version.master)
                .ok_or_else(|| missing_master_key_error(master_keys, &version.master)),
            None => master_keys.iter().next().ok_or(KeyError::NoMasterKey),
        }
    }

    /// Returns the changes that add the keys and key versions that only `later_keyring` has. A
    /// restore needs them for objects that were encrypted in place after the backup.
    pub fn changes_to_adopt_keys(&self, later_keyring: &Self) -> DocumentChanges {
        let merge = |later_key: &KeyringKey| {
            let Some(mut key) = self.keys.get(&later_key.id).cloned() else {
                return Some(later_key.to_document_change());
            };
            let mut new_versions = later_key.versions.clone();
            new_versions.retain(|version| key.versions.iter().all(|own| own.id != version.id));
            key.versions.extend_from_slice(&new_versions);
            (!new_versions.is_empty()).then(|| key.to_document_change())
        };
        later_keyring.keys().filter_map(merge).collect()
    }

    /// Returns the changes that create a key.
    pub fn changes_to_create_key(
        &self,
        master_keys: &MasterKeys,
        key_id: &str,
        description: &str,
        now_s: u64,
    ) -> Result<DocumentChanges, KeyError> {
        if !is_valid_key_id(key_id) {
            let reason = format!(
                "invalid key id {key_id:?}: must be 1 to {KEY_ID_BYTES_MAX} letters, digits, `-`, `_` or \
                 `.`"
            );
            return Err(KeyError::Rejected(reason));
        }
        if self.keys.contains_key(key_id) || self.unparsable_ids.contains(key_id) {
            return Err(KeyError::Rejected(format!(
                "the key {key_id} already exists"
            )));
        }
        let mut key = KeyringKey {
            id: key_id.to_owned(),
            created_s: now_s,
            ..KeyringKey::default()
        };
        key.set_description(description)?;
        key.add_version(self.master_key_for_sealing(master_keys)?, now_s)?;
        Ok(vec![key.to_document_change()])
    }

    /// Returns the changes that add a new version to a key. The new version will wrap all new data
    /// keys. Older versions can still unwrap existing data keys.
    pub fn changes_to_rotate_key(
        &self,
        master_keys: &MasterKeys,
        key_id: &str,
        now_s: u64,
    ) -> Result<DocumentChanges, KeyError> {
        let mut key = self.find_enabled(key_id)?.clone();
        key.add_version(self.master_key_for_sealing(master_keys)?, now_s)?;
        Ok(vec![key.to_document_change()])
    }

    /// Returns the changes that reseal all key material with `new_master_key`. `master_keys` must
    /// contain the master keys that currently seal the material.
    pub fn changes_to_reseal(
        &self,
        master_keys: &MasterKeys,
        new_master_key: &MasterKey,
    ) -> Result<DocumentChanges, KeyError> {
        if let Some(unparsable_id) = self.unparsable_ids().next() {
            // An unparsable key cannot be resealed, so fail rather than skip it. `find` returns the
            // error for such a key.
            return self.find(unparsable_id).map(|_| Vec::new());
        }
        let mut changes = Vec::new();
        for key in self.keys.values() {
            let mut key = key.clone();
            let key_id = key.id.clone();
            for version in key
                .versions
                .iter_mut()
                .filter(|version| version.master != new_master_key.name())
            {
                let key_material = version.unseal(&key_id, master_keys)?;
                version.seal(&key_id, &key_material, new_master_key);
            }
            if self.keys.get(&key_id) != Some(&key) {
                changes.push(key.to_document_change());
            }
        }
        Ok(changes)
    }

    /// Returns the document changes that store an updated key.
    pub fn changes_to_store_key(&self, key: &KeyringKey) -> DocumentChanges {
        vec![key.to_document_change()]
    }

    /// Returns the changes that remove keys whose deletion time has passed.
    pub fn changes_to_remove_overdue_keys(&self, now_s: u64) -> DocumentChanges {
        let is_overdue = |key: &&KeyringKey| {
            key.state == KeyState::PendingDeletion
                && key.delete_at_s.is_some_and(|delete_at_s| {
                    delete_at_s <= now_s && delete_at_s != DELETION_TIME_UNSET
                })
        };
        self.keys
            .values()
            .filter(is_overdue)
            .map(|key| (document_name(&key.id), None))
            .collect()
    }
}

impl KeyringKey {
    pub fn set_description(&mut self, description: &str) -> Result<(), KeyError> {
        if description.chars().count() > DESCRIPTION_CHARS_MAX {
            let reason =
                format!("the key description must be at most {DESCRIPTION_CHARS_MAX} characters");
            return Err(KeyError::Rejected(reason));
        }
        self.description = description.to_owned();
        Ok(())
    }

    fn with_state(&self, state: KeyState, delete_at_s: Option<u64>) -> Self {
        Self {
            state,
            delete_at_s,
            ..self.clone()
        }
    }

    /// Returns a disabled copy of the key.
    pub fn to_disabled(&self) -> Result<Self, KeyError> {
        self.check_not_pending_deletion()
            .map(|()| self.with_state(KeyState::Disabled, None))
    }

    /// Returns an enabled copy of the key.
    pub fn to_enabled(&self) -> Result<Self, KeyError> {
        self.check_not_pending_deletion()
            .map(|()| self.with_state(KeyState::Enabled, None))
    }

    /// Returns a copy that is pending deletion at `delete_at_s`, in Unix seconds.
    pub fn with_deletion_scheduled(&self, delete_at_s: u64) -> Result<Self, KeyError> {
        Ok(self.with_state(KeyState::PendingDeletion, Some(delete_at_s)))
    }

    /// Returns a copy with its deletion cancelled. The key stays disabled.
    pub fn with_deletion_cancelled(&self) -> Result<Self, KeyError> {
        match self.state {
            KeyState::PendingDeletion => Ok(self.with_state(KeyState::Disabled, None)),
            _ => Err(KeyError::Rejected(format!(
                "the key {} is not pending deletion",
                self.id
            ))),
        }
    }

    /// Returns a copy with the `restricted` flag set or cleared.
    pub fn with_restricted(&self, is_restricted: bool) -> Self {
        Self {
            restricted: is_restricted,
            ..self.clone()
        }
    }

    fn check_not_pending_deletion(&self) -> Result<(), KeyError> {
        match self.state {
            KeyState::PendingDeletion => Err(KeyError::Rejected(format!(
                "the key {0} is pending deletion; run `tenfour admin kms cancel-deletion {0}` to \
                 keep it",
                self.id
            ))),
            _ => Ok(()),
        }
    }

    /// Checks that `master_keys` can unseal all versions of the key.
    pub fn check_can_unseal(&self, master_keys: &MasterKeys) -> Result<(), KeyError> {
        self.versions
            .iter()
            .try_for_each(|version| version.unseal(&self.id, master_keys).map(drop))
    }

    fn add_version(&mut self, master_key: &MasterKey, now_s: u64) -> Result<(), KeyError> {
        if self.versions.len() >= VERSIONS_PER_KEY_MAX {
            return Err(KeyError::Rejected(format!(
                "the key {} has reached the limit of {VERSIONS_PER_KEY_MAX} versions; create a new key",
                self.id
            )));
        }
        let is_version_id_taken = |version_id: &u32| {
            self.versions
                .iter()
                .any(|version| version.id == *version_id)
        };
        let version_id = std::iter::repeat_with(rand::random)
            .find(|id| !is_version_id_taken(id))
            .unwrap_or_default();
        let mut version = KeyVersion {
            id: version_id,
            created_s: now_s,
            ..KeyVersion::default()
        };
        version.seal(&self.id, &DataKey::random(), master_key);
        self.versions.push(version);
        Ok(())
    }

    /// Unseals the newest version of the key. Returns the version's id, and its key material as a
    /// `WrappingKey`.
    pub(super) fn unseal_newest_version(
        &self,
        master_keys: &MasterKeys,
    ) -> Result<(u32, WrappingKey), KeyError> {
        let version = self.versions.last().ok_or(KeyError::Damaged)?;
        Ok((
            version.id,
            WrappingKey::from_data_key(version.unseal(&self.id, master_keys)?),
        ))
    }

    pub(super) fn unseal_version(
        &self,
        version_id: u32,
        master_keys: &MasterKeys,
    ) -> Result<WrappingKey, KeyError> {
        let version = self
            .versions
            .iter()
            .find(|version| version.id == version_id);
        let version = version.ok_or_else(|| KeyError::NoSuchKey(self.id.clone()))?;
        Ok(WrappingKey::from_data_key(
            version.unseal(&self.id, master_keys)?,
        ))
    }

    fn to_document_change(&self) -> (String, Option<String>) {
        (
            document_name(&self.id),
            Some(serde_json::to_string(self).unwrap_or_default()),
        )
    }
}

impl KeyVersion {
    fn associated_data(&self, key_id: &str) -> Vec<u8> {
        format!("tenfour keyring v1\0{key_id}\0{}", self.id).into_bytes()
    }

    fn seal(&mut self, key_id: &str, key_material: &DataKey, master_key: &MasterKey) {
        self.sealed = hex::encode(
            master_key
                .wrapping_key()
                .wrap_key(key_material, &self.associated_data(key_id)),
        );
        master_key.name().clone_into(&mut self.master);
    }

    fn unseal(&self, key_id: &str, master_keys: &MasterKeys) -> Result<DataKey, KeyError> {
        let master_key = master_keys
            .find(&self.master)
            .ok_or_else(|| missing_master_key_error(master_keys, &self.master))?;
        let sealed_material = hex::decode(&self.sealed).map_err(|_| KeyError::Damaged)?;
        master_key
            .wrapping_key()
            .unwrap_key(&sealed_material, &self.associated_data(key_id))
            .map_err(|_| KeyError::Damaged)
    }
}

fn missing_master_key_error(master_keys: &MasterKeys, master_key_name: &str) -> KeyError {
    if master_keys.is_empty() {
        KeyError::NoMasterKey
    } else {
        KeyError::WrongMasterKey(master_key_name.to_owned())
    }
}

fn document_name(key_id: &str) -> String {
    format!("{DOCUMENT_PREFIX}{key_id}")
}

fn is_valid_key_id(key_id: &str) -> bool {
    let is_allowed_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=KEY_ID_BYTES_MAX).contains(&key_id.len()) && key_id.bytes().all(is_allowed_byte)
}

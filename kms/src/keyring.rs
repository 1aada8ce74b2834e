//! The cluster's own keys, as they are kept: a JSON document for each among IAM's, its key material sealed by a master key.
//!
//! Everything here is decided over one version of the documents; [`super::home`] has it done. Fields may be added; what an older document lacks is
//! empty.

use crate::KeyError;
use crate::master::{MasterKey, MasterKeys};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tenfour_encryption::{DataKey, WrappingKey};
use tenfour_metadata_client::api::Config;
use tenfour_types::SharedMap;

/// The key that wraps the data keys of SSE-S3, and of SSE-KMS where a request names none. It is made when it is first needed.
pub const DEFAULT_KEY: &str = "default";
/// In the place of the time at which a key goes for good: its waiting time has yet to begin.
pub const DELETION_TIME_UNSET: u64 = u64::MAX;
/// Longest id of a key.
const ID_BYTES_MAX: usize = 128;
/// Longest description, characters.
const DESCRIPTION_CHARS_MAX: usize = 8192;
/// Most versions of a key's material: 50 years of a rotation each month.
const VERSIONS_MAX: usize = 600;
/// What the names of the documents begin with.
const PREFIX: &str = "key/";

/// Whether a key may be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KeyState {
    /// It may.
    #[default]
    Enabled,
    /// Not until it is enabled again.
    Disabled,
    /// Nor then: it goes for good, unless somebody cancels that in time.
    PendingDeletion,
}

/// A key of the keyring.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RingKey {
    /// Its id, by which requests name it.
    pub id: String,
    /// For people.
    pub description: String,
    /// When it was made, seconds since 1970.
    pub created_s: u64,
    /// Whether it may be used.
    pub state: KeyState,
    /// When it goes for good, seconds since 1970, if it is to. By this name the metadata service sees that somebody goes by the cluster's time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delete_at_s: Option<u64>,
    /// With SSE-KMS it is for those alone whom a policy lets use it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub restricted: bool,
    /// Its key material, the newest last: that wraps, all unwrap.
    pub versions: Vec<KeyVersion>,
}

/// Key material of one rotation.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyVersion {
    /// Random: a key that was deleted and made again has others.
    pub id: u32,
    /// When it was made, seconds since 1970.
    pub created_s: u64,
    /// The name of the master key that seals it.
    pub master: String,
    /// It, sealed, in hexadecimal digits.
    pub sealed: String,
}

/// All keys of one version of the documents.
#[derive(Debug, Default)]
pub struct Keyring {
    keys: BTreeMap<String, RingKey>,
    /// Keys whose documents nobody here can read.
    unreadable: BTreeSet<String>,
}

/// A change of the documents: by name, with `None` for one that goes.
pub type DocumentChanges = Vec<(String, Option<String>)>;

impl Keyring {
    /// Those that this version of the documents has; read once for each.
    pub fn from_config(config: &Config) -> Arc<Self> {
        config.memo.get_or_init(|| Self::from_documents(&config.identities.documents))
    }

    fn from_documents(documents: &SharedMap<String, String>) -> Self {
        let mut ring = Self::default();
        for (document_name, text) in documents.range(PREFIX.to_owned()..) {
            let Some(id) = document_name.strip_prefix(PREFIX) else { break };
            match serde_json::from_str::<RingKey>(text) {
                Ok(key) if key.id == id => drop(ring.keys.insert(id.to_owned(), key)),
                _ => drop(ring.unreadable.insert(id.to_owned())),
            }
        }
        ring
    }

    /// All keys, by their ids.
    pub fn keys(&self) -> impl Iterator<Item = &RingKey> {
        self.keys.values()
    }

    /// What operators may see of them.
    pub fn as_json(&self) -> Value {
        let key = |key: &RingKey| {
            let delete_at_s = key.delete_at_s.filter(|at| *at != DELETION_TIME_UNSET);
            json!({ "id": key.id, "state": key.state, "restricted": key.restricted, "created_s": key.created_s, "delete_at_s": delete_at_s, "versions": key.versions.len() })
        };
        self.keys().map(key).collect()
    }

    /// Ids whose documents cannot be read: those of a newer version, perhaps.
    pub fn unreadable(&self) -> impl Iterator<Item = &str> {
        self.unreadable.iter().map(String::as_str)
    }

    /// The one of this id.
    pub fn find(&self, id: &str) -> Result<&RingKey, KeyError> {
        if self.unreadable.contains(id) {
            let reason = format!("this version of tenfour cannot parse the document of the key {id}");
            return Err(KeyError::Unavailable(reason));
        }
        self.keys.get(id).ok_or_else(|| KeyError::NoSuchKey(id.to_owned()))
    }

    /// The one of this id, if it may be used.
    pub fn usable(&self, id: &str) -> Result<&RingKey, KeyError> {
        let key = self.find(id)?;
        if key.state == KeyState::Enabled { Ok(key) } else { Err(KeyError::Disabled(id.to_owned())) }
    }

    /// The names of the master keys that seal the ring.
    pub fn masters(&self) -> BTreeSet<&str> {
        self.versions().map(|version| version.master.as_str()).collect()
    }

    fn versions(&self) -> impl Iterator<Item = &KeyVersion> {
        self.keys.values().flat_map(|key| &key.versions)
    }

    /// The master key that seals new key material: the one that sealed the newest there is. So a master key that some gateways do not have yet seals
    /// nothing before the ring is sealed anew.
    fn sealing_key<'a>(&self, masters: &'a MasterKeys) -> Result<&'a MasterKey, KeyError> {
        let newest = self.versions().max_by_key(|version| version.created_s);
        match newest {
            Some(version) => {
                masters.find(&version.master).ok_or_else(|| missing_master_error(masters, &version.master))
            }
            None => masters.iter().next().ok_or(KeyError::NoMasterKey),
        }
    }

    /// A new key.
    pub fn create(
        &self,
        masters: &MasterKeys,
        id: &str,
        description: &str,
        now_s: u64,
    ) -> Result<DocumentChanges, KeyError> {
        if !is_valid_id(id) {
            let reason = format!(
                "invalid key id {id:?}: must be 1 to {ID_BYTES_MAX} letters, digits, `-`, `_` or `.`"
            );
            return Err(KeyError::Rejected(reason));
        }
        if self.keys.contains_key(id) || self.unreadable.contains(id) {
            return Err(KeyError::Rejected(format!("the key {id} already exists")));
        }
        let mut key = RingKey { id: id.to_owned(), created_s: now_s, ..RingKey::default() };
        key.set_description(description)?;
        key.add_version(self.sealing_key(masters)?, now_s)?;
        Ok(vec![key.document()])
    }

    /// New material for a key: it wraps from now on, and what older material wrapped is still unwrapped.
    pub fn rotate(&self, masters: &MasterKeys, id: &str, now_s: u64) -> Result<DocumentChanges, KeyError> {
        let mut key = self.usable(id)?.clone();
        key.add_version(self.sealing_key(masters)?, now_s)?;
        Ok(vec![key.document()])
    }

    /// Seals all key material by one of the master keys that is not sealed by it yet. The others have to be at hand.
    pub fn reseal(&self, masters: &MasterKeys, new_master: &MasterKey) -> Result<DocumentChanges, KeyError> {
        if let Some(id) = self.unreadable().next() {
            return self.find(id).map(|_| Vec::new());
        }
        let mut changed = Vec::new();
        for key in self.keys.values() {
            let mut key = key.clone();
            let id = key.id.clone();
            for version in key.versions.iter_mut().filter(|version| version.master != new_master.name()) {
                let material = version.open(&id, masters)?;
                version.seal(&id, &material, new_master);
            }
            if self.keys.get(&id) != Some(&key) {
                changed.push(key.document());
            }
        }
        Ok(changed)
    }

    /// The same key with another state, description or end.
    pub fn put(&self, key: &RingKey) -> DocumentChanges {
        vec![key.document()]
    }

    /// Removes the keys whose time has come.
    pub fn remove_overdue(&self, now_s: u64) -> DocumentChanges {
        let is_due = |key: &&RingKey| {
            key.state == KeyState::PendingDeletion
                && key.delete_at_s.is_some_and(|at| at <= now_s && at != DELETION_TIME_UNSET)
        };
        self.keys.values().filter(is_due).map(|key| (document_name(&key.id), None)).collect()
    }
}

impl RingKey {
    /// Changes what it says to people.
    pub fn set_description(&mut self, description: &str) -> Result<(), KeyError> {
        if description.chars().count() > DESCRIPTION_CHARS_MAX {
            let reason = format!("the description must be at most {DESCRIPTION_CHARS_MAX} characters");
            return Err(KeyError::Rejected(reason));
        }
        self.description = description.to_owned();
        Ok(())
    }

    fn with_state(&self, state: KeyState, delete_at_s: Option<u64>) -> Self {
        Self { state, delete_at_s, ..self.clone() }
    }

    /// The key as one that is refused until somebody enables it.
    pub fn disabled(&self) -> Result<Self, KeyError> {
        self.check_not_pending_deletion().map(|()| self.with_state(KeyState::Disabled, None))
    }

    /// The key as one that may be used.
    pub fn enabled(&self) -> Result<Self, KeyError> {
        self.check_not_pending_deletion().map(|()| self.with_state(KeyState::Enabled, None))
    }

    /// The key as one that goes for good at that time, seconds since 1970.
    pub fn scheduled_for_deletion(&self, at_s: u64) -> Result<Self, KeyError> {
        Ok(self.with_state(KeyState::PendingDeletion, Some(at_s)))
    }

    /// The key as one that was to go and stays, disabled.
    pub fn deletion_cancelled(&self) -> Result<Self, KeyError> {
        match self.state {
            KeyState::PendingDeletion => Ok(self.with_state(KeyState::Disabled, None)),
            _ => Err(KeyError::Rejected(format!("the key {} is not pending deletion", self.id))),
        }
    }

    /// The key as one that only those may use whom a policy allows it, or anybody.
    pub fn restricted(&self, restricted: bool) -> Self {
        Self { restricted, ..self.clone() }
    }

    fn check_not_pending_deletion(&self) -> Result<(), KeyError> {
        match self.state {
            KeyState::PendingDeletion => Err(KeyError::Rejected(format!(
                "the key {0} is pending deletion; run `tenfour admin kms cancel-deletion {0}` to keep it",
                self.id
            ))),
            _ => Ok(()),
        }
    }

    /// Whether these master keys open all its key material.
    pub fn check(&self, masters: &MasterKeys) -> Result<(), KeyError> {
        self.versions.iter().try_for_each(|version| version.open(&self.id, masters).map(drop))
    }

    fn add_version(&mut self, master: &MasterKey, now_s: u64) -> Result<(), KeyError> {
        if self.versions.len() >= VERSIONS_MAX {
            return Err(KeyError::Rejected(format!(
                "the key {} has reached the limit of {VERSIONS_MAX} versions; create a new key",
                self.id
            )));
        }
        let known = |id: &u32| self.versions.iter().any(|version| version.id == *id);
        let id = std::iter::repeat_with(rand::random).find(|id| !known(id)).unwrap_or_default();
        let mut version = KeyVersion { id, created_s: now_s, ..KeyVersion::default() };
        version.seal(&self.id, &DataKey::random(), master);
        self.versions.push(version);
        Ok(())
    }

    /// What wraps data keys now, and its number.
    pub(super) fn newest(&self, masters: &MasterKeys) -> Result<(u32, WrappingKey), KeyError> {
        let version = self.versions.last().ok_or(KeyError::Damaged)?;
        Ok((version.id, WrappingKey::from_data_key(version.open(&self.id, masters)?)))
    }

    /// What wrapped data keys under this number.
    pub(super) fn version(&self, id: u32, masters: &MasterKeys) -> Result<WrappingKey, KeyError> {
        let version = self.versions.iter().find(|version| version.id == id);
        let version = version.ok_or_else(|| KeyError::NoSuchKey(self.id.clone()))?;
        Ok(WrappingKey::from_data_key(version.open(&self.id, masters)?))
    }

    fn document(&self) -> (String, Option<String>) {
        (document_name(&self.id), Some(serde_json::to_string(self).unwrap_or_default()))
    }
}

impl KeyVersion {
    fn context(&self, key: &str) -> Vec<u8> {
        format!("tenfour keyring v1\0{key}\0{}", self.id).into_bytes()
    }

    fn seal(&mut self, key: &str, material: &DataKey, master: &MasterKey) {
        self.sealed = hex::encode(master.key().wrap(material, &self.context(key)));
        master.name().clone_into(&mut self.master);
    }

    fn open(&self, key: &str, masters: &MasterKeys) -> Result<DataKey, KeyError> {
        let master = masters.find(&self.master).ok_or_else(|| missing_master_error(masters, &self.master))?;
        let sealed = hex::decode(&self.sealed).map_err(|_| KeyError::Damaged)?;
        master.key().unwrap(&sealed, &self.context(key)).map_err(|_| KeyError::Damaged)
    }
}

fn missing_master_error(masters: &MasterKeys, document_name: &str) -> KeyError {
    if masters.is_empty() {
        KeyError::NoMasterKey
    } else {
        KeyError::WrongMasterKey(document_name.to_owned())
    }
}

fn document_name(id: &str) -> String {
    format!("{PREFIX}{id}")
}

fn is_valid_id(id: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(is_allowed)
}

//! The cluster config (buckets, users and their settings), and the batches in which it is sent to
//! clients. The config is stored in metadata group 0.
//!
//! In memory, all versions of a [`Config`] share their unchanged entries. Creating the next
//! version, or diffing two versions, therefore takes time proportional to the size of the change.

use super::{Bucket, BucketSettings, Identities, SplitHistory, User};
use crate::api::memo::Memo;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use tenfour_types::{BucketId, BucketName, ConfigVersion, MetaGroupId, SharedMap};

/// The configuration that every request is authorized against.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Config {
    /// Incremented by every change.
    pub version: ConfigVersion,
    /// Buckets by name.
    pub buckets: SharedMap<BucketName, Bucket>,
    /// Users by access key.
    pub users: SharedMap<String, User>,
    /// Object keys are hashed to 1,024 key slots. This lists the metadata group that owns each
    /// slot.
    pub key_slot_owners: Vec<MetaGroupId>,
    /// Bucket settings by bucket id. A bucket with the default settings has no entry.
    pub settings: SharedMap<BucketId, Arc<BucketSettings>>,
    /// IAM users, groups, roles and policies.
    pub identities: Arc<Identities>,
    /// Records which metadata groups were split from which.
    pub split_history: SplitHistory,
    /// Cache of values computed from this version of the config.
    #[serde(skip)]
    pub version_cache: Memo,
    /// The latest results of [`Config::get_or_derive`]. Unlike `version_cache`, this cache is
    /// shared with later versions of the config, so that they can update those results
    /// incrementally.
    #[serde(skip)]
    pub latest_derived_cache: Arc<Memo>,
}

/// Identifies an entry of the [`Config`]. For each config version, group 0 logs the keys of the
/// entries that changed. Pages of the full config are sorted by this key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum ConfigKey {
    /// The assignment of key slots to metadata groups.
    KeySlots,
    Bucket(BucketName),
    /// The settings of a bucket.
    Settings(BucketId),
    /// An access key.
    User(String),
    /// An IAM document, such as a user, role or policy.
    IamDocument(String),
}

/// A [`ConfigKey`] and its current value. The value is `None` if the entry was removed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ConfigEntry {
    /// The assignment of key slots to metadata groups.
    KeySlots(Vec<MetaGroupId>, SplitHistory),
    Bucket(BucketName, Option<Bucket>),
    /// The settings of a bucket.
    Settings(BucketId, Option<Arc<BucketSettings>>),
    /// An access key and its user.
    User(String, Option<User>),
    /// An IAM document, such as a user, role or policy.
    IamDocument(String, Option<String>),
}

impl ConfigEntry {
    /// Returns the key that identifies this entry.
    pub fn key(&self) -> ConfigKey {
        match self {
            Self::KeySlots(..) => ConfigKey::KeySlots,
            Self::Bucket(name, _) => ConfigKey::Bucket(name.clone()),
            Self::Settings(bucket_id, _) => ConfigKey::Settings(*bucket_id),
            Self::User(access_key, _) => ConfigKey::User(access_key.clone()),
            Self::IamDocument(name, _) => ConfigKey::IamDocument(name.clone()),
        }
    }
}

/// One page of the full config, or the entries changed by a range of versions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConfigBatch {
    /// For a page, the config version at which it was read. For a batch of changes, the last
    /// version whose changes are included.
    pub version: ConfigVersion,
    /// [`Identities::revision`] when the batch was read.
    pub identities_revision: u64,
    /// The entries' values at the time when the batch was read. If more batches follow, these
    /// values may be newer than `version`. A config is therefore consistent only after the last
    /// batch has been applied.
    pub entries: Vec<ConfigEntry>,
    /// Whether this is the last page, or the last batch of changes.
    pub is_last: bool,
}

/// The config from which a `T` was most recently derived, and that `T`.
type LatestDerived<T> = Mutex<(Config, Arc<T>)>;

impl Config {
    /// Returns a bucket's settings, or the defaults if it has none.
    pub fn bucket_settings(&self, bucket_id: BucketId) -> Arc<BucketSettings> {
        self.settings.get(&bucket_id).cloned().unwrap_or_default()
    }

    /// Returns this config with a batch applied.
    pub fn apply_batch(mut self, batch: ConfigBatch) -> Self {
        let identities = Arc::make_mut(&mut self.identities);
        identities.revision = batch.identities_revision;
        for entry in batch.entries {
            match entry {
                ConfigEntry::KeySlots(key_slot_owners, split_history) => {
                    (self.key_slot_owners, self.split_history) = (key_slot_owners, split_history);
                }
                ConfigEntry::Bucket(name, bucket) => self.buckets.insert_or_remove(name, bucket),
                ConfigEntry::Settings(bucket_id, settings) => {
                    self.settings.insert_or_remove(bucket_id, settings);
                }
                ConfigEntry::User(access_key, user) => {
                    self.users.insert_or_remove(access_key, user);
                }
                ConfigEntry::IamDocument(name, text) => {
                    identities.documents.insert_or_remove(name, text);
                }
            }
        }
        Self {
            version: batch.version,
            version_cache: Memo::default(),
            ..self
        }
    }

    /// Returns a value derived from many config entries, such as a lookup table. The value is
    /// computed incrementally, at most once per config version.
    ///
    /// `update_value` receives the most recently derived value, and the config from which that
    /// value was derived. That config may be older or newer than `self`. `update_value` must return
    /// the value for `self`. `T::default()` must be the value for an empty config.
    pub fn get_or_derive<T: Default + Send + Sync + 'static>(
        &self,
        update_value: impl FnOnce(&Arc<T>, &Config) -> Arc<T>,
    ) -> Arc<T> {
        self.version_cache.get_or_init_shared(|| {
            let latest_derived = self
                .latest_derived_cache
                .get_or_init(LatestDerived::<T>::default);
            // Concurrent callers wait for this lock, and then find that the value is already up to
            // date.
            let mut latest_derived = latest_derived.lock();
            let value = update_value(&latest_derived.1, &latest_derived.0);
            // Store the config without its `latest_derived_cache` field, which would otherwise form
            // a reference cycle.
            *latest_derived = (
                Self {
                    latest_derived_cache: Arc::default(),
                    ..self.clone()
                },
                Arc::clone(&value),
            );
            value
        })
    }

    pub fn bucket_by_id(&self, id: BucketId) -> Option<&Bucket> {
        self.buckets.get(self.bucket_index().by_id.get(&id)?)
    }

    /// Returns the buckets that an access key owns, sorted by name.
    pub fn buckets_owned_by(&self, owner_access_key: &str) -> Vec<&Bucket> {
        let index = self.bucket_index();
        let bucket_names = index
            .by_owner
            .get(owner_access_key)
            .into_iter()
            .flat_map(SharedMap::keys);
        bucket_names
            .filter_map(|name| self.buckets.get(name))
            .collect()
    }

    /// Returns the ids of the buckets that have the named settings document, such as `quota`. If
    /// the name is [`BucketSettings::OBJECT_LOCK_DOCUMENT_NAME`], returns the buckets with Object
    /// Lock enabled.
    pub fn buckets_with_document(&self, document_name: &str) -> SharedMap<BucketId, ()> {
        let index = self.get_or_derive(|index: &Arc<BucketsByDocumentName>, previous_config| {
            let mut index = BucketsByDocumentName::clone(index);
            for (bucket_id, old_settings, new_settings) in
                previous_config.settings.diff(&self.settings)
            {
                let [old_names, new_names]: [BTreeSet<&str>; 2] =
                    [old_settings, new_settings].map(|settings| {
                        settings
                            .into_iter()
                            .flat_map(|bucket_settings| bucket_settings.document_names())
                            .collect()
                    });
                for name in old_names.symmetric_difference(&new_names) {
                    set_membership(&mut index.0, name, *bucket_id, new_names.contains(name));
                }
            }
            Arc::new(index)
        });
        index.0.get(document_name).cloned().unwrap_or_default()
    }

    fn bucket_index(&self) -> Arc<BucketIndex> {
        self.get_or_derive(|index: &Arc<BucketIndex>, previous_config| {
            let mut index = BucketIndex::clone(index);
            for (name, old_bucket, new_bucket) in previous_config.buckets.diff(&self.buckets) {
                if let Some(old_bucket) = old_bucket {
                    if index.by_id.get(&old_bucket.id) == Some(name) {
                        index.by_id.remove(&old_bucket.id);
                    }
                    set_membership(&mut index.by_owner, &old_bucket.owner, name.clone(), false);
                }
                if let Some(new_bucket) = new_bucket {
                    index.by_id.insert(new_bucket.id, name.clone());
                    set_membership(&mut index.by_owner, &new_bucket.owner, name.clone(), true);
                }
            }
            Arc::new(index)
        })
    }
}

/// Sets indexed by name. A set is removed when it becomes empty.
type NamedSets<T> = SharedMap<String, SharedMap<T, ()>>;

#[derive(Clone, Default)]
struct BucketIndex {
    by_id: SharedMap<BucketId, BucketName>,
    by_owner: NamedSets<BucketName>,
}

#[derive(Clone, Default)]
struct BucketsByDocumentName(NamedSets<BucketId>);

fn set_membership<T: Ord>(sets: &mut NamedSets<T>, set_name: &str, member: T, is_member: bool) {
    let Some(set) = sets.get_mut(set_name) else {
        sets.insert_or_remove(
            set_name.to_owned(),
            is_member.then(|| [(member, ())].into()),
        );
        return;
    };
    set.insert_or_remove(member, is_member.then_some(()));
    if set.is_empty() {
        sets.remove(set_name);
    }
}

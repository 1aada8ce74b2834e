//! Imports a bucket from another S3 store (the source) while clients already use the local bucket.
//!
//! - `job.rs` copies all keys in the background.
//! - `read.rs` and `list.rs` query the source for versions that have not been copied yet.
//! - `write.rs` runs before a client changes a key, and copies the versions that the change depends
//!   on.
//!
//! Invariants:
//!
//! - A key's versions are copied newest first. They sort as older than every version that a client
//!   wrote locally. So if a key has any local version, its current version is local, and reading it
//!   needs no request to the source.
//! - A deleted version cannot reappear. Before a version is deleted permanently, all versions of
//!   its key are copied. The key then gets a tombstone, which stops the import from copying it
//!   again.

mod attributes;
mod control;
mod copy;
pub mod failback;
mod history;
mod job;
mod late_deletions;
mod list;
mod pace;
mod pull;
mod read;
pub mod settings;
pub mod verify;
mod write;

pub use control::{clear_tombstones, disable_tombstones};
pub use write::ImportPrerequisite;

use crate::client::{RemoteClient, RemoteError};
use crate::remotes::RemoteClientCache;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use tenfour_metadata_client::api::index::{
    IMPORT_DOCUMENT, ImportState, KeyImportState, TOMBSTONES_DOCUMENT,
};
use tenfour_metadata_client::api::{Bucket, Config, IndexQuery, IndexResponse, ObjectView};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_ops::transfer::{AccessError, Authorize, AuthorizedBucket};
use tenfour_ops::user_shares::UserShares;
use tenfour_ops::{Backend, GroupSelector, OpError};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{BucketId, MetaGroupId, ObjectKey, VersionId, VersionRef};
use thiserror::Error;
use tokio::sync::{Semaphore, watch};

/// Maximum number of concurrent on-demand pulls per gateway. A pull copies the missing versions of
/// one key. An on-demand pull is one that a client request is waiting for.
const ON_DEMAND_PULLS_MAX: usize = 64;
/// Maximum number of concurrent early pulls per gateway. An early pull starts when a client reads a
/// large object that the background job has not copied yet. The client does not wait for it.
const EARLY_PULLS_MAX: usize = 4;

/// The settings of an import. They are stored as JSON in the bucket's settings, under the name
/// [`IMPORT_DOCUMENT`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ImportSettings {
    /// Identifies the current pass (one full scan of the source) by its start time, in milliseconds
    /// since the Unix epoch.
    pub pass: u64,
    pub remote: String,
    /// Name of the source bucket, in the S3 store that `remote` names.
    pub bucket: String,
    /// Whether the source has ever had versioning enabled.
    pub is_versioned: bool,
    /// Whether the source's ETags are known not to be MD5 hashes of the data.
    pub has_opaque_etags: bool,
    /// Rate limit of the background job.
    pub bytes_per_second: Option<u64>,
    /// Number of keys that the background job copies at once.
    pub concurrency: u16,
    /// `None` if the import was started by release d580d240.
    #[serde(default)]
    pub started: Option<StartTime>,
}

/// When an import started, in milliseconds since the Unix epoch. From then on, clients should write
/// only to this cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StartTime {
    pub local_ms: u64,
    /// By the source's clock, rounded up to a whole second.
    pub source_ms: u64,
}

impl ImportSettings {
    pub fn for_bucket(config: &Config, bucket_id: BucketId) -> Option<Self> {
        Self::from_document(config, bucket_id, IMPORT_DOCUMENT)
    }

    /// Returns the settings of the bucket's cancelled import. They are available only as long as
    /// the bucket keeps that import's tombstones.
    pub fn for_cancelled_import(config: &Config, bucket_id: BucketId) -> Option<Self> {
        Self::from_document(config, bucket_id, TOMBSTONES_DOCUMENT)
            .filter(|_| Self::for_bucket(config, bucket_id).is_none())
    }

    fn from_document(config: &Config, bucket_id: BucketId, document_name: &str) -> Option<Self> {
        serde_json::from_str(
            config
                .settings
                .get(&bucket_id)?
                .documents
                .get(document_name)?,
        )
        .ok()
    }

    /// Returns the source's name for display, in the form `REMOTE/BUCKET`.
    pub fn source_label(&self) -> String {
        format!("{}/{}", self.remote, self.bucket)
    }
}

#[derive(Debug, Clone, Error)]
pub enum ImportError {
    #[error(transparent)]
    Source(#[from] RemoteError),
    #[error(transparent)]
    Local(#[from] OpError),
    /// The version cannot be stored in this cluster, or its data does not match its checksums.
    #[error("{0}")]
    Rejected(String),
    #[error("the object is still being copied from the import source")]
    InProgress,
}

impl From<MetadataError> for ImportError {
    fn from(error: MetadataError) -> Self {
        Self::Local(error.into())
    }
}

impl From<ImportError> for AccessError {
    /// Maps every import error to a 503. A 404 would make sync tools conclude that the object was
    /// deleted. The source's error text is omitted, since it is meant only for operators.
    fn from(error: ImportError) -> Self {
        Self::ImportSourceUnavailable(match error {
            ImportError::Source(RemoteError::ErrorResponse { status, .. }) => {
                format!("the import source responded with status {status}")
            }
            ImportError::Source(_) => "the source is unavailable".to_owned(),
            error => error.to_string(),
        })
    }
}

/// Identifies a copy of one version that is in progress. Concurrent pulls use it to avoid copying
/// the same version twice.
#[derive(Clone, PartialEq, Eq, Hash)]
struct CopyId {
    bucket_id: BucketId,
    key: ObjectKey,
    version_id: VersionId,
    /// Whether the background job's rate limit applies to this copy. This is part of the id, so
    /// that a client's request never waits for a rate-limited copy.
    is_rate_limited: bool,
}

/// State shared by all imports on one gateway.
pub struct SharedImportState {
    remote_clients: RemoteClientCache,
    /// The versions being copied. Each channel closes when that version's copy finishes or fails.
    copies_in_progress: Mutex<HashMap<CopyId, watch::Receiver<()>>>,
    /// The versions whose last copy was rejected. They are not streamed to clients either.
    rejected_versions: Mutex<HashSet<CopyId>>,
    /// Divided by bucket, so that a slow source delays no other import.
    on_demand_pull_permits: Arc<UserShares<BucketId>>,
    early_pull_permits: Arc<Semaphore>,
}

impl Default for SharedImportState {
    fn default() -> Self {
        Self {
            remote_clients: RemoteClientCache::default(),
            copies_in_progress: Mutex::default(),
            rejected_versions: Mutex::default(),
            on_demand_pull_permits: UserShares::with_reserve(ON_DEMAND_PULLS_MAX),
            early_pull_permits: Arc::new(Semaphore::new(EARLY_PULLS_MAX)),
        }
    }
}

/// The import of one bucket, as seen by one gateway.
#[derive(Clone)]
pub struct Import {
    pub backend: Arc<dyn Backend>,
    pub metadata: Metadata,
    pub shared_state: Arc<SharedImportState>,
    pub bucket: Bucket,
    pub settings: Arc<ImportSettings>,
    pub role: Role,
}

/// The purpose for which an [`Import`] copies versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// A client's request, or an operator's command.
    Request,
    BackgroundJob,
    /// Fetching what clients wrote at the bucket's replication destination (see [`failback`]).
    Failback,
}

/// Authorizes the import's own writes. The import ends when `IMPORT_DOCUMENT` is removed, and none
/// of these writes can commit after that. A failback ends with the bucket's replication.
impl Authorize for Import {
    fn check(&self, config: &Config) -> Result<Bucket, AccessError> {
        let document_name = match self.role {
            Role::Request | Role::BackgroundJob => IMPORT_DOCUMENT,
            Role::Failback => tenfour_ops::replication::DOCUMENT_NAME,
        };
        let is_importing = config
            .bucket_settings(self.bucket.id)
            .documents
            .contains_key(document_name);
        is_importing.then(|| self.bucket.clone()).ok_or_else(|| {
            AccessError::ImportSourceUnavailable("the import has just ended".to_owned())
        })
    }
}

/// Authorizes the cleanup of an import's multipart uploads. It always succeeds, because cleanup
/// continues after the import has ended.
struct CleanupAuthorizer<'a>(&'a Bucket);

impl Authorize for CleanupAuthorizer<'_> {
    fn check(&self, _: &Config) -> Result<Bucket, AccessError> {
        Ok(self.0.clone())
    }
}

impl Import {
    async fn source_client(&self) -> Result<Arc<RemoteClient>, RemoteError> {
        self.shared_state
            .remote_clients
            .get_or_create(
                &self.backend.keys(),
                &self.backend.config(),
                &self.settings.remote,
            )
            .await
    }

    async fn query_key_import_state(&self, key: &ObjectKey) -> Result<KeyImportState, ImportError> {
        let state = self
            .query_import_state(std::slice::from_ref(key), &[])
            .await?;
        Ok(state.keys.first().copied().unwrap_or_default())
    }

    /// Returns what the local bucket holds for each key, and whether any key under each prefix has
    /// a tombstone or a noncurrent version.
    ///
    /// The bucket's metadata is spread over several Raft groups (metadata groups). A key is queried
    /// in the group that owns it, and a prefix in all groups. Each query has at most
    /// `LIST_KEYS_MAX` keys or prefixes.
    async fn query_import_state(
        &self,
        keys: &[ObjectKey],
        prefixes: &[String],
    ) -> Result<ImportState, ImportError> {
        let group_ids = self.metadata.index_groups();
        let bucket = self.bucket.id;
        let mut key_positions_by_group: BTreeMap<MetaGroupId, Vec<usize>> = BTreeMap::new();
        for (key_position, key) in keys.iter().enumerate() {
            key_positions_by_group
                .entry(self.metadata.group_of(bucket, key))
                .or_default()
                .push(key_position);
        }
        // Each entry is (group id, query, positions of the query's keys in `keys`, position of the
        // query's first prefix in `prefixes`).
        let mut queries = Vec::new();
        for (group_id, group_key_positions) in &key_positions_by_group {
            for batch_key_positions in group_key_positions.chunks(LIST_KEYS_MAX) {
                let batch_keys = batch_key_positions
                    .iter()
                    .map(|key_position| keys[*key_position].clone())
                    .collect();
                queries.push((
                    *group_id,
                    IndexQuery::ImportState {
                        bucket,
                        keys: batch_keys,
                        prefixes: Vec::new(),
                    },
                    batch_key_positions.to_vec(),
                    0,
                ));
            }
        }
        for (batch_index, prefix_batch) in prefixes.chunks(LIST_KEYS_MAX).enumerate() {
            let query = IndexQuery::ImportState {
                bucket,
                keys: Vec::new(),
                prefixes: prefix_batch.to_vec(),
            };
            queries.extend(group_ids.iter().map(|group_id| {
                (
                    *group_id,
                    query.clone(),
                    Vec::new(),
                    batch_index * LIST_KEYS_MAX,
                )
            }));
        }
        let response_futures: Vec<_> = queries
            .iter()
            .map(|(group_id, query, ..)| {
                self.query_metadata_group(GroupSelector::Id(*group_id), query.clone())
            })
            .collect();
        let responses = futures::future::try_join_all(response_futures).await?;
        if self.metadata.index_groups() != group_ids {
            return Err(MetadataError::GroupSplit.into());
        }
        let mut state = ImportState {
            keys: vec![KeyImportState::default(); keys.len()],
            has_deletions: vec![false; prefixes.len()],
        };
        for ((_, _, key_positions, first_prefix_position), response) in
            queries.into_iter().zip(responses)
        {
            let IndexResponse::ImportState(group_state) = response else {
                return Err(OpError::unexpected_response("ImportState").into());
            };
            for (key_position, key_state) in key_positions.into_iter().zip(group_state.keys) {
                state.keys[key_position] = key_state;
            }
            for (any_group_has_deletions, group_has_deletions) in state
                .has_deletions
                .iter_mut()
                .skip(first_prefix_position)
                .zip(group_state.has_deletions)
            {
                *any_group_has_deletions |= group_has_deletions;
            }
        }
        Ok(state)
    }

    /// Looks up a version or delete marker in the local bucket, without contacting the source.
    /// `None` selects the newest.
    async fn find_local_version(
        &self,
        key: &ObjectKey,
        version: impl Into<Option<VersionRef>>,
    ) -> Result<Option<ObjectView>, OpError> {
        let query = IndexQuery::Version {
            bucket: self.bucket.id,
            key: key.clone(),
            version: version.into(),
            range: None,
            part_position: None,
        };
        match self
            .query_metadata_group(GroupSelector::ForKey(key), query)
            .await?
        {
            IndexResponse::Object(view) => Ok(view),
            _ => Err(OpError::unexpected_response("Version")),
        }
    }

    /// Queries a metadata group. Fails if the import has ended, because the import's tombstones may
    /// then be gone.
    async fn query_metadata_group(
        &self,
        group_selector: GroupSelector<'_>,
        query: IndexQuery,
    ) -> Result<IndexResponse, OpError> {
        self.backend
            .query(self, group_selector, &|_: &AuthorizedBucket| query.clone())
            .await
    }
}

//! This cluster's side of replication. Reads a bucket's versions, and updates the bucket's
//! replication queue. That queue holds one task for each version to send.

use super::failure::ReplicationFailure;
use crate::remotes::RemoteClientCache;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use tenfour_metadata_client::api::index::replication::{QueueChange, Task, TaskChange};
use tenfour_metadata_client::api::{Bucket, Config, IndexQuery, IndexResponse, Part};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_ops::transfer::{
    AccessError, Authorize, AuthorizedBucket, OpenObject, ReadError, ReadRange,
};
use tenfour_ops::{Backend, GroupSelector, OpError};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{BucketId, LeaseId, Manifest, MetaGroupId, ObjectKey, VersionRef};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Maximum number of versions that a gateway replicates to one remote at a time.
const TRANSFERS_MAX: usize = 256;
/// Memory budget, in MiB, for the request bodies that a gateway is sending to destinations. It
/// stops a slow destination from tying up the memory that clients' reads need. The remotes get equal
/// shares, of at least one body each.
const SEND_BUDGET_MIB: u32 = 96;
/// Maximum amount of `SEND_BUDGET_MIB` that one request body reserves. A large body needs no more,
/// because it is streamed a few erasure-coded stripes at a time.
const BODY_RESERVATION_MIB_MAX: u32 = 24;

/// What replication needs from the gateway in which it runs.
#[async_trait::async_trait]
pub trait ReplicationHost: Backend {
    fn metadata(&self) -> &Metadata;
    fn lease_id(&self) -> LeaseId;
    /// Returns the metadata Raft groups whose background jobs are assigned to this gateway.
    async fn assigned_groups(&self) -> Result<Vec<MetaGroupId>, MetadataError>;
}

/// What a gateway may spend on one remote, so that a stalled remote delays no other.
pub(super) struct RemoteBudget {
    pub(super) transfer_permits: Semaphore,
    send_permits: Semaphore,
}

/// The state that all replication queue workers of a gateway share.
pub(super) struct SharedReplicationState {
    pub(super) host: Arc<dyn ReplicationHost>,
    pub(super) remote_clients: RemoteClientCache,
    pub(super) locked_keys: Mutex<HashSet<(BucketId, ObjectKey)>>,
    budgets_by_remote: Mutex<HashMap<String, Arc<RemoteBudget>>>,
}

impl SharedReplicationState {
    pub(super) fn new(host: Arc<dyn ReplicationHost>) -> Self {
        Self {
            host,
            remote_clients: RemoteClientCache::default(),
            locked_keys: Mutex::default(),
            budgets_by_remote: Mutex::default(),
        }
    }

    pub(super) fn budget_of(&self, remote_name: &str) -> Arc<RemoteBudget> {
        let mut budgets = self.budgets_by_remote.lock();
        budgets.retain(|_, budget| Arc::strong_count(budget) > 1);
        let new_budget = || {
            Arc::new(RemoteBudget {
                transfer_permits: Semaphore::new(TRANSFERS_MAX),
                send_permits: Semaphore::new(SEND_BUDGET_MIB as usize),
            })
        };
        budgets
            .entry(remote_name.to_owned())
            .or_insert_with(new_budget)
            .clone()
    }
}

/// A local bucket that is being replicated. Replication reads it without checking its access
/// policies.
#[derive(Clone)]
pub(super) struct SourceBucket {
    pub(super) shared_state: Arc<SharedReplicationState>,
    pub(super) bucket_id: BucketId,
    /// The budget of the remote that the bucket is replicated to.
    pub(super) budget: Arc<RemoteBudget>,
}

impl Authorize for SourceBucket {
    fn check(&self, config: &Config) -> Result<Bucket, AccessError> {
        let bucket = config.bucket_by_id(self.bucket_id);
        bucket.cloned().ok_or(AccessError::NoSuchBucket)
    }
}

impl SourceBucket {
    pub(super) fn host(&self) -> &dyn ReplicationHost {
        &*self.shared_state.host
    }

    pub(super) async fn open_version(
        &self,
        task: &Task,
        range: ReadRange,
    ) -> Result<OpenObject, ReadError> {
        let version = Some(VersionRef::Id(task.version));
        self.host().get(self, &task.key, version, range).await
    }

    /// Whether `key` has a local version or delete marker whose S3 version id is `version_id`.
    pub(super) async fn has_version(
        &self,
        key: &ObjectKey,
        version_id: &str,
    ) -> Result<bool, ReplicationFailure> {
        let Ok(version) = version_id.parse::<VersionRef>() else {
            return Ok(false);
        };
        match self
            .host()
            .get(self, key, Some(version), ReadRange::Head)
            .await
        {
            Ok(_) | Err(ReadError::DeleteMarker { .. }) => Ok(true),
            Err(ReadError::NoSuchKey | ReadError::NoSuchVersion) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Opens `size` bytes of the task's version at `offset`, decrypted if necessary. Also returns a
    /// permit for part of `SEND_BUDGET_MIB`, which the caller must hold while reading.
    pub(super) async fn open_decrypted_range(
        &self,
        task: &Task,
        offset: u64,
        size: u64,
    ) -> Result<(OpenObject, Option<SemaphorePermit<'_>>), ReplicationFailure> {
        let reservation_mib = size.div_ceil(1 << 20).min(BODY_RESERVATION_MIB_MAX.into()) as u32;
        let remote_count = self.shared_state.budgets_by_remote.lock().len() as u32;
        let permit = self
            .budget
            .send_permits
            .acquire_many((reservation_mib * remote_count).min(SEND_BUDGET_MIB))
            .await
            .ok();
        let mut object = self
            .open_version(task, ReadRange::From(offset, Some(offset + size)))
            .await?;
        if let Some(encryption) = object.attributes.encryption.clone() {
            let key_manager = self.host().keys();
            let config = self.host().config();
            let data_key = key_manager
                .unwrap_data_key(&config, &encryption, None)
                .await;
            object
                .body
                .set_data_key(data_key.map_err(OpError::EncryptionKey)?);
        }
        Ok((object, permit))
    }

    /// Returns all parts of a multipart version.
    pub(super) async fn list_parts(
        &self,
        task: &Task,
        manifest: &Manifest,
    ) -> Result<Vec<Part>, OpError> {
        let mut parts = Vec::<Part>::new();
        loop {
            let last_part_number = parts.last().map_or(0, |part| part.number);
            let build_query = |bucket: &AuthorizedBucket| IndexQuery::ObjectParts {
                bucket: bucket.id,
                key: task.key.clone(),
                version_command_id: manifest.version,
                version_id: task.version,
                after_part_number: last_part_number,
                limit: LIST_KEYS_MAX as u32,
            };
            let group_selector = GroupSelector::ForKey(&task.key);
            let response = self
                .host()
                .query(self, group_selector, &build_query)
                .await?;
            let IndexResponse::ObjectParts(page) = response else {
                return Err(OpError::unexpected_response("ObjectParts"));
            };
            let page = page.ok_or(OpError::NoSuchKey)?;
            parts.extend(page.parts);
            if !page.has_more {
                return Ok(parts);
            }
        }
    }

    pub(super) async fn change_task(
        &self,
        task: &Task,
        change: TaskChange,
    ) -> Result<(), ReplicationFailure> {
        let metadata = self.host().metadata();
        let group_id = metadata.group_of(self.bucket_id, &task.key);
        let change = QueueChange::Task {
            key: task.key.clone(),
            version: task.version,
            change,
        };
        let config_version = metadata.config().version;
        metadata
            .change_replication_queue(group_id, config_version, self.bucket_id, change)
            .await??;
        Ok(())
    }
}

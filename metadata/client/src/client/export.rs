//! Exports a consistent snapshot of all metadata Raft groups, in chunks. Group 0 holds the cluster
//! configuration, and groups 1..n hold objects. To *freeze* a group is to make one of its replicas
//! keep a point-in-time snapshot of it. The group keeps serving requests.
//!
//! **Why the snapshot is consistent.** The groups depend on each other only through fences. A fence
//! is a numbered change in group 0, which every other group commits in order. Group 0 issues one
//! when a process joins or leaves, or a bucket changes.
//!
//! Groups 1..n are frozen first, then group 0. Each snapshot records the number of its last fence.
//! Fence numbers only increase, and no group is ever ahead of group 0. So if a group's fence number
//! equals that of group 0, no fence was issued or committed between the two freezes, and the two
//! snapshots agree. If any group's fence number differs, all groups are frozen again.
//!
//! Groups 1..n need not be frozen at the same time, because each object is described entirely by
//! one group. No object key belongs to two groups. If two groups share a stripe after a group
//! split, each has its own row for that stripe. An object written between two freezes is therefore
//! either completely in the snapshot or absent.

use crate::api::IndexQuery;
use crate::client::{Metadata, MetadataError, invalid_response_error};
use crate::net::{
    Connection, ExportOptions, ExportRequest, ExportStarted, FrameKind, LinkError, postcard_encoder,
};
use futures::future::{BoxFuture, join_all};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::level::INCREMENTAL_BACKUPS_LEVEL;
use tenfour_types::{BucketId, MetaGroupId, Scaled};
use tokio::time::Instant;

/// Timeout of each request that freezes a group or reads a chunk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for obtaining a consistent set of snapshots.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);
const SNAPSHOT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A handle to one group's snapshot on a replica. The replica keeps the snapshot until this value
/// is dropped, or until a day after the last read.
pub struct GroupExport {
    pub group: MetaGroupId,
    /// The last Raft log index that the snapshot includes.
    pub applied_index: u64,
    /// If set, the export holds only the changes after this log index.
    pub base_log_index: Option<u64>,
    last_fence_number: u64,
    export_id: u64,
    connection: Arc<Connection>,
}

type ConnectionResults = [Result<Arc<Connection>, LinkError>];
/// A log index for each of metadata groups 1..n.
pub type GroupLogIndexes = BTreeMap<MetaGroupId, u64>;

impl Metadata {
    /// Freezes a consistent snapshot of all groups. Returns the export of group 0, followed by
    /// those of groups 1..n. The snapshot contains everything acknowledged before the call. Groups
    /// 1..n are frozen on a follower if possible.
    pub async fn export_all(&self) -> Result<Vec<GroupExport>, MetadataError> {
        self.export_with_retry(None)
            .await?
            .ok_or_else(invalid_response_error)
    }

    /// Like `export_all`, but groups 1..n export only their changes after `base_log_indexes`.
    /// Returns `None` if, for some group, no replica has those changes. Requires
    /// [`INCREMENTAL_BACKUPS_LEVEL`].
    pub async fn export_since(
        &self,
        base_log_indexes: &GroupLogIndexes,
    ) -> Result<Option<Vec<GroupExport>>, MetadataError> {
        self.export_with_retry(Some(base_log_indexes)).await
    }

    /// Lets the replicas discard their change logs up to these Raft log indexes. A change log holds
    /// the row changes that incremental backups need. This is best effort. A replica that misses
    /// the request just keeps the changes for longer.
    pub async fn trim_change_logs(&self, log_indexes: &GroupLogIndexes) {
        for connection in self
            .open_dedicated_connections()
            .await
            .into_iter()
            .flatten()
        {
            for (group, log_index) in log_indexes {
                if send_request(
                    &connection,
                    *group,
                    ExportRequest::TrimChangeLog(*log_index),
                )
                .await
                .is_err()
                {
                    break;
                }
            }
        }
    }

    #[inline(never)]
    fn export_with_retry<'a>(
        &'a self,
        base_log_indexes: Option<&'a GroupLogIndexes>,
    ) -> BoxFuture<'a, Result<Option<Vec<GroupExport>>, MetadataError>> {
        Box::pin(async move {
            let deadline = Instant::now() + SNAPSHOT_TIMEOUT.scaled();
            self.refresh_config().await?;
            let mut prefers_leaders = false;
            loop {
                let failure_reason = match self
                    .try_freeze_all_groups(base_log_indexes, prefers_leaders)
                    .await
                {
                    Ok(None) => return Ok(None),
                    Ok(Some(exports))
                        if exports.iter().all(|export| {
                            exports.first().is_some_and(|group_0_export| {
                                group_0_export.last_fence_number == export.last_fence_number
                            })
                        }) =>
                    {
                        // Check that every group was exported. A group split may have created a group
                        // that this client did not know about when it took the snapshot.
                        self.refresh_config().await?;
                        let exported_groups = exports.iter().skip(1).map(|export| export.group);
                        if exported_groups.eq(self.index_groups()) {
                            return Ok(Some(exports));
                        }
                        "a metadata group was split while the snapshot was being taken".to_owned()
                    }
                    Ok(Some(_)) => {
                        // A follower learns that a fence is committed only with the next entry or
                        // heartbeat. While fences keep coming, it is always one behind.
                        prefers_leaders = true;
                        "the cluster configuration changed while the metadata snapshot was being taken"
                            .to_owned()
                    }
                    Err(error) if error.is_retryable() => error.to_string(),
                    Err(error) => return Err(error),
                };
                if Instant::now() > deadline {
                    return Err(MetadataError::Unavailable(failure_reason));
                }
                tokio::time::sleep(SNAPSHOT_RETRY_INTERVAL.scaled()).await;
            }
        })
    }

    /// Freezes one group on its leader. Fails if this client does not know the leader's address.
    pub async fn export_group(&self, group: MetaGroupId) -> Result<GroupExport, MetadataError> {
        freeze_on_leader(&self.open_dedicated_connections().await, group).await
    }

    /// Opens a dedicated connection to each replica. The client's shared connections are not used,
    /// because they are closed as soon as they stall, which would abort a long backup.
    async fn open_dedicated_connections(&self) -> Vec<Result<Arc<Connection>, LinkError>> {
        join_all(
            self.inner
                .router
                .links()
                .iter()
                .map(|link| link.open_dedicated_connection()),
        )
        .await
    }

    async fn try_freeze_all_groups(
        &self,
        base_log_indexes: Option<&GroupLogIndexes>,
        prefers_leaders: bool,
    ) -> Result<Option<Vec<GroupExport>>, MetadataError> {
        let connections = self.open_dedicated_connections().await;
        let mut freeze_futures = Vec::new();
        for group in self.index_groups() {
            let base_log_index = base_log_indexes.map(|indexes| indexes.get(&group).copied());
            // The group did not exist at the time of the base backup, so it cannot be exported
            // incrementally.
            if base_log_index == Some(None) {
                return Ok(None);
            }
            freeze_futures.push(self.freeze_on_any_replica(
                &connections,
                group,
                base_log_index.flatten(),
                prefers_leaders,
            ));
        }
        let mut exports = Vec::new();
        for freeze_result in join_all(freeze_futures).await {
            match freeze_result? {
                Some(export) => exports.push(export),
                None => return Ok(None),
            }
        }
        exports.insert(0, freeze_on_leader(&connections, MetaGroupId(0)).await?);
        Ok(Some(exports))
    }

    /// Freezes one of groups 1..n on any replica, by default a follower. Returns `None` if no
    /// replica has the changes after `base_log_index`.
    async fn freeze_on_any_replica(
        &self,
        connections: &ConnectionResults,
        group: MetaGroupId,
        base_log_index: Option<u64>,
        prefers_leader: bool,
    ) -> Result<Option<GroupExport>, MetadataError> {
        if self.level() < INCREMENTAL_BACKUPS_LEVEL {
            return freeze_on_leader(connections, group).await.map(Some);
        }
        // Get the leader's applied index with a cheap query. That index covers everything
        // acknowledged so far.
        let min_applied_index = self
            .query(
                group,
                IndexQuery::IsEmpty {
                    bucket: BucketId(0),
                },
            )
            .await?
            .applied_index;
        let first_replica_index = if prefers_leader {
            self.inner.router.leader_position(group)
        } else {
            // Start at a random replica, so that one damaged replica does not affect every backup.
            rand::random_range(0..connections.len().max(1))
        };
        let mut failure_reason = "no metadata replica responded".to_owned();
        let mut may_have_changes = true;
        for allow_leader in [prefers_leader, true] {
            let request = ExportRequest::BeginWithOptions(ExportOptions {
                min_applied_index,
                since_log_index: base_log_index,
                allow_leader,
            });
            for connection in connections
                .iter()
                .cycle()
                .skip(first_replica_index)
                .take(connections.len())
            {
                match freeze_on_replica(connection, group, request).await {
                    Ok(None) => may_have_changes = false,
                    Ok(export) => return Ok(export),
                    Err(error) => failure_reason = error.to_string(),
                }
            }
        }
        if may_have_changes {
            Err(MetadataError::Unavailable(failure_reason))
        } else {
            Ok(None)
        }
    }
}

/// Asks each replica in turn to freeze the group, until the group's leader accepts.
async fn freeze_on_leader(
    connections: &ConnectionResults,
    group: MetaGroupId,
) -> Result<GroupExport, MetadataError> {
    let mut failure_reason = "no metadata replica responded".to_owned();
    for connection in connections {
        match freeze_on_replica(connection, group, ExportRequest::Begin).await {
            Ok(export) => return export.ok_or_else(invalid_response_error),
            Err(error) => failure_reason = error.to_string(),
        }
    }
    Err(MetadataError::Unavailable(failure_reason))
}

/// Why a replica did not freeze a group.
#[derive(Debug, thiserror::Error)]
enum FreezeError {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    #[error(
        "cannot take a backup snapshot: the replica is not the leader of metadata group {0}, and \
         the group may have no leader"
    )]
    NotLeader(MetaGroupId),
    #[error("{0}")]
    Rejected(String),
    #[error("the metadata replica is too busy to take a snapshot for the backup")]
    Busy,
}

/// Asks one replica to freeze a group. Returns `None` if it lacks the requested changes.
async fn freeze_on_replica(
    connection_result: &Result<Arc<Connection>, LinkError>,
    group: MetaGroupId,
    request: ExportRequest,
) -> Result<Option<GroupExport>, FreezeError> {
    let connection = connection_result.clone()?;
    let response = send_request(&connection, group, request).await?;
    match response.kind {
        FrameKind::Success => {
            let started: ExportStarted = response.decode().ok_or_else(invalid_response_error)?;
            let base_log_index = match request {
                ExportRequest::BeginWithOptions(_)
                    if started == ExportStarted::CHANGE_LOG_INCOMPLETE =>
                {
                    return Ok(None);
                }
                ExportRequest::BeginWithOptions(options) => options.since_log_index,
                _ => None,
            };
            Ok(Some(GroupExport {
                group,
                applied_index: started.applied_index,
                base_log_index,
                last_fence_number: started.last_fence_number,
                export_id: started.export_id,
                connection,
            }))
        }
        FrameKind::NotLeader => Err(FreezeError::NotLeader(group)),
        _ => Err(response
            .decode()
            .map_or(FreezeError::Busy, FreezeError::Rejected)),
    }
}

impl GroupExport {
    /// Returns the next chunk of the snapshot, or `None` at its end. An error ends the export.
    pub async fn next_chunk(&mut self) -> Result<Option<Vec<u8>>, MetadataError> {
        let interrupted_error = |error: LinkError| {
            MetadataError::Unavailable(format!(
                "the metadata snapshot transfer was interrupted: {error}"
            ))
        };
        let response = send_request(
            &self.connection,
            self.group,
            ExportRequest::NextChunk(self.export_id),
        )
        .await
        .map_err(interrupted_error)?;
        if response.kind != FrameKind::Success {
            let failure_reason = response.decode().unwrap_or_else(|| {
                "the metadata replica is too busy to send the snapshot".to_owned()
            });
            return Err(MetadataError::Unavailable(failure_reason));
        }
        let chunk: Vec<u8> = response.decode().ok_or_else(invalid_response_error)?;
        Ok(Some(chunk).filter(|bytes| !bytes.is_empty()))
    }
}

impl Drop for GroupExport {
    fn drop(&mut self) {
        // If this request is lost, the export eventually expires.
        let _ = self.connection.request(
            FrameKind::Export,
            self.group.0,
            postcard_encoder(&ExportRequest::Cancel(self.export_id)),
        );
    }
}

async fn send_request(
    connection: &Connection,
    group: MetaGroupId,
    request: ExportRequest,
) -> Result<crate::net::Frame, LinkError> {
    connection
        .request_with_timeout(
            RESPONSE_TIMEOUT.scaled(),
            FrameKind::Export,
            group.0,
            postcard_encoder(&request),
        )
        .await
}

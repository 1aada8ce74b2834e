//! A consistent cut through all Raft groups, as snapshots to be read piece by piece.
//!
//! **Why the cut is consistent.** The groups know of each other only by fences: group 0 numbers its decisions, and each index group commits
//! them in that order. First every index group is frozen, then group 0. An index group's last fence is never above group 0's, and both
//! only rise; so when an index group's is the same as that of group 0, which was frozen later, no fence was made or committed between the
//! two, and the states fit. When one differs (somebody came, went, or changed a bucket just then), all are frozen again.
//! Index groups share no keys, and of a stripe that two have since a split each has a row of its own. So the moments between them do not
//! matter: an object that is written meanwhile is in the cut wholly or not at all.

use crate::api::IndexQuery;
use crate::client::{Metadata, MetadataError, invalid_response};
use crate::net::{Connection, ExportOptions, ExportRequest, ExportStarted, Kind, LinkError};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::level::INCREMENTAL_BACKUPS;
use tenfour_types::{BucketId, MetaGroupId, Scaled};
use tokio::time::Instant;

/// A group is frozen, and a piece comes, within this.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Groups that fit each other are looked for so long.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);
const SNAPSHOT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// One group's snapshot, frozen until this is dropped, or for a day after it was read last.
pub struct Export {
    /// The group.
    pub group: MetaGroupId,
    /// The log index that it was cut at.
    pub applied: u64,
    /// It has only what changed after this log index.
    pub since: Option<u64>,
    fence: u64,
    export: u64,
    connection: Arc<Connection>,
}

type Connections = [Result<Arc<Connection>, LinkError>];
/// Log indexes of index groups.
pub type LogPositions = BTreeMap<MetaGroupId, u64>;

impl Metadata {
    /// Freezes all groups such that they fit each other: group 0 first in the answer, then the index groups. Everything that was
    /// acknowledged before the call is in it. Index groups are frozen by a replica that does not lead them, where there is one.
    pub async fn export_all(&self) -> Result<Vec<Export>, MetadataError> {
        self.consistent_export(None).await?.ok_or_else(invalid_response)
    }

    /// The same, with no more of each index group than what has changed since; `None` when no replica knows that. Needs
    /// [`INCREMENTAL_BACKUPS`].
    pub async fn export_since(&self, since: &LogPositions) -> Result<Option<Vec<Export>>, MetadataError> {
        self.consistent_export(Some(since)).await
    }

    /// Nobody will ask what changed before: replicas need not remember it. One that does not hear it remembers more for a while.
    pub async fn trim_change_logs(&self, before: &LogPositions) {
        for connection in self.dedicated_connections().await.into_iter().flatten() {
            for (group, reached) in before {
                if send_request(&connection, *group, ExportRequest::TrimChangeLog(*reached)).await.is_err() {
                    break;
                }
            }
        }
    }

    async fn consistent_export(
        &self,
        since: Option<&LogPositions>,
    ) -> Result<Option<Vec<Export>>, MetadataError> {
        let deadline = Instant::now() + SNAPSHOT_TIMEOUT.scaled();
        self.refresh_config().await?;
        loop {
            let reason = match self.try_export_all(since).await {
                Ok(None) => return Ok(None),
                Ok(Some(exports))
                    if exports
                        .iter()
                        .all(|export| exports.first().is_some_and(|zero| zero.fence == export.fence)) =>
                {
                    // A group that was split before the cut has lost half of its keys to one that may have been unknown here.
                    self.refresh_config().await?;
                    let cut_groups = exports.iter().skip(1).map(|export| export.group);
                    if cut_groups.eq(self.index_groups()) {
                        return Ok(Some(exports));
                    }
                    "a metadata group was split while the snapshot was being taken".to_owned()
                }
                Ok(Some(_)) => "the cluster changed while the snapshot was being taken".to_owned(),
                Err(error) if error.is_retryable() => error.to_string(),
                Err(error) => return Err(error),
            };
            if Instant::now() > deadline {
                return Err(MetadataError::Unavailable(reason));
            }
            tokio::time::sleep(SNAPSHOT_RETRY_INTERVAL.scaled()).await;
        }
    }

    /// Freezes one group, once one of the replicas leads it that this handle knows.
    pub async fn export(&self, group: MetaGroupId) -> Result<Export, MetadataError> {
        freeze(&self.dedicated_connections().await, group).await
    }

    /// Connections of its own: a long backup does not end with the common ones, which are given up at the first stall.
    async fn dedicated_connections(&self) -> Vec<Result<Arc<Connection>, LinkError>> {
        join_all(self.shared.router.all().iter().map(|link| link.dedicated_connection())).await
    }

    async fn try_export_all(
        &self,
        since: Option<&LogPositions>,
    ) -> Result<Option<Vec<Export>>, MetadataError> {
        let connections = self.dedicated_connections().await;
        let mut frozen = Vec::new();
        for group in self.index_groups() {
            let since = since.map(|since| since.get(&group).copied());
            // A group that there was not then.
            if since == Some(None) {
                return Ok(None);
            }
            frozen.push(self.freeze_index(&connections, group, since.flatten()));
        }
        let mut exports = Vec::new();
        for export in join_all(frozen).await {
            match export? {
                Some(export) => exports.push(export),
                None => return Ok(None),
            }
        }
        exports.insert(0, freeze(&connections, MetaGroupId(0)).await?);
        Ok(Some(exports))
    }

    /// Has an index group frozen by any replica, the leader last; `None` when none of them knows what has changed.
    async fn freeze_index(
        &self,
        connections: &Connections,
        group: MetaGroupId,
        since: Option<u64>,
    ) -> Result<Option<Export>, MetadataError> {
        if self.level() < INCREMENTAL_BACKUPS {
            return freeze(connections, group).await.map(Some);
        }
        // All that is acknowledged by now is in what the leader has applied now.
        let reached = self.query(group, IndexQuery::IsEmpty { bucket: BucketId(0) }).await?.applied;
        // Another one each time: that one may be damaged.
        let first = rand::random_range(0..connections.len().max(1));
        let (mut reason, mut is_known) = ("no replica responded".to_owned(), true);
        for allow_leader in [false, true] {
            let request = ExportRequest::BeginAt(ExportOptions { min_applied: reached, since, allow_leader });
            for connection in connections.iter().cycle().skip(first).take(connections.len()) {
                match start_export(connection, group, request).await {
                    Ok((_, ExportStarted::CHANGES_UNKNOWN)) => is_known = false,
                    Ok((connection, ExportStarted { export, applied, fence })) => {
                        return Ok(Some(Export { group, applied, since, fence, export, connection }));
                    }
                    Err(error) => reason = error.to_string(),
                }
            }
        }
        if is_known { Err(MetadataError::Unavailable(reason)) } else { Ok(None) }
    }
}

/// Asks one replica after the other, until the group's leader has frozen it.
async fn freeze(connections: &Connections, group: MetaGroupId) -> Result<Export, MetadataError> {
    let mut reason = "no replica responded".to_owned();
    for connection in connections {
        match start_export(connection, group, ExportRequest::Begin).await {
            Ok((connection, ExportStarted { export, applied, fence })) => {
                return Ok(Export { group, applied, since: None, fence, export, connection });
            }
            Err(error) => reason = error.to_string(),
        }
    }
    Err(MetadataError::Unavailable(reason))
}

/// Why a replica did not freeze a group.
#[derive(Debug, thiserror::Error)]
enum FreezeError {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    #[error("{0} has no leader")]
    NoLeader(MetaGroupId),
    #[error("{0}")]
    Rejected(String),
    #[error("the replica is busy")]
    ActiveRequest,
}

/// What a replica has frozen, or why it has not.
async fn start_export(
    connection: &Result<Arc<Connection>, LinkError>,
    group: MetaGroupId,
    request: ExportRequest,
) -> Result<(Arc<Connection>, ExportStarted), FreezeError> {
    let connection = connection.clone()?;
    let response = send_request(&connection, group, request).await?;
    match response.kind {
        Kind::Done => {
            let started = response.decode().ok_or_else(invalid_response)?;
            Ok((connection, started))
        }
        Kind::NotLeader => Err(FreezeError::NoLeader(group)),
        _ => Err(response.decode().map_or(FreezeError::ActiveRequest, FreezeError::Rejected)),
    }
}

impl Export {
    /// The next bytes of the snapshot; `None` at its end. After an error the export is over.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, MetadataError> {
        let interrupted = |error: LinkError| {
            MetadataError::Unavailable(format!("snapshot transfer was interrupted: {error}"))
        };
        let response = send_request(&self.connection, self.group, ExportRequest::Next(self.export))
            .await
            .map_err(interrupted)?;
        if response.kind != Kind::Done {
            let reason = response.decode().unwrap_or_else(|| "the replica is busy".to_owned());
            return Err(MetadataError::Unavailable(reason));
        }
        let bytes: Vec<u8> = response.decode().ok_or_else(invalid_response)?;
        Ok(Some(bytes).filter(|bytes| !bytes.is_empty()))
    }
}

impl Drop for Export {
    fn drop(&mut self) {
        // Without the word it ends by itself, later.
        let _ = self.connection.request(
            Kind::Export,
            self.group.0,
            encode_request(ExportRequest::End(self.export)),
        );
    }
}

fn encode_request(request: ExportRequest) -> impl FnOnce(&mut Vec<u8>) -> std::io::Result<()> {
    move |out| postcard::to_io(&request, out).map(drop).map_err(|_| ErrorKind::InvalidInput.into())
}

async fn send_request(
    connection: &Connection,
    group: MetaGroupId,
    request: ExportRequest,
) -> Result<crate::net::Frame, LinkError> {
    connection
        .request_with_timeout(RESPONSE_TIMEOUT.scaled(), Kind::Export, group.0, encode_request(request))
        .await
}

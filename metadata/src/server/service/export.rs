//! Exports snapshots of metadata groups for backups. An export request freezes a point-in-time view
//! of one group's tables. The client then fetches that snapshot in chunks, so memory use is
//! bounded.
//!
//! A snapshot contains every write acknowledged before the request. The leader freezes its tables
//! after a majority has confirmed its leadership. To export from a follower, the client first gets
//! a log index from the leader. The follower freezes its tables once it has applied that index.
//!
//! An export of an object metadata group (groups 1..n) can be incremental. It then contains only
//! the changes since an earlier snapshot.
//!
//! A fence is a numbered change in the cluster configuration group (group 0) that every other group
//! also commits. The response includes the number of the exported group's last fence. The client
//! compares these numbers to check that its snapshots of all groups are consistent.
//!
//! An export ends when its connection closes, when the client cancels it, or after a day without
//! requests.

use crate::raft::{GroupTables, RequestError};
use crate::raft_types::SnapshotStream;
use crate::server::ReplicaCore;
use crate::server::service::request::InboundRequest;
use crate::state::{cluster_overview, load_last_fence_number};
use crate::table::{TableError, write_increment};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::net::{ExportOptions, ExportRequest, ExportStarted};
use tenfour_types::Scaled;
use tokio::sync::mpsc;

/// Maximum number of concurrent exports per replica. Further requests fail as busy.
const EXPORTS_MAX: usize = 256;
/// Idle time after which an export expires. The timeout is long because a backup reads its groups
/// in sequence, and a large group takes hours.
const IDLE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Timeout for confirming leadership, or for catching up with the leader.
const FRESHNESS_TIMEOUT: Duration = Duration::from_millis(1500);

/// Active exports by id. Each channel forwards chunk requests to the task that serves the export.
#[derive(Default)]
pub(crate) struct ActiveExports(Mutex<HashMap<u64, mpsc::Sender<InboundRequest>>>);

pub(in crate::server) async fn serve_export_request(request: InboundRequest) {
    match request.frame.decode::<ExportRequest>() {
        Some(ExportRequest::Begin) => start_export_on_leader(request).await,
        Some(ExportRequest::NextChunk(export_id)) => {
            let chunk_request_tx = request.core.exports.0.lock().get(&export_id).cloned();
            match chunk_request_tx {
                Some(chunk_request_tx) => {
                    if let Err(error) = chunk_request_tx.try_send(request) {
                        error.into_inner().respond_with_error(&RequestError::Busy);
                    }
                }
                None => request.reject("the metadata export has ended or expired: start a new one"),
            }
        }
        Some(ExportRequest::Cancel(export_id)) => {
            // Dropping the sender ends the export's task.
            request.core.exports.0.lock().remove(&export_id);
            request.respond(&());
        }
        Some(ExportRequest::BeginWithOptions(options)) => {
            start_export_with_options(request, options).await;
        }
        Some(ExportRequest::TrimChangeLog(last_log_index)) => {
            let tables = request
                .core
                .hosted_group(request.frame.group_id)
                .map(|group| group.state_machine.tables());
            // Ignore errors. The next trim request removes any change log entries that this one
            // leaves behind.
            tokio::task::spawn_blocking(move || {
                if let Some(GroupTables::Index(store)) = tables.as_deref() {
                    let _ = store.trim_change_log(last_log_index);
                }
            });
            request.respond(&());
        }
        None => request.reject("failed to decode the export request"),
    }
}

/// Freezes the group's tables on the leader, and serves the snapshot until the export ends.
async fn start_export_on_leader(request: InboundRequest) {
    let core = Arc::clone(&request.core);
    let group_id = request.frame.group_id;
    let Some(raft_group) = core.hosted_group(group_id) else {
        return;
    };
    let leadership_check = raft_group.raft.ensure_linearizable();
    if !matches!(
        tokio::time::timeout(FRESHNESS_TIMEOUT.scaled(), leadership_check).await,
        Ok(Ok(_))
    ) {
        let leader_id_and_address = core
            .leader_id_and_address(group_id)
            .filter(|(id, _)| *id != core.id);
        return request.respond_with_error(&RequestError::NotLeader(leader_id_and_address));
    }
    let state_machine = raft_group.state_machine.clone();
    let freeze_task = tokio::task::spawn_blocking(move || {
        let (table, applied_index) = state_machine.freeze()?;
        let last_fence_number = if group_id == 0 {
            cluster_overview(&*table)?.last_fence_number
        } else {
            load_last_fence_number(&*table)?
        };
        Ok::<_, TableError>((
            SnapshotStream::from_frozen_table(table),
            applied_index,
            last_fence_number,
        ))
    });
    match freeze_task.await {
        Ok(Ok(snapshot)) => register_and_serve_export(request, snapshot).await,
        Ok(Err(error)) => request.reject(error.to_string()),
        Err(error) => request.reject(error.to_string()),
    }
}

/// Like `start_export_on_leader`, but a follower can serve the export too, once it has applied
/// `options.min_applied_index`. Group 0 cannot be exported this way.
async fn start_export_with_options(request: InboundRequest, options: ExportOptions) {
    let core = Arc::clone(&request.core);
    let group_id = request.frame.group_id;
    let Some(raft_group) = core.hosted_group(group_id).filter(|_| group_id != 0) else {
        return request.reject("this replica does not host that metadata group");
    };
    if !options.allow_leader
        && core
            .leader_id_and_address(group_id)
            .is_none_or(|(id, _)| id == core.id)
    {
        return request.reject("the export must be served by a follower, but this replica is the group's leader or does not know the leader");
    }
    let state_machine = raft_group.state_machine.clone();
    let mut applied_index_rx = state_machine.subscribe_applied_index();
    let catch_up_future =
        applied_index_rx.wait_for(|applied_index| *applied_index >= options.min_applied_index);
    if !matches!(
        tokio::time::timeout(FRESHNESS_TIMEOUT.scaled(), catch_up_future).await,
        Ok(Ok(_))
    ) {
        return request.respond_with_error(&RequestError::Busy);
    }
    let freeze_task = tokio::task::spawn_blocking(move || {
        // Do not export damaged tables: rows lost to the damage would be mistaken for deleted rows.
        if let Some(reason) = state_machine.tables().repairable_damage() {
            return Err(TableError::Damaged(reason));
        }
        let (table, applied_index) = state_machine.freeze()?;
        let last_fence_number = load_last_fence_number(&*table)?;
        let Some(base_log_index) = options.since_log_index else {
            return Ok(Some((
                SnapshotStream::from_frozen_table(table),
                applied_index,
                last_fence_number,
            )));
        };
        let changed_keys = match &*state_machine.tables() {
            GroupTables::Index(store) => store.changed_keys(base_log_index, applied_index)?,
            GroupTables::Cluster(_) => None,
        };
        let stream = changed_keys.map(|changed_keys| {
            SnapshotStream::from_writer(move |out| {
                write_increment(&*table, &changed_keys, out).map(drop)
            })
        });
        Ok::<_, TableError>(stream.map(|stream| (stream, applied_index, last_fence_number)))
    });
    match freeze_task.await {
        Ok(Ok(Some(snapshot))) => register_and_serve_export(request, snapshot).await,
        Ok(Ok(None)) => request.respond(&ExportStarted::CHANGE_LOG_INCOMPLETE),
        Ok(Err(error)) => request.reject(error.to_string()),
        Err(error) => request.reject(error.to_string()),
    }
}

/// Responds with the export's id, applied index and last fence number, then serves its chunks.
async fn register_and_serve_export(
    request: InboundRequest,
    (mut stream, applied_index, last_fence_number): (SnapshotStream, u64, u64),
) {
    let core = Arc::clone(&request.core);
    let (chunk_request_tx, mut chunk_request_rx) = mpsc::channel(1);
    let export_id = rand::random_range(1..=u64::MAX);
    let Some(_registration) = ExportRegistration::try_register(&core, export_id, chunk_request_tx)
    else {
        return request.respond_with_error(&RequestError::Busy);
    };
    request.respond(&ExportStarted {
        export_id,
        applied_index,
        last_fence_number,
    });
    drop(request);
    while let Ok(Some(chunk_request)) =
        tokio::time::timeout(IDLE_TIMEOUT.scaled(), chunk_request_rx.recv()).await
    {
        match stream.next_chunk().await {
            Ok(Some(chunk)) => chunk_request.respond(&&chunk[..]),
            Ok(None) => return chunk_request.respond(&&[0u8; 0][..]),
            Err(error) => return chunk_request.reject(error.to_string()),
        }
    }
}

/// Keeps an export listed in `ActiveExports` until dropped, so that the entry is removed however
/// the export's task ends.
struct ExportRegistration {
    core: Arc<ReplicaCore>,
    export_id: u64,
}

impl ExportRegistration {
    fn try_register(
        core: &Arc<ReplicaCore>,
        export_id: u64,
        chunk_request_tx: mpsc::Sender<InboundRequest>,
    ) -> Option<Self> {
        let mut exports = core.exports.0.lock();
        if exports.len() >= EXPORTS_MAX {
            return None;
        }
        exports.insert(export_id, chunk_request_tx);
        Some(Self {
            core: Arc::clone(core),
            export_id,
        })
    }
}

impl Drop for ExportRegistration {
    fn drop(&mut self) {
        self.core.exports.0.lock().remove(&self.export_id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::testing::{POLL_INTERVAL, TIMEOUT, free_address, start_test_replica};
    use std::collections::BTreeMap;
    use std::time::Instant;
    use tenfour_metadata_client::net::{
        Connection, ExpectedPeer, Frame, FrameKind, Hello, Link, LocalIdentity, Role,
        postcard_encoder,
    };
    use tenfour_rdma::ClusterKey;
    use tenfour_types::ClusterId;

    async fn send_request(connection: &Connection, request: ExportRequest) -> Frame {
        let write_body = postcard_encoder(&request);
        connection
            .request_with_timeout(TIMEOUT, FrameKind::Export, 1, write_body)
            .await
            .unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn export_ends_when_its_connection_closes() {
        let dir = tempfile::tempdir().unwrap();
        let replica_addresses = BTreeMap::from([(1, free_address())]);
        let server = start_test_replica(1, &replica_addresses, dir.path()).await;
        let hello = Hello::new(ClusterId([1; 16]), Role::Client);
        let identity = LocalIdentity::new(ClusterKey::from_bytes([7; 32]), hello);
        let link = Link::new(replica_addresses[&1], identity, ExpectedPeer::AnyReplica);
        let connection = link.open_dedicated_connection().await.unwrap();
        let test_started_at = Instant::now();
        // Start two exports: one unread, and one partly read.
        for should_read in [false, true] {
            let export_started: ExportStarted = loop {
                let response = send_request(&connection, ExportRequest::Begin).await;
                if response.kind == FrameKind::Success {
                    break response.decode().unwrap();
                }
                assert!(
                    test_started_at.elapsed() < TIMEOUT,
                    "the group has no leader"
                );
                tokio::time::sleep(POLL_INTERVAL).await;
            };
            if should_read {
                assert_eq!(
                    send_request(
                        &connection,
                        ExportRequest::NextChunk(export_started.export_id)
                    )
                    .await
                    .kind,
                    FrameKind::Success
                );
            }
        }
        assert_eq!(server.core.exports.0.lock().len(), 2);
        // Disconnect without sending `Cancel`.
        drop(connection);
        let tables = server.core.hosted_group(1).unwrap().state_machine.tables();
        let has_readers = || matches!(&*tables, GroupTables::Index(store) if store.has_readers());
        while !server.core.exports.0.lock().is_empty() || has_readers() {
            assert!(
                test_started_at.elapsed() < TIMEOUT,
                "the exports did not end"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        drop(tables);
        server.shutdown().await;
    }
}

//! Requests from other metadata replicas: Raft appends and heartbeats, votes, snapshot transfers
//! and group initialization.

use crate::raft::{RESUME_TIMEOUT, SnapshotBegin};
use crate::raft_types::{Replica, SnapshotStream};
use crate::server::service::request::InboundRequest;
use openraft::Snapshot;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tenfour_metadata_client::net::FrameKind;
use tenfour_types::Scaled;
use tokio::sync::Mutex;

/// Idle time after which an incoming snapshot is discarded, on the assumption that its sender has
/// failed or has switched to log replication.
const SNAPSHOT_IDLE_TIMEOUT: Duration = RESUME_TIMEOUT;
/// Free disk space that must remain after receiving snapshots, because the replica exits if it
/// cannot write its log.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// How long a group rejects snapshots after running out of disk space. Immediate retries would be
/// wasteful, since each retry restarts the transfer from the beginning.
const DISK_FULL_BACKOFF: Duration = Duration::from_secs(60);

/// A snapshot being received.
struct IncomingSnapshot {
    session_id: u64,
    begin_request: SnapshotBegin,
    stream: SnapshotStream,
    /// Disk space reserved for the bytes received so far.
    reservation: SpaceReservation,
    /// Time of the sender's last request.
    last_activity_at: Instant,
}

/// Disk space used by one incoming snapshot. Until the reservation is dropped, `bytes` counts
/// toward `total_bytes`, which all incoming snapshots share.
struct SpaceReservation {
    bytes: u64,
    total_bytes: Arc<AtomicU64>,
}

impl SpaceReservation {
    /// Adds `additional_bytes` to the reservation. Fails unless `free_disk_bytes` can hold a second
    /// copy of all incoming snapshots. Installing a snapshot needs that space, because it writes
    /// tables of about the snapshot's size. If the installation failed, openraft would stop the
    /// group.
    fn reserve(&mut self, additional_bytes: u64, free_disk_bytes: u64) -> io::Result<()> {
        self.bytes += additional_bytes;
        let total_bytes = self
            .total_bytes
            .fetch_add(additional_bytes, Ordering::Relaxed)
            + additional_bytes;
        if total_bytes + FREE_BYTES_MIN > free_disk_bytes {
            Err(disk_full_error())
        } else {
            Ok(())
        }
    }
}

impl Drop for SpaceReservation {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

fn disk_full_error() -> io::Error {
    io::Error::new(
        ErrorKind::StorageFull,
        "not enough free disk space on this replica to receive a snapshot of the metadata group",
    )
}

/// Holds a group's incoming snapshot, if there is one. The slot is shared with the blocking task
/// that writes each chunk, so that a write in progress is not lost if the connection breaks.
type SnapshotSlot = Arc<Mutex<Option<IncomingSnapshot>>>;

/// The snapshots being received, for all groups.
pub(in crate::server) struct IncomingSnapshots {
    /// One slot per group, indexed by group id. A new transfer replaces the one in the slot. Late
    /// requests for the replaced transfer are rejected.
    slots: Vec<SnapshotSlot>,
    /// Disk space used by all incoming snapshots.
    total_bytes: Arc<AtomicU64>,
    /// When each group's snapshot last failed for lack of space.
    disk_full_at_by_group: parking_lot::Mutex<BTreeMap<u16, Instant>>,
}

impl IncomingSnapshots {
    pub(in crate::server) fn new(group_count: usize) -> Self {
        let slots = (0..group_count).map(|_| SnapshotSlot::default()).collect();
        Self {
            slots,
            total_bytes: Arc::default(),
            disk_full_at_by_group: parking_lot::Mutex::default(),
        }
    }

    /// Returns an empty reservation for a new snapshot.
    fn new_reservation(&self) -> SpaceReservation {
        SpaceReservation {
            bytes: 0,
            total_bytes: Arc::clone(&self.total_bytes),
        }
    }

    /// Deletes abandoned snapshots to free their disk space.
    pub(in crate::server) fn delete_expired(&self, now: Instant) {
        // Skip locked slots: their snapshots are being written or installed.
        for mut slot in self.slots.iter().filter_map(|slot| slot.try_lock().ok()) {
            let is_expired = |incoming_snapshot: &mut IncomingSnapshot| {
                now.duration_since(incoming_snapshot.last_activity_at)
                    > SNAPSHOT_IDLE_TIMEOUT.scaled()
            };
            if let Some(expired_snapshot) = slot.take_if(is_expired) {
                // Deleting a large file can block.
                tokio::task::spawn_blocking(move || drop(expired_snapshot));
            }
        }
    }
}

pub(in crate::server) async fn serve_peer_request(request: &InboundRequest) {
    let Some(group) = request.core.hosted_group(request.frame.group_id) else {
        return;
    };
    if group.is_being_removed() {
        return request.reject("this replica is leaving the metadata group");
    }
    match request.frame.kind {
        FrameKind::Vote | FrameKind::PreVote if !group.may_vote() => {
            request.reject(
                "this replica rejoined the metadata group and cannot vote until it has caught up",
            );
        }
        FrameKind::Append => match request.frame.decode::<AppendEntriesRequest<_>>() {
            Some(append_request) => match group.handle_append_entries(append_request).await {
                Ok(response) => request.respond(&response),
                Err(error) => request.reject(error.to_string()),
            },
            None => request.reject("failed to decode the Raft log entries"),
        },
        FrameKind::PreVote => match request.frame.decode() {
            Some(last_log_id) => request.respond(&group.grants_pre_vote(last_log_id)),
            None => request.reject("failed to decode the pre-vote request"),
        },
        FrameKind::Vote => match request.frame.decode::<VoteRequest<u64>>() {
            Some(vote_request) => match group.handle_vote_request(vote_request).await {
                Ok(response) => request.respond(&response),
                Err(error) => request.reject(error.to_string()),
            },
            None => request.reject("failed to decode the vote request"),
        },
        _ => match handle_snapshot_request(request).await {
            Ok(()) => {}
            Err(error) => request.reject(error.to_string()),
        },
    }
}

async fn handle_snapshot_request(request: &InboundRequest) -> io::Result<()> {
    let unknown_transfer_error = || io::Error::other("no such snapshot transfer is in progress");
    let group_id = request.frame.group_id;
    let snapshots = &request.core.incoming_snapshots;
    let slot = snapshots.slots.get(usize::from(group_id));
    let (Some(group), Some(slot)) = (request.core.groups.get(group_id), slot) else {
        return Err(unknown_transfer_error());
    };
    let mut slot = Arc::clone(slot).lock_owned().await;
    match request.frame.kind {
        FrameKind::SnapshotBegin => {
            let begin_request: SnapshotBegin =
                request.frame.decode().ok_or_else(unknown_transfer_error)?;
            let local_vote = group.raft.metrics().borrow().vote;
            if begin_request.vote < local_vote {
                return Err(io::Error::other(
                    "rejected a snapshot: its sender is no longer the leader of the metadata group",
                ));
            }
            let disk_full_at = snapshots
                .disk_full_at_by_group
                .lock()
                .get(&group_id)
                .copied();
            if disk_full_at
                .is_some_and(|failed_at| failed_at.elapsed() < DISK_FULL_BACKOFF.scaled())
            {
                return Err(disk_full_error());
            }
            let state_machine = group.state_machine.clone();
            let stream = tokio::task::spawn_blocking(move || state_machine.create_snapshot_file())
                .await
                .map_err(io::Error::other)??;
            let session_id = rand::random();
            let reservation = snapshots.new_reservation();
            *slot = Some(IncomingSnapshot {
                session_id,
                begin_request,
                stream,
                reservation,
                last_activity_at: Instant::now(),
            });
            request.respond(&session_id);
        }
        FrameKind::SnapshotChunk => {
            let body = request.frame.body.clone();
            let (session_id_bytes, _) = body
                .split_first_chunk::<8>()
                .ok_or_else(unknown_transfer_error)?;
            let session_id = u64::from_le_bytes(*session_id_bytes);
            let append_task = tokio::task::spawn_blocking(move || {
                // Take the snapshot out of its slot, so that an error drops it. After a partial
                // write, the snapshot can be neither resumed nor installed.
                let mut incoming_snapshot = slot
                    .take_if(|snapshot| snapshot.session_id == session_id)
                    .ok_or_else(unknown_transfer_error)?;
                incoming_snapshot
                    .reservation
                    .reserve(body.len() as u64 - 8, group.free_disk_bytes())?;
                incoming_snapshot.stream.append(&body[8..])?;
                incoming_snapshot.last_activity_at = Instant::now();
                *slot = Some(incoming_snapshot);
                io::Result::Ok(())
            });
            let append_result = append_task.await.map_err(io::Error::other)?;
            if append_result
                .as_ref()
                .is_err_and(|error| error.kind() == ErrorKind::StorageFull)
            {
                snapshots
                    .disk_full_at_by_group
                    .lock()
                    .insert(group_id, Instant::now());
                tracing::warn!(
                    group = group_id,
                    "not enough free disk space to receive a snapshot of a metadata group; this \
                     replica will lag in that group until space is freed"
                );
            }
            append_result?;
            request.respond(&());
        }
        FrameKind::SnapshotResume => {
            let session_id: u64 = request.frame.decode().ok_or_else(unknown_transfer_error)?;
            let incoming_snapshot = slot
                .as_mut()
                .filter(|snapshot| snapshot.session_id == session_id);
            let incoming_snapshot = incoming_snapshot.ok_or_else(unknown_transfer_error)?;
            // A new session id invalidates chunks still in flight on the old connection.
            (
                incoming_snapshot.session_id,
                incoming_snapshot.last_activity_at,
            ) = (rand::random(), Instant::now());
            request.respond(&(
                incoming_snapshot.session_id,
                incoming_snapshot.reservation.bytes,
            ));
        }
        _ => {
            let session_id: u64 = request.frame.decode().ok_or_else(unknown_transfer_error)?;
            // The reservation is held until the snapshot is installed.
            let received_snapshot = slot
                .take_if(|snapshot| snapshot.session_id == session_id)
                .ok_or_else(unknown_transfer_error)?;
            let snapshot = Snapshot {
                meta: received_snapshot.begin_request.meta,
                snapshot: Box::new(received_snapshot.stream),
            };
            let install_result = group
                .raft
                .install_full_snapshot(received_snapshot.begin_request.vote, snapshot)
                .await;
            request.respond(&install_result.map_err(io::Error::other)?.vote);
        }
    }
    Ok(())
}

/// Initializes a group at the request of a peer that is bootstrapping the cluster. This replica
/// becomes the group's first leader.
pub(in crate::server) async fn handle_initialize_request(request: &InboundRequest) {
    let Some(members) = request.frame.decode::<BTreeMap<u64, Replica>>() else {
        return request.reject("failed to decode the list of initial members");
    };
    match members.get(&request.core.id) {
        Some(replica) if replica.incarnation == request.core.incarnation => {}
        _ => return request.reject("the list of initial members does not include this replica"),
    }
    match request
        .core
        .initialize_group(request.frame.group_id, members)
        .await
    {
        Ok(()) => request.respond(&()),
        Err(error) => request.reject(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::RaftGroup;
    use crate::raft_types::Vote;
    use crate::raft_types::{LogId, SnapshotMeta};
    use crate::server::MetadataServer;
    use crate::server::testing::{POLL_INTERVAL, TIMEOUT, free_address, start_test_replica};
    use openraft::{CommittedLeaderId, RaftState};
    use std::net::SocketAddr;
    use tenfour_metadata_client::net::{
        Connection, ExpectedPeer, Frame, Hello, Link, LocalIdentity, Role,
    };
    use tenfour_rdma::ClusterKey;
    use tenfour_types::ClusterId;
    use tokio::sync::oneshot;
    use tokio::time::{sleep, timeout};

    /// With openraft's timers alone, a follower would start an election after two seconds without a
    /// message. Batched heartbeats bypass openraft, and must prevent that election. The test waits
    /// until openraft on a follower has seen no message for four seconds.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn idle_group_keeps_leader_without_openraft_heartbeats() {
        let dir = tempfile::tempdir().unwrap();
        let replica_addresses: BTreeMap<u64, SocketAddr> =
            (1..=3).map(|id| (id, free_address())).collect();
        let start_futures =
            (1..=3).map(|id| start_test_replica(id, &replica_addresses, dir.path()));
        let servers = futures::future::join_all(start_futures).await;
        let wait_for_idle_follower = async {
            loop {
                for server in &servers {
                    let group = server.core.hosted_group(1).unwrap();
                    let is_follower = group
                        .leader_id()
                        .is_some_and(|leader_id| leader_id != server.core.id);
                    let last_message_at = group
                        .raft
                        .with_raft_state(RaftState::vote_last_modified)
                        .await
                        .unwrap();
                    let time_since_message = last_message_at
                        .map_or(Duration::ZERO, |last_message_at| last_message_at.elapsed());
                    if is_follower && time_since_message > Duration::from_secs(4).scaled() {
                        return;
                    }
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(TIMEOUT, wait_for_idle_follower).await.unwrap();
        let leaders = servers.iter().filter(|server| server.core.is_leader(1));
        assert!(
            leaders
                .map(|server| server.core.hosted_group(1).unwrap().has_quorum())
                .eq([true])
        );
        futures::future::join_all(servers.into_iter().map(MetadataServer::shutdown)).await;
    }

    /// The test blocks every replica's Raft core, to simulate a slow log flush.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn leadership_check_bypasses_raft_core_and_detects_new_vote() {
        let dir = tempfile::tempdir().unwrap();
        let replica_addresses: BTreeMap<u64, SocketAddr> =
            (1..=3).map(|id| (id, free_address())).collect();
        let start_futures =
            (1..=3).map(|id| start_test_replica(id, &replica_addresses, dir.path()));
        let servers = futures::future::join_all(start_futures).await;
        let groups: Vec<Arc<RaftGroup>> = servers
            .iter()
            .map(|server| server.core.hosted_group(1).unwrap())
            .collect();
        let wait_for_confirmed_leader = async || loop {
            for group in &groups {
                if group.liveness().confirm_leadership().await {
                    return Arc::clone(group);
                }
            }
            sleep(POLL_INTERVAL).await;
        };
        timeout(TIMEOUT, wait_for_confirmed_leader()).await.unwrap();
        let mut unblock_senders = Vec::new();
        for group in &groups {
            let (unblock_sender, unblock_receiver) = std::sync::mpsc::channel::<()>();
            let (blocked_sender, blocked_receiver) = oneshot::channel();
            group.raft.external_request(move |_| {
                let _ = blocked_sender.send(());
                let _ = tokio::task::block_in_place(|| unblock_receiver.recv());
            });
            blocked_receiver.await.unwrap();
            unblock_senders.push(unblock_sender);
        }
        let leader = timeout(TIMEOUT, wait_for_confirmed_leader()).await.unwrap();

        let leader_vote = leader.raft.server_metrics().borrow().vote;
        let other_vote = Vote::new(100, 9);
        let last_log_id = Some(LogId::new(CommittedLeaderId::new(99, 9), 1000));
        for (group, unblock_sender) in groups
            .iter()
            .zip(&unblock_senders)
            .filter(|(group, _)| !Arc::ptr_eq(group, &leader))
        {
            unblock_sender.send(()).unwrap();
            let vote_for_other_candidate = async {
                while group.follows_leader(leader_vote) {
                    group
                        .raft
                        .vote(VoteRequest::new(other_vote, last_log_id))
                        .await
                        .unwrap();
                    sleep(POLL_INTERVAL).await;
                }
            };
            timeout(TIMEOUT, vote_for_other_candidate).await.unwrap();
        }
        assert!(
            !leader.liveness().confirm_leadership().await,
            "a replaced leader must not confirm its leadership"
        );
        drop(unblock_senders);
        futures::future::join_all(servers.into_iter().map(MetadataServer::shutdown)).await;
    }

    #[tokio::test]
    async fn abandoned_snapshot_releases_its_space() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = IncomingSnapshots::new(2);
        let last_activity_at = Instant::now();
        for slot in &snapshots.slots {
            let begin_request = SnapshotBegin {
                vote: Vote::new(1, 1),
                meta: SnapshotMeta::default(),
            };
            let stream =
                SnapshotStream::create_incoming_file(&dir.path().join("incoming")).unwrap();
            let reservation = snapshots.new_reservation();
            *slot.lock().await = Some(IncomingSnapshot {
                session_id: 1,
                begin_request,
                stream,
                reservation,
                last_activity_at,
            });
        }
        snapshots.delete_expired(last_activity_at + SNAPSHOT_IDLE_TIMEOUT.scaled());
        let locked_slot = snapshots.slots[0].lock().await;
        assert!(locked_slot.is_some() && snapshots.slots[1].lock().await.is_some());
        snapshots.delete_expired(last_activity_at + 2 * SNAPSHOT_IDLE_TIMEOUT.scaled());
        assert!(locked_slot.is_some(), "a locked slot may be in use");
        assert!(snapshots.slots[1].lock().await.is_none());
    }

    async fn send_request(connection: &Connection, kind: FrameKind, body: &[u8]) -> Frame {
        let write_body = |out: &mut Vec<u8>| {
            out.extend_from_slice(body);
            Ok(())
        };
        connection
            .request_with_timeout(TIMEOUT, kind, 1, write_body)
            .await
            .unwrap()
    }

    /// Starts a snapshot transfer for group 1 and sends its first chunk. Returns the kind of the
    /// response to the chunk, or `Err` if the transfer could not start.
    async fn send_first_chunk(connection: &Connection) -> Result<FrameKind, FrameKind> {
        let begin_request = SnapshotBegin {
            vote: Vote::new(100, 2),
            meta: SnapshotMeta::default(),
        };
        let response = send_request(
            connection,
            FrameKind::SnapshotBegin,
            &postcard::to_stdvec(&begin_request).unwrap(),
        )
        .await;
        if response.kind != FrameKind::Success {
            return Err(response.kind);
        }
        let mut chunk = response.decode::<u64>().unwrap().to_le_bytes().to_vec();
        chunk.resize(1000, 7);
        Ok(send_request(connection, FrameKind::SnapshotChunk, &chunk)
            .await
            .kind)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn snapshot_exceeding_free_space_is_rejected_before_install() {
        let dir = tempfile::tempdir().unwrap();
        let replica_addresses = BTreeMap::from([(1, free_address())]);
        let server = start_test_replica(1, &replica_addresses, dir.path()).await;
        let hello = Hello::new(
            ClusterId([1; 16]),
            Role::Replica {
                id: 2,
                incarnation: 2,
            },
        );
        let identity = LocalIdentity::new(ClusterKey::from_bytes([7; 32]), hello);
        let link = Link::new(replica_addresses[&1], identity, ExpectedPeer::AnyReplica);
        let connection = link.open_dedicated_connection().await.unwrap();
        let snapshots = &server.core.incoming_snapshots;
        // Simulate incoming snapshots of other groups that are larger than any disk.
        let mut other_reservation = snapshots.new_reservation();
        other_reservation.reserve(1 << 60, u64::MAX).unwrap();
        assert_eq!(send_first_chunk(&connection).await, Ok(FrameKind::Rejected));
        assert_eq!(
            snapshots.total_bytes.load(Ordering::Relaxed),
            1 << 60,
            "the reservation is released"
        );
        assert_eq!(
            send_first_chunk(&connection).await,
            Err(FrameKind::Rejected),
            "an immediate retry is rejected"
        );
        drop(other_reservation);
        snapshots.disk_full_at_by_group.lock().clear();
        assert_eq!(send_first_chunk(&connection).await, Ok(FrameKind::Success));
        server.shutdown().await;
    }
}

//! Sends Raft log entries so that replication makes progress even over a slow network.
//!
//! openraft times out every AppendEntries request after one heartbeat interval, regardless of its
//! size, and then resends it. On a slow network the duplicates queue up behind each other, and none
//! is ever acknowledged in time. This module avoids that in three ways:
//!
//! 1. A request keeps running after openraft's timeout. openraft's retry then waits for that
//!    request's response instead of sending a duplicate.
//! 2. A request is limited to the size that recently reached the peer within openraft's timeout
//!    ([`AppendSizeLimit`]).
//! 3. Large requests use a separate bulk connection. Heartbeats, votes and reads stay on the
//!    control connection, and so do not queue behind them.

use super::{
    CallError, PeerClient, PeerConnections, TimeoutLogger, decode_response, postcard_encoder,
};
use crate::raft_types::{Entry, LogId, TypeConfig, Vote};
use crate::store::estimate_entry_bytes;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tenfour_metadata_client::net::{Connection, Frame, FrameKind, LinkError};
use tenfour_types::Scaled;
use tokio::task::JoinSet;

/// Bounds of an [`AppendSizeLimit`], in bytes.
const SIZE_LIMIT_BYTES_MIN: usize = 32 << 10;
const SIZE_LIMIT_BYTES_MAX: usize = 2 << 20;
/// Requests larger than this many bytes use the bulk connection.
const BULK_THRESHOLD_BYTES: usize = 16 << 10;
/// A request's timeout is this duration, plus the time to send its bytes at
/// [`BYTES_PER_SECOND_MIN`].
const BASE_TIMEOUT: Duration = Duration::from_secs(10);
const BYTES_PER_SECOND_MIN: f64 = 16_384.0;

/// How long a peer may take to acknowledge a message of this size.
pub(super) fn transfer_timeout(message_bytes: usize) -> Duration {
    (BASE_TIMEOUT + Duration::from_secs_f64(message_bytes as f64 / BYTES_PER_SECOND_MIN)).scaled()
}

/// Maximum bytes of entries in one request to a peer. All Raft groups share the limit, and it
/// adapts to request latency. That latency includes the time spent queued behind other groups'
/// requests, so the limit also shrinks when many groups have a backlog.
pub(super) struct AppendSizeLimit(AtomicUsize);

impl Default for AppendSizeLimit {
    fn default() -> Self {
        Self(AtomicUsize::new(SIZE_LIMIT_BYTES_MIN))
    }
}

impl AppendSizeLimit {
    /// Drops the entries beyond the limit, but always keeps the first entry. Returns the size in
    /// bytes of the remaining entries.
    fn truncate_entries(&self, entries: &mut Vec<Entry>) -> usize {
        let limit = self.0.load(Ordering::Relaxed);
        let mut total_bytes = 0;
        let mut entry_count = 0;
        for entry_bytes in entries.iter().map(estimate_entry_bytes) {
            if entry_count > 0 && total_bytes + entry_bytes > limit {
                break;
            }
            (total_bytes, entry_count) = (total_bytes + entry_bytes, entry_count + 1);
        }
        entries.truncate(entry_count);
        total_bytes
    }

    /// Moves the limit towards the size that could be sent within `target_latency`. The limit grows
    /// only if it truncated the request, and at most doubles each time.
    fn adapt_to_latency(
        &self,
        request_bytes: usize,
        was_truncated: bool,
        request_latency: Duration,
        target_latency: Duration,
    ) {
        let limit = self.0.load(Ordering::Relaxed);
        let target_bytes =
            (request_bytes as f64 * target_latency.div_duration_f64(request_latency)) as usize;
        let new_limit = if request_latency > target_latency {
            target_bytes.min(limit)
        } else if was_truncated {
            target_bytes.clamp(limit, 2 * limit)
        } else {
            return;
        };
        self.0.store(
            new_limit.clamp(SIZE_LIMIT_BYTES_MIN, SIZE_LIMIT_BYTES_MAX),
            Ordering::Relaxed,
        );
    }

    fn reset(&self) {
        self.0.store(SIZE_LIMIT_BYTES_MIN, Ordering::Relaxed);
    }
}

/// An AppendEntries request whose response has not been passed to openraft yet. Dropping it cancels
/// the request.
pub(super) struct InFlightAppend {
    vote: Vote,
    prev_log_id: Option<LogId>,
    last_log_id: Option<LogId>,
    task: JoinSet<Result<Frame, LinkError>>,
}

impl InFlightAppend {
    fn start(
        peer: Arc<PeerConnections>,
        group_id: u16,
        mut request: AppendEntriesRequest<TypeConfig>,
        openraft_timeout: Duration,
    ) -> Self {
        let requested_entry_count = request.entries.len();
        let request_bytes = peer
            .append_size_limit
            .truncate_entries(&mut request.entries);
        let was_truncated = request.entries.len() < requested_entry_count;
        let vote = request.vote;
        let prev_log_id = request.prev_log_id;
        let last_sent_log_id = last_log_id(&request);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let started_at = Instant::now();
            let result =
                send_append(&peer, group_id, &request, request_bytes, openraft_timeout).await;
            match &result {
                Ok(_) => peer.append_size_limit.adapt_to_latency(
                    request_bytes,
                    was_truncated,
                    started_at.elapsed(),
                    openraft_timeout.mul_f64(0.75),
                ),
                Err(_) => peer.append_size_limit.reset(),
            }
            result
        });
        Self {
            vote,
            prev_log_id,
            last_log_id: last_sent_log_id,
            task,
        }
    }

    /// Whether this request's entries are a prefix of the entries in `request`. A leader never
    /// overwrites its own log entries, so comparing log ids is enough.
    fn is_prefix_of(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        (self.vote, self.prev_log_id) == (request.vote, request.prev_log_id)
            && self.last_log_id <= last_log_id(request)
    }
}

fn last_log_id(request: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id)
}

async fn send_append(
    peer: &PeerConnections,
    group_id: u16,
    request: &AppendEntriesRequest<TypeConfig>,
    request_bytes: usize,
    heartbeat_interval: Duration,
) -> Result<Frame, LinkError> {
    let control_connection = peer.control_link.get_or_connect().await?;
    let is_bulk = request_bytes > BULK_THRESHOLD_BYTES;
    let connection = if is_bulk {
        peer.bulk_link.get_or_connect().await?
    } else {
        Arc::clone(&control_connection)
    };
    let result = tokio::select! {
        biased;
        outcome = connection.request_with_timeout(transfer_timeout(request_bytes), FrameKind::Append, group_id, postcard_encoder(request)) => outcome,
        () = send_heartbeats_until_closed(&control_connection, group_id, request.vote, heartbeat_interval) => Err(LinkError::ConnectionLost),
    };
    if is_bulk && result.is_err() {
        connection.close();
    }
    result
}

/// Sends heartbeats while entries are in flight, because openraft sends none during that time.
/// Returns when the connection closes. The connection closes itself after several heartbeats get no
/// response.
async fn send_heartbeats_until_closed(
    control_connection: &Connection,
    group_id: u16,
    vote: Vote,
    heartbeat_interval: Duration,
) {
    let heartbeat = AppendEntriesRequest::<TypeConfig> {
        vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    tokio::time::sleep(heartbeat_interval).await;
    while control_connection.is_open() {
        let heartbeat_response = control_connection.request_with_timeout(
            heartbeat_interval,
            FrameKind::Append,
            group_id,
            postcard_encoder(&heartbeat),
        );
        let _ =
            futures::future::join(heartbeat_response, tokio::time::sleep(heartbeat_interval)).await;
    }
}

impl PeerClient {
    /// Sends as many of the entries in `request` as the size limit allows. `request` must have at
    /// least one entry.
    ///
    /// If an earlier request for a prefix of these entries is still in flight, waits for its
    /// response instead. openraft drops this future after `openraft_timeout`.
    pub(super) async fn send_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        openraft_timeout: Duration,
    ) -> Result<AppendEntriesResponse<u64>, CallError> {
        let peer = Arc::clone(self.connections()?);
        let group_id = self.network.group_id;
        let last_requested_log_id = last_log_id(&request);
        let timeout_logger = TimeoutLogger::new(peer.control_link.address(), openraft_timeout);
        self.in_flight_append
            .take_if(|in_flight_append| !in_flight_append.is_prefix_of(&request));
        let in_flight_append = self.in_flight_append.get_or_insert_with(|| {
            InFlightAppend::start(peer, group_id, request, openraft_timeout)
        });
        let last_sent_log_id = in_flight_append.last_log_id;
        let join_result = in_flight_append.task.join_next().await;
        self.in_flight_append = None;
        drop(timeout_logger);
        let frame = join_result
            .and_then(Result::ok)
            .unwrap_or(Err(LinkError::ConnectionLost))?;
        Ok(match decode_response(&frame)? {
            AppendEntriesResponse::Success if last_sent_log_id < last_requested_log_id => {
                AppendEntriesResponse::PartialSuccess(last_sent_log_id)
            }
            other => other,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET_LATENCY: Duration = Duration::from_millis(200);

    /// Returns the limit after twenty maximum-size requests over a link of this speed.
    fn adapt_until_converged(limit: &AppendSizeLimit, bytes_per_second: f64) -> usize {
        for _ in 0..20 {
            let request_bytes = limit.0.load(Ordering::Relaxed);
            limit.adapt_to_latency(
                request_bytes,
                true,
                Duration::from_secs_f64(request_bytes as f64 / bytes_per_second),
                TARGET_LATENCY,
            );
        }
        limit.0.load(Ordering::Relaxed)
    }

    #[test]
    fn size_limit_follows_the_speed_of_the_link() {
        let limit = AppendSizeLimit::default();
        assert_eq!(adapt_until_converged(&limit, 1e9), SIZE_LIMIT_BYTES_MAX);
        assert!(adapt_until_converged(&limit, 1e6).abs_diff(200_000) < 100);
        assert_eq!(adapt_until_converged(&limit, 1e4), SIZE_LIMIT_BYTES_MIN);
        limit.adapt_to_latency(100, false, Duration::from_micros(1), TARGET_LATENCY);
        assert_eq!(
            limit.0.load(Ordering::Relaxed),
            SIZE_LIMIT_BYTES_MIN,
            "a small request must not raise the limit"
        );
    }
}

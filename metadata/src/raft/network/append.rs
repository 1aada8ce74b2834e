//! Sends log entries over links of any speed.
//!
//! openraft gives every `AppendEntries` one heartbeat interval, whatever its size, and then sends
//! it again. On a slow link the copies queue up behind each other and none is ever acknowledged in
//! time. Therefore:
//! - a request outlives openraft's timeout, and the retry waits for its response instead of sending
//!   a copy;
//! - requests are cut to what the link has recently delivered within that timeout ([`SizeLimit`]);
//! - large requests use a connection of their own, so that heartbeats, votes and reads do not queue
//!   behind them.

use super::{CallError, Client, Peer, TimeoutLogger, decode_response, encode};
use crate::raft_types::{Entry, LogId, TypeConfig, Vote};
use crate::store::entry_bytes;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tenfour_metadata_client::net::{Connection, Frame, Kind, LinkError};
use tenfour_types::Scaled;
use tokio::task::JoinSet;

/// Bounds of a [`SizeLimit`], in bytes.
const SIZE_LIMIT_MIN: usize = 32 << 10;
const SIZE_LIMIT_MAX: usize = 2 << 20;
/// Requests larger than this many bytes use the bulk connection.
const BULK_THRESHOLD_BYTES: usize = 16 << 10;
/// A request times out after this, plus the time that its bytes take at [`BYTES_PER_SECOND_MIN`].
const BASE_TIMEOUT: Duration = Duration::from_secs(10);
const BYTES_PER_SECOND_MIN: f64 = 16_384.0;

/// How long a peer may take to acknowledge a message of this size.
pub(super) fn transfer_timeout(bytes: usize) -> Duration {
    (BASE_TIMEOUT + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_MIN)).scaled()
}

/// Maximum bytes of entries per request to one peer, shared by all groups. A request's latency
/// includes its wait behind requests of other groups, so the limit also shrinks when many groups
/// lag at once.
pub(super) struct SizeLimit(AtomicUsize);

impl Default for SizeLimit {
    fn default() -> Self {
        Self(AtomicUsize::new(SIZE_LIMIT_MIN))
    }
}

impl SizeLimit {
    /// Drops the entries beyond the limit, but never the first. Returns the size of those kept.
    fn truncate(&self, entries: &mut Vec<Entry>) -> usize {
        let (limit, mut bytes, mut count) = (self.0.load(Ordering::Relaxed), 0, 0);
        for size in entries.iter().map(entry_bytes) {
            if count > 0 && bytes + size > limit {
                break;
            }
            (bytes, count) = (bytes + size, count + 1);
        }
        entries.truncate(count);
        bytes
    }

    /// Moves the limit towards the size that could be sent within `target_latency`. The limit grows
    /// only after it has truncated a request, and at most doubles.
    fn adapt(
        &self,
        bytes: usize,
        was_truncated: bool,
        elapsed: Duration,
        target_latency: Duration,
    ) {
        let limit = self.0.load(Ordering::Relaxed);
        let target_bytes = (bytes as f64 * target_latency.div_duration_f64(elapsed)) as usize;
        let new_limit = if elapsed > target_latency {
            target_bytes.min(limit)
        } else if was_truncated {
            target_bytes.clamp(limit, 2 * limit)
        } else {
            return;
        };
        self.0.store(
            new_limit.clamp(SIZE_LIMIT_MIN, SIZE_LIMIT_MAX),
            Ordering::Relaxed,
        );
    }

    fn reset(&self) {
        self.0.store(SIZE_LIMIT_MIN, Ordering::Relaxed);
    }
}

/// A request whose response openraft has not received yet. Dropping it cancels the request.
pub(super) struct InFlightAppend {
    vote: Vote,
    prev_log_id: Option<LogId>,
    last_log_id: Option<LogId>,
    task: JoinSet<Result<Frame, LinkError>>,
}

impl InFlightAppend {
    fn start(
        peer: Arc<Peer>,
        group: u16,
        mut rpc: AppendEntriesRequest<TypeConfig>,
        timeout: Duration,
    ) -> Self {
        let requested_count = rpc.entries.len();
        let bytes = peer.size_limit.truncate(&mut rpc.entries);
        let was_truncated = rpc.entries.len() < requested_count;
        let (vote, prev, last) = (rpc.vote, rpc.prev_log_id, last_log_id(&rpc));
        let mut task = JoinSet::new();
        task.spawn(async move {
            let started = Instant::now();
            let outcome = send(&peer, group, &rpc, bytes, timeout).await;
            match &outcome {
                Ok(_) => peer.size_limit.adapt(
                    bytes,
                    was_truncated,
                    started.elapsed(),
                    timeout.mul_f64(0.75),
                ),
                Err(_) => peer.size_limit.reset(),
            }
            outcome
        });
        Self {
            vote,
            prev_log_id: prev,
            last_log_id: last,
            task,
        }
    }

    /// Whether this request carries the first entries of `rpc`. A leader never changes its own log,
    /// so comparing positions is enough.
    fn is_prefix_of(&self, rpc: &AppendEntriesRequest<TypeConfig>) -> bool {
        (self.vote, self.prev_log_id) == (rpc.vote, rpc.prev_log_id)
            && self.last_log_id <= last_log_id(rpc)
    }
}

fn last_log_id(rpc: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
    rpc.entries.last().map(|entry| entry.log_id)
}

async fn send(
    peer: &Peer,
    group: u16,
    rpc: &AppendEntriesRequest<TypeConfig>,
    bytes: usize,
    timeout: Duration,
) -> Result<Frame, LinkError> {
    let (control_connection, is_bulk) =
        (peer.link.connection().await?, bytes > BULK_THRESHOLD_BYTES);
    let connection = if is_bulk {
        peer.bulk_link.connection().await?
    } else {
        Arc::clone(&control_connection)
    };
    let outcome = tokio::select! {
        biased;
        outcome = connection.request_with_timeout(transfer_timeout(bytes), Kind::Append, group, encode(rpc)) => outcome,
        () = keep_alive(&control_connection, group, rpc.vote, timeout) => Err(LinkError::ConnectionLost),
    };
    if is_bulk && outcome.is_err() {
        connection.close();
    }
    outcome
}

/// Sends heartbeats, which openraft suspends while entries are in flight. Returns when the
/// connection closes, as it does if heartbeats get no response.
async fn keep_alive(control_connection: &Connection, group: u16, vote: Vote, interval: Duration) {
    let heartbeat = AppendEntriesRequest::<TypeConfig> {
        vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    tokio::time::sleep(interval).await;
    while control_connection.is_open() {
        let request = control_connection.request_with_timeout(
            interval,
            Kind::Append,
            group,
            encode(&heartbeat),
        );
        let _ = futures::future::join(request, tokio::time::sleep(interval)).await;
    }
}

impl Client {
    /// Sends a prefix of the entries in `rpc`, which must not be empty, unless it is already in
    /// flight. openraft drops this future after `timeout`.
    pub(super) async fn replicate(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        timeout: Duration,
    ) -> Result<AppendEntriesResponse<u64>, CallError> {
        let (peer, group, requested_last) = (
            Arc::clone(self.connections()?),
            self.shared.group,
            last_log_id(&rpc),
        );
        let timeout_logger = TimeoutLogger::new(peer.link.address(), timeout);
        self.in_flight
            .take_if(|in_flight| !in_flight.is_prefix_of(&rpc));
        let in_flight = self
            .in_flight
            .get_or_insert_with(|| InFlightAppend::start(peer, group, rpc, timeout));
        let (last_sent, join_result) = (in_flight.last_log_id, in_flight.task.join_next().await);
        self.in_flight = None;
        drop(timeout_logger);
        let frame = join_result
            .and_then(Result::ok)
            .unwrap_or(Err(LinkError::ConnectionLost))?;
        Ok(match decode_response(&frame)? {
            AppendEntriesResponse::Success if last_sent < requested_last => {
                AppendEntriesResponse::PartialSuccess(last_sent)
            }
            other => other,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET_LATENCY: Duration = Duration::from_millis(200);

    /// The limit after twenty full requests over a link of this speed.
    fn converged_limit(limit: &SizeLimit, bytes_per_second: f64) -> usize {
        for _ in 0..20 {
            let bytes = limit.0.load(Ordering::Relaxed);
            limit.adapt(
                bytes,
                true,
                Duration::from_secs_f64(bytes as f64 / bytes_per_second),
                TARGET_LATENCY,
            );
        }
        limit.0.load(Ordering::Relaxed)
    }

    #[test]
    fn size_limit_follows_the_speed_of_the_link() {
        let limit = SizeLimit::default();
        assert_eq!(converged_limit(&limit, 1e9), SIZE_LIMIT_MAX);
        assert!(converged_limit(&limit, 1e6).abs_diff(200_000) < 100);
        assert_eq!(converged_limit(&limit, 1e4), SIZE_LIMIT_MIN);
        limit.adapt(100, false, Duration::from_micros(1), TARGET_LATENCY);
        assert_eq!(
            limit.0.load(Ordering::Relaxed),
            SIZE_LIMIT_MIN,
            "small requests say nothing about bandwidth"
        );
    }
}

//! Cluster time: a clock that is committed through Raft. Object lock and lifecycle rules use it.
//!
//! The leader of the cluster configuration group (group 0) commits the time about twice a minute,
//! and forwards it to the other metadata groups. It does so only while a bucket needs cluster time,
//! or an encryption key is scheduled for deletion. A gateway can request an extra commit with
//! `ClusterQuery::RefreshTime`, for example when a retention period has just ended or a lifecycle
//! rule has just become due.
//!
//! Storage nodes report their clocks in heartbeats. Cluster time is the latest time that a majority
//! of these clocks have reached, so no single machine can advance it. It stops while at least half
//! of the nodes send no heartbeats. It never decreases.
//!
//! Once a replica has seen cluster time advance, it also enforces a rate limit. Cluster time then
//! runs at most [`SPEEDUP_MAX`] times as fast as the replica's monotonic clock, whatever the nodes
//! report. Suppose that a faulty time server makes all clocks jump ahead. Cluster time then gets
//! ahead of real time by no more than the duration of the fault.
//!
//! **Remaining risk.** A leader that has not seen cluster time advance since its process started
//! cannot know how long the cluster was down. It therefore trusts the nodes. If all replicas
//! restart while most nodes' clocks are ahead, cluster time jumps ahead and stays there until real
//! time catches up. Retention periods that end within the skipped interval then expire early, and
//! lifecycle rules overestimate the age of objects.
//!
//! Unset clocks are harmless: a node whose clock is before 2025 is treated as if it sent no
//! heartbeats.

use crate::server::ReplicaCore;
use crate::server::cluster::LastHeartbeat;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::{BucketSettings, Config};
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_types::level::CLUSTER_COMMAND_COUNTS;
use tenfour_types::{LogLimiter, NodeId, Scaled};
use tokio::time::sleep_until;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const COMMIT_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum interval between the extra commits that gateways request. Their rate is limited because
/// each commit is repeated in every metadata group.
const REQUESTED_COMMIT_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// Maximum rate of cluster time relative to the replica's own clock. The rate is above 1, so that
/// cluster time can catch up if it has fallen behind.
const SPEEDUP_MAX: u32 = 2;
/// The start of 2025, in Unix milliseconds. An earlier clock is considered unset.
const CLOCK_VALID_FROM_MS: u64 = 1_735_689_600_000;
/// A warning is logged if node clocks are ahead of cluster time by more than this.
const SKEW_WARNING_THRESHOLD: Duration = Duration::from_secs(3600);
/// Encryption keys are stored in `Config::identities`, as JSON documents whose names have this
/// prefix.
const ENCRYPTION_KEY_PREFIX: &str = "key/";
const SCHEDULED_KEY_DELETION_FIELD: &str = "\"delete_at_s\"";

pub(in crate::server) async fn maintain_cluster_time(core: Arc<ReplicaCore>) {
    let mut tracker = TimeTracker::default();
    let mut log_limiter = LogLimiter::default();
    let mut ticker = tokio::time::interval(POLL_INTERVAL.scaled());
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut next_request_allowed_at = tokio::time::Instant::now();
    loop {
        let time_request = async {
            sleep_until(next_request_allowed_at).await;
            core.cluster_state.time_update_requested.notified().await;
        };
        let is_commit_requested = tokio::select! {
            biased;
            () = time_request => true,
            _ = ticker.tick() => false,
        };
        if is_commit_requested {
            next_request_allowed_at = tokio::time::Instant::now() + REQUESTED_COMMIT_INTERVAL_MIN;
        }
        let Ok(view) = core.cluster_state.local_view() else {
            continue;
        };
        let now = Instant::now();
        tracker.record_applied_time(view.overview.time_ms, now);
        if !core.is_leader(0)
            || !(is_commit_requested || tracker.is_commit_due(now))
            || !is_time_needed(&view.config)
        {
            continue;
        }
        let majority_clock_ms = compute_majority_clock_ms(
            &view.map,
            &core.cluster_state.node_heartbeats.lock(),
            now,
            core.heartbeat_timeouts.down_timeout,
        );
        let Some(next_time_ms) = majority_clock_ms
            .and_then(|majority_clock_ms| tracker.next_commit_time_ms(majority_clock_ms, now))
        else {
            continue;
        };
        let clock_skew = Duration::from_millis(
            majority_clock_ms
                .unwrap_or(next_time_ms)
                .saturating_sub(next_time_ms),
        );
        if clock_skew > SKEW_WARNING_THRESHOLD
            && log_limiter
                .record_occurrence("clocks are ahead", now)
                .is_some()
        {
            tracing::warn!(
                ahead_s = clock_skew.as_secs(),
                "the metadata service's clock (cluster time) is behind most nodes' clocks, and is \
                 running at double speed to catch up. If the nodes' clocks are correct, restart \
                 all metadata replicas together to correct the cluster time at once"
            );
        }
        let command = ClusterCommand::SetTime {
            now_ms: next_time_ms,
        };
        // Below the command's feature level, some replicas may be unable to decode it.
        if view.overview.feature_level < CLUSTER_COMMAND_COUNTS.level_of(&command) {
            continue;
        }
        if core.try_commit(command).await {
            tracker.record_commit(next_time_ms, now);
        }
    }
}

/// Returns whether any bucket or scheduled key deletion depends on cluster time.
fn is_time_needed(config: &Config) -> bool {
    let is_used_by_any_bucket =
        |setting_name: &str| !config.buckets_with_document(setting_name).is_empty();
    let mut key_documents = config
        .identities
        .documents
        .range(ENCRYPTION_KEY_PREFIX.to_owned()..)
        .take_while(|(name, _)| name.starts_with(ENCRYPTION_KEY_PREFIX));
    is_used_by_any_bucket(BucketSettings::OBJECT_LOCK_DOCUMENT_NAME)
        || is_used_by_any_bucket(BucketSettings::CACHE_DOCUMENT_NAME)
        || is_used_by_any_bucket("lifecycle")
        || is_used_by_any_bucket("replication")
        || key_documents.any(|(_, text)| text.contains(SCHEDULED_KEY_DELETION_FIELD))
}

/// Returns the latest time that a majority of the nodes' clocks have reached, in Unix milliseconds.
/// A node whose last heartbeat is older than `max_heartbeat_age` counts as not having reached any
/// time. Nodes that are marked out are ignored.
fn compute_majority_clock_ms(
    map: &ClusterMap,
    heartbeats: &BTreeMap<NodeId, LastHeartbeat>,
    now: Instant,
    max_heartbeat_age: Duration,
) -> Option<u64> {
    let estimated_clock_ms = |node_id: &NodeId| {
        let (clock_ms, reported_at) = heartbeats
            .get(node_id)?
            .clock_reading
            .filter(|(clock_ms, _)| *clock_ms >= CLOCK_VALID_FROM_MS)?;
        let reading_age = now.saturating_duration_since(reported_at);
        (reading_age <= max_heartbeat_age)
            .then(|| clock_ms.saturating_add(reading_age.as_millis() as u64))
    };
    let member_nodes = map
        .nodes
        .iter()
        .filter(|(_, node)| node.state != NodeState::Out);
    let mut clocks_ms: Vec<Option<u64>> = member_nodes
        .map(|(node_id, _)| estimated_clock_ms(node_id))
        .collect();
    clocks_ms.sort_unstable();
    let majority_count = clocks_ms.len() / 2 + 1;
    clocks_ms
        .iter()
        .rev()
        .nth(majority_count - 1)
        .copied()
        .flatten()
}

/// Tracks how cluster time has advanced since this replica started.
#[derive(Default)]
struct TimeTracker {
    /// The latest cluster time in Unix milliseconds, and the local time at which this replica
    /// learned of it.
    latest_time: Option<(u64, Instant)>,
    /// Whether this replica has seen cluster time advance at a plausible rate. The rate limit
    /// applies only once this is set. Replaying a log or installing a snapshot makes cluster time
    /// jump, which does not set this flag.
    has_seen_live_advance: bool,
}

impl TimeTracker {
    /// Records the cluster time that is currently in this replica's state.
    fn record_applied_time(&mut self, time_ms: u64, now: Instant) {
        match self.latest_time {
            Some((latest_ms, _)) if time_ms <= latest_ms => {}
            Some((latest_ms, observed_at)) => {
                // Distinguish a live advance from log replay, in which cluster time advances much
                // faster than the rate limit allows.
                let elapsed =
                    now.saturating_duration_since(observed_at) + 2 * POLL_INTERVAL.scaled();
                // Never clear the flag. If one commit is observed late and the next on time, the
                // advance looks faster than it was. That must not lift the rate limit.
                self.has_seen_live_advance |= time_ms - latest_ms <= max_advance_ms(elapsed);
                self.latest_time = Some((time_ms, now));
            }
            None => self.latest_time = Some((time_ms, now)),
        }
    }

    /// Records a time that this replica has committed.
    fn record_commit(&mut self, time_ms: u64, now: Instant) {
        (self.latest_time, self.has_seen_live_advance) = (Some((time_ms, now)), true);
    }

    fn is_commit_due(&self, now: Instant) -> bool {
        let needs_update = |(time_ms, observed_at): (u64, Instant)| {
            time_ms == 0 || now.saturating_duration_since(observed_at) >= COMMIT_INTERVAL.scaled()
        };
        self.latest_time.is_none_or(needs_update)
    }

    /// Returns the next time to commit. This is `majority_clock_ms`, the time that most nodes'
    /// clocks have reached, capped by the rate limit. Returns `None` if that would not advance
    /// cluster time.
    fn next_commit_time_ms(&self, majority_clock_ms: u64, now: Instant) -> Option<u64> {
        let (latest_ms, observed_at) = self.latest_time?;
        let max_ms = if self.has_seen_live_advance {
            latest_ms.saturating_add(max_advance_ms(now.saturating_duration_since(observed_at)))
        } else {
            u64::MAX
        };
        Some(majority_clock_ms.min(max_ms)).filter(|next_ms| *next_ms > latest_ms)
    }
}

/// Maximum advance of cluster time during `elapsed` of local time.
fn max_advance_ms(elapsed: Duration) -> u64 {
    (elapsed * SPEEDUP_MAX).as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::cluster::{
        GcProgress, Identities, ObjectLock, RepairProgress, ScrubProgress,
    };
    use tenfour_placement::Node;
    use tenfour_types::{BucketId, Versioning};

    /// Noon on an arbitrary day.
    const NOON_MS: u64 = CLOCK_VALID_FROM_MS + 400 * DAY_MS + DAY_MS / 2;
    const DAY_MS: u64 = 86_400_000;
    const MAX_HEARTBEAT_AGE: Duration = Duration::from_secs(3);

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Returns the time that a majority of these node clocks have reached. `None` stands for a node
    /// that sends no heartbeats.
    fn majority_time_of(clocks_ms: &[Option<u64>]) -> Option<u64> {
        let now = Instant::now() + secs(100);
        let mut map = ClusterMap::default();
        let mut heartbeats = BTreeMap::new();
        for (node_id, clock_ms) in (1..).map(NodeId).zip(clocks_ms) {
            let node = Node {
                endpoints: Vec::new(),
                rack: "r".to_owned(),
                state: NodeState::Up,
            };
            map.nodes.insert(node_id, node);
            let received_at = if clock_ms.is_some() {
                now - secs(2)
            } else {
                now - secs(4)
            };
            let heartbeat = LastHeartbeat {
                received_at,
                last_serving_at: Some(received_at),
                poisoned_disks: Vec::new(),
                repair: RepairProgress::default(),
                gc: GcProgress::default(),
                scrub: ScrubProgress::default(),
                disk_statuses: Vec::new(),
                offline_disks: Vec::new(),
                disk_metrics: Vec::new(),
                clock_reading: Some((clock_ms.unwrap_or(NOON_MS), received_at)),
            };
            heartbeats.insert(node_id, heartbeat);
        }
        compute_majority_clock_ms(&map, &heartbeats, now, MAX_HEARTBEAT_AGE)
    }

    #[test]
    fn single_clock_cannot_move_cluster_time() {
        let correct_clock = Some(NOON_MS);
        // Each clock was reported two seconds ago.
        let expected = Some(NOON_MS + 2000);
        assert_eq!(majority_time_of(&[correct_clock; 5]), expected);
        for wrong_clock_ms in [
            0,
            1,
            CLOCK_VALID_FROM_MS,
            NOON_MS - DAY_MS,
            NOON_MS + 3650 * DAY_MS,
            u64::MAX,
        ] {
            assert_eq!(
                majority_time_of(&[correct_clock, Some(wrong_clock_ms), correct_clock]),
                expected,
                "{wrong_clock_ms}"
            );
            assert_eq!(
                majority_time_of(&[
                    correct_clock,
                    Some(wrong_clock_ms),
                    correct_clock,
                    correct_clock,
                    Some(wrong_clock_ms)
                ]),
                expected,
                "{wrong_clock_ms}"
            );
        }
        // Seven of fourteen are not a majority.
        let fast_clock = Some(NOON_MS + DAY_MS);
        let mut clocks = [correct_clock; 14];
        clocks[..7].fill(fast_clock);
        assert_eq!(majority_time_of(&clocks), expected);
        clocks[7] = fast_clock;
        assert_eq!(
            majority_time_of(&clocks),
            fast_clock.map(|clock_ms| clock_ms + 2000)
        );
    }

    #[test]
    fn silent_nodes_and_unset_clocks_do_not_count() {
        let correct_clock = Some(NOON_MS);
        let unset_clock = Some(5 * DAY_MS);
        let fast_clock = Some(NOON_MS + DAY_MS);
        assert_eq!(majority_time_of(&[]), None);
        assert_eq!(majority_time_of(&[correct_clock, None]), None);
        assert_eq!(majority_time_of(&[correct_clock, None, None]), None);
        assert_eq!(
            majority_time_of(&[correct_clock, unset_clock, unset_clock]),
            None
        );
        assert_eq!(
            majority_time_of(&[correct_clock, fast_clock, None]),
            Some(NOON_MS + 2000),
            "both responding nodes have reached this time"
        );
        assert_eq!(majority_time_of(&[correct_clock]), Some(NOON_MS + 2000));
    }

    #[test]
    fn time_advances_at_most_twice_as_fast_after_clock_jump() {
        let started_at = Instant::now();
        let instant_at = |seconds| started_at + secs(seconds);
        let mut tracker = TimeTracker::default();
        tracker.record_applied_time(0, started_at);
        assert!(tracker.is_commit_due(started_at));
        assert_eq!(
            tracker.next_commit_time_ms(NOON_MS, started_at),
            Some(NOON_MS),
            "the first time is taken from the nodes"
        );
        tracker.record_commit(NOON_MS, started_at);
        assert!(!tracker.is_commit_due(instant_at(29)) && tracker.is_commit_due(instant_at(30)));
        let future_ms = NOON_MS + 3650 * DAY_MS;
        let mut time_ms = NOON_MS;
        for commit_number in 1..=120 {
            time_ms = tracker
                .next_commit_time_ms(future_ms, instant_at(30 * commit_number))
                .unwrap();
            tracker.record_commit(time_ms, instant_at(30 * commit_number));
        }
        assert_eq!(time_ms, NOON_MS + 2 * 3_600_000, "one hour later");
        // After the nodes' clocks are corrected, cluster time stops until the clocks reach it.
        assert_eq!(
            tracker.next_commit_time_ms(NOON_MS + 3_630_000, instant_at(3630)),
            None
        );
        assert_eq!(
            tracker.next_commit_time_ms(NOON_MS + 7_230_000, instant_at(7230)),
            Some(NOON_MS + 7_230_000)
        );
    }

    #[test]
    fn new_leader_uses_observed_time_or_else_node_clocks() {
        let started_at = Instant::now();
        let instant_at = |seconds| started_at + secs(seconds);
        let mut follower_tracker = TimeTracker::default();
        let mut restarted_tracker = TimeTracker::default();
        for commit_number in 0..3u64 {
            follower_tracker.record_applied_time(
                NOON_MS + 30_000 * commit_number,
                instant_at(30 * commit_number),
            );
            follower_tracker.record_applied_time(
                NOON_MS + 30_000 * commit_number,
                instant_at(30 * commit_number + 1),
            );
        }
        let future_ms = NOON_MS + DAY_MS;
        assert_eq!(
            follower_tracker.next_commit_time_ms(future_ms, instant_at(90)),
            Some(NOON_MS + 60_000 + 60_000)
        );
        // Replay a log whose last entry is a month old.
        for commit_number in 0..3u64 {
            restarted_tracker
                .record_applied_time(NOON_MS + 30_000 * commit_number, instant_at(commit_number));
        }
        let month_later_ms = NOON_MS + 30 * DAY_MS;
        assert_eq!(
            restarted_tracker.next_commit_time_ms(month_later_ms, instant_at(40)),
            Some(month_later_ms)
        );
        assert_eq!(
            restarted_tracker.next_commit_time_ms(NOON_MS - DAY_MS, instant_at(40)),
            None,
            "cluster time must never decrease"
        );
    }

    #[test]
    fn time_is_needed_only_if_a_bucket_setting_or_key_deletion_uses_it() {
        let mut config = Config::default();
        let mut needs_time = |settings: BucketSettings| {
            config.settings.insert(BucketId(1), Arc::new(settings));
            is_time_needed(&config.clone())
        };
        let versioned_settings = BucketSettings {
            versioning: Versioning::Enabled,
            ..BucketSettings::default()
        };
        assert!(!needs_time(versioned_settings.clone()));
        assert!(needs_time(BucketSettings {
            object_lock: Some(ObjectLock::default()),
            ..versioned_settings
        }));
        let documents_with = |name: &str| BTreeMap::from([(name.to_owned(), String::new())]);
        assert!(!needs_time(BucketSettings {
            documents: documents_with("cors"),
            ..BucketSettings::default()
        }));
        assert!(needs_time(BucketSettings {
            documents: documents_with("lifecycle"),
            ..BucketSettings::default()
        }));
        for (name, text, is_needed) in [
            ("key/a", "{\"id\":\"a\"}", false),
            ("key/a", "{\"delete_at_s\":1}", true),
            ("user/a", "{\"delete_at_s\":1}", false),
        ] {
            let documents = [(name.to_owned(), text.to_owned())].into();
            let identities = Arc::new(Identities {
                documents,
                ..Identities::default()
            });
            assert_eq!(
                is_time_needed(&Config {
                    identities,
                    ..Config::default()
                }),
                is_needed,
                "{name} {text}"
            );
        }
    }

    #[test]
    fn rate_limit_stays_in_effect_when_a_commit_is_observed_late() {
        let mut tracker = TimeTracker::default();
        let started_at = Instant::now();
        for (commit_number, observed_at_s) in [(0, 0), (1, 30), (2, 63), (3, 90)] {
            tracker.record_applied_time(
                NOON_MS + commit_number * 60_000,
                started_at + secs(observed_at_s),
            );
        }
        let next_ms = tracker.next_commit_time_ms(NOON_MS + 40 * DAY_MS, started_at + secs(120));
        assert!(
            next_ms.is_some_and(|time_ms| time_ms <= NOON_MS + 4 * 60_000),
            "{next_ms:?}"
        );
    }
}

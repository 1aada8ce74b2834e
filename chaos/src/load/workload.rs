//! The main workload, in which clients of all gateways contend for a few keys. Each client runs
//! random operations generated from its own seed. Every write stores a new `Value`, a unique number
//! that identifies the object version and determines its content.

mod batches;

use crate::load::endpoint::{Endpoint, OBJECT_BYTES_MAX, PART_BYTES};
use crate::load::expiry;
use crate::load::history::{Action, Condition, OperationRecord, Outcome};
use crate::load::value::{OBJECT_BYTES_MIN, Value};
use crate::load::versioned::{
    LOCKED_KEYS, UNLOCKED_KEY_COUNT, VersionedBucketClient, is_versioned_key,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tenfour_client::native::Range;
use tokio::time::{Instant, sleep, timeout};

/// Number of heavily contended keys.
const HOT_KEY_COUNT: u32 = 8;
/// Number of rarely accessed keys.
const COLD_KEY_COUNT: u32 = 60;
/// Number of keys that are written once, early in the run, and then only read. Their objects are
/// small, and share stripes with other objects. They must stay readable while those other objects
/// are overwritten.
const WRITE_ONCE_KEY_COUNT: u32 = 8;
/// Size of an object that is small enough to share a stripe with other objects.
const SMALL_OBJECT_BYTES: u64 = 4 << 10;
/// Maximum object size in the versioned bucket. It is small because noncurrent versions keep using
/// space.
const VERSION_BYTES_MAX: u64 = 64 << 10;
/// An operation on a specific version picks it from this many of the key's newest versions. Older
/// versions are read only at the end of the run.
const RECENT_VERSION_COUNT: usize = 12;
/// Timeout of an operation. The outcome of a write that times out is unknown.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between a client's operations.
const OPERATION_PAUSE_RANGE_MS: std::ops::Range<u64> = 5..60;

/// Records the operations of all clients in one shared history, and provides the clock for their
/// timestamps.
#[derive(Clone)]
pub struct HistoryRecorder {
    created_at: Instant,
    records: Arc<Mutex<Vec<OperationRecord>>>,
}

impl Default for HistoryRecorder {
    fn default() -> Self {
        Self {
            created_at: Instant::now(),
            records: Arc::default(),
        }
    }
}

impl HistoryRecorder {
    /// Returns the microseconds since this recorder was created.
    pub fn now_us(&self) -> u64 {
        u64::try_from(self.created_at.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Returns a copy of all records so far.
    pub fn records(&self) -> Vec<OperationRecord> {
        self.records
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub fn add(&self, record: OperationRecord) {
        self.records
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(record);
    }
}

/// Returns all keys of the unversioned bucket.
pub fn unversioned_keys() -> Vec<String> {
    let numbered_keys = |prefix, count| (0..count).map(move |number| format!("{prefix}/{number}"));
    let non_expiring_keys = numbered_keys("hot", HOT_KEY_COUNT)
        .chain(numbered_keys("cold", COLD_KEY_COUNT))
        .chain(numbered_keys("kept", WRITE_ONCE_KEY_COUNT));
    non_expiring_keys.chain(expiry::keys()).collect()
}

/// A client that runs random operations against one gateway, and records them in the history.
pub struct WorkloadClient {
    /// Embedded in every value that this client writes.
    pub client_id: u16,
    pub endpoint: Endpoint,
    pub recorder: HistoryRecorder,
    batch_endpoint: Endpoint,
    rng: StdRng,
    last_sequence_number: u32,
    last_seen_value_by_key: HashMap<String, Value>,
    object_bytes_max: u64,
}

impl WorkloadClient {
    pub fn new(client_id: u16, endpoint: Endpoint, recorder: HistoryRecorder, seed: u64) -> Self {
        let rng = StdRng::seed_from_u64(seed ^ (u64::from(client_id) + 1) << 40);
        Self {
            client_id,
            batch_endpoint: endpoint.clone(),
            endpoint,
            recorder,
            rng,
            last_sequence_number: 0,
            last_seen_value_by_key: HashMap::new(),
            object_bytes_max: OBJECT_BYTES_MAX,
        }
    }

    /// Limits the size of the objects that this client writes, including multipart uploads.
    pub fn with_max_object_bytes(mut self, object_bytes_max: u64) -> Self {
        self.object_bytes_max = object_bytes_max.clamp(OBJECT_BYTES_MIN + 1, OBJECT_BYTES_MAX);
        self
    }

    /// Makes this client send its batch requests through `endpoint`. That endpoint should connect
    /// to the same gateway over the native (RDMA) protocol. Over HTTP, the client library would
    /// split each batch into single requests.
    pub fn with_batch_endpoint(mut self, endpoint: Endpoint) -> Self {
        self.batch_endpoint = endpoint;
        self
    }

    /// Runs random operations until `deadline`.
    pub async fn run(mut self, deadline: Instant) {
        while Instant::now() < deadline {
            match self.rng.random_range(0..20) {
                0 => self.perform_put_batch().await,
                1 | 2 => self.perform_get_batch().await,
                _ => {
                    let (key, action) = self.choose_request();
                    self.perform_and_record(&key, action).await;
                }
            }
            self.pause_between_operations().await;
        }
    }

    /// Chooses the next key and action.
    pub(super) fn choose_request(&mut self) -> (String, Action) {
        let is_versioned_request =
            self.endpoint.versioned_bucket.is_some() && self.rng.random_ratio(1, 3);
        if is_versioned_request {
            self.choose_versioned_request()
        } else {
            self.choose_unversioned_request()
        }
    }

    /// Returns the action to use for a retry. If the action adds an object version or a delete
    /// marker, the retry gets a new `Value`. The history then shows which attempt took effect.
    pub(super) fn action_for_retry(&mut self, action: Action) -> Action {
        match action {
            Action::Put {
                value,
                condition,
                parts,
            } => Action::Put {
                value: self.next_value(value.object_bytes()),
                condition,
                parts,
            },
            Action::Mark(_) => Action::Mark(self.next_delete_marker()),
            action => action,
        }
    }

    /// Sleeps for a random time between operations.
    pub(super) async fn pause_between_operations(&mut self) {
        sleep(Duration::from_millis(
            self.rng.random_range(OPERATION_PAUSE_RANGE_MS),
        ))
        .await;
    }

    fn choose_unversioned_request(&mut self) -> (String, Action) {
        if self.endpoint.versioned_bucket.is_some() && self.rng.random_ratio(1, 6) {
            return self.choose_expiring_key_request();
        }
        let key = match self.rng.random_range(0..20) {
            0..2 => return self.choose_write_once_request(),
            2..15 => format!("hot/{}", self.rng.random_range(0..HOT_KEY_COUNT)),
            _ => format!("cold/{}", self.rng.random_range(0..COLD_KEY_COUNT)),
        };
        let put_action = |value, condition| Action::Put {
            value,
            condition,
            parts: false,
        };
        let action = match self.rng.random_range(0..100) {
            0..24 => Action::Get,
            24..34 => Action::GetRange,
            34..42 => Action::Head,
            42..64 => put_action(self.next_random_size_value(), Condition::None),
            64..73 => put_action(self.next_random_size_value(), Condition::Absent),
            73..83 => {
                let last_value = self.last_seen_value_by_key.get(&key).copied();
                put_action(
                    self.next_random_size_value(),
                    last_value.map_or(Condition::None, Condition::Is),
                )
            }
            83..94 => Action::Delete,
            94..98 => Action::List,
            _ if self.object_bytes_max <= PART_BYTES as u64 + 1 => {
                put_action(self.next_random_size_value(), Condition::None)
            }
            _ => {
                let object_bytes = self
                    .rng
                    .random_range(PART_BYTES as u64 + 1..self.object_bytes_max);
                Action::Put {
                    value: self.next_value(object_bytes),
                    condition: Condition::None,
                    parts: true,
                }
            }
        };
        (key, action)
    }

    fn choose_expiring_key_request(&mut self) -> (String, Action) {
        let is_put = self.rng.random_ratio(1, 3);
        let candidate_keys = if is_put {
            expiry::todays_keys()
        } else {
            expiry::keys().collect()
        };
        let key = candidate_keys[self.rng.random_range(0..candidate_keys.len())].clone();
        (
            key,
            if is_put {
                self.new_small_put_action(Condition::None)
            } else {
                Action::Get
            },
        )
    }

    fn choose_write_once_request(&mut self) -> (String, Action) {
        let key = format!("kept/{}", self.rng.random_range(0..WRITE_ONCE_KEY_COUNT));
        let is_put = self.rng.random_ratio(1, 3);
        (
            key,
            if is_put {
                self.new_small_put_action(Condition::Absent)
            } else {
                Action::Get
            },
        )
    }

    fn choose_versioned_request(&mut self) -> (String, Action) {
        let locked_key_index = self.rng.random_range(0..3 * LOCKED_KEYS.len());
        if let Some((key, _)) = LOCKED_KEYS.get(locked_key_index) {
            return ((*key).to_owned(), self.choose_locked_key_action(key));
        }
        let key = format!("version/{}", self.rng.random_range(0..UNLOCKED_KEY_COUNT));
        let last_value = self.last_seen_value_by_key.get(&key).copied();
        let action = match self.rng.random_range(0..100) {
            0..18 => self.new_put_version_action(Condition::None),
            18..22 => self.new_put_version_action(Condition::Absent),
            22..26 => {
                self.new_put_version_action(last_value.map_or(Condition::None, Condition::Is))
            }
            26..38 => Action::Mark(self.next_delete_marker()),
            38..56 => Action::Get,
            56..62 => Action::Head,
            62..66 => Action::ListLatest,
            66..70 => Action::ListVersions,
            70..80 => self
                .pick_version(&key)
                .map_or(Action::Get, Action::GetVersion),
            80..85 => self
                .pick_version(&key)
                .map_or(Action::Head, Action::HeadVersion),
            _ => self.new_remove_version_action(&key, false),
        };
        (key, action)
    }

    /// Chooses an action for a key that uses Object Lock. Writes are rare, because locked versions
    /// accumulate. Attempts to delete a version are frequent.
    fn choose_locked_key_action(&mut self, key: &str) -> Action {
        match self.rng.random_range(0..100) {
            0..12 => self.new_put_version_action(Condition::None),
            12..15 => Action::Mark(self.next_delete_marker()),
            15..30 => Action::Get,
            30..50 => self
                .pick_version(key)
                .map_or(Action::Get, Action::GetVersion),
            50..90 => self.new_remove_version_action(key, false),
            _ => self.new_remove_version_action(key, true),
        }
    }

    fn new_put_version_action(&mut self, condition: Condition) -> Action {
        let object_bytes = self
            .rng
            .random_range(OBJECT_BYTES_MIN..VERSION_BYTES_MAX.min(self.object_bytes_max));
        Action::Put {
            value: self.next_value(object_bytes),
            condition,
            parts: false,
        }
    }

    fn new_remove_version_action(&mut self, key: &str, bypass_governance: bool) -> Action {
        let version = self.pick_version(key);
        version.map_or(Action::Get, |version| Action::RemoveVersion {
            version,
            bypass: bypass_governance,
        })
    }

    fn next_delete_marker(&mut self) -> Value {
        self.last_sequence_number += 1;
        Value::delete_marker(self.client_id, self.last_sequence_number)
    }

    /// Picks one of the key's versions whose S3 version id is known, with a bias towards the
    /// newest.
    fn pick_version(&mut self, key: &str) -> Option<Value> {
        let versions_with_ids = self.endpoint.version_registry.versions_with_ids(key);
        let index_from_newest = if self.rng.random() {
            0
        } else {
            self.rng.random_range(0..RECENT_VERSION_COUNT)
        };
        versions_with_ids
            .iter()
            .rev()
            .nth(index_from_newest.min(versions_with_ids.len().saturating_sub(1)))
            .map(|(version, _)| *version)
    }

    /// Returns a PUT of a new object that is small enough to share a stripe with other objects.
    pub fn new_small_put_action(&mut self, condition: Condition) -> Action {
        Action::Put {
            value: self.next_value(SMALL_OBJECT_BYTES),
            condition,
            parts: false,
        }
    }

    /// Returns a new value whose object has a random size, usually small.
    fn next_random_size_value(&mut self) -> Value {
        let max_bytes = match self.rng.random_range(0..100) {
            0..50 => 4 << 10,
            50..85 => 128 << 10,
            85..98 => 2 << 20,
            _ => OBJECT_BYTES_MAX,
        };
        let object_bytes = self
            .rng
            .random_range(OBJECT_BYTES_MIN..max_bytes.min(self.object_bytes_max));
        self.next_value(object_bytes)
    }

    fn next_value(&mut self, object_bytes: u64) -> Value {
        self.last_sequence_number += 1;
        Value::new(self.client_id, self.last_sequence_number, object_bytes)
    }

    /// Returns a random byte range within the object that this client last saw under `key`. If it
    /// has seen none, returns a range that fits any object.
    fn random_read_range(&mut self, key: &str) -> Range {
        let default_range = Range::From(0, Some(self.rng.random_range(1..OBJECT_BYTES_MIN)));
        match self.last_seen_value_by_key.get(key) {
            Some(last_value) => {
                let start = self.rng.random_range(0..last_value.object_bytes());
                Range::From(
                    start,
                    Some(self.rng.random_range(start..last_value.object_bytes()) + 1),
                )
            }
            None => default_range,
        }
    }

    /// Performs the action, records it in the history, and returns its outcome.
    pub async fn perform_and_record(&mut self, key: &str, action: Action) -> Outcome {
        let mut start_us = self.recorder.now_us();
        let read_range = self.random_read_range(key);
        let recorder = self.recorder.clone();
        let endpoint = self.endpoint.clone();
        let operation_future = async {
            if is_versioned_key(key) || matches!(action, Action::ListLatest | Action::ListVersions)
            {
                return match &endpoint.versioned_bucket {
                    Some(bucket) => perform_in_versioned_bucket(bucket, key, &action).await,
                    None => Outcome::Failed("this endpoint has no versioned bucket".to_owned()),
                };
            }
            match &action {
                Action::Put {
                    value, parts: true, ..
                } => {
                    endpoint
                        .put_multipart(key, *value, || start_us = recorder.now_us())
                        .await
                }
                Action::Put {
                    value, condition, ..
                } => endpoint.put(key, *value, *condition).await,
                Action::Delete => endpoint.delete(key).await,
                Action::Get => endpoint.get(key, Range::All).await,
                Action::GetRange => endpoint.get(key, read_range).await,
                Action::Head => endpoint.head(key).await,
                Action::List => endpoint.list().await,
                _ => Outcome::Failed("this action requires the versioned bucket".to_owned()),
            }
        };
        let outcome = timeout(OPERATION_TIMEOUT, operation_future)
            .await
            .unwrap_or_else(|_| {
                let reason = format!(
                    "the operation timed out after {} s",
                    OPERATION_TIMEOUT.as_secs()
                );
                if action.is_write() {
                    Outcome::Unknown(reason)
                } else {
                    Outcome::Failed(reason)
                }
            });
        self.record_operation(key, action, start_us, outcome)
    }

    /// Adds an operation that has just ended to the history, and updates `last_seen_value_by_key`.
    /// Returns `outcome`.
    fn record_operation(
        &mut self,
        key: &str,
        action: Action,
        start_us: u64,
        outcome: Outcome,
    ) -> Outcome {
        match (&outcome, &action) {
            (Outcome::Observed(Some(value)), _) | (Outcome::Done, Action::Put { value, .. })
                if !value.is_delete_marker() =>
            {
                self.last_seen_value_by_key.insert(key.to_owned(), *value);
            }
            _ => {}
        }
        let key = if action.is_listing() { "" } else { key };
        self.recorder.add(OperationRecord {
            client: self.client_id,
            endpoint: self.endpoint.name.clone(),
            key: key.to_owned(),
            action,
            start_us,
            end_us: self.recorder.now_us(),
            outcome: outcome.clone(),
        });
        outcome
    }
}

async fn perform_in_versioned_bucket(
    bucket: &VersionedBucketClient,
    key: &str,
    action: &Action,
) -> Outcome {
    match *action {
        Action::Put {
            value, condition, ..
        } => bucket.put(key, value, condition).await,
        Action::Mark(delete_marker) => bucket.put_delete_marker(key, delete_marker).await,
        Action::Get | Action::GetRange => bucket.get(key, None).await,
        Action::Head => bucket.head(key, None).await,
        Action::GetVersion(version) => bucket.get(key, Some(version)).await,
        Action::HeadVersion(version) => bucket.head(key, Some(version)).await,
        Action::RemoveVersion { version, bypass } => {
            bucket.delete_version(key, version, bypass).await
        }
        Action::ListLatest => bucket.list_objects().await,
        Action::ListVersions => bucket.list_versions().await,
        _ => Outcome::Failed("this action is not supported on the versioned bucket".to_owned()),
    }
}

//! Batch requests of the workload, which read or write several objects at once. Each item of a
//! batch is recorded in the history as a separate operation, with the batch's start and end times.
//! The consistency checks thus treat each item as an ordinary request.

use super::{
    COLD_KEY_COUNT, HOT_KEY_COUNT, OPERATION_TIMEOUT, WRITE_ONCE_KEY_COUNT, WorkloadClient,
};
use crate::load::history::{Action, Condition, Outcome};
use crate::load::value::OBJECT_BYTES_MIN;
use rand::RngExt as _;
use std::collections::BTreeSet;
use tenfour_client::native::{GetItem, Range};
use tokio::time::timeout;

const BATCH_KEYS_MAX: usize = 6;
/// Maximum object sizes in bytes. Each object in a PUT batch picks one at random. Most objects are
/// small enough to be sent inside the batch request. The client library sends the few larger ones
/// as separate PUTs.
const OBJECT_SIZE_LIMITS: [u64; 4] = [4 << 10, 4 << 10, 64 << 10, 512 << 10];
const TIMEOUT_MESSAGE: &str = "the batch request timed out";

impl WorkloadClient {
    /// Chooses up to `BATCH_KEYS_MAX` distinct random keys. Each entry of `prefixes_and_key_counts`
    /// holds a key prefix and the number of keys under it.
    fn choose_keys(&mut self, prefixes_and_key_counts: &[(&str, u32)]) -> BTreeSet<String> {
        let draw_count = self.rng.random_range(2..=BATCH_KEYS_MAX);
        let choose_key = |_| {
            let (prefix, key_count) =
                prefixes_and_key_counts[self.rng.random_range(0..prefixes_and_key_counts.len())];
            format!("{prefix}/{}", self.rng.random_range(0..key_count))
        };
        (0..draw_count).map(choose_key).collect()
    }

    pub(super) async fn perform_get_batch(&mut self) {
        let prefixes_and_key_counts = [
            ("hot", HOT_KEY_COUNT),
            ("cold", COLD_KEY_COUNT),
            ("kept", WRITE_ONCE_KEY_COUNT),
        ];
        let mut items = Vec::new();
        for key in self.choose_keys(&prefixes_and_key_counts) {
            let range = if self.rng.random_ratio(1, 4) {
                self.random_read_range(&key)
            } else {
                Range::All
            };
            items.push(GetItem::new(key).with_range(range));
        }
        let start_us = self.recorder.now_us();
        let batch_result = timeout(OPERATION_TIMEOUT, self.batch_endpoint.get_many(&items)).await;
        let outcomes = batch_result.unwrap_or_else(|_| {
            vec![Some(Outcome::Failed(TIMEOUT_MESSAGE.to_owned())); items.len()]
        });
        for (item, outcome) in items.into_iter().zip(outcomes) {
            let action = if item.range == Range::All {
                Action::Get
            } else {
                Action::GetRange
            };
            if let Some(outcome) = outcome {
                self.record_operation(&item.key, action, start_us, outcome);
            }
        }
    }

    pub(super) async fn perform_put_batch(&mut self) {
        let mut writes = Vec::new();
        for key in self.choose_keys(&[("hot", HOT_KEY_COUNT), ("cold", COLD_KEY_COUNT)]) {
            let condition = match (
                self.rng.random_range(0..5),
                self.last_seen_value_by_key.get(&key),
            ) {
                (0, _) => Condition::Absent,
                (1, Some(last_value)) => Condition::Is(*last_value),
                _ => Condition::None,
            };
            let max_bytes = OBJECT_SIZE_LIMITS[self.rng.random_range(0..OBJECT_SIZE_LIMITS.len())];
            let object_bytes = self
                .rng
                .random_range(OBJECT_BYTES_MIN..max_bytes.min(self.object_bytes_max));
            writes.push((key, self.next_value(object_bytes), condition));
        }
        let start_us = self.recorder.now_us();
        let batch_result = timeout(OPERATION_TIMEOUT, self.batch_endpoint.put_many(&writes)).await;
        let outcomes = batch_result
            .unwrap_or_else(|_| vec![Outcome::Unknown(TIMEOUT_MESSAGE.to_owned()); writes.len()]);
        for ((key, value, condition), outcome) in writes.into_iter().zip(outcomes) {
            let action = Action::Put {
                value,
                condition,
                parts: false,
            };
            self.record_operation(&key, action, start_us, outcome);
        }
    }
}

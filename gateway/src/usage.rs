//! What buckets and users with quotas had in use when a gateway looked last.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_metadata_client::api::index::Usage;
use tenfour_types::BucketId;
use tokio::time::Instant;

/// Buckets and users that are remembered.
const REMEMBERED_MAX: usize = 4096;

/// What a quota is of.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Scope {
    Bucket(BucketId),
    /// By the access key.
    Owner(String),
}

/// What a look has found, and what was admitted since.
pub(crate) struct Seen {
    pub(crate) at: Instant,
    pub(crate) found: Usage,
    /// In full, though it may replace what was found, or never be stored: a reason to look again, and none to refuse anybody.
    pub(crate) admitted: Usage,
}

/// Held by whoever looks, or moves shares of the quota.
type Known = tokio::sync::Mutex<Option<Seen>>;

/// All of them.
#[derive(Default)]
pub(crate) struct KnownUsage(Mutex<BTreeMap<Scope, Arc<Known>>>);

impl KnownUsage {
    pub(crate) fn of(&self, scope: Scope) -> Arc<Known> {
        let mut known = self.0.lock();
        if known.len() >= REMEMBERED_MAX && !known.contains_key(&scope) {
            known.retain(|_, known| Arc::strong_count(known) > 1);
        }
        known.entry(scope).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn when_there_are_too_many_those_are_forgotten_that_nobody_uses() {
        let usage = KnownUsage::default();
        let held = usage.of(Scope::Bucket(BucketId(7)));
        for number in 0..=REMEMBERED_MAX as u64 {
            usage.of(Scope::Bucket(BucketId(number)));
        }
        assert!(usage.0.lock().len() < 10);
        assert!(Arc::ptr_eq(&held, &usage.of(Scope::Bucket(BucketId(7)))));
    }
}

//! What buckets and users with quotas had in use when a gateway looked last.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_metadata_client::api::index::Usage;
use tenfour_types::BucketId;
use tokio::time::Instant;

/// Buckets and users that are remembered.
const CACHED_SCOPES_MAX: usize = 4096;

/// What a quota is of.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum QuotaScope {
    Bucket(BucketId),
    /// By the access key.
    Owner(String),
}

/// What a look has found, and what was admitted since.
pub(crate) struct UsageSample {
    pub(crate) measured_at: Instant,
    pub(crate) measured: Usage,
    /// In full, though it may replace what was found, or never be stored: a reason to look again, and none to refuse anybody.
    pub(crate) admitted: Usage,
}

/// Held by whoever looks, or moves shares of the quota.
type UsageSlot = tokio::sync::Mutex<Option<UsageSample>>;

/// All of them.
#[derive(Default)]
pub(crate) struct UsageCache(Mutex<BTreeMap<QuotaScope, Arc<UsageSlot>>>);

impl UsageCache {
    pub(crate) fn entry(&self, scope: QuotaScope) -> Arc<UsageSlot> {
        let mut entries = self.0.lock();
        if entries.len() >= CACHED_SCOPES_MAX && !entries.contains_key(&scope) {
            entries.retain(|_, entries| Arc::strong_count(entries) > 1);
        }
        entries.entry(scope).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_entries_are_evicted_when_full() {
        let usage = UsageCache::default();
        let held = usage.entry(QuotaScope::Bucket(BucketId(7)));
        for number in 0..=CACHED_SCOPES_MAX as u64 {
            usage.entry(QuotaScope::Bucket(BucketId(number)));
        }
        assert!(usage.0.lock().len() < 10);
        assert!(Arc::ptr_eq(&held, &usage.entry(QuotaScope::Bucket(BucketId(7)))));
    }
}

//! A gateway's cache of the last measured usage of each bucket and user that has a quota.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_metadata_client::api::index::Usage;
use tenfour_types::BucketId;
use tokio::time::Instant;

/// Maximum number of cached buckets and users.
const CACHED_SCOPES_MAX: usize = 4096;

/// The bucket or user that a quota applies to.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum QuotaScope {
    Bucket(BucketId),
    /// A bucket owner, identified by access key.
    Owner(String),
}

/// The last measured usage, and the writes admitted since.
pub(crate) struct UsageSample {
    pub(crate) measured_at: Instant,
    pub(crate) measured_usage: Usage,
    /// Usage of the writes that passed the quota check since the measurement. This is an upper
    /// bound, since those writes may replace existing objects or fail. The gateway therefore uses
    /// it only to decide when to measure again, never to reject a write.
    pub(crate) admitted_usage: Usage,
}

/// The cached sample of one bucket or user. Locked while its usage is measured, or while its quota
/// is redistributed among the metadata groups.
type UsageEntry = tokio::sync::Mutex<Option<UsageSample>>;

#[derive(Default)]
pub(crate) struct UsageCache(Mutex<BTreeMap<QuotaScope, Arc<UsageEntry>>>);

impl UsageCache {
    pub(crate) fn get_or_insert(&self, scope: QuotaScope) -> Arc<UsageEntry> {
        let mut entries = self.0.lock();
        if entries.len() >= CACHED_SCOPES_MAX && !entries.contains_key(&scope) {
            entries.retain(|_, entry| Arc::strong_count(entry) > 1);
        }
        entries.entry(scope).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_entries_are_evicted_when_full() {
        let usage_cache = UsageCache::default();
        let entry_in_use = usage_cache.get_or_insert(QuotaScope::Bucket(BucketId(7)));
        for bucket_id in 0..=CACHED_SCOPES_MAX as u64 {
            usage_cache.get_or_insert(QuotaScope::Bucket(BucketId(bucket_id)));
        }
        assert!(usage_cache.0.lock().len() < 10);
        assert!(Arc::ptr_eq(
            &entry_in_use,
            &usage_cache.get_or_insert(QuotaScope::Bucket(BucketId(7)))
        ));
    }
}

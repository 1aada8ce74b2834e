//! Caches each bucket's parsed lifecycle rules until they change.

use super::{DOCUMENT_NAME, LifecycleConfig};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_types::BucketId;

/// Maximum number of cached buckets. The cache is cleared when it is full.
const CACHED_BUCKETS_MAX: usize = 1000;

#[derive(Default)]
pub struct LifecycleRulesCache(Mutex<BTreeMap<BucketId, CacheEntry>>);

/// The bucket settings from which the rules were parsed, and the parsed rules.
type CacheEntry = (Arc<BucketSettings>, Arc<LifecycleConfig>);

impl LifecycleRulesCache {
    /// Returns the bucket's rules, or `None` if it has none or they are unparsable.
    pub fn get_or_parse(
        &self,
        bucket_id: BucketId,
        settings: &Arc<BucketSettings>,
    ) -> Option<Arc<LifecycleConfig>> {
        let rules_json = settings.documents.get(DOCUMENT_NAME)?;
        let mut entries = self.0.lock();
        if let Some((cached_settings, rules)) = entries.get_mut(&bucket_id)
            && (Arc::ptr_eq(cached_settings, settings)
                || cached_settings.documents.get(DOCUMENT_NAME) == Some(rules_json))
        {
            *cached_settings = Arc::clone(settings);
            return Some(Arc::clone(rules));
        }
        let Some(rules) = LifecycleConfig::from_json(rules_json).map(Arc::new) else {
            tracing::error!(
                bucket = %bucket_id,
                "failed to parse the bucket's lifecycle rules; no objects in the bucket will expire"
            );
            return None;
        };
        if entries.len() >= CACHED_BUCKETS_MAX {
            entries.clear();
        }
        entries.insert(bucket_id, (Arc::clone(settings), Arc::clone(&rules)));
        Some(rules)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Rule;
    use super::*;

    #[test]
    fn rules_are_reparsed_only_after_a_change() {
        let settings_with_rule_id = |id: &str| {
            let rules = vec![Rule {
                id: id.into(),
                ..Rule::default()
            }];
            let rules_json = LifecycleConfig {
                rules,
                transition_minimum: None,
            }
            .to_json();
            let documents = BTreeMap::from([(DOCUMENT_NAME.to_owned(), rules_json)]);
            Arc::new(BucketSettings {
                documents,
                ..BucketSettings::default()
            })
        };
        let cache = LifecycleRulesCache::default();
        let bucket_id = BucketId(1);
        let first_rules = cache
            .get_or_parse(bucket_id, &settings_with_rule_id("a"))
            .expect("rules");
        let second_rules = cache
            .get_or_parse(bucket_id, &settings_with_rule_id("a"))
            .expect("rules");
        assert!(Arc::ptr_eq(&first_rules, &second_rules));
        assert_eq!(
            cache
                .get_or_parse(bucket_id, &settings_with_rule_id("b"))
                .expect("rules")
                .rules[0]
                .id,
            "b"
        );
        assert!(cache.get_or_parse(bucket_id, &Arc::default()).is_none());
    }
}

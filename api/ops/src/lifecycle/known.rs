//! Rules that were read once, for as long as their bucket's settings stay the same.

use super::{DOCUMENT, Lifecycle};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_types::BucketId;

/// Buckets whose rules are known at once.
const KNOWN_MAX: usize = 1000;

/// The rules of buckets that were asked for.
#[derive(Default)]
pub struct KnownRules(Mutex<BTreeMap<BucketId, Read>>);

/// Rules, and the settings that they were read from.
type Read = (Arc<BucketSettings>, Arc<Lifecycle>);

impl KnownRules {
    /// The rules of a bucket with these settings; `None` when it has none.
    pub fn of(&self, bucket: BucketId, settings: &Arc<BucketSettings>) -> Option<Arc<Lifecycle>> {
        let text = settings.documents.get(DOCUMENT)?;
        let mut known = self.0.lock();
        if let Some((read, rules)) = known.get_mut(&bucket)
            && (Arc::ptr_eq(read, settings) || read.documents.get(DOCUMENT) == Some(text))
        {
            *read = Arc::clone(settings);
            return Some(Arc::clone(rules));
        }
        let Some(rules) = Lifecycle::from_text(text).map(Arc::new) else {
            tracing::error!(%bucket, "the bucket's lifecycle rules cannot be read: nothing in it expires");
            return None;
        };
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(bucket, (Arc::clone(settings), Arc::clone(&rules)));
        Some(rules)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Rule;
    use super::*;

    #[test]
    fn rules_are_read_again_only_when_they_have_changed() {
        let with = |id: &str| {
            let rules = vec![Rule { id: id.into(), ..Rule::default() }];
            let text = Lifecycle { rules, transition_minimum: None }.to_text();
            let documents = BTreeMap::from([(DOCUMENT.to_owned(), text)]);
            Arc::new(BucketSettings { documents, ..BucketSettings::default() })
        };
        let (known, bucket) = (KnownRules::default(), BucketId(1));
        let first = known.of(bucket, &with("a")).expect("rules");
        let same = known.of(bucket, &with("a")).expect("rules");
        assert!(Arc::ptr_eq(&first, &same));
        assert_eq!(known.of(bucket, &with("b")).expect("rules").rules[0].id, "b");
        assert!(known.of(bucket, &Arc::default()).is_none());
    }
}

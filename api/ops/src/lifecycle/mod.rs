//! Bucket lifecycle rules and their evaluation. This module does no I/O.
//!
//! Rules are stored as JSON in the bucket's settings, after the HTTP layer has validated them.

mod cache;
mod due;
mod walk;

pub use cache::LifecycleRulesCache;
pub use due::{Expiry, LifecycleObject, round_down_to_midnight};
pub use walk::{ExpiredEntry, ExpiryScan};

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Name of the document in a bucket's settings that holds the lifecycle configuration.
pub const DOCUMENT_NAME: &str = "lifecycle";
/// The length of a day in lifecycle rules. Only tests use a different length.
pub const DEFAULT_DAY_LENGTH: Duration = Duration::from_hours(24);

/// A bucket's lifecycle configuration.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LifecycleConfig {
    /// The rules, in the order in which the configuration lists them.
    pub rules: Vec<Rule>,
    /// The minimum object size for storage class transitions, as set by the client. It has no
    /// effect, and is stored only so that it can be returned to the client.
    #[serde(default)]
    pub transition_minimum: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Rule {
    /// Unique within the bucket.
    pub id: String,
    pub is_enabled: bool,
    #[serde(default)]
    pub filter: Filter,
    /// Expiration of current versions.
    #[serde(default)]
    pub expiration: Option<Expiration>,
    /// Expiration of noncurrent versions.
    #[serde(default)]
    pub noncurrent: Option<NoncurrentExpiration>,
    /// An incomplete multipart upload is aborted this many days after it was initiated.
    #[serde(default)]
    pub abort_days: Option<u32>,
}

/// Selects the objects that a rule applies to. All conditions must hold.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Filter {
    /// The XML form in which the client wrote the filter. Kept so that the configuration is
    /// returned as it was written.
    #[serde(default)]
    pub form: FilterForm,
    #[serde(default)]
    pub prefix: Option<String>,
    /// Tags that an object must have, possibly among others.
    #[serde(default)]
    pub tags: Vec<(String, String)>,
    /// Exclusive lower bound on the size in bytes.
    #[serde(default)]
    pub larger_than: Option<u64>,
    /// Exclusive upper bound on the size in bytes.
    #[serde(default)]
    pub smaller_than: Option<u64>,
}

/// The XML form of a filter.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum FilterForm {
    /// At most one condition.
    #[default]
    Single,
    /// Several conditions inside an `<And>` element.
    And,
    /// The legacy form: `<Prefix>` directly inside `<Rule>`, with no `<Filter>` element.
    Rule,
}

/// When an object's current version expires.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Expiration {
    /// Days after the object was stored.
    #[serde(default)]
    pub days: Option<u32>,
    /// A fixed expiry date, in milliseconds since the Unix epoch. Always a midnight UTC.
    #[serde(default)]
    pub date_ms: Option<u64>,
    /// Whether to remove a delete marker that is the only version of its key. S3 calls this
    /// `ExpiredObjectDeleteMarker`.
    #[serde(default)]
    pub marker: Option<bool>,
}

/// When noncurrent versions expire.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NoncurrentExpiration {
    /// Days after the version became noncurrent.
    pub days: u32,
    /// How many of the newest noncurrent versions to retain regardless of age. S3 calls this
    /// `NewerNoncurrentVersions`.
    #[serde(default)]
    pub newer: Option<u32>,
}

impl LifecycleConfig {
    /// Serializes the rules for storage.
    pub fn to_json(&self) -> String {
        // Serialization fails only for maps with non-string keys.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Parses the output of `to_json`.
    pub fn from_json(json: &str) -> Option<Self> {
        serde_json::from_str(json).ok()
    }

    /// Whether any enabled rule filters on tags.
    pub fn uses_tags(&self) -> bool {
        self.rules
            .iter()
            .any(|rule| rule.is_enabled && !rule.filter.tags.is_empty())
    }

    /// Returns the key prefixes that a lifecycle scan must list. Considers only the enabled rules
    /// for which `should_include_rule` returns true. The prefixes are sorted and do not overlap.
    pub fn scan_prefixes(&self, should_include_rule: impl Fn(&Rule) -> bool) -> Vec<String> {
        let rules = self
            .rules
            .iter()
            .filter(|rule| rule.is_enabled && should_include_rule(rule));
        let mut prefixes: Vec<String> = rules
            .map(|rule| rule.filter.prefix.clone().unwrap_or_default())
            .collect();
        prefixes.sort_unstable();
        // Drop each prefix that starts with a shorter prefix in the list. Sorting has placed the
        // shorter one first.
        prefixes.dedup_by(|next, previous| next.starts_with(previous.as_str()));
        prefixes
    }
}

impl Rule {
    pub fn expires_objects_or_versions(&self) -> bool {
        self.expiration.is_some() || self.noncurrent.is_some()
    }

    pub fn aborts_uploads(&self) -> bool {
        self.abort_days.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_round_trip() {
        let rule = Rule {
            id: "ä \"1\"".into(),
            filter: Filter {
                form: FilterForm::And,
                prefix: Some("a/".into()),
                tags: vec![("k".into(), "v".into())],
                ..Filter::default()
            },
            noncurrent: Some(NoncurrentExpiration {
                days: 3,
                newer: Some(2),
            }),
            ..Rule::default()
        };
        let lifecycle = LifecycleConfig {
            rules: vec![rule],
            transition_minimum: None,
        };
        assert_eq!(
            LifecycleConfig::from_json(&lifecycle.to_json()),
            Some(lifecycle)
        );
        let minimal_json = r#"{"rules":[{"id":"a","is_enabled":true}]}"#;
        assert!(
            LifecycleConfig::from_json(minimal_json).is_some(),
            "missing fields must default to empty"
        );
        assert_eq!(
            LifecycleConfig::from_json("<LifecycleConfiguration/>"),
            None
        );
    }

    #[test]
    fn scan_prefixes_do_not_overlap() {
        let make_rule = |prefix: &str, is_enabled| Rule {
            is_enabled,
            filter: Filter {
                prefix: Some(prefix.into()),
                ..Filter::default()
            },
            abort_days: Some(1),
            ..Rule::default()
        };
        let scan_prefixes_for = |prefixes_and_enabled_flags: &[(&str, bool)]| {
            let rules = prefixes_and_enabled_flags
                .iter()
                .map(|(prefix, is_enabled)| make_rule(prefix, *is_enabled))
                .collect();
            LifecycleConfig {
                rules,
                transition_minimum: None,
            }
            .scan_prefixes(Rule::aborts_uploads)
        };
        assert_eq!(
            scan_prefixes_for(&[("b/", true), ("a/b/", true), ("a/", true), ("a/c", true)]),
            ["a/", "b/"]
        );
        assert_eq!(scan_prefixes_for(&[("b/", true), ("", true)]), [""]);
        assert_eq!(scan_prefixes_for(&[("b/", true), ("", false)]), ["b/"]);
        assert!(
            LifecycleConfig {
                rules: vec![make_rule("", true)],
                transition_minimum: None
            }
            .scan_prefixes(Rule::expires_objects_or_versions)
            .is_empty()
        );
    }
}

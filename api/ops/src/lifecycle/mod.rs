//! Lifecycle rules of a bucket: what they are, and what they say of its objects. Nothing here waits or asks.
//!
//! They are kept as JSON among the bucket's settings. Whoever stores some has checked them (`http/service/lifecycle`).

mod cache;
mod due;
mod walk;

pub use cache::RulesCache;
pub use due::{Expiry, Subject, midnight_before};
pub use walk::{Expired, ExpiryScan};

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The name of the document among a bucket's settings.
pub const DOCUMENT: &str = "lifecycle";
/// The day of the rules.
pub const DAY: Duration = Duration::from_hours(24);

/// All rules of a bucket.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Lifecycle {
    /// In the order in which they were given.
    pub rules: Vec<Rule>,
    /// What the client said of transitions of small objects; told back.
    #[serde(default)]
    pub transition_minimum: Option<String>,
}

/// What becomes of some objects.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Rule {
    /// Of no other rule of the bucket.
    pub id: String,
    /// Else it says nothing.
    pub is_enabled: bool,
    /// Of which objects.
    #[serde(default)]
    pub filter: Filter,
    /// Of the current object.
    #[serde(default)]
    pub expiration: Option<Expiration>,
    /// Of versions that were replaced.
    #[serde(default)]
    pub noncurrent: Option<Noncurrent>,
    /// An upload that is not complete so many days after it was begun is aborted.
    #[serde(default)]
    pub abort_days: Option<u32>,
}

/// Which objects a rule is for: those that have all of this.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Filter {
    /// How it was written, since it is told back so.
    #[serde(default)]
    pub form: FilterForm,
    /// Their keys begin with this.
    #[serde(default)]
    pub prefix: Option<String>,
    /// They have these tags, and maybe others.
    #[serde(default)]
    pub tags: Vec<(String, String)>,
    /// They have more bytes.
    #[serde(default)]
    pub larger_than: Option<u64>,
    /// They have fewer bytes.
    #[serde(default)]
    pub smaller_than: Option<u64>,
}

/// How a filter was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum FilterForm {
    /// With one condition, or none.
    #[default]
    Single,
    /// With several in an `And`.
    And,
    /// As a prefix of the rule itself, without a filter: the form of older clients.
    Rule,
}

/// When the current object expires.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Expiration {
    /// So many days after it was stored.
    #[serde(default)]
    pub days: Option<u32>,
    /// From this midnight on, milliseconds since 1970.
    #[serde(default)]
    pub date_ms: Option<u64>,
    /// A delete marker goes when it is the only version of its key.
    #[serde(default)]
    pub marker: Option<bool>,
}

/// When versions that were replaced expire.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Noncurrent {
    /// So many days after that,
    pub days: u32,
    /// and not before so many newer ones of them are there.
    #[serde(default)]
    pub newer: Option<u32>,
}

impl Lifecycle {
    /// As it is kept.
    pub fn to_text(&self) -> String {
        // Only maps with keys that are no text do not become JSON.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Reads what is kept.
    pub fn from_text(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    /// Whether it makes a difference to some rule which tags an object has.
    pub fn uses_tags(&self) -> bool {
        self.rules.iter().any(|rule| rule.is_enabled && !rule.filter.tags.is_empty())
    }

    /// Prefixes that have all keys which an enabled rule of this kind is for; none lies within another, and they are in order.
    pub fn prefixes(&self, predicate: impl Fn(&Rule) -> bool) -> Vec<String> {
        let rules = self.rules.iter().filter(|rule| rule.is_enabled && predicate(rule));
        let mut all: Vec<String> = rules.map(|rule| rule.filter.prefix.clone().unwrap_or_default()).collect();
        all.sort_unstable();
        // What begins with another one stands right behind it, or behind more of the kind.
        all.dedup_by(|next, kept| next.starts_with(kept.as_str()));
        all
    }
}

impl Rule {
    /// Whether it says something of objects or versions.
    pub fn affects_versions(&self) -> bool {
        self.expiration.is_some() || self.noncurrent.is_some()
    }

    /// Whether it says something of uploads.
    pub fn affects_uploads(&self) -> bool {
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
            noncurrent: Some(Noncurrent { days: 3, newer: Some(2) }),
            ..Rule::default()
        };
        let lifecycle = Lifecycle { rules: vec![rule], transition_minimum: None };
        assert_eq!(Lifecycle::from_text(&lifecycle.to_text()), Some(lifecycle));
        let least = r#"{"rules":[{"id":"a","is_enabled":true}]}"#;
        assert!(Lifecycle::from_text(least).is_some(), "missing fields must default to empty");
        assert_eq!(Lifecycle::from_text("<LifecycleConfiguration/>"), None);
    }

    #[test]
    fn scan_prefixes_do_not_overlap() {
        let rule = |prefix: &str, is_enabled| Rule {
            is_enabled,
            filter: Filter { prefix: Some(prefix.into()), ..Filter::default() },
            abort_days: Some(1),
            ..Rule::default()
        };
        let prefixes = |all: &[(&str, bool)]| {
            let rules = all.iter().map(|(prefix, is_enabled)| rule(prefix, *is_enabled)).collect();
            Lifecycle { rules, transition_minimum: None }.prefixes(Rule::affects_uploads)
        };
        assert_eq!(prefixes(&[("b/", true), ("a/b/", true), ("a/", true), ("a/c", true)]), ["a/", "b/"]);
        assert_eq!(prefixes(&[("b/", true), ("", true)]), [""]);
        assert_eq!(prefixes(&[("b/", true), ("", false)]), ["b/"]);
        assert!(
            Lifecycle { rules: vec![rule("", true)], transition_minimum: None }
                .prefixes(Rule::affects_versions)
                .is_empty()
        );
    }
}

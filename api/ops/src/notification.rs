//! S3 bucket notification configuration: which object changes produce events, and where the events
//! are sent. An event target is a destination, such as a webhook or a NATS server.
//!
//! Invariant: no two rules of a bucket match the same change.

use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_metadata_client::api::index::EventKind;
use tenfour_outbound::percent::percent_decode;
use tenfour_types::ObjectKey;
use thiserror::Error;

/// Name of the document in a bucket's settings that holds the notification configuration.
pub const DOCUMENT_NAME: &str = "notification";
/// Maximum number of rules per bucket.
const RULES_MAX: usize = 100;
/// Maximum length of a rule's key prefix or suffix.
const FILTER_BYTES_MAX: usize = 1024;
const RULE_ID_CHARS_MAX: usize = 255;

/// All event names that S3 defines. Rules may use any of them, including those that Tenfour never
/// emits.
const KNOWN_EVENTS: &[&str] = &[
    "s3:ObjectCreated:*",
    "s3:ObjectCreated:Put",
    "s3:ObjectCreated:Post",
    "s3:ObjectCreated:Copy",
    "s3:ObjectCreated:CompleteMultipartUpload",
    "s3:ObjectRemoved:*",
    "s3:ObjectRemoved:Delete",
    "s3:ObjectRemoved:DeleteMarkerCreated",
    "s3:LifecycleExpiration:*",
    "s3:LifecycleExpiration:Delete",
    "s3:LifecycleExpiration:DeleteMarkerCreated",
    "s3:ObjectTagging:*",
    "s3:ObjectTagging:Put",
    "s3:ObjectTagging:Delete",
    "s3:ObjectAcl:Put",
    "s3:ObjectRestore:*",
    "s3:ObjectRestore:Post",
    "s3:ObjectRestore:Completed",
    "s3:ObjectRestore:Delete",
    "s3:ReducedRedundancyLostObject",
    "s3:Replication:*",
    "s3:Replication:OperationFailedReplication",
    "s3:Replication:OperationMissedThreshold",
    "s3:Replication:OperationReplicatedAfterThreshold",
    "s3:Replication:OperationNotTracked",
    "s3:LifecycleTransition",
    "s3:IntelligentTiering",
];

/// Returns the S3 name of an event kind.
pub const fn event_name(kind: EventKind) -> &'static str {
    match kind {
        EventKind::Put => "s3:ObjectCreated:Put",
        EventKind::Post => "s3:ObjectCreated:Post",
        EventKind::Copy => "s3:ObjectCreated:Copy",
        EventKind::Complete => "s3:ObjectCreated:CompleteMultipartUpload",
        EventKind::Deleted => "s3:ObjectRemoved:Delete",
        EventKind::MarkerCreated => "s3:ObjectRemoved:DeleteMarkerCreated",
        EventKind::Expired => "s3:LifecycleExpiration:Delete",
        EventKind::ExpiredMarkerCreated => "s3:LifecycleExpiration:DeleteMarkerCreated",
        EventKind::TagsPut => "s3:ObjectTagging:Put",
        EventKind::TagsDeleted => "s3:ObjectTagging:Delete",
        EventKind::AclPut => "s3:ObjectAcl:Put",
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NotificationRules(pub Vec<NotificationRule>);

/// Sends the listed events to an event target, for object keys that match the prefix and suffix.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NotificationRule {
    /// Unique within the bucket.
    pub id: String,
    /// The event target's ARN, `arn:tenfour:sqs::NAME:KIND`. The SQS format allows any name.
    pub arn: String,
    /// Event names. A trailing `*` matches a whole category.
    pub events: Vec<String>,
    /// URL-encoded key prefix.
    pub prefix: Option<String>,
    /// URL-encoded key suffix.
    pub suffix: Option<String>,
}

/// Why a notification configuration is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum RuleError {
    /// A rule has no events, or an unknown one.
    #[error("The event is not supported for notifications")]
    UnsupportedEvent,
    /// Two rules can match the same change.
    #[error(
        "Configuration is ambiguously defined. Cannot have overlapping suffixes in two rules if \
         the prefixes are overlapping for the same event type."
    )]
    OverlappingRules,
    #[error("Same ID used for multiple configurations. IDs must be unique")]
    DuplicateId,
    #[error("The ID of a configuration must be at most 255 characters")]
    IdTooLong,
    #[error("Size of filter rule value cannot exceed 1024 bytes in UTF-8 representation")]
    FilterTooLong,
    #[error("A bucket can have at most 100 notification configurations")]
    TooManyRules,
}

/// Returns the event target's name and kind, ignoring the ARN's region.
pub fn parse_event_target_arn(arn: &str) -> Option<(&str, &str)> {
    let (_region, name_and_kind) = arn.strip_prefix("arn:tenfour:sqs:")?.split_once(':')?;
    name_and_kind.split_once(':')
}

impl NotificationRules {
    /// Returns a bucket's rules, which are parsed once and cached in `settings`.
    pub fn from_settings(settings: &BucketSettings) -> Option<Arc<Self>> {
        let rules_json = settings.documents.get(DOCUMENT_NAME)?;
        Some(
            settings
                .parsed_cache
                .get_or_init(|| Self::from_json(rules_json)),
        )
    }

    /// Parses rules as they are stored in a bucket's settings.
    pub fn from_json(json: &str) -> Self {
        // Parsing cannot fail, because only `to_json` writes this document.
        serde_json::from_str(json).unwrap_or_default()
    }

    /// The inverse of [`NotificationRules::from_json`].
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Returns the rule that matches a change to the object `key`.
    ///
    /// S3 expects a rule's prefix and suffix to be URL-encoded, so they are decoded before the
    /// comparison. If no rule matches, the comparison is repeated without decoding. A prefix that
    /// the user did not encode, such as `c++/`, therefore still matches.
    pub fn find_matching_rule(
        &self,
        kind: EventKind,
        key: &ObjectKey,
    ) -> Option<&NotificationRule> {
        let key_matches = |prefix: &str, suffix: &str| {
            key.as_str().starts_with(prefix) && key.as_str().ends_with(suffix)
        };
        let mut rules_for_event = self.0.iter().filter(|rule| {
            rule.events
                .iter()
                .any(|event| events_overlap(event, event_name(kind)))
        });
        let decoded_match = rules_for_event.clone().find(|rule| {
            key_matches(
                &url_decode_filter(rule.prefix()),
                &url_decode_filter(rule.suffix()),
            )
        });
        decoded_match
            .or_else(|| rules_for_event.find(|rule| key_matches(rule.prefix(), rule.suffix())))
    }

    /// Validates the rules as S3 does, but does not check that their event targets exist.
    pub fn check(&self) -> Result<(), RuleError> {
        if self.0.len() > RULES_MAX {
            return Err(RuleError::TooManyRules);
        }
        for (index, rule) in self.0.iter().enumerate() {
            rule.validate_rule()?;
            for later_rule in self.0.iter().skip(index + 1) {
                if rule.id == later_rule.id {
                    return Err(RuleError::DuplicateId);
                }
                if rule.overlaps(later_rule) {
                    return Err(RuleError::OverlappingRules);
                }
            }
        }
        Ok(())
    }
}

impl NotificationRule {
    fn prefix(&self) -> &str {
        self.prefix.as_deref().unwrap_or_default()
    }

    fn suffix(&self) -> &str {
        self.suffix.as_deref().unwrap_or_default()
    }

    fn validate_rule(&self) -> Result<(), RuleError> {
        if self.events.is_empty()
            || !self
                .events
                .iter()
                .all(|event| KNOWN_EVENTS.contains(&event.as_str()))
        {
            return Err(RuleError::UnsupportedEvent);
        }
        if self.id.chars().count() > RULE_ID_CHARS_MAX {
            return Err(RuleError::IdTooLong);
        }
        if self.prefix().len().max(self.suffix().len()) > FILTER_BYTES_MAX {
            return Err(RuleError::FilterTooLong);
        }
        Ok(())
    }

    fn overlaps(&self, other: &Self) -> bool {
        let prefixes_overlap = |a: &str, b: &str| a.starts_with(b) || b.starts_with(a);
        let suffixes_overlap = |a: &str, b: &str| a.ends_with(b) || b.ends_with(a);
        self.events.iter().any(|event| {
            other
                .events
                .iter()
                .any(|other_event| events_overlap(event, other_event))
        }) && prefixes_overlap(
            &url_decode_filter(self.prefix()),
            &url_decode_filter(other.prefix()),
        ) && suffixes_overlap(
            &url_decode_filter(self.suffix()),
            &url_decode_filter(other.suffix()),
        )
    }
}

/// URL-decodes a rule's prefix or suffix. As in the object keys in S3 event messages, `+` stands
/// for a space. An invalid encoding such as `100%` is taken literally.
fn url_decode_filter(filter: &str) -> Cow<'_, str> {
    let decoded_filter = filter
        .contains(['%', '+'])
        .then(|| percent_decode(filter, true));
    decoded_filter
        .flatten()
        .map_or(Cow::Borrowed(filter), Cow::Owned)
}

/// Whether two event names match a common event. Either name may end in the wildcard `*`.
fn events_overlap(first: &str, second: &str) -> bool {
    let wildcard_covers = |pattern: &str, name: &str| {
        pattern
            .strip_suffix('*')
            .is_some_and(|category| name.starts_with(category))
    };
    first == second || wildcard_covers(first, second) || wildcard_covers(second, first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_rule(id: &str, events: &[&str], prefix: &str, suffix: &str) -> NotificationRule {
        let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        NotificationRule {
            id: id.into(),
            arn: "arn:tenfour:sqs::audit:webhook".to_owned(),
            events: events.iter().copied().map(str::to_owned).collect(),
            prefix: non_empty(prefix),
            suffix: non_empty(suffix),
        }
    }

    #[test]
    fn rules_match_by_kind_prefix_and_suffix() {
        let rules = NotificationRules(vec![
            make_rule("made", &["s3:ObjectCreated:*"], "in/", ".jpg"),
            make_rule("gone", &["s3:ObjectRemoved:Delete"], "", ""),
        ]);
        assert_eq!(rules.check(), Ok(()));
        let rules = NotificationRules::from_json(&rules.to_json());
        let matching_rule_id = |kind, key| {
            let key = ObjectKey::new(key).unwrap();
            rules
                .find_matching_rule(kind, &key)
                .map(|rule| rule.id.clone())
        };
        assert_eq!(
            matching_rule_id(EventKind::Copy, "in/a.jpg").as_deref(),
            Some("made")
        );
        assert_eq!(matching_rule_id(EventKind::Copy, "in/a.png"), None);
        assert_eq!(matching_rule_id(EventKind::Put, "a.jpg"), None);
        assert_eq!(
            matching_rule_id(EventKind::Deleted, "a").as_deref(),
            Some("gone")
        );
        assert_eq!(matching_rule_id(EventKind::MarkerCreated, "a"), None);
        assert_eq!(matching_rule_id(EventKind::Expired, "a"), None);
    }

    #[test]
    fn invalid_rules_are_rejected_like_s3() {
        let validate_pair = |first: NotificationRule, second: NotificationRule| {
            NotificationRules(vec![first, second]).check()
        };
        let created_events = ["s3:ObjectCreated:*"];
        let put_events = ["s3:ObjectCreated:Put"];
        assert_eq!(
            validate_pair(
                make_rule("1", &created_events, "a/", ""),
                make_rule("2", &put_events, "a/b", "")
            ),
            Err(RuleError::OverlappingRules)
        );
        assert_eq!(
            validate_pair(
                make_rule("1", &created_events, "", ".jpg"),
                make_rule("2", &put_events, "a", "pg")
            ),
            Err(RuleError::OverlappingRules)
        );
        assert_eq!(
            validate_pair(
                make_rule("1", &created_events, "a/", ""),
                make_rule("2", &put_events, "b/", "")
            ),
            Ok(())
        );
        assert_eq!(
            validate_pair(
                make_rule("1", &created_events, "", ".jpg"),
                make_rule("2", &put_events, "", ".png")
            ),
            Ok(())
        );
        assert_eq!(
            validate_pair(
                make_rule("1", &put_events, "", ""),
                make_rule("2", &["s3:ObjectCreated:Copy"], "", "")
            ),
            Ok(())
        );
        assert_eq!(
            validate_pair(
                make_rule("1", &created_events, "a/", ""),
                make_rule("1", &put_events, "b/", "")
            ),
            Err(RuleError::DuplicateId)
        );
        assert_eq!(
            NotificationRules(vec![make_rule("1", &["s3:ObjectMade:*"], "", "")]).check(),
            Err(RuleError::UnsupportedEvent)
        );
        assert_eq!(
            NotificationRules(vec![make_rule("1", &[], "", "")]).check(),
            Err(RuleError::UnsupportedEvent)
        );
        let long_text = "a".repeat(1025);
        assert_eq!(
            NotificationRules(vec![make_rule("1", &created_events, &long_text, "")]).check(),
            Err(RuleError::FilterTooLong)
        );
        assert_eq!(
            NotificationRules(vec![make_rule(&long_text, &created_events, "", "")]).check(),
            Err(RuleError::IdTooLong)
        );
    }

    #[test]
    fn targets_use_queue_arns() {
        assert_eq!(
            parse_event_target_arn("arn:tenfour:sqs::audit:nats"),
            Some(("audit", "nats"))
        );
        assert_eq!(
            parse_event_target_arn("arn:tenfour:sqs:us-east-1:audit:webhook"),
            Some(("audit", "webhook"))
        );
        for invalid_arn in [
            "arn:aws:sqs:us-east-1:123:queue",
            "arn:tenfour:sqs::audit",
            "audit",
            "",
        ] {
            assert_eq!(parse_event_target_arn(invalid_arn), None, "{invalid_arn}");
        }
    }
}

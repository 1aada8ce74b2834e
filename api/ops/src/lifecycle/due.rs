//! Computes when lifecycle rules expire an object. As in S3, expiry times are rounded up to the
//! next midnight UTC. The length of a day is a parameter, so that tests can shorten it.

use super::{Filter, LifecycleConfig, Rule};
use std::time::Duration;
use tenfour_types::Attributes;

/// An expiry time and the rule that sets it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Expiry<'a> {
    /// Milliseconds since the Unix epoch.
    pub expires_at_ms: u64,
    pub rule_id: &'a str,
}

/// The properties of an object or version that lifecycle rules are evaluated against.
#[derive(Clone, Copy, Debug)]
pub struct LifecycleObject<'a> {
    pub key: &'a str,
    /// Size in bytes; 0 for a delete marker.
    pub size: u64,
    pub tags: &'a [(String, String)],
    /// Modification time in milliseconds since the Unix epoch.
    pub modified_ms: u64,
}

impl<'a> LifecycleObject<'a> {
    pub fn new(key: &'a str, size: u64, attributes: &'a Attributes, modified_ms: u64) -> Self {
        Self {
            key,
            size,
            tags: &attributes.tags,
            modified_ms,
        }
    }
}

impl Filter {
    fn matches(&self, object: &LifecycleObject<'_>) -> bool {
        object
            .key
            .starts_with(self.prefix.as_deref().unwrap_or_default())
            && self.tags.iter().all(|tag| object.tags.contains(tag))
            && self.larger_than.is_none_or(|bytes| object.size > bytes)
            && self.smaller_than.is_none_or(|bytes| object.size < bytes)
    }
}

/// Adds `days` days to `time_ms`, and rounds the result up to midnight.
fn add_days_rounding_up(time_ms: u64, days: u32, day_length: Duration) -> u64 {
    let day_length_ms = day_length_in_ms(day_length);
    time_ms
        .saturating_add(day_length_ms.saturating_mul(days.into()))
        .div_ceil(day_length_ms)
        .saturating_mul(day_length_ms)
}

/// Rounds `time_ms` down to a multiple of `day_length`.
pub fn round_down_to_midnight(time_ms: u64, day_length: Duration) -> u64 {
    time_ms - time_ms % day_length_in_ms(day_length)
}

fn day_length_in_ms(day_length: Duration) -> u64 {
    u64::try_from(day_length.as_millis())
        .unwrap_or(u64::MAX)
        .max(1)
}

/// Returns the earliest expiry. In a tie, the rule that comes first wins.
fn earliest_expiry<'a>(candidates: impl Iterator<Item = (u64, &'a Rule)>) -> Option<Expiry<'a>> {
    candidates
        .min_by_key(|(expires_at_ms, _)| *expires_at_ms)
        .map(|(expires_at_ms, rule)| Expiry {
            expires_at_ms,
            rule_id: &rule.id,
        })
}

impl LifecycleConfig {
    fn matching_rules<'a>(
        &'a self,
        object: &LifecycleObject<'_>,
    ) -> impl Iterator<Item = &'a Rule> {
        self.rules
            .iter()
            .filter(move |rule| rule.is_enabled && rule.filter.matches(object))
    }

    pub fn current_version_expiry(
        &self,
        object: &LifecycleObject<'_>,
        day_length: Duration,
    ) -> Option<Expiry<'_>> {
        earliest_expiry(self.matching_rules(object).filter_map(|rule| {
            let expiration = rule.expiration.as_ref()?;
            let expiry_by_age_ms = expiration
                .days
                .map(|days| add_days_rounding_up(object.modified_ms, days, day_length));
            Some((expiry_by_age_ms.or(expiration.date_ms)?, rule))
        }))
    }

    /// Returns the expiry of a delete marker that is its key's only version. If a rule sets
    /// `ExpiredObjectDeleteMarker`, the marker expires immediately. Otherwise it expires like any
    /// current version.
    pub fn lone_delete_marker_expiry(
        &self,
        object: &LifecycleObject<'_>,
        day_length: Duration,
    ) -> Option<Expiry<'_>> {
        let mut delete_marker_rules = self.matching_rules(object).filter(|rule| {
            rule.expiration
                .as_ref()
                .is_some_and(|expiration| expiration.marker == Some(true))
        });
        let immediate_expiry = delete_marker_rules.next().map(|rule| Expiry {
            expires_at_ms: object.modified_ms,
            rule_id: &rule.id,
        });
        immediate_expiry.or_else(|| self.current_version_expiry(object, day_length))
    }

    /// Returns the expiry of a version that became noncurrent at `replaced_ms`.
    /// `newer_version_count` is the number of noncurrent versions that are newer than this one.
    pub fn noncurrent_version_expiry(
        &self,
        object: &LifecycleObject<'_>,
        replaced_ms: u64,
        newer_version_count: u32,
        day_length: Duration,
    ) -> Option<Expiry<'_>> {
        earliest_expiry(self.matching_rules(object).filter_map(|rule| {
            let noncurrent_expiration = rule
                .noncurrent
                .as_ref()
                .filter(|noncurrent| newer_version_count >= noncurrent.newer.unwrap_or(0))?;
            Some((
                add_days_rounding_up(replaced_ms, noncurrent_expiration.days, day_length),
                rule,
            ))
        }))
    }

    /// Returns the time at which an incomplete multipart upload is due to be aborted.
    pub fn upload_expiry(
        &self,
        key: &str,
        created_ms: u64,
        day_length: Duration,
    ) -> Option<Expiry<'_>> {
        let object = LifecycleObject {
            key,
            size: 0,
            tags: &[],
            modified_ms: created_ms,
        };
        earliest_expiry(self.matching_rules(&object).filter_map(|rule| {
            Some((
                add_days_rounding_up(created_ms, rule.abort_days?, day_length),
                rule,
            ))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::super::{DEFAULT_DAY_LENGTH, Expiration, NoncurrentExpiration};
    use super::*;

    const DAY_MS: u64 = 86_400_000;
    const NOON_MS: u64 = 10 * DAY_MS + DAY_MS / 2;

    fn prefix_rule(id: &str, prefix: &str) -> Rule {
        let filter = Filter {
            prefix: Some(prefix.into()),
            ..Filter::default()
        };
        Rule {
            id: id.into(),
            is_enabled: true,
            filter,
            ..Rule::default()
        }
    }

    fn expiration_rule(id: &str, prefix: &str, days: u32) -> Rule {
        let expiration = Some(Expiration {
            days: Some(days),
            ..Expiration::default()
        });
        Rule {
            expiration,
            ..prefix_rule(id, prefix)
        }
    }

    fn lifecycle_with(rules: &[Rule]) -> LifecycleConfig {
        LifecycleConfig {
            rules: rules.to_vec(),
            transition_minimum: None,
        }
    }

    fn test_object<'a>(
        key: &'a str,
        size: u64,
        tags: &'a [(String, String)],
    ) -> LifecycleObject<'a> {
        LifecycleObject {
            key,
            size,
            tags,
            modified_ms: NOON_MS,
        }
    }

    #[test]
    fn expiry_rounds_up_to_midnight() {
        for (modified_ms, days, expected_day) in [
            (NOON_MS, 1, 12),
            (NOON_MS, 3, 14),
            (10 * DAY_MS, 1, 11),
            (10 * DAY_MS + 1, 1, 12),
            (11 * DAY_MS - 1, 1, 12),
        ] {
            assert_eq!(
                add_days_rounding_up(modified_ms, days, DEFAULT_DAY_LENGTH),
                expected_day * DAY_MS,
                "{modified_ms} {days}"
            );
        }
        assert_eq!(
            add_days_rounding_up(25_000, 1, Duration::from_secs(10)),
            40_000,
            "rounding must use the configured day length"
        );
        assert_eq!(
            add_days_rounding_up(u64::MAX, u32::MAX, DEFAULT_DAY_LENGTH) / DAY_MS,
            u64::MAX / DAY_MS,
            "an overflow must saturate, so that the object never expires"
        );
        assert_eq!(
            (
                round_down_to_midnight(NOON_MS, DEFAULT_DAY_LENGTH),
                round_down_to_midnight(DAY_MS, DEFAULT_DAY_LENGTH)
            ),
            (10 * DAY_MS, DAY_MS)
        );
    }

    #[test]
    fn filter_requires_all_conditions() {
        let make_tags = |tag_names: &[&str]| {
            tag_names
                .iter()
                .map(|name| ((*name).to_owned(), "1".to_owned()))
                .collect::<Vec<_>>()
        };
        let make_filter = |prefix: &str, tag_names: &[&str], larger_than, smaller_than| Filter {
            prefix: Some(prefix.into()),
            tags: make_tags(tag_names),
            larger_than,
            smaller_than,
            ..Filter::default()
        };
        let no_tags = make_tags(&[]);
        let two_tags = make_tags(&["a", "b"]);
        for (filter, object, expected) in [
            (
                make_filter("", &[], None, None),
                test_object("k", 0, &no_tags),
                true,
            ),
            (
                make_filter("logs/", &[], None, None),
                test_object("logs/1", 0, &no_tags),
                true,
            ),
            (
                make_filter("logs/", &[], None, None),
                test_object("log", 0, &no_tags),
                false,
            ),
            (
                make_filter("", &["a"], None, None),
                test_object("k", 0, &two_tags),
                true,
            ),
            (
                make_filter("", &["a", "b"], None, None),
                test_object("k", 0, &two_tags),
                true,
            ),
            (
                make_filter("", &["a", "c"], None, None),
                test_object("k", 0, &two_tags),
                false,
            ),
            (
                make_filter("", &["a"], None, None),
                test_object("k", 0, &no_tags),
                false,
            ),
            (
                make_filter("", &[], Some(5), None),
                test_object("k", 5, &no_tags),
                false,
            ),
            (
                make_filter("", &[], Some(5), None),
                test_object("k", 6, &no_tags),
                true,
            ),
            (
                make_filter("", &[], None, Some(5)),
                test_object("k", 5, &no_tags),
                false,
            ),
            (
                make_filter("", &[], None, Some(5)),
                test_object("k", 4, &no_tags),
                true,
            ),
            (
                make_filter("x", &["a"], Some(1), Some(9)),
                test_object("xy", 5, &two_tags),
                true,
            ),
            (
                make_filter("x", &["a"], Some(1), Some(9)),
                test_object("y", 5, &two_tags),
                false,
            ),
        ] {
            assert_eq!(filter.matches(&object), expected, "{filter:?} {object:?}");
        }
    }

    #[test]
    fn earliest_expiry_wins() {
        let date_rule = |id: &str, expiry_day: u64| {
            let expiration = Some(Expiration {
                date_ms: Some(expiry_day * DAY_MS),
                ..Expiration::default()
            });
            Rule {
                expiration,
                ..prefix_rule(id, "")
            }
        };
        let disabled_rule = Rule {
            is_enabled: false,
            ..expiration_rule("off", "", 1)
        };
        for (rules, expected) in [
            (vec![], None),
            (vec![disabled_rule.clone()], None),
            (vec![expiration_rule("a", "x", 1)], None),
            (
                vec![expiration_rule("a", "", 3), expiration_rule("b", "", 2)],
                Some((13, "b")),
            ),
            (
                vec![expiration_rule("a", "", 2), expiration_rule("b", "k", 2)],
                Some((13, "a")),
            ),
            (
                vec![
                    expiration_rule("a", "", 2),
                    date_rule("b", 5),
                    disabled_rule,
                ],
                Some((5, "b")),
            ),
        ] {
            let lifecycle = lifecycle_with(&rules);
            let expiry =
                lifecycle.current_version_expiry(&test_object("k", 1, &[]), DEFAULT_DAY_LENGTH);
            assert_eq!(
                expiry.map(|expiry| (expiry.expires_at_ms / DAY_MS, expiry.rule_id)),
                expected,
                "{rules:?}"
            );
        }
    }

    #[test]
    fn lone_delete_marker_expires_immediately_or_like_an_object() {
        let expiration = Some(Expiration {
            marker: Some(true),
            ..Expiration::default()
        });
        let delete_marker_lifecycle = lifecycle_with(&[
            expiration_rule("a", "", 2),
            Rule {
                expiration,
                ..prefix_rule("b", "")
            },
        ]);
        let expiry_ms = |lifecycle: &LifecycleConfig| {
            lifecycle
                .lone_delete_marker_expiry(&test_object("k", 0, &[]), DEFAULT_DAY_LENGTH)
                .map(|expiry| expiry.expires_at_ms)
        };
        assert_eq!(expiry_ms(&delete_marker_lifecycle), Some(NOON_MS));
        assert_eq!(
            expiry_ms(&lifecycle_with(&[expiration_rule("a", "", 2)])),
            Some(13 * DAY_MS)
        );
        assert_eq!(expiry_ms(&lifecycle_with(&[])), None);
        let marker_rule_only = LifecycleConfig {
            rules: delete_marker_lifecycle.rules[1..].to_vec(),
            ..delete_marker_lifecycle
        };
        assert_eq!(
            marker_rule_only.current_version_expiry(&test_object("k", 0, &[]), DEFAULT_DAY_LENGTH),
            None,
            "a rule for delete markers must not expire objects"
        );
    }

    #[test]
    fn noncurrent_versions_expire_by_age_and_number_of_newer_versions() {
        let noncurrent_lifecycle = |days, versions_to_keep| {
            lifecycle_with(&[Rule {
                noncurrent: Some(NoncurrentExpiration {
                    days,
                    newer: versions_to_keep,
                }),
                ..prefix_rule("a", "")
            }])
        };
        for (lifecycle, newer_version_count, expected_day) in [
            (noncurrent_lifecycle(1, None), 0, Some(12)),
            (noncurrent_lifecycle(1, Some(2)), 1, None),
            (noncurrent_lifecycle(1, Some(2)), 2, Some(12)),
            (noncurrent_lifecycle(5, Some(2)), 9, Some(16)),
        ] {
            let object = LifecycleObject {
                modified_ms: 1,
                ..test_object("k", 0, &[])
            };
            let expiry = lifecycle.noncurrent_version_expiry(
                &object,
                NOON_MS,
                newer_version_count,
                DEFAULT_DAY_LENGTH,
            );
            assert_eq!(
                expiry.map(|expiry| expiry.expires_at_ms / DAY_MS),
                expected_day,
                "{lifecycle:?} {newer_version_count}"
            );
        }
    }

    #[test]
    fn only_uploads_matching_the_prefix_are_aborted() {
        let lifecycle = lifecycle_with(&[Rule {
            abort_days: Some(7),
            ..prefix_rule("a", "big/")
        }]);
        assert_eq!(
            lifecycle.upload_expiry("big/1", NOON_MS, DEFAULT_DAY_LENGTH),
            Some(Expiry {
                expires_at_ms: 18 * DAY_MS,
                rule_id: "a"
            })
        );
        assert_eq!(
            lifecycle.upload_expiry("small", NOON_MS, DEFAULT_DAY_LENGTH),
            None
        );
    }
}

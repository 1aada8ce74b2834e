//! Computes expiry times. As in S3, they are rounded up to the next midnight UTC.

use super::{Filter, Lifecycle, Rule};
use std::time::Duration;
use tenfour_types::Attributes;

/// An expiry time and the rule that sets it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Expiry<'a> {
    /// Milliseconds since the Unix epoch.
    pub at_ms: u64,
    pub rule: &'a str,
}

/// The properties of an object or version that rules match against.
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
    fn matches(&self, subject: &LifecycleObject<'_>) -> bool {
        subject
            .key
            .starts_with(self.prefix.as_deref().unwrap_or_default())
            && self.tags.iter().all(|tag| subject.tags.contains(tag))
            && self.larger_than.is_none_or(|bytes| subject.size > bytes)
            && self.smaller_than.is_none_or(|bytes| subject.size < bytes)
    }
}

/// Returns the first midnight that is at least `days` days after `time_ms`.
fn midnight_after(time_ms: u64, days: u32, day: Duration) -> u64 {
    let day = day_ms(day);
    time_ms
        .saturating_add(day.saturating_mul(days.into()))
        .div_ceil(day)
        .saturating_mul(day)
}

/// Rounds down to midnight.
pub fn midnight_before(time_ms: u64, day: Duration) -> u64 {
    time_ms - time_ms % day_ms(day)
}

fn day_ms(day: Duration) -> u64 {
    u64::try_from(day.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// Returns the earliest expiry. Ties go to the earlier rule.
fn earliest<'a>(candidates: impl Iterator<Item = (u64, &'a Rule)>) -> Option<Expiry<'a>> {
    candidates
        .min_by_key(|(at_ms, _)| *at_ms)
        .map(|(at_ms, rule)| Expiry {
            at_ms,
            rule: &rule.id,
        })
}

impl Lifecycle {
    fn rules_for<'a>(&'a self, subject: &LifecycleObject<'_>) -> impl Iterator<Item = &'a Rule> {
        self.rules
            .iter()
            .filter(move |rule| rule.is_enabled && rule.filter.matches(subject))
    }

    /// Returns the expiry of a current object.
    pub fn object_expiry(
        &self,
        subject: &LifecycleObject<'_>,
        day: Duration,
    ) -> Option<Expiry<'_>> {
        earliest(self.rules_for(subject).filter_map(|rule| {
            let expiration = rule.expiration.as_ref()?;
            let by_days = expiration
                .days
                .map(|days| midnight_after(subject.modified_ms, days, day));
            Some((by_days.or(expiration.date_ms)?, rule))
        }))
    }

    /// Returns the expiry of a delete marker that is its key's only version: immediate under
    /// `ExpiredObjectDeleteMarker`, and otherwise as for an object.
    pub fn marker_expiry(
        &self,
        subject: &LifecycleObject<'_>,
        day: Duration,
    ) -> Option<Expiry<'_>> {
        let mut marker_rules = self.rules_for(subject).filter(|rule| {
            rule.expiration
                .as_ref()
                .is_some_and(|expiration| expiration.marker == Some(true))
        });
        let immediate = marker_rules.next().map(|rule| Expiry {
            at_ms: subject.modified_ms,
            rule: &rule.id,
        });
        immediate.or_else(|| self.object_expiry(subject, day))
    }

    /// Returns the expiry of a version that became noncurrent at `replaced_ms`, given the number of
    /// newer noncurrent versions.
    pub fn noncurrent_expiry(
        &self,
        subject: &LifecycleObject<'_>,
        (replaced_ms, newer_count): (u64, u32),
        day: Duration,
    ) -> Option<Expiry<'_>> {
        earliest(self.rules_for(subject).filter_map(|rule| {
            let noncurrent = rule
                .noncurrent
                .as_ref()
                .filter(|rule| newer_count >= rule.newer.unwrap_or(0))?;
            Some((midnight_after(replaced_ms, noncurrent.days, day), rule))
        }))
    }

    /// Returns when an incomplete upload is aborted.
    pub fn upload_expiry(&self, key: &str, created_ms: u64, day: Duration) -> Option<Expiry<'_>> {
        let subject = LifecycleObject {
            key,
            size: 0,
            tags: &[],
            modified_ms: created_ms,
        };
        earliest(
            self.rules_for(&subject)
                .filter_map(|rule| Some((midnight_after(created_ms, rule.abort_days?, day), rule))),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::super::{DAY, Expiration, Noncurrent};
    use super::*;

    const DAY_MS: u64 = 86_400_000;
    const NOON: u64 = 10 * DAY_MS + DAY_MS / 2;

    fn rule(id: &str, prefix: &str) -> Rule {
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

    fn days(id: &str, prefix: &str, days: u32) -> Rule {
        let expiration = Some(Expiration {
            days: Some(days),
            ..Expiration::default()
        });
        Rule {
            expiration,
            ..rule(id, prefix)
        }
    }

    fn lifecycle_with(rules: &[Rule]) -> Lifecycle {
        Lifecycle {
            rules: rules.to_vec(),
            transition_minimum: None,
        }
    }

    fn subject<'a>(key: &'a str, size: u64, tags: &'a [(String, String)]) -> LifecycleObject<'a> {
        LifecycleObject {
            key,
            size,
            tags,
            modified_ms: NOON,
        }
    }

    #[test]
    fn expiry_rounds_up_to_midnight() {
        for (modified_ms, days, at_day) in [
            (NOON, 1, 12),
            (NOON, 3, 14),
            (10 * DAY_MS, 1, 11),
            (10 * DAY_MS + 1, 1, 12),
            (11 * DAY_MS - 1, 1, 12),
        ] {
            assert_eq!(
                midnight_after(modified_ms, days, DAY),
                at_day * DAY_MS,
                "{modified_ms} {days}"
            );
        }
        assert_eq!(
            midnight_after(25_000, 1, Duration::from_secs(10)),
            40_000,
            "with a shortened day"
        );
        assert_eq!(
            midnight_after(u64::MAX, u32::MAX, DAY) / DAY_MS,
            u64::MAX / DAY_MS,
            "an overflow saturates, so the object never expires"
        );
        assert_eq!(
            (midnight_before(NOON, DAY), midnight_before(DAY_MS, DAY)),
            (10 * DAY_MS, DAY_MS)
        );
    }

    #[test]
    fn filter_requires_all_conditions() {
        let tags = |names: &[&str]| {
            names
                .iter()
                .map(|name| ((*name).to_owned(), "1".to_owned()))
                .collect::<Vec<_>>()
        };
        let filter = |prefix: &str, tag_names: &[&str], larger_than, smaller_than| Filter {
            prefix: Some(prefix.into()),
            tags: tags(tag_names),
            larger_than,
            smaller_than,
            ..Filter::default()
        };
        let (no_tags, two_tags) = (tags(&[]), tags(&["a", "b"]));
        for (filter, subject, expected) in [
            (filter("", &[], None, None), subject("k", 0, &no_tags), true),
            (
                filter("logs/", &[], None, None),
                subject("logs/1", 0, &no_tags),
                true,
            ),
            (
                filter("logs/", &[], None, None),
                subject("log", 0, &no_tags),
                false,
            ),
            (
                filter("", &["a"], None, None),
                subject("k", 0, &two_tags),
                true,
            ),
            (
                filter("", &["a", "b"], None, None),
                subject("k", 0, &two_tags),
                true,
            ),
            (
                filter("", &["a", "c"], None, None),
                subject("k", 0, &two_tags),
                false,
            ),
            (
                filter("", &["a"], None, None),
                subject("k", 0, &no_tags),
                false,
            ),
            (
                filter("", &[], Some(5), None),
                subject("k", 5, &no_tags),
                false,
            ),
            (
                filter("", &[], Some(5), None),
                subject("k", 6, &no_tags),
                true,
            ),
            (
                filter("", &[], None, Some(5)),
                subject("k", 5, &no_tags),
                false,
            ),
            (
                filter("", &[], None, Some(5)),
                subject("k", 4, &no_tags),
                true,
            ),
            (
                filter("x", &["a"], Some(1), Some(9)),
                subject("xy", 5, &two_tags),
                true,
            ),
            (
                filter("x", &["a"], Some(1), Some(9)),
                subject("y", 5, &two_tags),
                false,
            ),
        ] {
            assert_eq!(filter.matches(&subject), expected, "{filter:?} {subject:?}");
        }
    }

    #[test]
    fn earliest_expiry_wins() {
        let date = |id: &str, day: u64| {
            let expiration = Some(Expiration {
                date_ms: Some(day * DAY_MS),
                ..Expiration::default()
            });
            Rule {
                expiration,
                ..rule(id, "")
            }
        };
        let disabled = Rule {
            is_enabled: false,
            ..days("off", "", 1)
        };
        for (rules, expected) in [
            (vec![], None),
            (vec![disabled.clone()], None),
            (vec![days("a", "x", 1)], None),
            (vec![days("a", "", 3), days("b", "", 2)], Some((13, "b"))),
            (vec![days("a", "", 2), days("b", "k", 2)], Some((13, "a"))),
            (
                vec![days("a", "", 2), date("b", 5), disabled],
                Some((5, "b")),
            ),
        ] {
            let lifecycle = lifecycle_with(&rules);
            let expiry = lifecycle.object_expiry(&subject("k", 1, &[]), DAY);
            assert_eq!(
                expiry.map(|expiry| (expiry.at_ms / DAY_MS, expiry.rule)),
                expected,
                "{rules:?}"
            );
        }
    }

    #[test]
    fn lone_marker_expires_immediately_or_like_an_object() {
        let expiration = Some(Expiration {
            marker: Some(true),
            ..Expiration::default()
        });
        let markers = lifecycle_with(&[
            days("a", "", 2),
            Rule {
                expiration,
                ..rule("b", "")
            },
        ]);
        let expiry_ms = |lifecycle: &Lifecycle| {
            lifecycle
                .marker_expiry(&subject("k", 0, &[]), DAY)
                .map(|due| due.at_ms)
        };
        assert_eq!(expiry_ms(&markers), Some(NOON));
        assert_eq!(
            expiry_ms(&lifecycle_with(&[days("a", "", 2)])),
            Some(13 * DAY_MS)
        );
        assert_eq!(expiry_ms(&lifecycle_with(&[])), None);
        let marker_rule_only = Lifecycle {
            rules: markers.rules[1..].to_vec(),
            ..markers
        };
        assert_eq!(
            marker_rule_only.object_expiry(&subject("k", 0, &[]), DAY),
            None,
            "a rule for delete markers must not expire objects"
        );
    }

    #[test]
    fn versions_expire_by_age_and_newer_count() {
        let noncurrent = |days, newer| {
            lifecycle_with(&[Rule {
                noncurrent: Some(Noncurrent { days, newer }),
                ..rule("a", "")
            }])
        };
        for (lifecycle, newer, day) in [
            (noncurrent(1, None), 0, Some(12)),
            (noncurrent(1, Some(2)), 1, None),
            (noncurrent(1, Some(2)), 2, Some(12)),
            (noncurrent(5, Some(2)), 9, Some(16)),
        ] {
            let subject = LifecycleObject {
                modified_ms: 1,
                ..subject("k", 0, &[])
            };
            let expiry = lifecycle.noncurrent_expiry(&subject, (NOON, newer), DAY);
            assert_eq!(
                expiry.map(|expiry| expiry.at_ms / DAY_MS),
                day,
                "{lifecycle:?} {newer}"
            );
        }
    }

    #[test]
    fn uploads_are_aborted_by_prefix() {
        let lifecycle = lifecycle_with(&[Rule {
            abort_days: Some(7),
            ..rule("a", "big/")
        }]);
        assert_eq!(
            lifecycle.upload_expiry("big/1", NOON, DAY),
            Some(Expiry {
                at_ms: 18 * DAY_MS,
                rule: "a"
            })
        );
        assert_eq!(lifecycle.upload_expiry("small", NOON, DAY), None);
    }
}

//! Finds the object versions that a bucket's lifecycle rules expire, in one pass over a version
//! listing.

use super::{LifecycleConfig, LifecycleObject};
use std::time::Duration;
use tenfour_metadata_client::api::index::VersionEntry;

/// An expired object, version or delete marker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExpiredEntry {
    CurrentVersion(VersionEntry),
    /// A noncurrent version, which may be a delete marker.
    NoncurrentVersion(VersionEntry),
    /// A delete marker that is the only version of its key.
    LoneDeleteMarker(VersionEntry),
}

/// State of a scan over a version listing. The listing is sorted by key, and each key's versions go
/// from newest to oldest.
#[derive(Default)]
pub struct ExpiryScan {
    current_key: String,
    /// Modification time of the previous version in the listing. That is when the next older
    /// version of the same key became noncurrent.
    successor_modified_ms: u64,
    /// Number of noncurrent versions of the key seen so far.
    noncurrent_count: u32,
    /// A delete marker that is the latest version of `current_key` and is due to expire. It expires
    /// only if the key turns out to have no other version.
    pending_delete_marker: Option<VersionEntry>,
}

impl ExpiryScan {
    /// Processes the next version in the listing, and returns up to two expired entries:
    ///
    /// 1. The previous key's delete marker, if it was that key's only version and has expired.
    /// 2. This version, if it has expired.
    pub fn process_entry(
        &mut self,
        entry: VersionEntry,
        lifecycle: &LifecycleConfig,
        now_ms: u64,
        day_length: Duration,
    ) -> [Option<ExpiredEntry>; 2] {
        let is_first_version_of_key = entry.is_latest || entry.key != self.current_key;
        let expired_delete_marker = if is_first_version_of_key {
            self.finish_key()
        } else {
            None
        };
        let modified_ms = entry.modified_ms;
        let is_delete_marker = entry.attributes.is_marker;
        let object = LifecycleObject::new(&entry.key, entry.size, &entry.attributes, modified_ms);
        let is_due = |expiry: Option<super::Expiry<'_>>| {
            expiry.is_some_and(|expiry| expiry.expires_at_ms <= now_ms)
        };
        let expired_entry = if is_first_version_of_key {
            let has_expired = is_due(if is_delete_marker {
                lifecycle.lone_delete_marker_expiry(&object, day_length)
            } else {
                lifecycle.current_version_expiry(&object, day_length)
            });
            self.noncurrent_count = 0;
            self.current_key.clone_from(&entry.key);
            if is_delete_marker {
                self.pending_delete_marker = has_expired.then_some(entry);
                None
            } else {
                has_expired.then_some(ExpiredEntry::CurrentVersion(entry))
            }
        } else {
            self.pending_delete_marker = None;
            // `replaced_ms` is when the version became noncurrent. It is not recorded for delete
            // markers, or for versions whose successor was deleted. In those cases, use the
            // modification time of the next newer version.
            let replaced_ms = Some(entry.attributes.replaced_ms).filter(|time_ms| *time_ms > 0);
            let replaced_ms = replaced_ms.unwrap_or(self.successor_modified_ms);
            // A successor that was copied from another store can have any date.
            let replaced_ms = replaced_ms.max(entry.modified_ms);
            let has_expired = is_due(lifecycle.noncurrent_version_expiry(
                &object,
                replaced_ms,
                self.noncurrent_count,
                day_length,
            ));
            self.noncurrent_count += 1;
            // Skip versions that Object Lock protects. A later scan will expire them.
            (has_expired && entry.attributes.is_deletable(now_ms, false))
                .then_some(ExpiredEntry::NoncurrentVersion(entry))
        };
        self.successor_modified_ms = modified_ms;
        [expired_delete_marker, expired_entry]
    }

    /// Finishes the current key. Returns the key's delete marker if it has expired and is the key's
    /// only version.
    ///
    /// `process_entry` calls this whenever the key changes. Call it once more at the end of the
    /// listing.
    pub fn finish_key(&mut self) -> Option<ExpiredEntry> {
        self.pending_delete_marker
            .take()
            .map(ExpiredEntry::LoneDeleteMarker)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Expiration, NoncurrentExpiration, Rule};
    use super::*;
    use tenfour_types::{Attributes, CommandId, ETag, LeaseId, VersionId};

    const DAY_LENGTH: Duration = Duration::from_millis(10);

    /// Parses a space-separated list of versions. `k1` is a version of key `k` stored at time 1,
    /// `k1-` is a delete marker, and `k1!` is a version under legal hold.
    fn parse_entries(versions_text: &str) -> Vec<VersionEntry> {
        let mut previous_key = String::new();
        let parse_entry = |entry_text: &str| {
            let is_marker = entry_text.ends_with('-');
            let legal_hold = entry_text.ends_with('!');
            let (key, time_text) = entry_text.trim_end_matches(['-', '!']).split_at(1);
            let modified_ms = time_text.parse().expect("a timestamp");
            VersionEntry {
                is_latest: std::mem::replace(&mut previous_key, key.to_owned()) != key,
                key: key.to_owned(),
                size: 1,
                etag: ETag {
                    md5: [0; 16],
                    parts: None,
                },
                modified_ms,
                checksums: Vec::new(),
                command_id: CommandId {
                    lease: LeaseId(1),
                    sequence: modified_ms,
                },
                attributes: Attributes {
                    id: VersionId::new(modified_ms, 1),
                    is_marker,
                    legal_hold,
                    ..Attributes::default()
                },
            }
        };
        versions_text.split_whitespace().map(parse_entry).collect()
    }

    fn find_expired(rule: &Rule, now_ms: u64, versions_text: &str) -> String {
        let lifecycle = LifecycleConfig {
            rules: vec![rule.clone()],
            transition_minimum: None,
        };
        let mut scan = ExpiryScan::default();
        let entries = parse_entries(versions_text).into_iter();
        let mut expired_entries: Vec<_> = entries
            .flat_map(|entry| scan.process_entry(entry, &lifecycle, now_ms, DAY_LENGTH))
            .collect();
        expired_entries.push(scan.finish_key());
        let format_label = |(kind, entry): (&str, VersionEntry)| {
            format!("{kind}:{}{}", entry.key, entry.modified_ms)
        };
        let labels =
            expired_entries
                .into_iter()
                .flatten()
                .map(|expired_entry| match expired_entry {
                    ExpiredEntry::CurrentVersion(entry) => format_label(("object", entry)),
                    ExpiredEntry::NoncurrentVersion(entry) => format_label(("version", entry)),
                    ExpiredEntry::LoneDeleteMarker(entry) => format_label(("marker", entry)),
                });
        labels.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn expired_versions_are_found_in_one_pass() {
        let make_rule = |expiration, noncurrent| Rule {
            is_enabled: true,
            expiration,
            noncurrent,
            ..Rule::default()
        };
        let current_expiration_rule = make_rule(
            Some(Expiration {
                days: Some(1),
                ..Expiration::default()
            }),
            None,
        );
        let delete_marker_rule = make_rule(
            Some(Expiration {
                marker: Some(true),
                ..Expiration::default()
            }),
            None,
        );
        let noncurrent_expiration_rule = make_rule(
            None,
            Some(NoncurrentExpiration {
                days: 1,
                newer: None,
            }),
        );
        let keep_one_rule = make_rule(
            None,
            Some(NoncurrentExpiration {
                days: 1,
                newer: Some(1),
            }),
        );
        for (rule, now_ms, versions_text, expected_labels) in [
            (
                &current_expiration_rule,
                20,
                "a1 b5 c15",
                "object:a1 object:b5",
            ),
            (&current_expiration_rule, 19, "a1 b5 c15", ""),
            (
                &current_expiration_rule,
                30,
                "a20 a5 b5",
                "object:a20 object:b5",
            ),
            (&current_expiration_rule, 20, "a5- a1 b5-", "marker:b5"),
            (
                &current_expiration_rule,
                20,
                "a5- b5- c15-",
                "marker:a5 marker:b5",
            ),
            (
                &delete_marker_rule,
                5,
                "a5- a1 b5- c5 d5-",
                "marker:b5 marker:d5",
            ),
            (
                &noncurrent_expiration_rule,
                30,
                "a15 a5 a1",
                "version:a5 version:a1",
            ),
            (&noncurrent_expiration_rule, 20, "a15 a5 a1", "version:a1"),
            (
                &noncurrent_expiration_rule,
                30,
                "a15- a5! a1 b1",
                "version:a1",
            ),
            (
                &noncurrent_expiration_rule,
                30,
                "a15 a5- a1",
                "version:a5 version:a1",
            ),
            (&keep_one_rule, 30, "a15 a5 a1 b9 b8", "version:a1"),
        ] {
            assert_eq!(
                find_expired(rule, now_ms, versions_text),
                expected_labels,
                "{versions_text} at {now_ms}"
            );
        }
    }
}

//! Checks the history of client operations on a versioned bucket. An object version must never
//! change, and must exist until it is removed, regardless of other writes to its key. To check
//! this, [`version_histories`] models each version as a register that is written once and deleted
//! at most once. Each such register must be linearizable.
//!
//! A version that Object Lock protects must never be removed (invariant I11 in `docs/TESTING.md`).
//!
//! Version listings are checked too. If a write overlaps a listing or has an unknown outcome, the
//! listing may or may not reflect it.

use crate::checks::Violation;
use crate::checks::availability::FIRST_EXEMPT_CLIENT_ID;
use crate::load::history::{Action, Condition, ListedVersion, OperationRecord, Outcome};
use crate::load::value::Value;
use crate::load::versioned::{ObjectLockKind, lock_kind_for_key};
use std::collections::BTreeMap;

/// Returns the latest time, in µs, at which a write can have taken effect. A write with an unknown
/// outcome can take effect at any later time.
pub fn latest_effect_time_us(write: &OperationRecord) -> u64 {
    if write.outcome == Outcome::Done {
        write.end_us
    } else {
        u64::MAX
    }
}

/// Whether the version was certainly removed before the listing started.
pub fn is_certainly_removed(
    writes: &[&OperationRecord],
    version: Value,
    listing: &OperationRecord,
) -> bool {
    writes.iter().any(|write| {
        write.action.removed_version() == Some(version)
            && latest_effect_time_us(write) < listing.start_us
    })
}

/// Whether the version may have been removed before the listing ended.
pub fn may_have_been_removed(
    writes: &[&OperationRecord],
    version: Value,
    listing: &OperationRecord,
) -> bool {
    writes.iter().any(|write| {
        write.action.removed_version() == Some(version) && write.start_us <= listing.end_us
    })
}

/// Whether the record is a version removal that must be rejected. That is the case if Object Lock
/// protects the version, and the request cannot bypass the lock.
fn is_forbidden_removal(record: &OperationRecord) -> bool {
    let Action::RemoveVersion { version, bypass } = record.action else {
        return false;
    };
    let lock_applies = |lock_kind| !(bypass && lock_kind == ObjectLockKind::Governance);
    !version.is_delete_marker() && lock_kind_for_key(&record.key).is_some_and(lock_applies)
}

/// Whether the record is a request, with an unknown outcome, to remove a locked version. Object
/// Lock must have rejected the request, so it is treated as having had no effect.
pub fn is_unanswered_forbidden_removal(record: &OperationRecord) -> bool {
    is_forbidden_removal(record) && matches!(record.outcome, Outcome::Unknown(_))
}

/// Value of a version's register while the version (an object or a delete marker) exists. One
/// constant serves for all versions, because the clients verify the content when they read it.
const VERSION_PRESENT: Value = Value(1);

/// Returns a separate history for each version that was read or removed by its id. The version is
/// treated like an unversioned key: its creation becomes a PUT, and its removal a DELETE. Each
/// entry holds the key, the version and its history.
pub fn version_histories(history: &[OperationRecord]) -> Vec<(&str, Value, Vec<OperationRecord>)> {
    let mut records_by_version: BTreeMap<(&str, Value), Vec<OperationRecord>> = BTreeMap::new();
    for record in history
        .iter()
        .filter(|record| !is_unanswered_forbidden_removal(record))
    {
        let put_action = Action::Put {
            value: VERSION_PRESENT,
            condition: Condition::None,
            parts: false,
        };
        let (version, action) = match record.action {
            Action::Put { value, .. } | Action::Mark(value) => (value, put_action),
            Action::GetVersion(version) => (version, Action::Get),
            Action::HeadVersion(version) => (version, Action::Head),
            Action::RemoveVersion { version, .. } => (version, Action::Delete),
            _ => continue,
        };
        let outcome = match &record.outcome {
            Outcome::Rejected => continue,
            Outcome::Observed(Some(_)) => Outcome::Observed(Some(VERSION_PRESENT)),
            outcome => outcome.clone(),
        };
        records_by_version
            .entry((&record.key, version))
            .or_default()
            .push(OperationRecord {
                action,
                outcome,
                ..record.clone()
            });
    }
    // Skip versions that were only written, since the linearizability check of their key already
    // covers them.
    let is_read_or_removal =
        |record: &OperationRecord| !matches!(record.action, Action::Put { .. });
    let histories_to_check = records_by_version
        .into_iter()
        .filter(|(_, records)| records.iter().any(is_read_or_removal));
    histories_to_check
        .map(|((key, version), records)| (key, version, records))
        .collect()
}

/// Reports removals that were wrongly accepted or wrongly rejected, and errors in version listings.
pub fn check_removals_and_listings(history: &[OperationRecord]) -> Vec<Violation> {
    let mut writes_by_key: BTreeMap<&str, Vec<&OperationRecord>> = BTreeMap::new();
    let may_have_succeeded =
        |record: &&OperationRecord| matches!(record.outcome, Outcome::Done | Outcome::Unknown(_));
    let writes = history
        .iter()
        .filter(|record| record.action.is_write())
        .filter(may_have_succeeded);
    for record in writes.filter(|record| !is_unanswered_forbidden_removal(record)) {
        writes_by_key.entry(&record.key).or_default().push(record);
    }
    let mut violations = Vec::new();
    for record in history {
        let writes = writes_by_key
            .get(&*record.key)
            .map_or(&[][..], Vec::as_slice);
        if let Some(problem) = check_removal(record, writes) {
            let text = format!(
                "{}: {} via endpoint {} {problem}",
                record.key,
                record.action.kind_name(),
                record.endpoint
            );
            violations.push(Violation {
                invariant: "I11",
                text,
                at: record.end_us,
            });
        }
        let Outcome::ListedVersions(listed_versions) = &record.outcome else {
            continue;
        };
        let mut listed_by_key: BTreeMap<&str, Vec<&ListedVersion>> = BTreeMap::new();
        for entry in listed_versions {
            listed_by_key.entry(&entry.key).or_default().push(entry);
        }
        let versioned_writes = writes_by_key
            .iter()
            .filter(|(key, _)| crate::load::versioned::is_versioned_key(key));
        for (key, writes) in versioned_writes {
            let key_entries = listed_by_key.remove(key).unwrap_or_default();
            if let Some(problem) = check_listed_versions(&key_entries, writes, record) {
                let text = format!(
                    "{key}: ListObjectVersions via endpoint {}: {problem}",
                    record.endpoint
                );
                violations.push(Violation {
                    invariant: "I2",
                    text,
                    at: record.end_us,
                });
            }
        }
        if let Some(key) = listed_by_key.keys().next() {
            let text = format!("{key}: appears in ListObjectVersions, but was never stored");
            violations.push(Violation {
                invariant: "I2",
                text,
                at: record.end_us,
            });
        }
    }
    violations
}

/// Describes the problem if `record` is a version removal whose outcome contradicts the version's
/// Object Lock setting. A forbidden removal may report success only if a permitted request could
/// already have removed the version.
fn check_removal(record: &OperationRecord, writes: &[&OperationRecord]) -> Option<&'static str> {
    let version = record.action.removed_version()?;
    let is_permitted_removal = |write: &&&OperationRecord| {
        write.action.removed_version() == Some(version)
            && !is_forbidden_removal(write)
            && write.start_us <= record.end_us
    };
    match record.outcome {
        Outcome::Done
            if is_forbidden_removal(record)
                && !writes.iter().any(|write| is_permitted_removal(&write)) =>
        {
            Some("removed a locked version")
        }
        // Clients with ids of `FIRST_EXEMPT_CLIENT_ID` or higher may connect through a
        // fault-injecting proxy. The proxy can corrupt a request's credentials, so the gateway may
        // be right to reject their requests.
        Outcome::Rejected
            if !is_forbidden_removal(record) && record.client < FIRST_EXEMPT_CLIENT_ID =>
        {
            Some("was rejected, although the version is not locked")
        }
        _ => None,
    }
}

/// Checks the versions of one key in a listing, and returns the first problem found.
fn check_listed_versions(
    entries: &[&ListedVersion],
    writes: &[&OperationRecord],
    listing: &OperationRecord,
) -> Option<String> {
    let write_that_added = |version: Value| {
        writes
            .iter()
            .find(|write| write.action.added_version() == Some(version))
    };
    for write in writes
        .iter()
        .filter(|write| latest_effect_time_us(write) < listing.start_us)
    {
        let Some(version) = write.action.added_version() else {
            continue;
        };
        let is_listed = entries.iter().any(|entry| entry.version == version);
        if !is_listed && !may_have_been_removed(writes, version, listing) {
            return Some(format!(
                "{version:?} is missing from the listing, although it was added earlier and not removed"
            ));
        }
    }
    // Skip delete markers that cannot be matched to a write. If a DELETE got no response, the
    // client never learned the version id of its marker.
    let identified_entries: Vec<&&ListedVersion> = entries
        .iter()
        .filter(|entry| entry.version != Value::default())
        .collect();
    for (index, entry) in identified_entries.iter().enumerate() {
        let version = entry.version;
        let Some(adding_write) = write_that_added(version)
            .filter(|adding_write| adding_write.start_us <= listing.end_us)
        else {
            return Some(format!("{version:?} is listed, but was never added"));
        };
        if is_certainly_removed(writes, version, listing) {
            return Some(format!("{version:?} is listed, but had been removed"));
        }
        let later_entries = &identified_entries[index + 1..];
        if later_entries
            .iter()
            .any(|other_entry| other_entry.version == version)
        {
            return Some(format!("{version:?} is listed twice"));
        }
        let is_newer_of_same_kind = |other_entry: &&&&ListedVersion| {
            other_entry.version.is_delete_marker() == version.is_delete_marker()
                && write_that_added(other_entry.version).is_some_and(|other_write| {
                    other_write.start_us > latest_effect_time_us(adding_write)
                })
        };
        if let Some(newer_entry) = later_entries.iter().find(is_newer_of_same_kind) {
            return Some(format!(
                "{version:?} is listed before {:?}, which is newer",
                newer_entry.version
            ));
        }
        let supersedes_entry = |write: &&&OperationRecord| {
            let is_certainly_retained = |version| !may_have_been_removed(writes, version, listing);
            write
                .action
                .added_version()
                .is_some_and(is_certainly_retained)
                && write.start_us > latest_effect_time_us(adding_write)
                && latest_effect_time_us(write) < listing.start_us
        };
        if entry.is_latest && writes.iter().any(|write| supersedes_entry(&write)) {
            return Some(format!(
                "{version:?} is listed as the latest, but had been superseded"
            ));
        }
    }
    None
}

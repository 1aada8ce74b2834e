//! Checks listings key by key against the history of writes.
//!
//! Only definite errors are reported:
//!
//! - A key must be listed if its PUT was acknowledged before the listing started, and no DELETE can
//!   have followed that PUT.
//! - A key must not be listed if its DELETE was acknowledged, and no PUT can have followed that
//!   DELETE.
//! - A listed version must have been stored under that key.
//! - A version must not be listed if it was definitely replaced before the listing started.
//!
//! If a write overlaps the listing or has an unknown outcome, the listing may or may not reflect
//! it.

use crate::checks::versions::{
    is_certainly_removed, is_unanswered_forbidden_removal, latest_effect_time_us,
    may_have_been_removed,
};
use crate::load::history::{Action, OperationRecord, Outcome};
use crate::load::value::Value;
use crate::load::versioned::is_versioned_key;
use std::collections::{BTreeMap, BTreeSet};

/// Checks every listing in a history of client operations. Returns a description of each problem,
/// together with the record of the faulty listing.
pub fn check_listings(history: &[OperationRecord]) -> Vec<(String, OperationRecord)> {
    let mut writes_by_key: BTreeMap<&str, Vec<&OperationRecord>> = BTreeMap::new();
    for record in history
        .iter()
        .filter(|record| is_possibly_applied_write(record))
    {
        writes_by_key.entry(&record.key).or_default().push(record);
    }
    let mut problems = Vec::new();
    for listing in history {
        let Outcome::Listed(entries) = &listing.outcome else {
            continue;
        };
        let mut listed_versions: BTreeMap<&str, Value> = BTreeMap::new();
        for (key, value) in entries {
            if listed_versions.insert(key, *value).is_some() {
                problems.push((format!("{key} is listed twice"), listing.clone()));
            }
        }
        let is_in_listed_bucket =
            |key: &&str| is_versioned_key(key) == (listing.action == Action::ListLatest);
        let written_keys = writes_by_key.keys().copied().filter(is_in_listed_bucket);
        let keys: BTreeSet<&str> = written_keys
            .chain(listed_versions.keys().copied())
            .collect();
        for key in keys {
            let writes = writes_by_key.get(key).map_or(&[][..], Vec::as_slice);
            let problem = match listed_versions.get(key) {
                None => check_unlisted_key(writes, listing),
                Some(value) => check_listed_key(writes, listing, *value),
            };
            problems.extend(problem.map(|problem| (format!("{key}: {problem}"), listing.clone())));
        }
    }
    problems
}

fn is_possibly_applied_write(record: &OperationRecord) -> bool {
    let may_have_succeeded = matches!(record.outcome, Outcome::Done | Outcome::Unknown(_));
    record.action.is_write() && may_have_succeeded && !is_unanswered_forbidden_removal(record)
}

/// Checks a key that the listing omits. `writes` are the writes to that key. Returns a description
/// of the problem if they prove that the key should have been listed.
fn check_unlisted_key(writes: &[&OperationRecord], listing: &OperationRecord) -> Option<String> {
    let is_surviving_earlier_put = |put: &&&OperationRecord| match put.action {
        Action::Put { value, .. } => {
            latest_effect_time_us(put) < listing.start_us
                && !may_have_been_removed(writes, value, listing)
        }
        _ => false,
    };
    let latest_put = writes
        .iter()
        .filter(is_surviving_earlier_put)
        .max_by_key(|put| put.start_us)?;
    let may_delete_latest_put = |write: &&OperationRecord| match write.action {
        Action::Delete => true,
        Action::Expire(value) => latest_put.action.added_version() == Some(value),
        Action::Mark(delete_marker) => !is_certainly_removed(writes, delete_marker, listing),
        _ => false,
    };
    let may_be_deleted = writes.iter().any(|write| {
        may_delete_latest_put(write)
            && latest_effect_time_us(write) >= latest_put.start_us
            && write.start_us <= listing.end_us
    });
    (!may_be_deleted).then(|| {
        "is missing from the listing, although it was stored earlier and not deleted".to_owned()
    })
}

/// Checks a key that the listing contains. Returns a description of the problem if `listed_version`
/// should not have been listed.
fn check_listed_key(
    writes: &[&OperationRecord],
    listing: &OperationRecord,
    listed_version: Value,
) -> Option<String> {
    let stores_listed_version = |write: &&&OperationRecord| matches!(write.action, Action::Put { value, .. } if value == listed_version);
    let Some(put) = writes
        .iter()
        .find(stores_listed_version)
        .filter(|put| put.start_us <= listing.end_us)
    else {
        return Some("is listed with a version that was never stored under this key".to_owned());
    };
    if is_certainly_removed(writes, listed_version, listing) {
        return Some("is listed with a version that had been removed".to_owned());
    }
    let supersedes_put = |write: &OperationRecord| match write.action.added_version() {
        Some(version) => !may_have_been_removed(writes, version, listing),
        None => write.action == Action::Delete,
    };
    let is_between_put_and_listing = |write: &OperationRecord| {
        write.start_us > latest_effect_time_us(put)
            && latest_effect_time_us(write) < listing.start_us
    };
    let superseding_write = writes
        .iter()
        .find(|write| is_between_put_and_listing(write) && supersedes_put(write))?;
    let change_verb = if matches!(superseding_write.action, Action::Put { .. }) {
        "replaced"
    } else {
        "deleted"
    };
    Some(format!(
        "is listed with a version that had been {change_verb}"
    ))
}

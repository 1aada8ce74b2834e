//! Whether versions are what they were and are there for as long as they must, whatever becomes of their key.
//!
//! Each version by itself is a register that is written once and deleted once at most ([`version_histories`]). Locked versions are never removed (I11). A listing
//! of versions is judged as those of keys are: by what is certain.

use crate::checks::Violation;
use crate::checks::availability::FIRST_PROXIED_CLIENT;
use crate::load::history::{Action, Condition, ListedVersion, Outcome, Record};
use crate::load::value::Value;
use crate::load::versioned::{Lock, lock_of};
use std::collections::BTreeMap;

/// The last moment at which a write can have happened.
pub fn latest_effect_time(write: &Record) -> u64 {
    if write.outcome == Outcome::Done { write.ended } else { u64::MAX }
}

/// Whether a version is certainly gone for ever when a listing begins.
pub fn is_removed(writes: &[&Record], version: Value, listing: &Record) -> bool {
    writes
        .iter()
        .any(|write| write.action.removes() == Some(version) && latest_effect_time(write) < listing.began)
}

/// Whether it may be gone when the listing ends.
pub fn may_be_removed(writes: &[&Record], version: Value, listing: &Record) -> bool {
    writes.iter().any(|write| write.action.removes() == Some(version) && write.began <= listing.ended)
}

/// Whether this removal has to be refused: it is one of a locked version, by somebody who may not.
fn is_forbidden(record: &Record) -> bool {
    let Action::RemoveVersion { version, bypass } = record.action else { return false };
    let holds = |lock| !(bypass && lock == Lock::Governance);
    !version.is_marker() && lock_of(&record.key).is_some_and(holds)
}

/// Whether it cannot have happened, although nobody knows: a removal that has to be refused.
pub fn is_impossible(record: &Record) -> bool {
    is_forbidden(record) && matches!(record.outcome, Outcome::Unknown(_))
}

/// What a version is by itself, an object or a marker: whoever reads it compares it with what it was.
const PRESENT: Value = Value(1);

/// What became of each version that was asked for by its id, in the words of a key that has one version only.
pub fn version_histories(history: &[Record]) -> Vec<(&str, Value, Vec<Record>)> {
    let mut histories: BTreeMap<(&str, Value), Vec<Record>> = BTreeMap::new();
    for record in history.iter().filter(|record| !is_impossible(record)) {
        let added = Action::Put { value: PRESENT, condition: Condition::None, parts: false };
        let (version, action) = match record.action {
            Action::Put { value, .. } | Action::Mark(value) => (value, added),
            Action::GetVersion(version) => (version, Action::Get),
            Action::HeadVersion(version) => (version, Action::Head),
            Action::RemoveVersion { version, .. } => (version, Action::Delete),
            _ => continue,
        };
        let outcome = match &record.outcome {
            Outcome::Refused => continue,
            Outcome::Saw(Some(_)) => Outcome::Saw(Some(PRESENT)),
            outcome => outcome.clone(),
        };
        histories.entry((&record.key, version)).or_default().push(Record {
            action,
            outcome,
            ..record.clone()
        });
    }
    // Of the others, nobody saw more than the search of their key does.
    let is_seen = |record: &Record| !matches!(record.action, Action::Put { .. });
    let seen = histories.into_iter().filter(|(_, records)| records.iter().any(is_seen));
    seen.map(|((key, version), records)| (key, version, records)).collect()
}

/// Every removal that should have been refused, or should not have been, and every fault of a listing of versions.
pub fn check(history: &[Record]) -> Vec<Violation> {
    let mut keys: BTreeMap<&str, Vec<&Record>> = BTreeMap::new();
    let is_possible = |record: &&Record| matches!(record.outcome, Outcome::Done | Outcome::Unknown(_));
    let writes = history.iter().filter(|record| record.action.is_write()).filter(is_possible);
    for record in writes.filter(|record| !is_impossible(record)) {
        keys.entry(&record.key).or_default().push(record);
    }
    let mut violations = Vec::new();
    for record in history {
        let writes = keys.get(&*record.key).map_or(&[][..], Vec::as_slice);
        if let Some(problem) = check_removal(record, writes) {
            let text =
                format!("{}: {} through {} {problem}", record.key, record.action.kind(), record.endpoint);
            violations.push(Violation { invariant: "I11", text, at: record.ended });
        }
        let Outcome::ListedVersions(listed) = &record.outcome else { continue };
        let mut listed_by_key: BTreeMap<&str, Vec<&ListedVersion>> = BTreeMap::new();
        for entry in listed {
            listed_by_key.entry(&entry.key).or_default().push(entry);
        }
        let versioned = keys.iter().filter(|(key, _)| crate::load::versioned::is_versioned(key));
        for (key, writes) in versioned {
            let listed = listed_by_key.remove(key).unwrap_or_default();
            if let Some(problem) = check_listed(&listed, writes, record) {
                let text = format!("{key}: LIST versions through {}: {problem}", record.endpoint);
                violations.push(Violation { invariant: "I2", text, at: record.ended });
            }
        }
        if let Some(key) = listed_by_key.keys().next() {
            let text = format!("{key}: appears in LIST versions, but was never stored");
            violations.push(Violation { invariant: "I2", text, at: record.ended });
        }
    }
    violations
}

/// What is wrong with the answer to a removal; a version that was gone already is removed again without a word.
fn check_removal(record: &Record, writes: &[&Record]) -> Option<&'static str> {
    let version = record.action.removes()?;
    let is_other = |write: &&&Record| {
        write.action.removes() == Some(version) && !is_forbidden(write) && write.began <= record.ended
    };
    match record.outcome {
        Outcome::Done if is_forbidden(record) && !writes.iter().any(|write| is_other(&write)) => {
            Some("removed a locked version")
        }
        // A bad line may change what proves who asks.
        Outcome::Refused if !is_forbidden(record) && record.client < FIRST_PROXIED_CLIENT => {
            Some("was rejected, although the version is not locked")
        }
        _ => None,
    }
}

/// What is wrong with the versions of one key in a listing.
fn check_listed(listed: &[&ListedVersion], writes: &[&Record], listing: &Record) -> Option<String> {
    let adds = |version: Value| writes.iter().find(|write| write.action.adds() == Some(version));
    for write in writes.iter().filter(|write| latest_effect_time(write) < listing.began) {
        let Some(version) = write.action.adds() else { continue };
        let is_listed = listed.iter().any(|entry| entry.version == version);
        if !is_listed && !may_be_removed(writes, version, listing) {
            return Some(format!("{version:?} is missing, although it was added earlier and not removed"));
        }
    }
    // Markers of which nobody knows who made them are left out.
    let known: Vec<&&ListedVersion> =
        listed.iter().filter(|entry| entry.version != Value::default()).collect();
    for (at, entry) in known.iter().enumerate() {
        let version = entry.version;
        let Some(added) = adds(version).filter(|added| added.began <= listing.ended) else {
            return Some(format!("{version:?} is listed, but was never added"));
        };
        if is_removed(writes, version, listing) {
            return Some(format!("{version:?} is listed, but had been removed"));
        }
        let after = &known[at + 1..];
        if after.iter().any(|other| other.version == version) {
            return Some(format!("{version:?} is listed twice"));
        }
        let is_newer = |other: &&&&ListedVersion| {
            other.version.is_marker() == version.is_marker()
                && adds(other.version).is_some_and(|other| other.began > latest_effect_time(added))
        };
        if let Some(newer) = after.iter().find(is_newer) {
            return Some(format!("{version:?} is listed before {:?}, which is newer", newer.version));
        }
        let supersedes = |write: &&&Record| {
            let persists = |version| !may_be_removed(writes, version, listing);
            write.action.adds().is_some_and(persists)
                && write.began > latest_effect_time(added)
                && latest_effect_time(write) < listing.began
        };
        if entry.is_latest && writes.iter().any(|write| supersedes(&write)) {
            return Some(format!("{version:?} is listed as the latest, but had been superseded"));
        }
    }
    None
}

//! The checkers for the invariants that `docs/TESTING.md` lists as I1, I2 and so on. `check` runs
//! those checkers that need only the history of client operations.

pub mod accounting;
pub mod appends;
pub mod availability;
pub mod cache;
pub mod capacity;
pub mod convergence;
pub mod disks;
pub mod handles;
pub mod health;
pub mod intruders;
pub mod listing;
pub mod permissions;
pub mod register;
pub mod replicas;
pub mod shares;
pub mod spread;
pub mod survival;
pub mod versions;

pub use crate::violation::Violation;

use crate::load::history::{OperationRecord, Outcome};
use register::LinearizabilityVerdict;
use std::collections::BTreeMap;

/// Returns all violations in a history. The linearizability check gives up on a key whose
/// operations have too many possible orders. That also counts as a violation.
pub fn check(history: &[OperationRecord]) -> Vec<Violation> {
    let mut violations = Vec::new();
    for record in history {
        if let Outcome::Wrong(problem) = &record.outcome {
            let text = format!(
                "{} {} via endpoint {}: {problem}",
                record.action.kind_name(),
                record.key,
                record.endpoint
            );
            violations.push(Violation {
                invariant: "I3",
                text,
                at: record.end_us,
            });
        }
    }
    let mut records_by_key: BTreeMap<&str, Vec<&OperationRecord>> = BTreeMap::new();
    let is_key_operation = |record: &&OperationRecord| {
        !record.key.is_empty() && !versions::is_unanswered_forbidden_removal(record)
    };
    for record in history.iter().filter(is_key_operation) {
        records_by_key.entry(&record.key).or_default().push(record);
    }
    for (key, records) in records_by_key {
        violations.extend(verdict_to_violation(
            key,
            register::check_linearizability(&records),
        ));
    }
    for (key, version, records) in versions::version_histories(history) {
        let records: Vec<&OperationRecord> = records.iter().collect();
        violations.extend(verdict_to_violation(
            &format!("{key}: {version:?}"),
            register::check_linearizability(&records),
        ));
    }
    violations.extend(versions::check_removals_and_listings(history));
    violations.extend(permissions::check_permissions(history));
    let listing_problems = listing::check_listings(history).into_iter();
    violations.extend(listing_problems.map(|(problem, record)| Violation {
        invariant: "I2",
        text: format!("LIST via endpoint {}: {problem}", record.endpoint),
        at: record.end_us,
    }));
    violations
}

/// Converts the linearizability verdict for an object or version into a violation. Returns `None`
/// if the history is linearizable.
fn verdict_to_violation(
    key_or_version: &str,
    verdict: LinearizabilityVerdict,
) -> Option<Violation> {
    let (reason, record) = match verdict {
        LinearizabilityVerdict::Linearizable => return None,
        LinearizabilityVerdict::Violation(record) => ("the history is not linearizable at", record),
        LinearizabilityVerdict::Undecided(record) => (
            "the linearizability check found too many possible orders and gave up at",
            record,
        ),
    };
    let text = format!(
        "{key_or_version}: {reason} {} of client {} via endpoint {}, with outcome {:?}",
        record.action.kind_name(),
        record.client,
        record.endpoint,
        record.outcome
    );
    Some(Violation {
        invariant: "I2",
        text,
        at: record.end_us,
    })
}

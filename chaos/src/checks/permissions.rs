//! Checks that granting or revoking a permission takes effect on all gateways as soon as the change
//! is acknowledged (invariant I12 in `docs/TESTING.md`).
//!
//! A response is correct if it matches any permission change that the request may have seen. The
//! request may have seen the last change that was acknowledged before it started. It may also have
//! seen any later change that was sent before it ended.

use crate::checks::Violation;
use crate::load::history::{Action, OperationRecord, Outcome};
use std::collections::BTreeMap;

/// Returns a violation for each request that was wrongly allowed or wrongly denied. The requests
/// come from two test users. The "guest" in `load::permissions` is repeatedly enabled and disabled.
/// The "visitor" in `load::sharing` gets access through a changing bucket policy.
pub fn check_permissions(history: &[OperationRecord]) -> Vec<Violation> {
    let mut changes_and_requests_by_bucket: BTreeMap<
        &str,
        (Vec<&OperationRecord>, Vec<&OperationRecord>),
    > = BTreeMap::new();
    for record in history {
        match record.action {
            Action::Allow | Action::Forbid | Action::Share(_) => {
                changes_and_requests_by_bucket
                    .entry(&record.key)
                    .or_default()
                    .0
                    .push(record);
            }
            Action::Use | Action::Visit(_) => {
                changes_and_requests_by_bucket
                    .entry(&record.key)
                    .or_default()
                    .1
                    .push(record);
            }
            _ => {}
        }
    }
    changes_and_requests_by_bucket
        .into_values()
        .flat_map(|(changes, requests)| check_requests_against_changes(changes, &requests))
        .collect()
}

fn check_requests_against_changes(
    mut permission_changes: Vec<&OperationRecord>,
    requests: &[&OperationRecord],
) -> Vec<Violation> {
    permission_changes.sort_by_key(|change| change.start_us);
    let is_acknowledged = |change: &&OperationRecord| change.outcome == Outcome::Done;
    // Ignore everything after the first change with an unknown outcome. That change may take effect
    // at any later time, or never, so the permission state after it cannot be determined.
    let acknowledged_count = permission_changes
        .iter()
        .take_while(|change| is_acknowledged(change))
        .count();
    let relevant_changes = permission_changes
        .get(..=acknowledged_count)
        .unwrap_or(&permission_changes);
    let find_violation = |request: &&OperationRecord| {
        let last_acknowledged_index = relevant_changes
            .iter()
            .rposition(|change| is_acknowledged(change) && change.end_us < request.start_us)?;
        let mut possibly_visible_changes = relevant_changes
            .iter()
            .skip(last_acknowledged_index)
            .take_while(|change| change.start_us <= request.end_us);
        let problem = match request.outcome {
            Outcome::Done
                if !possibly_visible_changes
                    .any(|change| is_allowed_after(&change.action, &request.action)) =>
            {
                "succeeded, although it had been forbidden"
            }
            Outcome::Rejected
                if possibly_visible_changes
                    .all(|change| is_allowed_after(&change.action, &request.action)) =>
            {
                "was denied, although it had been allowed"
            }
            _ => return None,
        };
        let text = format!(
            "{}: {} via endpoint {} {problem} earlier",
            request.key,
            request.action.kind_name(),
            request.endpoint
        );
        Some(Violation {
            invariant: "I12",
            text,
            at: request.end_us,
        })
    };
    requests.iter().filter_map(find_violation).collect()
}

/// Returns whether `request` is allowed after the permission change `change`.
fn is_allowed_after(change: &Action, request: &Action) -> bool {
    match (change, request) {
        (Action::Allow, Action::Use) => true,
        (Action::Share(allowed_operations), Action::Visit(operation)) => {
            allowed_operations.contains(operation)
        }
        _ => false,
    }
}

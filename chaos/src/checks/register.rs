//! Checks that the operations on one key are linearizable. The key is modelled as a register that
//! supports read, write, conditional write and delete. The register's value is an object version.
//!
//! The check searches for a valid order of the operations. It walks the history in time order
//! (just-in-time linearization, Lowe 2017; based on Wing and Gong 1993). An operation is pending
//! from its request until its response. Each search state holds a possible register value, and the
//! pending operations that were applied to reach that value.
//!
//! An operation with an unknown outcome, such as a timeout, stays pending forever and may never
//! take effect. Two rules limit the number of states that such operations create:
//!
//! - A state is dropped if another state reaches the same value with a subset of its
//!   unknown-outcome operations.
//! - If no client can tell two unknown-outcome writes apart, they are applied in the order in which
//!   they started.
//!
//! With versioning, a write hides the previous version. If the newest version is permanently
//! removed, an earlier one becomes visible again. This can be any remaining version, except one
//! that was definitely written before another remaining version. A delete marker is a version that
//! reads as absent.
//!
//! Object contents are not checked here. The clients verify the bytes that they read, and record a
//! version as observed only if its bytes are correct.

use crate::load::history::{Action, Condition, OperationRecord, Outcome};
use crate::load::value::Value;
use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};

/// Maximum number of search states at one point in the history. Beyond this limit, the search gives
/// up with `LinearizabilityVerdict::Undecided`, which fails the run.
const STATES_MAX: usize = 200_000;

/// The result of the linearizability search.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LinearizabilityVerdict {
    /// Some order explains all operations.
    Linearizable,
    /// No order explains this operation together with all earlier ones.
    Violation(Box<OperationRecord>),
    /// The search gave up at this operation.
    Undecided(Box<OperationRecord>),
}

/// An operation's precondition and effect on the register.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum RegisterEffect {
    Write {
        new_value: Option<Value>,
        condition: Condition,
    },
    RejectedWrite {
        condition: Condition,
    },
    Read(Option<Value>),
    RemoveVersion(Value),
}

struct RegisterOperation<'a> {
    effect: RegisterEffect,
    record: &'a OperationRecord,
    has_known_outcome: bool,
    /// For an operation with an unknown outcome, the index of the previous such operation with the
    /// same effect. That earlier operation must be applied first.
    predecessor_index: Option<usize>,
}

/// The register's value, and the pending operations that have been applied.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
struct SearchState {
    register_value: Option<Value>,
    applied_op_indexes: BTreeSet<usize>,
}

/// Checks that the operations on one key are linearizable. `records` may be in any order. The
/// object is initially absent.
pub fn check_linearizability(records: &[&OperationRecord]) -> LinearizabilityVerdict {
    let operations = build_operations(records);
    let mut request_and_response_events: Vec<(u64, bool, usize)> = Vec::new();
    for (op_index, operation) in operations.iter().enumerate() {
        request_and_response_events.push((operation.record.start_us, false, op_index));
        if operation.has_known_outcome {
            request_and_response_events.push((operation.record.end_us, true, op_index));
        }
    }
    // At equal timestamps, requests sort before responses, so such operations count as concurrent.
    request_and_response_events.sort_unstable();
    let mut pending_op_indexes = BTreeSet::new();
    let mut completed_op_indexes = BTreeSet::new();
    let mut states = HashSet::from([SearchState {
        register_value: None,
        applied_op_indexes: BTreeSet::new(),
    }]);
    for (_, is_response, op_index) in request_and_response_events {
        if !is_response {
            pending_op_indexes.insert(op_index);
            continue;
        }
        let current_record = || {
            Box::new(
                operations
                    .get(op_index)
                    .map_or_else(placeholder_record, |operation| operation.record.clone()),
            )
        };
        let Some(next_states) = find_reachable_states(
            &operations,
            &pending_op_indexes,
            &completed_op_indexes,
            states,
            op_index,
        ) else {
            return LinearizabilityVerdict::Undecided(current_record());
        };
        if next_states.is_empty() {
            return LinearizabilityVerdict::Violation(current_record());
        }
        pending_op_indexes.remove(&op_index);
        completed_op_indexes.insert(op_index);
        states = remove_dominated_states(next_states, &operations);
    }
    LinearizabilityVerdict::Linearizable
}

fn build_operations<'a>(records: &[&'a OperationRecord]) -> Vec<RegisterOperation<'a>> {
    let mut observed_versions: HashSet<Value> = records
        .iter()
        .filter_map(|record| referenced_version(record))
        .collect();
    // `merge_unobserved_versions` treats all versions that no client observed as one. An
    // acknowledged version that a lifecycle rule may expire must stay distinct, so mark it as
    // observed. The search can then detect that it disappeared too early.
    let acknowledged_records = records
        .iter()
        .filter(|record| record.outcome == Outcome::Done);
    let acknowledged_versions: HashSet<Value> = acknowledged_records
        .filter_map(|record| record.action.added_version())
        .collect();
    let expiring_versions = records.iter().filter_map(|record| match record.action {
        Action::Expire(value) => acknowledged_versions.contains(&value).then_some(value),
        _ => None,
    });
    observed_versions.extend(expiring_versions);
    let has_removals = records
        .iter()
        .any(|record| record.action.removed_version().is_some());
    let mut sorted_records: Vec<&OperationRecord> = records.to_vec();
    sorted_records.sort_by_key(|record| record.start_us);
    let mut last_unknown_op_by_effect: HashMap<RegisterEffect, usize> = HashMap::new();
    let mut operations = Vec::new();
    for record in sorted_records {
        let Some((mut effect, has_known_outcome)) = effect_of(record) else {
            continue;
        };
        // If the history contains version removals, ignore the precondition of a write with an
        // unknown outcome. Such a write may stay hidden until a newer version is removed, and the
        // search may apply it only then. By that time, its precondition may no longer hold.
        if let RegisterEffect::Write { condition, .. } = &mut effect
            && has_removals
            && !has_known_outcome
        {
            *condition = Condition::None;
        }
        let effect = merge_unobserved_versions(effect, &observed_versions);
        let predecessor_index = (!has_known_outcome)
            .then(|| last_unknown_op_by_effect.insert(effect, operations.len()))
            .flatten();
        operations.push(RegisterOperation {
            effect,
            record,
            has_known_outcome,
            predecessor_index,
        });
    }
    operations
}

/// Returns the version that an operation read, named in a precondition, or removed.
fn referenced_version(record: &OperationRecord) -> Option<Value> {
    match (&record.action, &record.outcome) {
        (_, Outcome::Observed(read_value)) => *read_value,
        (
            Action::Put {
                condition: Condition::Is(value),
                ..
            },
            _,
        ) => Some(*value),
        (action, _) => action.removed_version(),
    }
}

/// Maps all unobserved object versions to `Value(1)`, and all unobserved delete markers to
/// `Value(0)`. No client can tell the merged versions apart, and merging them reduces the number of
/// search states.
fn merge_unobserved_versions(
    effect: RegisterEffect,
    observed_versions: &HashSet<Value>,
) -> RegisterEffect {
    match effect {
        RegisterEffect::Write {
            new_value: Some(value),
            condition,
        } if !observed_versions.contains(&value) => RegisterEffect::Write {
            new_value: Some(Value(value.object_bytes().min(1))),
            condition,
        },
        RegisterEffect::Write {
            new_value: None,
            condition: Condition::Is(value),
        } if !observed_versions.contains(&value) => RegisterEffect::Write {
            new_value: None,
            condition: Condition::Is(Value(value.object_bytes().min(1))),
        },
        effect => effect,
    }
}

/// Returns a record's effect on the register, and whether its outcome is known. Returns `None` if
/// the operation definitely had no effect, or is checked elsewhere.
fn effect_of(record: &OperationRecord) -> Option<(RegisterEffect, bool)> {
    let write_effect = match record.action {
        Action::GetVersion(_) | Action::HeadVersion(_) => return None,
        Action::Put {
            value, condition, ..
        } => RegisterEffect::Write {
            new_value: Some(value),
            condition,
        },
        Action::Mark(delete_marker) => RegisterEffect::Write {
            new_value: Some(delete_marker),
            condition: Condition::None,
        },
        Action::RemoveVersion { version, .. } => RegisterEffect::RemoveVersion(version),
        Action::Expire(value) => RegisterEffect::Write {
            new_value: None,
            condition: Condition::Is(value),
        },
        _ => RegisterEffect::Write {
            new_value: None,
            condition: Condition::None,
        },
    };
    match (&record.outcome, &record.action) {
        (Outcome::Observed(observed_value), _) => {
            Some((RegisterEffect::Read(*observed_value), true))
        }
        (Outcome::Done, action) if action.is_write() => Some((write_effect, true)),
        (Outcome::Unknown(_), action) if action.is_write() => Some((write_effect, false)),
        (Outcome::Rejected, Action::Put { condition, .. }) => Some((
            RegisterEffect::RejectedWrite {
                condition: *condition,
            },
            true,
        )),
        _ => None,
    }
}

/// Returns the possible register values after `effect`. The list is empty if the effect is
/// impossible while the register holds `register_value`.
///
/// If the effect removes the newest version, returns the result of calling
/// `possible_newest_versions` with that version.
fn apply_effect(
    effect: RegisterEffect,
    register_value: Option<Value>,
    possible_newest_versions: impl FnOnce(Value) -> Vec<Option<Value>>,
) -> Vec<Option<Value>> {
    let visible_object = register_value.filter(|value| !value.is_delete_marker());
    let condition_holds = |condition: Condition| match condition {
        Condition::None => true,
        Condition::Absent => visible_object.is_none(),
        Condition::Is(value) => visible_object == Some(value),
    };
    let (is_possible, next_value) = match effect {
        RegisterEffect::Write {
            new_value: written_value,
            condition,
        } => (condition_holds(condition), written_value),
        RegisterEffect::RejectedWrite { condition } => {
            (!condition_holds(condition), register_value)
        }
        RegisterEffect::Read(observed_value) => (observed_value == visible_object, register_value),
        RegisterEffect::RemoveVersion(value) if register_value == Some(value) => {
            return possible_newest_versions(value);
        }
        RegisterEffect::RemoveVersion(_) => (true, register_value),
    };
    if is_possible {
        vec![next_value]
    } else {
        Vec::new()
    }
}

/// Returns the versions that can be the newest after `removed_version` is removed. A remaining
/// version is ruled out only if its write completed before the write of another remaining version
/// started.
fn possible_newest_versions(
    operations: &[RegisterOperation<'_>],
    completed_op_indexes: &BTreeSet<usize>,
    applied_op_indexes: &BTreeSet<usize>,
    removed_version: Value,
) -> Vec<Option<Value>> {
    let applied_operations = || {
        completed_op_indexes
            .iter()
            .chain(applied_op_indexes)
            .filter_map(|op_index| operations.get(*op_index))
    };
    let previously_removed_versions =
        applied_operations().filter_map(|operation| match operation.effect {
            RegisterEffect::RemoveVersion(value) => Some(value),
            _ => None,
        });
    let removed_versions: HashSet<Value> = previously_removed_versions
        .chain([removed_version])
        .collect();
    let added_versions = applied_operations().filter_map(|operation| match operation.effect {
        RegisterEffect::Write {
            new_value: Some(value),
            ..
        } if !removed_versions.contains(&value) => Some((value, operation)),
        _ => None,
    });
    let remaining_versions: Vec<(Value, &RegisterOperation<'_>)> = added_versions.collect();
    let latest_start_us = remaining_versions
        .iter()
        .map(|(_, operation)| operation.record.start_us)
        .max()
        .unwrap_or(0);
    let may_be_newest = |operation: &RegisterOperation<'_>| {
        !operation.has_known_outcome || operation.record.end_us >= latest_start_us
    };
    let newest_candidates = remaining_versions
        .iter()
        .filter(|(_, operation)| may_be_newest(operation));
    let newest_versions: HashSet<Option<Value>> =
        newest_candidates.map(|(value, _)| Some(*value)).collect();
    if newest_versions.is_empty() {
        vec![None]
    } else {
        newest_versions.into_iter().collect()
    }
}

/// Applies pending operations to `states` in every possible order. Returns the resulting states in
/// which the operation at `completing_op_index` has been applied. Returns `None` if the search
/// visits more than `STATES_MAX` states.
///
/// A state is skipped if a visited state dominates it, as defined at [`VisitedStates`].
fn find_reachable_states(
    operations: &[RegisterOperation<'_>],
    pending_op_indexes: &BTreeSet<usize>,
    completed_op_indexes: &BTreeSet<usize>,
    states: HashSet<SearchState>,
    completing_op_index: usize,
) -> Option<Vec<SearchState>> {
    let mut result_states = Vec::new();
    let mut visited_states = VisitedStates::default();
    // Start with the states that have applied the fewest operations, so that dominating states are
    // visited first.
    let mut states_to_expand: VecDeque<SearchState> = VecDeque::new();
    let mut states: Vec<SearchState> = states.into_iter().collect();
    states.sort_by_key(|search_state| search_state.applied_op_indexes.len());
    states_to_expand.extend(
        states.into_iter().filter(|search_state| {
            visited_states.insert_unless_dominated(search_state, operations)
        }),
    );
    while let Some(search_state) = states_to_expand.pop_front() {
        if search_state
            .applied_op_indexes
            .contains(&completing_op_index)
        {
            let mut search_state = search_state;
            search_state.applied_op_indexes.remove(&completing_op_index);
            result_states.push(search_state);
            continue;
        }
        for &candidate_op_index in pending_op_indexes {
            let Some(operation) = operations.get(candidate_op_index) else {
                continue;
            };
            let is_predecessor_applied =
                operation.predecessor_index.is_none_or(|predecessor_index| {
                    search_state.applied_op_indexes.contains(&predecessor_index)
                });
            if !is_predecessor_applied
                || search_state
                    .applied_op_indexes
                    .contains(&candidate_op_index)
            {
                continue;
            }
            let newest_versions_without = |removed_version| {
                possible_newest_versions(
                    operations,
                    completed_op_indexes,
                    &search_state.applied_op_indexes,
                    removed_version,
                )
            };
            for next_value in apply_effect(
                operation.effect,
                search_state.register_value,
                newest_versions_without,
            ) {
                let mut next_applied_op_indexes = search_state.applied_op_indexes.clone();
                next_applied_op_indexes.insert(candidate_op_index);
                let next_state = SearchState {
                    register_value: next_value,
                    applied_op_indexes: next_applied_op_indexes,
                };
                if visited_states.insert_unless_dominated(&next_state, operations) {
                    states_to_expand.push_back(next_state);
                }
            }
        }
        if visited_states.state_count > STATES_MAX {
            return None;
        }
    }
    Some(result_states)
}

/// The search states visited so far.
///
/// State A dominates state B if:
///
/// - both have the same register value;
/// - both have applied the same known-outcome operations; and
/// - A has applied a subset of B's unknown-outcome operations.
///
/// B can then be skipped, because A can explain any later operation that B can.
#[derive(Default)]
struct VisitedStates {
    unknown_op_sets_by_state: HashMap<SearchState, Vec<BTreeSet<usize>>>,
    state_count: usize,
}

impl VisitedStates {
    /// Records a state, unless a visited state dominates it. Returns whether the state was
    /// recorded.
    fn insert_unless_dominated(
        &mut self,
        search_state: &SearchState,
        operations: &[RegisterOperation<'_>],
    ) -> bool {
        let has_known_outcome = |op_index: &usize| {
            operations
                .get(*op_index)
                .is_some_and(|operation| operation.has_known_outcome)
        };
        let (known_ops, unknown_ops): (BTreeSet<usize>, BTreeSet<usize>) = search_state
            .applied_op_indexes
            .iter()
            .copied()
            .partition(has_known_outcome);
        let unknown_op_sets = self
            .unknown_op_sets_by_state
            .entry(SearchState {
                register_value: search_state.register_value,
                applied_op_indexes: known_ops,
            })
            .or_default();
        if unknown_op_sets
            .iter()
            .any(|other_set| other_set.is_subset(&unknown_ops))
        {
            return false;
        }
        unknown_op_sets.push(unknown_ops);
        self.state_count += 1;
        true
    }
}

/// Removes dominated states (see [`VisitedStates`]).
fn remove_dominated_states(
    states: Vec<SearchState>,
    operations: &[RegisterOperation<'_>],
) -> HashSet<SearchState> {
    let has_known_outcome = |op_index: &usize| {
        operations
            .get(*op_index)
            .is_some_and(|operation| operation.has_known_outcome)
    };
    let mut unknown_op_sets_by_state: HashMap<SearchState, Vec<BTreeSet<usize>>> = HashMap::new();
    for SearchState {
        register_value,
        applied_op_indexes: all_applied_ops,
    } in states
    {
        let (known_ops, unknown_ops) = all_applied_ops.into_iter().partition(has_known_outcome);
        unknown_op_sets_by_state
            .entry(SearchState {
                register_value,
                applied_op_indexes: known_ops,
            })
            .or_default()
            .push(unknown_ops);
    }
    let mut minimal_states = HashSet::new();
    for (
        SearchState {
            register_value,
            applied_op_indexes: known_ops,
        },
        mut unknown_op_sets,
    ) in unknown_op_sets_by_state
    {
        unknown_op_sets.sort_by_key(BTreeSet::len);
        let mut minimal_sets: Vec<BTreeSet<usize>> = Vec::new();
        for unknown_op_set in unknown_op_sets {
            if !minimal_sets
                .iter()
                .any(|other_set| other_set.is_subset(&unknown_op_set))
            {
                minimal_sets.push(unknown_op_set);
            }
        }
        minimal_states.extend(minimal_sets.into_iter().map(|unknown_op_set| SearchState {
            register_value,
            applied_op_indexes: &known_ops | &unknown_op_set,
        }));
    }
    minimal_states
}

fn placeholder_record() -> OperationRecord {
    let endpoint = String::new();
    let key = String::new();
    let outcome = Outcome::Rejected;
    OperationRecord {
        client: 0,
        endpoint,
        key,
        action: Action::Head,
        start_us: 0,
        end_us: 0,
        outcome,
    }
}

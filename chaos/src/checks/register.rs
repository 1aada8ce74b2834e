//! Whether the operations on one key are those of a register: read, write, write on a condition, delete, each at one moment between its
//! request and its answer.
//!
//! The search keeps, along time, every state that the register can be in and which open operations made it so (just-in-time linearization,
//! Lowe 2017; the test of Wing and Gong 1993). An operation whose outcome is unknown stays open for ever. A situation is dropped when another in the same
//! state used no operation that it did not use: what has not happened yet may still never happen. Unknown writes that differ in nothing that anybody
//! saw are used in the order in which they began.
//! Where versions are kept, a write covers the one before, and when the newest is removed for ever, the one below it is there again: any that no
//! other is certain to have covered. A delete marker is a version that is read as nothing.
//! Not here: what bytes mean. A version that nobody stored never gets into a history as something seen.

use crate::load::history::{Action, Condition, Outcome, Record};
use crate::load::value::Value;
use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};

/// More situations than this at one moment are not followed: the key is reported as undecided, which is no success.
const STATES_MAX: usize = 200_000;

/// What the search found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// There is an order that explains all of it.
    Linearizable,
    /// There is none; no order explains this operation together with all before it.
    Violation(Box<Record>),
    /// The search was given up at this operation.
    Undecided(Box<Record>),
}

/// What an operation does to the register, and needs of it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Effect {
    Write { new: Option<Value>, condition: Condition },
    Rejected { condition: Condition },
    Read(Option<Value>),
    Remove(Value),
}

struct Operation<'a> {
    effect: Effect,
    record: &'a Record,
    completes: bool,
    /// The unknown operation before it that does the same: used first.
    after: Option<usize>,
}

/// The register, and which of the open operations have happened.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
struct SearchState {
    state: Option<Value>,
    applied: BTreeSet<usize>,
}

/// Judges the records of one key, in any order; the object does not exist at first.
pub fn check(records: &[&Record]) -> Verdict {
    let operations = operations(records);
    let mut events: Vec<(u64, bool, usize)> = Vec::new();
    for (number, operation) in operations.iter().enumerate() {
        events.push((operation.record.began, false, number));
        if operation.completes {
            events.push((operation.record.ended, true, number));
        }
    }
    // At one and the same moment requests come before answers: what may overlap does.
    events.sort_unstable();
    let (mut open, mut completed) = (BTreeSet::new(), BTreeSet::new());
    let mut states = HashSet::from([SearchState { state: None, applied: BTreeSet::new() }]);
    for (_, is_response, number) in events {
        if !is_response {
            open.insert(number);
            continue;
        }
        let record =
            || Box::new(operations.get(number).map_or_else(placeholder_record, |it| it.record.clone()));
        let Some(reached) = reachable_states(&operations, (&open, &completed), states, number) else {
            return Verdict::Undecided(record());
        };
        if reached.is_empty() {
            return Verdict::Violation(record());
        }
        open.remove(&number);
        completed.insert(number);
        states = without_dominated(reached, &operations);
    }
    Verdict::Linearizable
}

fn operations<'a>(records: &[&'a Record]) -> Vec<Operation<'a>> {
    let mut observed: HashSet<Value> = records.iter().filter_map(|record| observed_value(record)).collect();
    // What is certain to have been there may be missed by who looks, when it was removed although it had not expired.
    let done = records.iter().filter(|record| record.outcome == Outcome::Done);
    let done: HashSet<Value> = done.filter_map(|record| record.action.adds()).collect();
    let expiring = records.iter().filter_map(|record| match record.action {
        Action::Expire(value) => done.contains(&value).then_some(value),
        _ => None,
    });
    observed.extend(expiring);
    let has_removals = records.iter().any(|record| record.action.removes().is_some());
    let mut sorted: Vec<&Record> = records.to_vec();
    sorted.sort_by_key(|record| record.began);
    let mut last_of_kind: HashMap<Effect, usize> = HashMap::new();
    let mut operations = Vec::new();
    for record in sorted {
        let Some((mut effect, completes)) = effect(record) else { continue };
        // What an unknown write needed may be gone when it is first seen: below a version that was removed.
        if let Effect::Write { condition, .. } = &mut effect
            && has_removals
            && !completes
        {
            *condition = Condition::None;
        }
        let effect = anonymize(effect, &observed);
        let after = (!completes).then(|| last_of_kind.insert(effect, operations.len())).flatten();
        operations.push(Operation { effect, record, completes, after });
    }
    operations
}

/// The version that a record speaks of as being there or having been there.
fn observed_value(record: &Record) -> Option<Value> {
    match (&record.action, &record.outcome) {
        (_, Outcome::Saw(observed)) => *observed,
        (Action::Put { condition: Condition::Is(value), .. }, _) => Some(*value),
        (action, _) => action.removes(),
    }
}

/// Versions that nobody saw are one and the same to everybody who looked, and so are markers.
fn anonymize(effect: Effect, observed: &HashSet<Value>) -> Effect {
    match effect {
        Effect::Write { new: Some(value), condition } if !observed.contains(&value) => {
            Effect::Write { new: Some(Value(value.bytes().min(1))), condition }
        }
        Effect::Write { new: None, condition: Condition::Is(value) } if !observed.contains(&value) => {
            Effect::Write { new: None, condition: Condition::Is(Value(value.bytes().min(1))) }
        }
        effect => effect,
    }
}

/// What a record means for the register, and whether it ended; nothing when it certainly did not happen, or is judged elsewhere.
fn effect(record: &Record) -> Option<(Effect, bool)> {
    let write = match record.action {
        Action::GetVersion(_) | Action::HeadVersion(_) => return None,
        Action::Put { value, condition, .. } => Effect::Write { new: Some(value), condition },
        Action::Mark(marker) => Effect::Write { new: Some(marker), condition: Condition::None },
        Action::RemoveVersion { version, .. } => Effect::Remove(version),
        Action::Expire(value) => Effect::Write { new: None, condition: Condition::Is(value) },
        _ => Effect::Write { new: None, condition: Condition::None },
    };
    match (&record.outcome, &record.action) {
        (Outcome::Saw(observed_value), _) => Some((Effect::Read(*observed_value), true)),
        (Outcome::Done, action) if action.is_write() => Some((write, true)),
        (Outcome::Unknown(_), action) if action.is_write() => Some((write, false)),
        (Outcome::Refused, Action::Put { condition, .. }) => {
            Some((Effect::Rejected { condition: *condition }, true))
        }
        _ => None,
    }
}

/// The states after an effect; none when it cannot happen in this one.
fn apply(
    effect: Effect,
    state: Option<Value>,
    underlying_versions: impl FnOnce(Value) -> Vec<Option<Value>>,
) -> Vec<Option<Value>> {
    let object = state.filter(|value| !value.is_marker());
    let holds = |condition: Condition| match condition {
        Condition::None => true,
        Condition::Absent => object.is_none(),
        Condition::Is(value) => object == Some(value),
    };
    let (is_possible, after) = match effect {
        Effect::Write { new, condition } => (holds(condition), new),
        Effect::Rejected { condition } => (!holds(condition), state),
        Effect::Read(observed_value) => (observed_value == object, state),
        Effect::Remove(value) if state == Some(value) => return underlying_versions(value),
        Effect::Remove(_) => (true, state),
    };
    if is_possible { vec![after] } else { Vec::new() }
}

/// What can be the newest version when `top` is removed: each that is there, unless another began after it had ended.
fn underlying_versions(
    operations: &[Operation<'_>],
    completed: &BTreeSet<usize>,
    applied: &BTreeSet<usize>,
    top: Value,
) -> Vec<Option<Value>> {
    let done = || completed.iter().chain(applied).filter_map(|number| operations.get(*number));
    let removed = done().filter_map(|operation| match operation.effect {
        Effect::Remove(value) => Some(value),
        _ => None,
    });
    let removed: HashSet<Value> = removed.chain([top]).collect();
    let added = done().filter_map(|operation| match operation.effect {
        Effect::Write { new: Some(value), .. } if !removed.contains(&value) => Some((value, operation)),
        _ => None,
    });
    let left: Vec<(Value, &Operation<'_>)> = added.collect();
    let last = left.iter().map(|(_, operation)| operation.record.began).max().unwrap_or(0);
    let is_uncovered = |operation: &Operation<'_>| !operation.completes || operation.record.ended >= last;
    let newest = left.iter().filter(|(_, operation)| is_uncovered(operation));
    let newest: HashSet<Option<Value>> = newest.map(|(value, _)| Some(*value)).collect();
    if newest.is_empty() { vec![None] } else { newest.into_iter().collect() }
}

/// Every situation in which `number` has happened, reached from `now` by open operations; `None` when there are too many.
///
/// One that is dominated (see [`VisitedStates`]) is not followed: whatever comes of it comes of the other too.
fn reachable_states(
    operations: &[Operation<'_>],
    (open, completed): (&BTreeSet<usize>, &BTreeSet<usize>),
    states: HashSet<SearchState>,
    number: usize,
) -> Option<Vec<SearchState>> {
    let mut reached = Vec::new();
    let mut known = VisitedStates::default();
    // In the order of the number of operations that were used, so that the least comes first.
    let mut next: VecDeque<SearchState> = VecDeque::new();
    let mut states: Vec<SearchState> = states.into_iter().collect();
    states.sort_by_key(|config| config.applied.len());
    next.extend(states.into_iter().filter(|config| known.add(config, operations)));
    while let Some(config) = next.pop_front() {
        if config.applied.contains(&number) {
            let mut config = config;
            config.applied.remove(&number);
            reached.push(config);
            continue;
        }
        for &candidate in open {
            let Some(operation) = operations.get(candidate) else { continue };
            let is_enabled = operation.after.is_none_or(|before| config.applied.contains(&before));
            if !is_enabled || config.applied.contains(&candidate) {
                continue;
            }
            let below = |top| underlying_versions(operations, completed, &config.applied, top);
            for state in apply(operation.effect, config.state, below) {
                let mut applied = config.applied.clone();
                applied.insert(candidate);
                let later = SearchState { state, applied };
                if known.add(&later, operations) {
                    next.push_back(later);
                }
            }
        }
        if known.configs > STATES_MAX {
            return None;
        }
    }
    Some(reached)
}

/// Situations that were met. One is dominated by another in the same state, with the same of those operations that will be answered, that used no
/// other of the rest.
#[derive(Default)]
struct VisitedStates {
    groups: HashMap<SearchState, Vec<BTreeSet<usize>>>,
    configs: usize,
}

impl VisitedStates {
    /// Adds one; false when it is dominated.
    fn add(&mut self, config: &SearchState, operations: &[Operation<'_>]) -> bool {
        let completes = |number: &usize| operations.get(*number).is_some_and(|operation| operation.completes);
        let (completed, unknown): (BTreeSet<usize>, BTreeSet<usize>) =
            config.applied.iter().copied().partition(completes);
        let group = self.groups.entry(SearchState { state: config.state, applied: completed }).or_default();
        if group.iter().any(|fewer| fewer.is_subset(&unknown)) {
            return false;
        }
        group.push(unknown);
        self.configs += 1;
        true
    }
}

/// Drops a situation when another, in the same state and with the same of those operations that will be answered, used fewer of the others.
fn without_dominated(configs: Vec<SearchState>, operations: &[Operation<'_>]) -> HashSet<SearchState> {
    let completes = |number: &usize| operations.get(*number).is_some_and(|operation| operation.completes);
    let mut groups: HashMap<SearchState, Vec<BTreeSet<usize>>> = HashMap::new();
    for SearchState { state, applied } in configs {
        let (completed, unknown) = applied.into_iter().partition(completes);
        groups.entry(SearchState { state, applied: completed }).or_default().push(unknown);
    }
    let mut kept = HashSet::new();
    for (SearchState { state, applied: completed }, mut unknown) in groups {
        unknown.sort_by_key(BTreeSet::len);
        let mut least: Vec<BTreeSet<usize>> = Vec::new();
        for used in unknown {
            if !least.iter().any(|fewer| fewer.is_subset(&used)) {
                least.push(used);
            }
        }
        kept.extend(least.into_iter().map(|used| SearchState { state, applied: &completed | &used }));
    }
    kept
}

fn placeholder_record() -> Record {
    let (endpoint, key, outcome) = (String::new(), String::new(), Outcome::Refused);
    Record { client: 0, endpoint, key, action: Action::Head, began: 0, ended: 0, outcome }
}

//! Tests that the checkers detect violations and accept legal behaviour, using fixed histories and
//! a simulated register.

use proptest::prelude::*;
use tenfour_chaos::checks::check;
use tenfour_chaos::checks::health::{self, FailureTolerance, Sample};
use tenfour_chaos::checks::register::{self, Verdict};
use tenfour_chaos::faults::InjectedFault;
use tenfour_chaos::load::history::{
    Action, Condition, ListedVersion, Outcome, Record, VisitorOperation, load, save,
};
use tenfour_chaos::load::value::Value;
use tenfour_chaos::schedule::FaultKind;
use tenfour_placement::{ClusterMap, Disk, DiskState, Node, NodeState, plan};
use tenfour_types::{
    Digest, DiskId, Epoch, LeaseId, MetaGroupId, NodeId, Override, PlacementGroupId, ShardIndex,
    StripeId, StripeRow,
};

fn record(key: &str, (start_us, end_us): (u64, u64), action: Action, outcome: Outcome) -> Record {
    Record {
        client: 1,
        endpoint: "test".to_owned(),
        key: key.to_owned(),
        action,
        start_us,
        end_us,
        outcome,
    }
}

fn value(number: u32) -> Value {
    Value::new(1, number, 100)
}

fn put_if(number: u32, condition: Condition, interval: (u64, u64), outcome: Outcome) -> Record {
    record(
        "k",
        interval,
        Action::Put {
            value: value(number),
            condition,
            parts: false,
        },
        outcome,
    )
}

fn put(number: u32, interval: (u64, u64)) -> Record {
    put_if(number, Condition::None, interval, Outcome::Done)
}

fn put_with_unknown_outcome(number: u32, interval: (u64, u64)) -> Record {
    put_if(number, Condition::None, interval, unknown_outcome())
}

fn unknown_outcome() -> Outcome {
    Outcome::Unknown("no response".to_owned())
}

fn delete(interval: (u64, u64), outcome: Outcome) -> Record {
    record("k", interval, Action::Delete, outcome)
}

fn get(observed_version: Option<u32>, interval: (u64, u64)) -> Record {
    record(
        "k",
        interval,
        Action::Get,
        Outcome::Observed(observed_version.map(value)),
    )
}

fn list(entries: &[(&str, u32)], interval: (u64, u64)) -> Record {
    let entries = entries
        .iter()
        .map(|(key, number)| ((*key).to_owned(), value(*number)))
        .collect();
    record("", interval, Action::List, Outcome::Listed(entries))
}

fn violations(history: &[Record]) -> Vec<String> {
    check(history)
        .into_iter()
        .map(|violation| format!("{} {}", violation.invariant, violation.text))
        .collect()
}

#[track_caller]
fn assert_accepted(history: &[Record]) {
    assert_eq!(violations(history), [""; 0]);
}

#[track_caller]
fn assert_caught(history: &[Record], expected_message: &str) {
    let actual_violations = violations(history);
    assert!(
        actual_violations.len() == 1 && actual_violations[0].contains(expected_message),
        "got {actual_violations:?}, expected {expected_message:?}"
    );
}

#[test]
fn stale_read_is_caught() {
    assert_caught(
        &[put(1, (0, 10)), put(2, (20, 30)), get(Some(1), (40, 50))],
        "not linearizable at GET",
    );
    assert_accepted(&[put(1, (0, 10)), put(2, (20, 45)), get(Some(1), (40, 50))]);
}

#[test]
fn non_monotonic_read_is_caught() {
    let history = [
        put(1, (0, 10)),
        put(2, (20, 100)),
        get(Some(2), (30, 40)),
        get(Some(1), (50, 60)),
    ];
    assert_caught(&history, "not linearizable at GET");
    assert_accepted(&[
        put(1, (0, 10)),
        put(2, (20, 100)),
        get(Some(1), (30, 40)),
        get(Some(2), (50, 60)),
    ]);
}

#[test]
fn lost_acknowledged_write_is_caught() {
    assert_caught(
        &[put(1, (0, 10)), get(None, (20, 30))],
        "not linearizable at GET",
    );
    assert_caught(
        &[
            put(1, (0, 10)),
            put_with_unknown_outcome(2, (20, 30)),
            get(None, (40, 50)),
        ],
        "not linearizable at GET",
    );
}

#[test]
fn lost_update_is_caught() {
    let put_if_match =
        |number, interval, outcome| put_if(number, Condition::Is(value(1)), interval, outcome);
    let history = [
        put(1, (0, 10)),
        put_if_match(2, (20, 40), Outcome::Done),
        put_if_match(3, (25, 45), Outcome::Done),
    ];
    assert_caught(&history, "not linearizable at PUT if-match");
    assert_accepted(&[
        put(1, (0, 10)),
        put_if_match(2, (20, 40), Outcome::Done),
        put_if_match(3, (25, 45), Outcome::Rejected),
    ]);
    let put_if_absent =
        |number, interval| put_if(number, Condition::Absent, interval, Outcome::Done);
    assert_caught(
        &[put_if_absent(1, (0, 10)), put_if_absent(2, (5, 15))],
        "not linearizable at PUT if-none-match",
    );
    assert_caught(
        &[put_if_match(2, (0, 10), Outcome::Done)],
        "not linearizable at PUT if-match",
    );
}

#[test]
fn spurious_precondition_failure_is_caught() {
    let rejected_put = |interval| put_if(2, Condition::Absent, interval, Outcome::Rejected);
    assert_caught(
        &[rejected_put((0, 10))],
        "not linearizable at PUT if-none-match",
    );
    assert_accepted(&[put_with_unknown_outcome(1, (0, 5)), rejected_put((10, 20))]);
    assert_caught(
        &[
            put(1, (0, 10)),
            delete((20, 30), Outcome::Done),
            rejected_put((40, 50)),
        ],
        "not linearizable at PUT",
    );
}

#[test]
fn resurrected_object_is_caught() {
    assert_caught(
        &[
            put(1, (0, 10)),
            delete((20, 30), Outcome::Done),
            get(Some(1), (40, 50)),
        ],
        "not linearizable at GET",
    );
    assert_accepted(&[
        put(1, (0, 10)),
        delete((20, 30), unknown_outcome()),
        get(Some(1), (40, 50)),
        get(None, (60, 70)),
    ]);
    let history = [
        put(1, (0, 9)),
        delete((20, 30), unknown_outcome()),
        get(None, (40, 50)),
        get(Some(1), (60, 70)),
    ];
    assert_caught(&history, "not linearizable at GET");
}

#[test]
fn write_with_unknown_outcome_applies_at_most_once() {
    assert_accepted(&[
        put_with_unknown_outcome(1, (0, 10)),
        get(None, (20, 30)),
        get(Some(1), (40, 50)),
    ]);
    assert_accepted(&[put_with_unknown_outcome(1, (0, 10)), get(None, (20, 30))]);
    let history = [
        put_with_unknown_outcome(1, (0, 10)),
        get(Some(1), (20, 30)),
        put(2, (40, 50)),
        get(Some(1), (60, 70)),
    ];
    assert_caught(&history, "not linearizable at GET");
    assert_caught(
        &[get(Some(1), (0, 10)), put_with_unknown_outcome(1, (20, 30))],
        "not linearizable at GET",
    );
}

/// Models a long period of faults: writes of every kind with unknown outcomes, mixed with
/// overlapping acknowledged writes.
#[test]
fn violation_is_caught_among_many_unknown_outcomes() {
    let mut history = Vec::new();
    for round in 0..150 {
        let start_us = u64::from(round) * 100;
        let value_number = |offset: u32| 10 * round + offset + 1;
        history.extend([
            put_with_unknown_outcome(value_number(0), (start_us, start_us + 10)),
            delete((start_us, start_us + 10), unknown_outcome()),
            put_if(
                value_number(1),
                Condition::Absent,
                (start_us, start_us + 10),
                unknown_outcome(),
            ),
            put(value_number(2), (start_us + 20, start_us + 60)),
            put(value_number(3), (start_us + 20, start_us + 60)),
            put_if(
                value_number(4),
                Condition::Absent,
                (start_us + 20, start_us + 60),
                Outcome::Rejected,
            ),
            get(Some(value_number(2)), (start_us + 70, start_us + 80)),
        ]);
    }
    assert_accepted(&history);
    let end_us = 20_000;
    let stale_read_history = [
        put(9001, (end_us, end_us + 1)),
        put(9002, (end_us + 2, end_us + 3)),
        get(Some(9001), (end_us + 4, end_us + 5)),
    ];
    history.extend(stale_read_history);
    assert_caught(&history, "not linearizable at GET");
}

#[test]
fn failed_write_that_becomes_visible_is_caught() {
    let failed_put = put_if(
        1,
        Condition::None,
        (0, 10),
        Outcome::Failed("refused".to_owned()),
    );
    assert_accepted(&[failed_put.clone(), get(None, (20, 30))]);
    assert_caught(
        &[failed_put, get(Some(1), (20, 30))],
        "not linearizable at GET",
    );
}

#[test]
fn wrong_bytes_are_caught() {
    let corrupt_read = record(
        "k",
        (20, 30),
        Action::Get,
        Outcome::Wrong("byte 7 differs".to_owned()),
    );
    assert_caught(
        &[put(1, (0, 10)), corrupt_read],
        "I3 GET k through test: byte 7 differs",
    );
}

#[test]
fn listing_must_include_stored_keys() {
    let base_history = [put(1, (0, 10))];
    let history_with = |extra_records: &[Record]| [&base_history[..], extra_records].concat();
    assert_accepted(&history_with(&[list(&[("k", 1)], (20, 30))]));
    assert_caught(&history_with(&[list(&[], (20, 30))]), "k: is missing");
    assert_accepted(&history_with(&[list(&[], (5, 30))]));
    assert_accepted(&history_with(&[
        delete((15, 25), Outcome::Done),
        list(&[], (20, 30)),
    ]));
    assert_accepted(&history_with(&[
        delete((11, 12), unknown_outcome()),
        list(&[], (20, 30)),
    ]));
    assert_caught(
        &history_with(&[delete((31, 40), Outcome::Done), list(&[], (20, 30))]),
        "k: is missing",
    );
}

#[test]
fn listing_must_not_include_stale_entries() {
    let put_then_delete = [put(1, (0, 10)), delete((12, 15), Outcome::Done)];
    assert_caught(
        &[&put_then_delete[..], &[list(&[("k", 1)], (20, 30))]].concat(),
        "had been deleted",
    );
    assert_accepted(&[&put_then_delete[..], &[list(&[("k", 1)], (14, 30))]].concat());
    let two_puts = [put(1, (0, 10)), put(2, (12, 15))];
    assert_caught(
        &[&two_puts[..], &[list(&[("k", 1)], (20, 30))]].concat(),
        "had been replaced",
    );
    assert_accepted(&[&two_puts[..], &[list(&[("k", 2)], (20, 30))]].concat());
    assert_caught(&[list(&[("ghost", 1)], (20, 30))], "was never stored");
    assert_caught(
        &[put(1, (0, 10)), list(&[("k", 1), ("k", 1)], (20, 30))],
        "listed twice",
    );
    assert_accepted(&[
        put_with_unknown_outcome(1, (0, 10)),
        list(&[], (20, 30)),
        list(&[("k", 1)], (40, 50)),
    ]);
}

fn put_version(number: u32, interval: (u64, u64)) -> Record {
    let action = Action::Put {
        value: value(number),
        condition: Condition::None,
        parts: false,
    };
    record("version/0", interval, action, Outcome::Done)
}

fn put_delete_marker(number: u32, interval: (u64, u64)) -> Record {
    record(
        "version/0",
        interval,
        Action::Mark(Value::marker(1, number)),
        Outcome::Done,
    )
}

fn remove_version(version: Value, interval: (u64, u64), outcome: Outcome) -> Record {
    record(
        "version/0",
        interval,
        Action::RemoveVersion {
            version,
            bypass: false,
        },
        outcome,
    )
}

fn get_latest_version(observed_version: Option<u32>, interval: (u64, u64)) -> Record {
    record(
        "version/0",
        interval,
        Action::Get,
        Outcome::Observed(observed_version.map(value)),
    )
}

#[test]
fn removing_latest_version_exposes_previous_version() {
    let base_history = [
        put_version(1, (0, 10)),
        put_version(2, (20, 30)),
        remove_version(value(2), (40, 50), Outcome::Done),
    ];
    let history_with_read = |observed_version, interval| {
        [
            &base_history[..],
            &[get_latest_version(observed_version, interval)],
        ]
        .concat()
    };
    assert_accepted(&history_with_read(Some(1), (60, 70)));
    assert_accepted(&history_with_read(Some(2), (45, 70)));
    assert_caught(
        &history_with_read(Some(2), (60, 70)),
        "not linearizable at GET",
    );
    assert_caught(
        &history_with_read(None, (60, 70)),
        "not linearizable at GET",
    );
    // The order of two concurrent writes is unknown, so either may be exposed, but later reads must
    // agree.
    let history = [
        put_version(1, (0, 10)),
        put_version(2, (0, 10)),
        put_version(3, (20, 30)),
        remove_version(value(3), (40, 50), Outcome::Done),
    ];
    for observed_version in [1, 2] {
        assert_accepted(
            &[
                &history[..],
                &[get_latest_version(Some(observed_version), (60, 70))],
            ]
            .concat(),
        );
    }
    assert_caught(
        &[
            &history[..],
            &[
                get_latest_version(Some(1), (60, 70)),
                get_latest_version(Some(2), (80, 90)),
            ],
        ]
        .concat(),
        "not linearizable at GET",
    );
}

#[test]
fn lost_delete_marker_is_caught() {
    let base_history = [
        put_version(1, (0, 10)),
        put_delete_marker(2, (20, 30)),
        put_version(3, (40, 50)),
        remove_version(value(3), (60, 70), Outcome::Done),
    ];
    assert_accepted(&[&base_history[..], &[get_latest_version(None, (80, 90))]].concat());
    assert_caught(
        &[&base_history[..], &[get_latest_version(Some(1), (80, 90))]].concat(),
        "not linearizable at GET",
    );
    let marker = Value::marker(1, 2);
    let head_version = |observed_version, interval| {
        record(
            "version/0",
            interval,
            Action::HeadVersion(marker),
            Outcome::Observed(observed_version),
        )
    };
    assert_accepted(&[&base_history[..], &[head_version(Some(marker), (80, 90))]].concat());
    assert_caught(
        &[&base_history[..], &[head_version(None, (80, 90))]].concat(),
        "not linearizable at HEAD",
    );
    let marker_removed_history = [
        &base_history[..],
        &[
            remove_version(marker, (80, 90), Outcome::Done),
            get_latest_version(Some(1), (100, 110)),
        ],
    ];
    assert_accepted(&marker_removed_history.concat());
}

#[test]
fn version_persists_until_removed() {
    let get_version = |observed_version: Option<u32>, interval| {
        record(
            "version/0",
            interval,
            Action::GetVersion(value(1)),
            Outcome::Observed(observed_version.map(value)),
        )
    };
    let base_history = [
        put_version(1, (0, 10)),
        put_version(2, (20, 30)),
        put_delete_marker(3, (40, 50)),
    ];
    assert_accepted(&[&base_history[..], &[get_version(Some(1), (60, 70))]].concat());
    assert_caught(
        &[&base_history[..], &[get_version(None, (60, 70))]].concat(),
        "not linearizable at GET",
    );
    let history_with_removal = [
        &base_history[..],
        &[remove_version(value(1), (60, 70), Outcome::Done)],
    ]
    .concat();
    assert_accepted(&[&history_with_removal[..], &[get_version(None, (80, 90))]].concat());
    assert_caught(
        &[&history_with_removal[..], &[get_version(Some(1), (80, 90))]].concat(),
        "not linearizable at GET",
    );
    let history_with_unknown_removal = [
        &base_history[..],
        &[remove_version(value(1), (60, 70), unknown_outcome())],
    ]
    .concat();
    assert_accepted(
        &[
            &history_with_unknown_removal[..],
            &[
                get_version(Some(1), (80, 90)),
                get_version(None, (100, 110)),
            ],
        ]
        .concat(),
    );
}

#[test]
fn removal_of_locked_version_is_caught() {
    let put_record = |key| {
        let action = Action::Put {
            value: value(1),
            condition: Condition::None,
            parts: false,
        };
        record(key, (0, 10), action, Outcome::Done)
    };
    let removal_history = |key, bypass_governance, outcome| {
        [
            put_record(key),
            record(
                key,
                (20, 30),
                Action::RemoveVersion {
                    version: value(1),
                    bypass: bypass_governance,
                },
                outcome,
            ),
        ]
    };
    for key in ["held/0", "governed/0", "compliant/0"] {
        assert_caught(
            &removal_history(key, false, Outcome::Done),
            "removed a locked version",
        );
        assert_accepted(&removal_history(key, false, Outcome::Rejected));
        let missing_version_read = record(
            key,
            (40, 50),
            Action::GetVersion(value(1)),
            Outcome::Observed(None),
        );
        // A forbidden removal with an unknown outcome cannot have taken effect either.
        assert_caught(
            &[
                &removal_history(key, false, unknown_outcome())[..],
                &[missing_version_read],
            ]
            .concat(),
            "not linearizable at GET",
        );
    }
    assert_caught(
        &removal_history("held/0", true, Outcome::Done),
        "removed a locked version",
    );
    assert_caught(
        &removal_history("compliant/0", true, Outcome::Done),
        "removed a locked version",
    );
    assert_accepted(&removal_history("governed/0", true, Outcome::Done));
    assert_caught(
        &removal_history("version/0", false, Outcome::Rejected),
        "the version is not locked",
    );
}

#[test]
fn version_listing_must_be_complete() {
    let base_history = [
        put_version(1, (0, 10)),
        put_delete_marker(2, (20, 30)),
        put_version(3, (40, 50)),
        remove_version(value(1), (60, 70), Outcome::Done),
    ];
    let (marker, newest_version) = (Value::marker(1, 2), value(3));
    let history_with = |entries: &[(Value, bool)], interval| {
        let entries = entries.iter().map(|(version, is_latest)| ListedVersion {
            key: "version/0".to_owned(),
            version: *version,
            is_latest: *is_latest,
        });
        let listing = record(
            "",
            interval,
            Action::ListVersions,
            Outcome::ListedVersions(entries.collect()),
        );
        [&base_history[..], &[listing]].concat()
    };
    assert_accepted(&history_with(
        &[(newest_version, true), (marker, false)],
        (80, 90),
    ));
    assert_accepted(&history_with(
        &[(newest_version, true), (value(1), false), (marker, false)],
        (65, 90),
    ));
    assert_caught(
        &history_with(&[(newest_version, true)], (80, 90)),
        "is missing",
    );
    assert_caught(
        &history_with(
            &[(newest_version, true), (value(1), false), (marker, false)],
            (80, 90),
        ),
        "had been removed",
    );
    assert_caught(
        &history_with(&[(newest_version, false), (marker, true)], (80, 90)),
        "had been superseded",
    );
    assert_caught(
        &history_with(
            &[(value(1), false), (newest_version, true), (marker, false)],
            (55, 90),
        ),
        "which is newer",
    );
    assert_caught(
        &history_with(
            &[(newest_version, true), (marker, false), (value(9), false)],
            (80, 90),
        ),
        "was never added",
    );
    // A listing of the current objects is checked in the same way as in an unversioned bucket.
    let history_with_latest_listing = |entries: &[(&str, u32)]| {
        let listing = Record {
            action: Action::ListLatest,
            ..list(entries, (80, 90))
        };
        [&base_history[..], &[listing]].concat()
    };
    assert_accepted(&history_with_latest_listing(&[("version/0", 3)]));
    assert_caught(&history_with_latest_listing(&[]), "is missing");
    assert_caught(
        &history_with_latest_listing(&[("version/0", 1)]),
        "had been removed",
    );
}

#[test]
fn object_may_expire_only_after_its_earliest_expiry_time() {
    let expiration = |number, earliest_time| {
        record(
            "k",
            (earliest_time, earliest_time),
            Action::Expire(value(number)),
            unknown_outcome(),
        )
    };
    let base_history = [
        put(1, (0, 10)),
        put(2, (90, 95)),
        expiration(1, 100),
        expiration(2, 190),
    ];
    let history_with_get = |observed_version, interval| {
        [&base_history[..], &[get(observed_version, interval)]].concat()
    };
    assert_accepted(&history_with_get(Some(2), (110, 120)));
    assert_caught(
        &history_with_get(None, (110, 120)),
        "not linearizable at GET",
    );
    assert_accepted(&history_with_get(None, (200, 210)));
    assert_caught(
        &[&base_history[..], &[list(&[], (110, 120))]].concat(),
        "k: is missing",
    );
    assert_accepted(&[&base_history[..], &[list(&[], (200, 210))]].concat());
}

#[test]
fn guest_is_served_only_while_allowed() {
    let permission_change =
        |action, interval, outcome| record("guest-1", interval, action, outcome);
    let history = [
        permission_change(Action::Allow, (0, 10), Outcome::Done),
        permission_change(Action::Forbid, (100, 110), Outcome::Done),
        permission_change(Action::Allow, (200, 210), unknown_outcome()),
    ];
    let history_with_request = |interval, outcome| {
        [
            &history[..],
            &[record("guest-1", interval, Action::Use, outcome)],
        ]
        .concat()
    };
    assert_accepted(&history_with_request((20, 30), Outcome::Done));
    assert_caught(
        &history_with_request((20, 30), Outcome::Rejected),
        "I12 guest-1: GET by guest through test was denied",
    );
    assert_accepted(&history_with_request((120, 130), Outcome::Rejected));
    assert_caught(
        &history_with_request((120, 130), Outcome::Done),
        "succeeded, although it had been forbidden",
    );
    // Either outcome is legal for a request that overlaps a permission change, or follows a change
    // with an unknown outcome.
    for interval in [(95, 120), (105, 130), (190, 205), (300, 310)] {
        assert_accepted(&history_with_request(interval, Outcome::Done));
        assert_accepted(&history_with_request(interval, Outcome::Rejected));
    }
    assert_accepted(&history_with_request(
        (120, 130),
        Outcome::Failed("unreachable".to_owned()),
    ));
}

#[test]
fn visitor_access_follows_bucket_policy() {
    let policy_change = |allowed_operations: &[VisitorOperation], interval, outcome| {
        record(
            "shared-1",
            interval,
            Action::Share(allowed_operations.to_vec()),
            outcome,
        )
    };
    let (read_operation, write_operation) = (VisitorOperation::Read(0), VisitorOperation::Write(1));
    let history = [
        policy_change(&[read_operation], (0, 10), Outcome::Done),
        policy_change(
            &[read_operation, write_operation],
            (100, 110),
            Outcome::Done,
        ),
        policy_change(&[], (200, 210), unknown_outcome()),
    ];
    let history_with_request = |operation, interval, outcome| {
        [
            &history[..],
            &[record(
                "shared-1",
                interval,
                Action::Visit(operation),
                outcome,
            )],
        ]
        .concat()
    };
    assert_accepted(&history_with_request(
        read_operation,
        (20, 30),
        Outcome::Done,
    ));
    assert_accepted(&history_with_request(
        write_operation,
        (20, 30),
        Outcome::Rejected,
    ));
    assert_caught(
        &history_with_request(write_operation, (20, 30), Outcome::Done),
        "PUT by visitor through test succeeded",
    );
    assert_caught(
        &history_with_request(VisitorOperation::Read(1), (20, 30), Outcome::Done),
        "GET by visitor through test succeeded",
    );
    assert_caught(
        &history_with_request(read_operation, (20, 30), Outcome::Rejected),
        "was denied, although it had been allowed",
    );
    // A request that overlaps a change is still checked if the old and new policies agree on it.
    assert_caught(
        &history_with_request(read_operation, (95, 105), Outcome::Rejected),
        "was denied, although it had been allowed",
    );
    assert_caught(
        &history_with_request(VisitorOperation::Write(0), (95, 205), Outcome::Done),
        "succeeded, although it had been forbidden",
    );
    assert_accepted(&history_with_request(
        write_operation,
        (95, 105),
        Outcome::Done,
    ));
    assert_accepted(&history_with_request(
        write_operation,
        (95, 105),
        Outcome::Rejected,
    ));
    // The last change has an unknown outcome, so it may take effect at any time.
    assert_accepted(&history_with_request(
        read_operation,
        (300, 310),
        Outcome::Done,
    ));
    assert_accepted(&history_with_request(
        read_operation,
        (300, 310),
        Outcome::Rejected,
    ));
    assert_caught(
        &history_with_request(VisitorOperation::Write(0), (300, 310), Outcome::Done),
        "succeeded, although it had been forbidden",
    );
}

#[test]
fn history_file_round_trips() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = dir.path().join("history.jsonl");
    let history = [
        put(1, (0, 10)),
        put_with_unknown_outcome(2, (3, 4)),
        list(&[("k", 1)], (5, 6)),
        get(None, (7, 8)),
    ];
    save(&path, &history).expect("failed to save the history");
    assert_eq!(load(&path).expect("failed to load the history"), history);
}

/// One step of a simulated client. The fields are:
/// - the operation type;
/// - the pause before the request;
/// - the delay until the request takes effect;
/// - the delay from then until the response;
/// - a mode that decides whether the response is lost.
type Step = (u8, u64, u64, u64, u8);

/// Generates the history of a correct register. Each operation takes effect at one instant within
/// its interval. An operation whose response is lost may instead take effect late, or never.
fn simulate_register(clients: &[Vec<Step>]) -> Vec<Record> {
    let mut operations = Vec::new();
    let mut value_number = 0;
    for steps in clients {
        let mut client_time_us = 0;
        for &(kind, pause, delay_until_effect, delay_until_response, response_mode) in steps {
            value_number += 1;
            let start_us = client_time_us + pause;
            let (effect_time, end_us) = (
                start_us + delay_until_effect,
                start_us + delay_until_effect + delay_until_response,
            );
            client_time_us = end_us + 1;
            let is_response_lost = response_mode < 3 && kind < 5;
            // If the response is lost, `response_mode` decides when the request takes effect: 0
            // means never, 1 late, and 2 within its interval.
            let effect_time = match response_mode {
                0 if is_response_lost => None,
                1 if is_response_lost => Some(end_us + 100 * u64::from(kind)),
                _ => Some(effect_time),
            };
            operations.push((
                effect_time,
                value_number,
                kind,
                (start_us, end_us),
                is_response_lost,
            ));
        }
    }
    operations.sort_by_key(|(effect_time, number, ..)| (*effect_time, *number));
    let (mut register_value, mut last_written_number) = (None, 1);
    let mut history = Vec::new();
    for (effect_time, number, kind, interval, is_response_lost) in operations {
        let condition = match kind {
            2 => Condition::Absent,
            3 => Condition::Is(value(last_written_number)),
            _ => Condition::None,
        };
        let condition_holds = match condition {
            Condition::None => true,
            Condition::Absent => register_value.is_none(),
            Condition::Is(value) => register_value == Some(value),
        };
        let outcome = match (is_response_lost, condition_holds) {
            (true, _) => unknown_outcome(),
            (false, true) => Outcome::Done,
            (false, false) => Outcome::Rejected,
        };
        match kind {
            0..=3 => history.push(put_if(number, condition, interval, outcome)),
            4 => history.push(delete(interval, outcome)),
            _ => history.push(record(
                "k",
                interval,
                Action::Get,
                Outcome::Observed(register_value),
            )),
        }
        if effect_time.is_some() && condition_holds && kind < 5 {
            register_value = (kind != 4).then(|| value(number));
            last_written_number = number;
        }
    }
    history
}

/// Generates a correct history for a versioned key. Clients remove only versions whose ids were
/// already acknowledged.
fn simulate_versioned_key(clients: &[Vec<Step>]) -> Vec<Record> {
    let mut operations = Vec::new();
    let mut value_number = 0;
    for steps in clients {
        let mut client_time_us = 0;
        for &(kind, pause, delay_until_effect, delay_until_response, response_mode) in steps {
            value_number += 1;
            let (start_us, end_us) = (
                client_time_us + pause,
                client_time_us + pause + delay_until_effect + delay_until_response,
            );
            client_time_us = end_us + 1;
            let effect_time = match response_mode {
                0 if kind < 6 => None,
                1 if kind < 6 => Some(end_us + 100 * u64::from(kind)),
                _ => Some(start_us + delay_until_effect),
            };
            operations.push((
                effect_time,
                value_number,
                kind,
                (start_us, end_us),
                if response_mode < 3 && kind < 6 {
                    unknown_outcome()
                } else {
                    Outcome::Done
                },
            ));
        }
    }
    operations.sort_by_key(|(effect_time, number, ..)| (*effect_time, *number));
    let (mut existing_versions, mut acknowledged_versions): (Vec<Value>, Vec<(u64, Value)>) =
        Default::default();
    let mut history = Vec::new();
    for (effect_time, number, kind, interval, outcome) in operations {
        let known_versions: Vec<Value> = acknowledged_versions
            .iter()
            .filter(|(acknowledged_at, _)| *acknowledged_at < interval.0)
            .map(|(_, version)| *version)
            .collect();
        let (added_version, action) = match kind {
            0..=1 => (
                Some(value(number)),
                Action::Put {
                    value: value(number),
                    condition: Condition::None,
                    parts: false,
                },
            ),
            2 => (
                Some(Value::marker(1, number)),
                Action::Mark(Value::marker(1, number)),
            ),
            3..=5 if !known_versions.is_empty() => {
                let version = known_versions
                    [known_versions.len() - 1 - number as usize % 3 % known_versions.len()];
                if effect_time.is_some() {
                    existing_versions.retain(|existing_version| *existing_version != version);
                }
                (
                    None,
                    Action::RemoveVersion {
                        version,
                        bypass: false,
                    },
                )
            }
            // No version id is known yet, so the removal was never requested.
            3..=5 if outcome != Outcome::Done => continue,
            _ => {
                let observed_version = existing_versions
                    .last()
                    .copied()
                    .filter(|version| !version.is_marker());
                history.push(record(
                    "version/0",
                    interval,
                    Action::Get,
                    Outcome::Observed(observed_version),
                ));
                continue;
            }
        };
        if let Some(version) = added_version.filter(|_| effect_time.is_some()) {
            existing_versions.push(version);
            if outcome == Outcome::Done {
                acknowledged_versions.push((interval.1, version));
            }
        }
        history.push(record("version/0", interval, action, outcome));
    }
    history
}

fn client_steps_strategy() -> impl Strategy<Value = Vec<Vec<Step>>> {
    let step = (0..9u8, 0..8u64, 0..12u64, 0..12u64, 0..20u8);
    prop::collection::vec(prop::collection::vec(step, 1..16), 1..6)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn correct_register_history_is_accepted(clients in client_steps_strategy()) {
        let history = simulate_register(&clients);
        let records: Vec<&Record> = history.iter().collect();
        prop_assert_eq!(register::check(&records), Verdict::Linearizable);
    }

    #[test]
    fn correct_versioned_history_is_accepted(clients in client_steps_strategy()) {
        prop_assert_eq!(violations(&simulate_versioned_key(&clients)), [""; 0]);
    }

    #[test]
    fn read_of_overwritten_version_is_caught(clients in client_steps_strategy(), write_index in 0..1000usize) {
        let mut history = simulate_register(&clients);
        let history_end_us = history.iter().map(|record| record.end_us).max().unwrap_or(0) + 10_000;
        let acknowledged_writes = history.iter().filter(|record| record.action.is_write() && record.outcome == Outcome::Done);
        let Some(old_write) = acknowledged_writes.clone().nth(write_index % acknowledged_writes.count().max(1)).cloned() else { return Ok(()) };
        let stale_value = match old_write.action {
            Action::Put { value, .. } => Some(value),
            _ => None,
        };
        // Append an acknowledged write, followed by a read of the old version.
        history.push(put(90_000, (history_end_us, history_end_us + 1)));
        let has_unknown_delete = history.iter().any(|record| matches!(record.outcome, Outcome::Unknown(_)) && record.action == Action::Delete);
        history.push(record("k", (history_end_us + 2, history_end_us + 3), Action::Get, Outcome::Observed(stale_value)));
        let records: Vec<&Record> = history.iter().collect();
        let verdict = register::check(&records);
        // A DELETE with an unknown outcome may take effect now, which would explain an empty read.
        let may_be_deleted = stale_value.is_none() && has_unknown_delete;
        prop_assert!(may_be_deleted || matches!(verdict, Verdict::Violation(_)), "{verdict:?}");
    }
}

const MICROS_PER_SECOND: u64 = 1_000_000;

fn tolerance(nodes: usize, disks: usize, replicas: usize) -> FailureTolerance {
    FailureTolerance {
        nodes: Some(nodes),
        disks: Some(disks),
        replicas: Some(replicas),
    }
}

/// Builds one `ok` sample per second with the given claimed tolerances. The actual tolerance is
/// three nodes, three disks and no replicas.
fn samples(claims: &[FailureTolerance]) -> Vec<Sample> {
    let to_sample = |(second, claim): (u64, &FailureTolerance)| {
        let start_us = second * MICROS_PER_SECOND;
        Sample {
            started_us: start_us,
            ended_us: start_us + 1,
            is_ok: true,
            claimed_tolerance: *claim,
            upper_bound: tolerance(3, 3, 0),
        }
    };
    (0..).zip(claims).map(to_sample).collect()
}

#[test]
fn tolerance_upper_bound_accounts_for_shard_locations_and_dead_processes() {
    let mut map = ClusterMap::default();
    for id in 1..=14_u32 {
        let node = NodeId(id.div_ceil(2));
        map.nodes.insert(
            node,
            Node {
                endpoints: Vec::new(),
                rack: "r".to_owned(),
                state: NodeState::Up,
            },
        );
        map.disks.insert(
            DiskId(id),
            Disk {
                node,
                weight: 1,
                state: DiskState::Up,
            },
        );
    }
    map.groups = plan(&map, 1);
    let id = StripeId {
        meta_group: MetaGroupId(1),
        lease: LeaseId(1),
        counter: 1,
    };
    let (digests, group, epoch) = ([Digest([0; 16]); 14], PlacementGroupId(0), Epoch(1));
    let row = StripeRow {
        id,
        group,
        epoch,
        data_bytes: 1,
        live_bytes: 1,
        digests,
        overrides: Vec::new(),
    };
    let upper_bound_for = |row: &StripeRow, down_processes: &[&str]| {
        FailureTolerance::upper_bound(
            &map,
            std::iter::once(row),
            &down_processes
                .iter()
                .map(|name| (*name).to_owned())
                .collect(),
        )
    };
    assert_eq!(upper_bound_for(&row, &["gateway-1"]), tolerance(2, 4, 1));
    assert_eq!(
        upper_bound_for(&row, &["node-03", "meta-2"]),
        tolerance(1, 2, 0)
    );
    assert_eq!(
        upper_bound_for(&row, &["node-01", "node-02", "node-07", "meta-1", "meta-2"]),
        FailureTolerance::NONE
    );
    let overrides = ShardIndex::all()
        .take(5)
        .map(|index| Override {
            index,
            disk: DiskId(1),
        })
        .collect();
    assert_eq!(
        upper_bound_for(
            &StripeRow {
                overrides,
                ..row.clone()
            },
            &[]
        ),
        tolerance(0, 0, 1)
    );
}

#[test]
fn only_persistent_overstated_tolerance_is_a_violation() {
    let check_claims = |claims: &[FailureTolerance]| health::check(&samples(claims), &[], &[]);
    let accurate_claim = tolerance(3, 3, 0);
    assert!(
        check_claims(&[
            accurate_claim,
            tolerance(1, 2, 0),
            FailureTolerance::NONE,
            accurate_claim
        ])
        .is_empty()
    );
    for overstated_claim in [tolerance(4, 3, 0), tolerance(3, 4, 0), tolerance(3, 3, 1)] {
        assert!(
            check_claims(&[
                overstated_claim,
                overstated_claim,
                accurate_claim,
                overstated_claim
            ])
            .is_empty()
        );
        let violations = check_claims(&[
            accurate_claim,
            overstated_claim,
            overstated_claim,
            overstated_claim,
        ]);
        assert!(
            matches!(&violations[..], [violation] if (violation.invariant, violation.at) == ("I13", MICROS_PER_SECOND)),
            "{violations:?}"
        );
    }
}

#[test]
fn healthy_status_during_write_outage_is_a_violation() {
    let interval_at = |second: u64| (second * MICROS_PER_SECOND, second * MICROS_PER_SECOND + 10);
    let failed_puts = |seconds: u64| {
        (1..=seconds)
            .map(|second| put_with_unknown_outcome(1, interval_at(second)))
            .collect::<Vec<_>>()
    };
    let ok_samples = samples(&[tolerance(3, 3, 0); 20]);
    let violation_count = |samples: &[Sample], history: &[Record], faults: &[InjectedFault]| {
        health::check(samples, history, faults).len()
    };
    assert_eq!(violation_count(&ok_samples, &failed_puts(15), &[]), 1);
    assert_eq!(
        violation_count(&ok_samples, &failed_puts(5), &[]),
        0,
        "a short outage should not be a violation"
    );
    assert_eq!(
        violation_count(
            &ok_samples,
            &[failed_puts(15), vec![put(2, interval_at(8))]].concat(),
            &[]
        ),
        0,
        "a period with a successful write should not count as an outage"
    );
    let mut samples_with_one_unhealthy = ok_samples.clone();
    samples_with_one_unhealthy[8].is_ok = false;
    assert_eq!(
        violation_count(&samples_with_one_unhealthy, &failed_puts(15), &[]),
        0
    );
    let fault = |kind, victim: &str| InjectedFault {
        kind,
        victim: victim.to_owned(),
        at: 0,
        until: 0,
        note: String::new(),
        was_injected: true,
    };
    assert_eq!(
        violation_count(
            &ok_samples,
            &failed_puts(15),
            &[fault(FaultKind::KillGateway, "test")]
        ),
        0,
        "failures through a killed gateway should not count as an outage"
    );
    assert_eq!(
        violation_count(
            &ok_samples,
            &failed_puts(15),
            &[fault(FaultKind::KillMany, "node-01")]
        ),
        1,
        "failures caused by killed nodes should still count as an outage"
    );
}

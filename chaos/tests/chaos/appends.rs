//! Tests the checker of appended logs. Every record here has ten bytes.

use AppendOutcome::{Acknowledged, Rejected, Unknown};
use tenfour_chaos::checks::appends::history::{
    Append, AppendOutcome, LogHistory, Read, parse_records,
};
use tenfour_chaos::load::value::Value;

fn record(number: u32) -> Value {
    Value::new(1, number, 10)
}

fn records(numbers: &[u32]) -> Vec<Value> {
    numbers.iter().copied().map(record).collect()
}

/// Returns a history of appends, numbered from 1, that all end at 100 µs.
fn history(appends: &[(u64, AppendOutcome)]) -> LogHistory {
    let appends = (1..)
        .zip(appends)
        .map(|(number, &(offset, outcome))| Append {
            record: record(number),
            offset,
            outcome,
            end_us: 100,
        });
    LogHistory {
        appends: appends.collect(),
        reads: Vec::new(),
    }
}

#[test]
fn acknowledged_records_must_appear_once_and_in_order() {
    let history = history(&[(0, Acknowledged), (10, Acknowledged)]);
    history.check(&records(&[1, 2])).unwrap();
    for log in [&[1][..], &[2, 1], &[1, 2, 2], &[1, 2, 3]] {
        assert!(history.check(&records(log)).is_err(), "{log:?}");
    }
}

#[test]
fn exactly_one_competing_append_wins() {
    let is_legal = |first, second, log: &[u32]| {
        history(&[(0, first), (0, second)])
            .check(&records(log))
            .is_ok()
    };
    assert!(is_legal(Acknowledged, Rejected, &[1]));
    assert!(is_legal(Acknowledged, Unknown, &[1]));
    assert!(is_legal(Rejected, Unknown, &[2]));
    assert!(!is_legal(Rejected, Unknown, &[1]));
    assert!(!is_legal(Rejected, Rejected, &[]));
    assert!(!is_legal(Acknowledged, Acknowledged, &[1]));
    assert!(!is_legal(Acknowledged, Unknown, &[1, 2]));
}

#[test]
fn reads_must_be_current_prefixes() {
    let read = |start_us, offset, numbers: &[u32]| Read {
        offset,
        records: records(numbers),
        start_us,
        end_us: start_us + 5,
    };
    let is_legal = |reads: &[Read]| {
        let mut history = history(&[(0, Acknowledged), (10, Acknowledged), (10, Rejected)]);
        history.reads = reads.to_vec();
        history.check(&records(&[1, 2])).is_ok()
    };
    assert!(is_legal(&[read(50, 0, &[1]), read(200, 10, &[2])]));
    assert!(is_legal(&[read(50, 0, &[1, 2]), read(52, 0, &[1])]));
    assert!(!is_legal(&[read(50, 0, &[1, 2]), read(60, 0, &[1])]));
    assert!(!is_legal(&[read(200, 0, &[1])]));
    assert!(!is_legal(&[read(200, 10, &[])]));
    assert!(!is_legal(&[read(50, 0, &[1, 3])]));
    assert!(!is_legal(&[read(50, 15, &[])]));
}

#[test]
fn partial_and_corrupt_records_are_detected() {
    let mut data = [1, 2]
        .map(|number| record(number).pattern().to_bytes())
        .concat();
    assert_eq!(parse_records(&data, 0).unwrap(), records(&[1, 2]));
    assert!(parse_records(&data[..19], 0).is_err());
    assert!(parse_records(&[0; 8], 0).is_err());
    data[19] ^= 1;
    assert!(parse_records(&data, 0).is_err());
}

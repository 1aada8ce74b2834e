//! Tests that a slow disk serves flows in proportion to their weights.

use crate::support::{
    DiskFixture, build_verified_record, create_disk_store, recv_with_timeout, shard_key,
    test_disk_settings,
};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use tenfour_node::disk::{AlignedBuffer, Faults};
use tenfour_node::store::{FetchRange, ReadOptions, fetch_buffer_bytes};
use tenfour_types::flow::Flow;

const SHARD_BYTES: usize = 32 << 10;

type OnDone = Box<dyn FnOnce(bool) + Send>;

/// Stalls the disk's thread in a first job, and meanwhile queues 40 jobs of weight 1 and then 40 of
/// weight 3. Returns the weights in order of completion.
fn queue_backlog(submit: impl Fn(u64, Flow, OnDone)) -> Receiver<u8> {
    let (sender, completions) = channel();
    let (_resume_on_drop, resumed) = channel::<()>();
    let stalled = sender.clone();
    submit(
        80,
        Flow::default(),
        Box::new(move |_| {
            stalled.send(0).unwrap();
            let _ = resumed.recv();
        }),
    );
    recv_with_timeout(&completions);
    for number in 0..80 {
        let weight = if number < 40 { 1 } else { 3 };
        let sender = sender.clone();
        submit(
            number,
            Flow::new(7, weight),
            Box::new(move |is_ok| {
                assert!(is_ok);
                sender.send(weight).unwrap();
            }),
        );
    }
    completions
}

fn assert_three_to_one(completions: &Receiver<u8>) {
    let weights: Vec<u8> = (0..80).map(|_| recv_with_timeout(completions)).collect();
    let heavy_count = weights[..40].iter().filter(|weight| **weight == 3).count();
    assert_eq!(heavy_count, 30, "{weights:?}");
}

#[test]
fn slow_disk_serves_writes_and_reads_by_weight() {
    let fixture = DiskFixture::new();
    let store = create_disk_store(fixture.disk.clone(), test_disk_settings(4 << 20, 8)).unwrap();
    let delay = Duration::from_millis(10);
    fixture.disk.set_faults(Faults {
        flush_delay: delay,
        read_delay: delay,
        ..Faults::default()
    });
    assert_three_to_one(&queue_backlog(|number, flow, on_done| {
        let (record, _) = build_verified_record(number, SHARD_BYTES);
        store.store_record_for_flow(
            flow,
            record,
            Box::new(|outcome| on_done(outcome.result.is_ok())),
        );
    }));
    assert_three_to_one(&queue_backlog(|number, flow, on_done| {
        store.fetch_with_options(
            ReadOptions {
                flow,
                ..ReadOptions::default()
            },
            FetchRange {
                key: shard_key(number, SHARD_BYTES),
                offset: 0,
                bytes: SHARD_BYTES as u32,
            },
            AlignedBuffer::zeroed(fetch_buffer_bytes(SHARD_BYTES)),
            Box::new(|result| on_done(result.is_ok())),
        );
    }));
}

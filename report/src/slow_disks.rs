//! Finds the disks that have recently been much slower than the others. Comparing disks with each
//! other, not with a fixed limit, keeps a cluster that is merely busy from raising a warning.

use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_metadata_client::api::activity::DiskLatencies;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_types::{DiskId, NodeId};

/// A slow disk takes this many times as long as the median disk.
const SLOW_FACTOR: u32 = 5;
/// A disk is not slow at this latency, which a sound hard disk among SSDs can have.
const NORMAL_MICROS_MAX: u32 = 50_000;
/// With fewer disks in use, there is no majority to compare with.
const COMPARED_DISKS_MIN: usize = 3;

type Operation = (&'static str, fn(&DiskLatencies) -> Option<u32>);
const OPERATIONS: [Operation; 3] = [
    ("read", |latencies| latencies.read_micros),
    ("write", |latencies| latencies.write_micros),
    ("flush", |latencies| latencies.flush_micros),
];

struct SlowDisk {
    node: NodeId,
    operation: &'static str,
    micros: u32,
    median_micros: u32,
}

fn find_slow_disks(status: &ClusterStatus) -> BTreeMap<DiskId, SlowDisk> {
    let map = &status.map;
    let slots = map.groups.iter().flat_map(|group| &group.slots);
    // A disk that repair is filling gets much larger batches than the others.
    let filling_disks: BTreeSet<DiskId> = slots
        .filter(|slot| !slot.sources.is_empty())
        .map(|slot| slot.disk)
        .collect();
    let mut slow_disks = BTreeMap::new();
    for (operation, micros_of) in OPERATIONS {
        let disks = status.activity.disk_latencies.iter();
        let mut latencies: Vec<(u32, DiskId)> = disks
            .filter(|(disk, _)| map.is_usable(**disk))
            .filter_map(|(disk, latencies)| Some((micros_of(latencies)?, *disk)))
            .collect();
        if latencies.len() < COMPARED_DISKS_MIN {
            continue;
        }
        latencies.sort_unstable();
        let (median_micros, _) = latencies[latencies.len() / 2];
        let limit_micros = NORMAL_MICROS_MAX.max(median_micros.saturating_mul(SLOW_FACTOR));
        for (micros, disk) in latencies {
            let factor = if filling_disks.contains(&disk) {
                SLOW_FACTOR
            } else {
                1
            };
            if micros > limit_micros.saturating_mul(factor)
                && let Some(node) = map.node_of(disk)
            {
                let slow_disk = SlowDisk {
                    node,
                    operation,
                    micros,
                    median_micros,
                };
                slow_disks.insert(disk, slow_disk);
            }
        }
    }
    slow_disks
}

/// Returns one line for each slow disk.
pub fn describe_slow_disks(status: &ClusterStatus) -> Vec<String> {
    let describe = |(disk, slow): (DiskId, SlowDisk)| {
        format!(
            "disk {disk} of {} is slow: a {} takes about {} ms, and {:.1} ms on the median disk; \
             check it, or replace it",
            slow.node,
            slow.operation,
            slow.micros / 1000,
            f64::from(slow.median_micros) / 1e3
        )
    };
    find_slow_disks(status).into_iter().map(describe).collect()
}

pub fn as_json(status: &ClusterStatus) -> Value {
    let to_json = |(disk, slow): (DiskId, SlowDisk)| {
        json!({
            "node": slow.node.0, "target": disk.0, "operation": slow.operation,
            "seconds": f64::from(slow.micros) / 1e6, "median_seconds": f64::from(slow.median_micros) / 1e6,
        })
    };
    find_slow_disks(status).into_iter().map(to_json).collect()
}

//! Reports garbage collection progress.

use serde_json::json;
use tenfour_metadata_client::api::cluster::{ClusterStatus, GcProgress};

/// Sums the progress of all nodes. `rounds` is the minimum over the nodes.
fn sum(status: &ClusterStatus) -> GcProgress {
    let mut total = GcProgress {
        rounds: u64::MAX,
        ..GcProgress::default()
    };
    for progress in status.collect.values() {
        total.rounds = total.rounds.min(progress.rounds);
        total.copies_buried += progress.copies_buried;
        total.bytes_buried += progress.bytes_buried;
        total.copies_open += progress.copies_open;
        total.copies_unknown += progress.copies_unknown;
        total.targets_barred += progress.targets_barred;
        total.bytes_dead += progress.bytes_dead;
        total.bytes_moved += progress.bytes_moved;
    }
    GcProgress {
        rounds: if status.collect.is_empty() {
            0
        } else {
            total.rounds
        },
        ..total
    }
}

/// Formats the garbage line of `tenfour status`, plus a line for each problem.
pub fn to_text(status: &ClusterStatus) -> String {
    let total = sum(status);
    let mib = |bytes: u64| bytes as f64 / (1 << 20) as f64;
    let mut text = format!(
        "garbage: {} copies collected since the nodes started, {:.1} MiB; {:.1} MiB of it not yet \
         reclaimed",
        total.copies_buried,
        mib(total.bytes_buried),
        mib(total.bytes_dead)
    );
    if total.targets_barred > 0 {
        text += &format!(
            "\nGARBAGE IS NOT COLLECTED on {} disks: the metadata service is not in the state \
             that they last saw. If its current state is correct, run `tenfour admin collect \
             resume`",
            total.targets_barred
        );
    }
    if total.copies_unknown > 0 {
        text += &format!(
            "\n{} copies belong to stripes that are unknown to the metadata service; they are kept",
            total.copies_unknown
        );
    }
    text
}

pub fn as_json(status: &ClusterStatus) -> serde_json::Value {
    let total = sum(status);
    json!({
        "rounds": total.rounds, "copies_buried": total.copies_buried, "bytes_buried": total.bytes_buried, "copies_open": total.copies_open,
        "copies_unknown": total.copies_unknown, "targets_barred": total.targets_barred, "bytes_dead": total.bytes_dead, "bytes_moved": total.bytes_moved,
    })
}

//! Reports garbage collection progress.

use serde_json::json;
use tenfour_metadata_client::api::cluster::{ClusterStatus, GcProgress};

/// Sums the progress of all nodes. `rounds` is the minimum over the nodes.
fn sum(status: &ClusterStatus) -> GcProgress {
    let mut all = GcProgress {
        rounds: u64::MAX,
        ..GcProgress::default()
    };
    for each in status.collect.values() {
        all.rounds = all.rounds.min(each.rounds);
        all.copies_buried += each.copies_buried;
        all.bytes_buried += each.bytes_buried;
        all.copies_open += each.copies_open;
        all.copies_unknown += each.copies_unknown;
        all.targets_barred += each.targets_barred;
        all.bytes_dead += each.bytes_dead;
        all.bytes_moved += each.bytes_moved;
    }
    GcProgress {
        rounds: if status.collect.is_empty() {
            0
        } else {
            all.rounds
        },
        ..all
    }
}

/// Formats the garbage line of `tenfour status`, plus a line for each problem.
pub fn to_text(status: &ClusterStatus) -> String {
    let all = sum(status);
    let mib = |bytes: u64| bytes as f64 / (1 << 20) as f64;
    let mut text = format!(
        "garbage: {} copies collected since the nodes started, {:.1} MiB; {:.1} MiB of it not yet \
         reclaimed",
        all.copies_buried,
        mib(all.bytes_buried),
        mib(all.bytes_dead)
    );
    if all.targets_barred > 0 {
        text += &format!(
            "\nGARBAGE IS NOT COLLECTED on {} disks: the metadata service is not in the state \
             that they last saw. If its current state is correct, run `tenfour admin collect \
             resume`",
            all.targets_barred
        );
    }
    if all.copies_unknown > 0 {
        text += &format!(
            "\n{} copies belong to stripes that are unknown to the metadata service; they are kept",
            all.copies_unknown
        );
    }
    text
}

pub fn as_json(status: &ClusterStatus) -> serde_json::Value {
    let all = sum(status);
    json!({
        "rounds": all.rounds, "copies_buried": all.copies_buried, "bytes_buried": all.bytes_buried, "copies_open": all.copies_open,
        "copies_unknown": all.copies_unknown, "targets_barred": all.targets_barred, "bytes_dead": all.bytes_dead, "bytes_moved": all.bytes_moved,
    })
}

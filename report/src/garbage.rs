//! Reports garbage collection progress.

use crate::gateways::{GatewayLease, gateway_leases};
use crate::units::counted;
use serde_json::json;
use tenfour_metadata_client::api::cluster::{ClusterStatus, GcProgress};

/// Sums the garbage collection progress of all nodes. `rounds`, the number of completed collection
/// passes, is not summed: it is the minimum over all nodes.
fn total_progress(status: &ClusterStatus) -> GcProgress {
    let mut total = GcProgress {
        rounds: u64::MAX,
        ..GcProgress::default()
    };
    for progress in status.gc.values() {
        total.rounds = total.rounds.min(progress.rounds);
        total.copies_tombstoned += progress.copies_tombstoned;
        total.bytes_tombstoned += progress.bytes_tombstoned;
        total.copies_undecided += progress.copies_undecided;
        total.copies_unknown += progress.copies_unknown;
        total.disks_suspended += progress.disks_suspended;
        total.bytes_dead += progress.bytes_dead;
        total.bytes_moved += progress.bytes_moved;
    }
    GcProgress {
        rounds: if status.gc.is_empty() {
            0
        } else {
            total.rounds
        },
        ..total
    }
}

/// Formats the garbage line of `tenfour status`, plus a line for each problem.
pub fn to_text(status: &ClusterStatus) -> String {
    let total = total_progress(status);
    let to_mib = |bytes: u64| bytes as f64 / (1 << 20) as f64;
    let mut text = format!(
        "garbage: {} shards ({:.1} MiB) collected since the nodes started; {:.1} MiB of that is not yet \
         reclaimed",
        total.copies_tombstoned,
        to_mib(total.bytes_tombstoned),
        to_mib(total.bytes_dead)
    );
    if total.disks_suspended > 0 {
        text += &format!(
            "\nGARBAGE IS NOT COLLECTED on {}: the metadata was restored or replaced since \
             garbage collection last ran on them. If the current metadata is correct, run `tenfour admin collect \
             resume`",
            counted(total.disks_suspended, "disk")
        );
    }
    if total.copies_unknown > 0 {
        text += &format!(
            "\n{} shards belong to stripes that are unknown to the metadata service; garbage \
             collection keeps these shards",
            total.copies_unknown
        );
    }
    text
}

/// Returns what currently blocks reclaiming the space of deleted objects, as a pair:
/// - whether reclamation is waiting for the next metadata backup;
/// - the names of the unresponsive gateways, whose leases keep deleted data from being collected.
fn reclamation_blockers(status: &ClusterStatus) -> (bool, Vec<&str>) {
    let silent_leases = gateway_leases(status).filter(GatewayLease::is_silent);
    (
        status.backup_lease().is_some(),
        silent_leases.map(|lease| lease.gateway_name).collect(),
    )
}

/// Formats a line of `tenfour status` for each reason why deleted data is not freed yet.
pub fn describe_reclamation_blockers(status: &ClusterStatus) -> Vec<String> {
    let (waits_for_backup, silent_gateway_names) = reclamation_blockers(status);
    let backup_line = waits_for_backup.then(|| {
        "  the space of objects deleted or overwritten since the last metadata backup is freed \
         after the next backup (`tenfour admin backup-metadata` takes one now)"
            .to_owned()
    });
    let gateway_lines = silent_gateway_names.iter().map(|name| {
        format!("  space reclamation is blocked by the gateway {name:?}, which is not responding")
    });
    gateway_lines.chain(backup_line).collect()
}

pub fn as_json(status: &ClusterStatus) -> serde_json::Value {
    let total = total_progress(status);
    let (waits_for_backup, silent_gateway_names) = reclamation_blockers(status);
    json!({
        "waits_for_backup": waits_for_backup, "waits_for_gateways": silent_gateway_names,
        "rounds": total.rounds, "copies_buried": total.copies_tombstoned, "bytes_buried": total.bytes_tombstoned, "copies_open": total.copies_undecided,
        "copies_unknown": total.copies_unknown, "targets_barred": total.disks_suspended, "bytes_dead": total.bytes_dead, "bytes_moved": total.bytes_moved,
    })
}

//! Health checks of the space for objects, of stripes, and of garbage collection.

use super::{Finding, Severity};
use crate::model::ClusterHealth;
use crate::space::{SpaceUsage, free_object_capacity};
use crate::units::counted;
use crate::{repair, scrub};
use tenfour_metadata_client::api::cluster::ClusterStatus;

/// The severity is a warning if less than this percentage of the capacity for objects is free.
const LOW_SPACE_PERCENT: u64 = 20;
/// The severity is critical if less than this percentage of the capacity for objects is free.
const CRITICAL_SPACE_PERCENT: u64 = 10;

pub(super) fn check_space(status: &ClusterStatus) -> Option<Finding> {
    let usage = SpaceUsage::for_cluster(status);
    usage.fullest_disk?;
    let free_capacity = free_object_capacity(status);
    let stored_bytes = status.map.shape().bytes_excluding_parity(usage.used_bytes);
    let free_percent = (u128::from(free_capacity.total_bytes) * 100
        / u128::from(free_capacity.total_bytes + stored_bytes).max(1))
        as u64;
    let free_percent_text = || format!("{free_percent} % of the capacity for objects is free");
    let (severity, text) = match free_percent {
        ..CRITICAL_SPACE_PERCENT => (Severity::Critical, free_percent_text()),
        CRITICAL_SPACE_PERCENT..LOW_SPACE_PERCENT => (Severity::Warning, free_percent_text()),
        _ if free_capacity.full_tolerance_bytes_left == 0 => (
            Severity::Warning,
            "Some disks are full, so new objects survive fewer node or disk failures".to_owned(),
        ),
        _ => return None,
    };
    Some((
        severity,
        format!("{text}: add disks or nodes, or delete objects."),
    ))
}

pub(super) fn describe_incomplete_scan(health: &ClusterHealth) -> Option<String> {
    let text = "not all stripes could be checked in time, so the cluster may tolerate fewer failures \
         than reported";
    (!health.stripe_redundancy.has_scanned_all_misplaced).then(|| text.to_owned())
}

pub(super) fn describe_damaged_shards(health: &ClusterHealth) -> Option<String> {
    // Report `shards_left` only while all stripes and placement groups are healthy. Only then does
    // it count nothing but missing or damaged shards. At other times it also counts intact shards
    // that are being moved to another disk.
    let is_no_shard_moving = health.stripe_redundancy.has_scanned_all_misplaced
        && health.stripe_redundancy.degraded_count == 0
        && health.effective_map.healthy_group_count() == health.effective_map.groups.len();
    // Repair counts a bad shard only once a round has started, and never those of backups.
    let shards_left = repair::total_progress(&health.status)
        .shards_left
        .max(scrub::total_progress(&health.status).pending_rebuilds);
    (is_no_shard_moving && shards_left > 0).then(|| {
        format!(
            "{} must be rebuilt; until then, the affected objects or backups have reduced \
             redundancy",
            counted(shards_left, "missing or damaged shard")
        )
    })
}

/// Reports stored stripes that are wider (have more data shards) than new stripes. They may not
/// survive the intended number of node losses.
pub(super) fn describe_wide_stripes(health: &ClusterHealth) -> Option<String> {
    let current_shape = health.shapes.current;
    match health.shapes.wider_stripe_count {
        Some(0) => None,
        Some(stripe_count) => Some(format!(
            "{stripe_count} stripes have more data shards than the cluster's {current_shape} layout, so they \
             tolerate fewer node failures until they are restriped: see `tenfour admin stripes \
             --help`"
        )),
        None => Some(format!(
            "the scan of stripe layouts has not finished. Stripes wider than {current_shape} may \
             exist, and would survive fewer node losses"
        )),
    }
}

pub(super) fn describe_suspended_collection(status: &ClusterStatus) -> Option<String> {
    let text = "garbage collection is suspended: if the metadata's current state is correct, run \
         `tenfour admin collect resume`";
    let mut nodes = status.gc.values();
    nodes
        .any(|progress| progress.disks_suspended > 0)
        .then(|| text.to_owned())
}

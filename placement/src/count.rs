//! Chooses the number of placement groups for a cluster.

use tenfour_types::Level;
use tenfour_types::level::MANY_PLACEMENT_GROUPS;
use tenfour_types::limits::TOTAL_SHARDS;

/// Minimum slots per disk, so that its share can be adjusted in steps of one percent.
const SLOTS_PER_DISK: usize = 100;
const GROUPS_MIN: usize = 64;
const GROUPS_MAX: usize = 8192;
/// Maximum number of groups that metadata replicas of every version accept.
const LEGACY_GROUPS_MAX: usize = 16_384;
/// Maximum number of groups from cluster feature level [`MANY_PLACEMENT_GROUPS`] on.
const MANY_GROUPS_MAX: usize = 131_072;
/// Counts above the legacy maximum are rounded up to a multiple of this, not to a power of two,
/// because every process holds the map.
const MANY_GROUPS_STEP: usize = 1024;

/// Returns the default number of placement groups for a new cluster: a power of two from 64 to
/// 8,192, with at least 100 slots per disk where that range allows.
pub fn default_group_count(disk_count: usize) -> usize {
    recommended_group_count(disk_count, Level::FIRST).min(GROUPS_MAX)
}

/// Like `default_group_count`, but up to [`group_count_max`]. For callers that request an explicit
/// count: the default cannot change, because replicas of all versions must compute the same value.
///
/// A lost disk is rebuilt by as many disks as it had slots. With too few groups for the cluster,
/// adding nodes would make rebuilds slower.
pub fn recommended_group_count(disk_count: usize, feature_level: Level) -> usize {
    let count = disk_count
        .saturating_mul(SLOTS_PER_DISK)
        .div_ceil(TOTAL_SHARDS);
    match count.clamp(GROUPS_MIN, group_count_max(feature_level)) {
        count if count > LEGACY_GROUPS_MAX => count.next_multiple_of(MANY_GROUPS_STEP),
        count => count.next_power_of_two(),
    }
}

/// Returns the maximum number of placement groups at this cluster feature level.
pub fn group_count_max(feature_level: Level) -> usize {
    if feature_level < MANY_PLACEMENT_GROUPS {
        LEGACY_GROUPS_MAX
    } else {
        MANY_GROUPS_MAX
    }
}

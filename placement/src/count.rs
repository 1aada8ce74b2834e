//! Chooses the number of placement groups for a cluster.

use tenfour_types::Level;
use tenfour_types::level::MANY_PLACEMENT_GROUPS_LEVEL;
use tenfour_types::limits::TOTAL_SHARDS;

/// Desired minimum number of slots per disk, so that a disk's share of the data can be adjusted in
/// steps of one percent. A placement group has 14 slots, each of which assigns one shard to a disk.
const SLOTS_PER_DISK_MIN: usize = 100;
const GROUPS_MIN: usize = 64;
const DEFAULT_GROUPS_MAX: usize = 8192;
/// Maximum number of placement groups below feature level [`MANY_PLACEMENT_GROUPS_LEVEL`]. Older
/// releases reject more.
const LEGACY_GROUPS_MAX: usize = 16_384;
/// Maximum number of placement groups at feature level [`MANY_PLACEMENT_GROUPS_LEVEL`] or later.
const EXTENDED_GROUPS_MAX: usize = 131_072;
/// Group counts above `LEGACY_GROUPS_MAX` are rounded up to a multiple of this number, instead of
/// to a power of two. A power of two would needlessly enlarge the cluster map, which every process
/// keeps in memory.
const EXTENDED_GROUPS_STEP: usize = 1024;

/// Returns the default number of placement groups for a new cluster. This is the smallest power of
/// two that gives each disk 100 slots, clamped to the range 64 to 8,192.
pub fn default_group_count(disk_count: usize) -> usize {
    recommended_group_count(disk_count, Level::FIRST).min(DEFAULT_GROUPS_MAX)
}

/// Like `default_group_count`, but allows up to [`group_count_max`] groups. The metadata service
/// uses the default count unless the caller sends this one in its command. The default itself
/// cannot be raised, because metadata replicas of all releases must compute the same value.
///
/// The count grows with the cluster to keep rebuilds fast. Each slot of a lost disk is rebuilt on
/// one other disk, so fewer slots per disk mean less parallelism.
pub fn recommended_group_count(disk_count: usize, feature_level: Level) -> usize {
    let needed_group_count = disk_count
        .saturating_mul(SLOTS_PER_DISK_MIN)
        .div_ceil(TOTAL_SHARDS);
    match needed_group_count.clamp(GROUPS_MIN, group_count_max(feature_level)) {
        count if count > LEGACY_GROUPS_MAX => count.next_multiple_of(EXTENDED_GROUPS_STEP),
        count => count.next_power_of_two(),
    }
}

/// Returns the maximum number of placement groups at this cluster feature level.
pub fn group_count_max(feature_level: Level) -> usize {
    if feature_level < MANY_PLACEMENT_GROUPS_LEVEL {
        LEGACY_GROUPS_MAX
    } else {
        EXTENDED_GROUPS_MAX
    }
}

//! How many placement groups a cluster has.

use tenfour_types::Level;
use tenfour_types::level::MANY_GROUPS;
use tenfour_types::limits::TOTAL_SHARDS;

/// Slots that a target should have at least, so that its share can be fine-tuned to a percent.
const SLOTS_PER_TARGET: usize = 100;
const GROUPS_MIN: usize = 64;
const GROUPS_MAX: usize = 8192;
/// The most that metadata replicas of any version lay.
const LEGACY_GROUPS_MAX: usize = 16_384;
/// The same from [`MANY_GROUPS`] on.
const MANY_GROUPS_MAX: usize = 131_072;
/// Such numbers are rounded up to a multiple of this: every process holds the map.
const MANY_GROUPS_STEP: usize = 1024;

/// Placement groups for a cluster that begins with so many targets: a power of two, 64 to 8,192, with 100 slots or more per
/// target as far as that goes.
pub fn default_group_count(targets: usize) -> usize {
    recommended_group_count(targets, Level::FIRST).min(GROUPS_MAX)
}

/// The same up to [`group_count_max`], for whoever asks for groups: replicas that choose the number themselves all have to choose the same, whatever their
/// version.
///
/// A lost target is rebuilt by as many others as it had slots. With a bound that is too low for the cluster, more nodes would make that slower.
pub fn recommended_group_count(targets: usize, level: Level) -> usize {
    let count = targets.saturating_mul(SLOTS_PER_TARGET).div_ceil(TOTAL_SHARDS);
    match count.clamp(GROUPS_MIN, group_count_max(level)) {
        count if count > LEGACY_GROUPS_MAX => count.next_multiple_of(MANY_GROUPS_STEP),
        count => count.next_power_of_two(),
    }
}

/// The most placement groups that a cluster of this level lays.
pub fn group_count_max(level: Level) -> usize {
    if level < MANY_GROUPS { LEGACY_GROUPS_MAX } else { MANY_GROUPS_MAX }
}

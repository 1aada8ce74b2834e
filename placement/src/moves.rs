//! Compares two versions of the placement groups. A group has one slot per shard index, and each
//! slot assigns its shard to a disk.

use crate::map::PlacementGroup;
use tenfour_types::{DiskId, PlacementGroupId, ShardIndex};

/// A slot's move from one disk to another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PlannedMove {
    pub group_id: PlacementGroupId,
    pub index: ShardIndex,
    pub from: DiskId,
    pub to_disk: DiskId,
}

/// Returns a move for each slot whose disk differs, ordered by group and shard index. Ignores
/// placement groups that exist in only one of the two lists.
pub fn moves_between(
    old_groups: &[PlacementGroup],
    new_groups: &[PlacementGroup],
) -> Vec<PlannedMove> {
    let mut moves = Vec::new();
    for (group_index, (old_group, new_group)) in old_groups.iter().zip(new_groups).enumerate() {
        for shard_index in ShardIndex::all() {
            let from_disk = old_group.slot(shard_index).disk;
            let to_disk = new_group.slot(shard_index).disk;
            if from_disk != to_disk {
                moves.push(PlannedMove {
                    group_id: PlacementGroupId(group_index as u32),
                    index: shard_index,
                    from: from_disk,
                    to_disk,
                });
            }
        }
    }
    moves
}

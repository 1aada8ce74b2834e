//! Finds the shard assignments (slots) that differ between two versions of the placement groups.

use crate::map::PlacementGroup;
use tenfour_types::{DiskId, PlacementGroupId, ShardIndex};

/// A slot's move from one disk to another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    pub group: PlacementGroupId,
    pub index: ShardIndex,
    pub from: DiskId,
    pub to: DiskId,
}

/// Returns the slots whose disk differs between two tables, in order. Placement groups present in
/// only one table are ignored.
pub fn diff(old_groups: &[PlacementGroup], new_groups: &[PlacementGroup]) -> Vec<Move> {
    let mut moves = Vec::new();
    for (group_index, (old_group, new_group)) in old_groups.iter().zip(new_groups).enumerate() {
        for index in ShardIndex::all() {
            let (from, to) = (old_group.slot(index).disk, new_group.slot(index).disk);
            if from != to {
                moves.push(Move {
                    group: PlacementGroupId(group_index as u32),
                    index,
                    from,
                    to,
                });
            }
        }
    }
    moves
}

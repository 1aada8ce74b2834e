//! Compares two tables of placement groups.

use crate::map::PlacementGroup;
use tenfour_types::{GroupId, ShardIndex, TargetId};

/// A slot's move from one disk to another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    pub group: GroupId,
    pub index: ShardIndex,
    pub from: TargetId,
    pub to: TargetId,
}

/// Returns the slots whose disk differs between two tables, in order. Placement groups present in
/// only one table are ignored.
pub fn diff(old: &[PlacementGroup], new: &[PlacementGroup]) -> Vec<Move> {
    let mut moves = Vec::new();
    for (group, (old, new)) in old.iter().zip(new).enumerate() {
        for index in ShardIndex::all() {
            let (from, to) = (old.slot(index).target, new.slot(index).target);
            if from != to {
                moves.push(Move {
                    group: GroupId(group as u32),
                    index,
                    from,
                    to,
                });
            }
        }
    }
    moves
}

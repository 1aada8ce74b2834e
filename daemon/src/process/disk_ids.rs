//! Assigns ids to disks that have no fixed id in the node's configuration.
//!
//! A disk's superblock records its id, so an id has to be chosen only for a directory without a
//! superblock. Such a directory could be the mount point of a disk that is registered in the
//! cluster map but not mounted. So if one of the node's registered disks is missing, the directory
//! gets that disk's id. It gets a new id only if no registered disk is missing, or if the missing
//! ones are marked lost.

use crate::config::DiskSection;
use anyhow::{Context, Result};
use std::collections::BTreeSet;
use tenfour_placement::ClusterMap;
use tenfour_types::{DiskId, NodeId};

/// Size of each node's range of disk ids. For example, the disks of node 7 get the ids 7001 to
/// 7999.
const IDS_PER_NODE: u32 = 1000;
/// Ids at or above this value are reserved for the metadata service to assign.
const FIRST_RESERVED_ID: u32 = 1_000_000;

/// What a disk's directory holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DirContents {
    /// A disk of this node.
    Disk(DiskId),
    /// The directory is empty, and its file system is mounted.
    Empty,
    /// The directory is missing or unreadable, or holds something else.
    Unknown,
}

/// Returns a disk id for each directory, in order. Each directory gets the first id that applies:
///
/// 1. the fixed id in its configuration section;
/// 2. the id in its superblock;
/// 3. the preferred id in its configuration section;
/// 4. the id of one of this node's registered disks that no other directory holds;
/// 5. an unused id.
pub(super) fn assign_ids(
    node_id: NodeId,
    dirs: &[(&DiskSection, DirContents)],
    map: &ClusterMap,
) -> Result<Vec<DiskId>> {
    let mut taken_ids = BTreeSet::new();
    let mut ids_per_dir: Vec<Option<DiskId>> = Vec::new();
    for (section, contents) in dirs {
        let id = match contents {
            _ if !section.has_automatic_id() => Some(DiskId(section.id)),
            // If an earlier directory already has this disk id, then this directory holds a copy of
            // that disk, or the same disk mounted twice. It does not get the id.
            DirContents::Disk(id) if !taken_ids.contains(id) => Some(*id),
            _ => None,
        };
        taken_ids.extend(id);
        ids_per_dir.push(id);
    }
    for (id, (section, _)) in ids_per_dir
        .iter_mut()
        .zip(dirs)
        .filter(|(id, _)| id.is_none())
    {
        let preferred_id = DiskId(section.id);
        let is_lost = map.disks.contains_key(&preferred_id) && map.is_lost(preferred_id);
        let belongs_to_other_node = map
            .node_of(preferred_id)
            .is_some_and(|owner| owner != node_id);
        if section.id != 0 && !is_lost && !belongs_to_other_node && taken_ids.insert(preferred_id) {
            *id = Some(preferred_id);
        }
    }
    let mut choose_id = |contents: DirContents| {
        let unclaimed_registered_ids = || {
            let own_disks = map.disks.iter().filter(|(_, disk)| disk.node == node_id);
            own_disks
                .map(|(id, _)| *id)
                .filter(|id| !taken_ids.contains(id))
        };
        let first_id = node_id.0.saturating_mul(IDS_PER_NODE).saturating_add(1);
        let find_unused_id = || {
            let mut candidate_ids = (first_id..FIRST_RESERVED_ID)
                .take(IDS_PER_NODE as usize - 1)
                .map(DiskId);
            candidate_ids.find(|id| !taken_ids.contains(id) && !map.disks.contains_key(id))
        };
        // A missing or unreadable directory keeps the id of a lost disk, so that `tenfour status`
        // still shows that disk. An empty directory is taken to be a replacement disk, and gets a
        // new id.
        let find_lost_id = || {
            unclaimed_registered_ids()
                .next_back()
                .filter(|_| contents != DirContents::Empty)
        };
        let id = unclaimed_registered_ids()
            .find(|id| !map.is_lost(*id))
            .or_else(find_lost_id)
            .or_else(find_unused_id)?;
        taken_ids.insert(id);
        Some(id)
    };
    let ids_with_dirs = ids_per_dir.into_iter().zip(dirs);
    ids_with_dirs
        .map(|(id, (section, contents))| {
            id.or_else(|| choose_id(*contents)).with_context(|| {
                let dir = section.dir.display();
                format!(
                    "cannot assign a disk id to {dir} automatically: set an unused `id` in its \
                     [[target]] section"
                )
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::DirContents::{Empty, Unknown};
    use super::*;
    use tenfour_placement::{Disk, DiskState};

    /// Runs `assign_ids` for node 7. `dirs` holds each directory's preferred id (0 for none) and
    /// its contents. `live_ids` and `lost_ids` are the node's disks in the cluster map.
    fn assigned_ids(dirs: &[(u32, DirContents)], live_ids: &[u32], lost_ids: &[u32]) -> Vec<u32> {
        let mut map = ClusterMap::default();
        for (ids, state) in [(live_ids, DiskState::Up), (lost_ids, DiskState::Poisoned)] {
            let disk_entry = |id: &u32| {
                (
                    DiskId(*id),
                    Disk {
                        node: NodeId(7),
                        weight: 1,
                        state,
                    },
                )
            };
            map.disks.extend(ids.iter().map(disk_entry));
        }
        let parse_section = |(id, _): &(u32, _)| {
            toml::from_str(&format!("id = {id}\nautomatic_id = true\nfolder = '/d'")).unwrap()
        };
        let sections: Vec<DiskSection> = dirs.iter().map(parse_section).collect();
        let dirs: Vec<_> = sections
            .iter()
            .zip(dirs.iter().map(|(_, contents)| *contents))
            .collect();
        let ids = assign_ids(NodeId(7), &dirs, &map).unwrap();
        ids.into_iter().map(|id| id.0).collect()
    }

    fn holds_disk(id: u32) -> DirContents {
        DirContents::Disk(DiskId(id))
    }

    #[test]
    fn ids_survive_added_removed_and_reordered_directories() {
        assert_eq!(
            assigned_ids(&[(0, Unknown), (7001, Empty), (0, Empty)], &[], &[]),
            [7002, 7001, 7003]
        );
        assert_eq!(
            assigned_ids(&[(7001, holds_disk(7002))], &[7001, 7002], &[]),
            [7002]
        );
        assert_eq!(
            assigned_ids(&[(7001, Empty), (0, holds_disk(7001))], &[7001], &[]),
            [7002, 7001]
        );
    }

    #[test]
    fn empty_directory_replaces_only_a_lost_disk() {
        for preferred_id in [0, 7002] {
            let dirs_with_second = |contents| [(7001, holds_disk(7001)), (preferred_id, contents)];
            assert_eq!(
                assigned_ids(&dirs_with_second(Empty), &[7001, 7002], &[]),
                [7001, 7002],
                "an empty directory must keep the id of a live disk, which may not be mounted yet"
            );
            assert_eq!(
                assigned_ids(&dirs_with_second(Unknown), &[7001], &[7002]),
                [7001, 7002]
            );
            assert_eq!(
                assigned_ids(&dirs_with_second(Empty), &[7001], &[7002]),
                [7001, 7003]
            );
            assert_eq!(
                assigned_ids(&dirs_with_second(holds_disk(7003)), &[7001, 7003], &[7002]),
                [7001, 7003]
            );
            for contents in [Empty, Unknown] {
                assert_eq!(
                    assigned_ids(&dirs_with_second(contents), &[7001, 7003], &[7002]),
                    [7001, 7003],
                    "the directory must keep the id of the replacement disk, which may not be mounted yet"
                );
            }
        }
    }
}

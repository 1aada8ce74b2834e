//! Chooses the ids of disks whose configuration leaves that to the node.
//!
//! A disk's superblock records its id, so only directories without one need a choice. Invariant:
//! such a directory does not become a new disk while it could be the mount point of a disk that the
//! cluster still counts on.

use crate::config::DiskSection;
use anyhow::{Context, Result};
use std::collections::BTreeSet;
use tenfour_placement::ClusterMap;
use tenfour_types::{DiskId, NodeId};

/// The disks of node 7 get the ids 7001 to 7999.
const IDS_PER_NODE: u32 = 1000;
/// The metadata service assigns the ids from here on.
const ID_LIMIT: u32 = 1_000_000;

/// What a disk's directory holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DirContents {
    /// A disk of this node.
    Disk(DiskId),
    /// Nothing, on a mounted file system.
    Empty,
    /// The directory is missing or unreadable, or holds something else.
    Unknown,
}

/// Returns the id of the disk in each directory, in order.
pub(super) fn assign_ids(
    node: NodeId,
    dirs: &[(&DiskSection, DirContents)],
    map: &ClusterMap,
) -> Result<Vec<DiskId>> {
    let mut taken_ids = BTreeSet::new();
    let mut ids: Vec<Option<DiskId>> = Vec::new();
    for (section, contents) in dirs {
        let id = match contents {
            _ if !section.has_automatic_id() => Some(DiskId(section.id)),
            // A second directory with the same superblock is a copy, or the same disk mounted twice.
            DirContents::Disk(id) if !taken_ids.contains(id) => Some(*id),
            _ => None,
        };
        taken_ids.extend(id);
        ids.push(id);
    }
    for (id, (section, _)) in ids.iter_mut().zip(dirs).filter(|(id, _)| id.is_none()) {
        let preferred_id = DiskId(section.id);
        let is_lost = map.disks.contains_key(&preferred_id) && map.is_lost(preferred_id);
        let is_foreign = map.node_of(preferred_id).is_some_and(|owner| owner != node);
        if section.id != 0 && !is_lost && !is_foreign && taken_ids.insert(preferred_id) {
            *id = Some(preferred_id);
        }
    }
    let mut choose_id = |contents: DirContents| {
        let absent_disks = || {
            let own_disks = map.disks.iter().filter(|(_, disk)| disk.node == node);
            own_disks
                .map(|(id, _)| *id)
                .filter(|id| !taken_ids.contains(id))
        };
        let first_id = node.0.saturating_mul(IDS_PER_NODE).saturating_add(1);
        let unused_id = || {
            let mut candidates = (first_id..ID_LIMIT)
                .take(IDS_PER_NODE as usize - 1)
                .map(DiskId);
            candidates.find(|id| !taken_ids.contains(id) && !map.disks.contains_key(id))
        };
        // A lost disk keeps its id, and so stays in `status`, until an empty directory replaces it.
        let lost_id = || {
            absent_disks()
                .next_back()
                .filter(|_| contents != DirContents::Empty)
        };
        let id = absent_disks()
            .find(|id| !map.is_lost(*id))
            .or_else(lost_id)
            .or_else(unused_id)?;
        taken_ids.insert(id);
        Some(id)
    };
    let assignments = ids.into_iter().zip(dirs);
    assignments
        .map(|(id, (section, contents))| {
            id.or_else(|| choose_id(*contents)).with_context(|| {
                let dir = section.dir.display();
                format!("no disk id is free for {dir}: give its [[target]] an unused `id`")
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::DirContents::{Empty, Unknown};
    use super::*;
    use tenfour_placement::{Disk, DiskState};

    /// `dirs` has each directory's preferred id, or 0.
    fn ids(dirs: &[(u32, DirContents)], live_ids: &[u32], lost_ids: &[u32]) -> Vec<u32> {
        let mut map = ClusterMap::default();
        for (ids, state) in [(live_ids, DiskState::Up), (lost_ids, DiskState::Poisoned)] {
            let disk = |id: &u32| {
                (
                    DiskId(*id),
                    Disk {
                        node: NodeId(7),
                        weight: 1,
                        state,
                    },
                )
            };
            map.disks.extend(ids.iter().map(disk));
        }
        let section = |(id, _): &(u32, _)| {
            toml::from_str(&format!("id = {id}\nautomatic_id = true\nfolder = '/d'")).unwrap()
        };
        let sections: Vec<DiskSection> = dirs.iter().map(section).collect();
        let dirs: Vec<_> = sections
            .iter()
            .zip(dirs.iter().map(|(_, contents)| *contents))
            .collect();
        let ids = assign_ids(NodeId(7), &dirs, &map).unwrap();
        ids.into_iter().map(|id| id.0).collect()
    }

    fn disk(id: u32) -> DirContents {
        DirContents::Disk(DiskId(id))
    }

    #[test]
    fn ids_survive_added_removed_and_reordered_directories() {
        assert_eq!(
            ids(&[(0, Unknown), (7001, Empty), (0, Empty)], &[], &[]),
            [7002, 7001, 7003]
        );
        assert_eq!(ids(&[(7001, disk(7002))], &[7001, 7002], &[]), [7002]);
        assert_eq!(
            ids(&[(7001, Empty), (0, disk(7001))], &[7001], &[]),
            [7002, 7001]
        );
    }

    #[test]
    fn empty_directory_replaces_only_a_lost_disk() {
        for preferred_id in [0, 7002] {
            let dirs = |contents| [(7001, disk(7001)), (preferred_id, contents)];
            assert_eq!(
                ids(&dirs(Empty), &[7001, 7002], &[]),
                [7001, 7002],
                "it may not be mounted yet"
            );
            assert_eq!(ids(&dirs(Unknown), &[7001], &[7002]), [7001, 7002]);
            assert_eq!(ids(&dirs(Empty), &[7001], &[7002]), [7001, 7003]);
            assert_eq!(ids(&dirs(disk(7003)), &[7001, 7003], &[7002]), [7001, 7003]);
            for contents in [Empty, Unknown] {
                assert_eq!(
                    ids(&dirs(contents), &[7001, 7003], &[7002]),
                    [7001, 7003],
                    "the replacement is awaited"
                );
            }
        }
    }
}

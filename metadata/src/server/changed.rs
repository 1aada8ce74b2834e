//! Determines which parts of the cached cluster state a Raft log entry has changed.
//!
//! Each replica keeps a decoded copy of group 0's state in memory. Group 0 is the cluster
//! configuration group. The cluster map and the config can be large, and most entries change
//! neither. They are therefore decoded again only if they may have changed.
//!
//! Group 0 announces every new map or config to the other metadata groups with a fence, which is a
//! numbered notification that each of them commits. The recent fences therefore show what has
//! changed.

use crate::state::{ClusterOverview, pending_fences};
use crate::table::{Table, TableError};
use tenfour_metadata_client::api::index::Fence;

/// Maximum number of pending fences to examine. If there are more, both the map and the config are
/// decoded again.
const EXAMINED_FENCES_MAX: usize = 64;

/// The parts of group 0's state that may have changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ChangedParts {
    pub(super) is_map_changed: bool,
    pub(super) is_config_changed: bool,
}

impl ChangedParts {
    const NOTHING: Self = Self {
        is_map_changed: false,
        is_config_changed: false,
    };
    pub(super) const ALL: Self = Self {
        is_map_changed: true,
        is_config_changed: true,
    };

    /// Returns what may have changed between two overviews (summaries) of group 0's state. `table`
    /// must hold the state that `current_overview` describes.
    pub(super) fn between(
        previous_overview: &ClusterOverview,
        current_overview: &ClusterOverview,
        table: &dyn Table,
    ) -> Result<Self, TableError> {
        let previous_fence_number = previous_overview.last_fence_number;
        let current_fence_number = current_overview.last_fence_number;
        // `state_mark` changes when the state is bootstrapped or restored, and a restore can also
        // lower the fence number. The fences do not show what changed in those cases.
        if previous_overview.state_mark != current_overview.state_mark
            || previous_fence_number > current_fence_number
        {
            return Ok(Self::ALL);
        }
        if previous_fence_number == current_fence_number {
            return Ok(Self::NOTHING);
        }
        // Fences can be read only through `pending_fences`, which lists those that a given group
        // has not committed yet. Find a group that has committed none of the new fences.
        let lagging_groups = current_overview
            .committed_fence_numbers
            .iter()
            .filter(|(_, committed_fence_number)| *committed_fence_number <= previous_fence_number);
        let Some((lagging_group, _)) =
            lagging_groups.max_by_key(|(_, committed_fence_number)| *committed_fence_number)
        else {
            return Ok(Self::ALL);
        };
        let fences = pending_fences(table, *lagging_group, EXAMINED_FENCES_MAX)?;
        if fences
            .last()
            .is_none_or(|(fence_number, _)| *fence_number < current_fence_number)
        {
            return Ok(Self::ALL);
        }
        let mut changed_parts = Self::NOTHING;
        for (_, fence) in fences
            .iter()
            .filter(|(fence_number, _)| *fence_number > previous_fence_number)
        {
            changed_parts.is_map_changed |= matches!(fence, Fence::Epoch(_));
            changed_parts.is_config_changed |= matches!(fence, Fence::Config(_));
        }
        Ok(changed_parts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{apply_cluster_command, cluster_config, cluster_map, cluster_overview};
    use crate::table::MemoryTable;
    use tenfour_metadata_client::api::ClusterCommand;
    use tenfour_metadata_client::api::cluster::User;
    use tenfour_types::{BucketName, ClusterId, DiskId, Level, MetaGroupId, NodeId};

    #[test]
    fn only_changed_parts_are_decoded_again() {
        let mut table = MemoryTable::default();
        let register_node = |node_id: u32| ClusterCommand::RegisterNode {
            node: NodeId(node_id),
            endpoints: vec![format!("tcp:127.0.0.1:{node_id}")],
            rack: "r".to_owned(),
            disks: vec![(DiskId(node_id), 10)],
        };
        let create_bucket = ClusterCommand::CreateBucket {
            name: BucketName::new("photos").unwrap(),
            owner_access_key: "root".to_owned(),
            created_ms: 1,
        };
        let grant_lease = ClusterCommand::GrantLease {
            holder: "gateway".to_owned(),
        };
        let fence_done = |fence_number: u64| ClusterCommand::FenceDone {
            group: MetaGroupId(1),
            fence_number,
        };
        let [access_key, secret_key, display_name] = ["root", "secret", "root"].map(str::to_owned);
        let root_user = Some(User {
            access_key,
            secret_key,
            display_name,
            enabled: true,
            root: true,
        });
        let bootstrap_command = ClusterCommand::Bootstrap {
            cluster: ClusterId([1; 16]),
            metadata_group_count: 1,
            root_user,
        };
        let nothing_changed = ChangedParts::NOTHING;
        let all_changed = ChangedParts::ALL;
        let only_map_changed = ChangedParts {
            is_map_changed: true,
            ..nothing_changed
        };
        let only_config_changed = ChangedParts {
            is_config_changed: true,
            ..nothing_changed
        };
        let commands_and_expected_changes = [
            (
                ClusterCommand::RaiseLevel {
                    level: Level::NEWEST,
                },
                nothing_changed,
            ),
            (bootstrap_command, only_config_changed),
            (register_node(1), only_map_changed),
            (create_bucket, only_config_changed),
            (grant_lease.clone(), nothing_changed),
            (fence_done(2), nothing_changed),
            (register_node(2), only_map_changed),
            // Once the only other group has committed every fence, group 0 discards them all.
            (fence_done(u64::MAX), nothing_changed),
            (grant_lease, nothing_changed),
            (
                ClusterCommand::BuildPlacementGroups { count: Some(4) },
                only_map_changed,
            ),
        ];
        for (command, expected_parts) in commands_and_expected_changes {
            let previous_map_and_config = (
                cluster_map(&table).unwrap(),
                cluster_config(&table).unwrap(),
            );
            let previous_overview = cluster_overview(&table).unwrap();
            apply_cluster_command(&mut table, None, &command)
                .unwrap()
                .reply
                .unwrap();
            let changed_parts = ChangedParts::between(
                &previous_overview,
                &cluster_overview(&table).unwrap(),
                &table,
            )
            .unwrap();
            assert_eq!(changed_parts, expected_parts, "{command:?}");
            assert!(
                changed_parts.is_map_changed
                    || previous_map_and_config.0 == cluster_map(&table).unwrap(),
                "{command:?}"
            );
            assert!(
                changed_parts.is_config_changed
                    || previous_map_and_config.1 == cluster_config(&table).unwrap(),
                "{command:?}"
            );
        }
        let previous_overview = cluster_overview(&table).unwrap();
        apply_cluster_command(&mut table, None, &register_node(3)).unwrap();
        apply_cluster_command(&mut table, None, &fence_done(u64::MAX)).unwrap();
        let current_overview = cluster_overview(&table).unwrap();
        assert_eq!(
            ChangedParts::between(&previous_overview, &current_overview, &table).unwrap(),
            all_changed,
            "discarded fences must force a full decode"
        );
    }
}

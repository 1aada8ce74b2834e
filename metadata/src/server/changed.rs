//! Determines which parts of the cluster configuration group (group 0) must be decoded again after
//! an entry. The map and the config can be large, and most entries change neither.
//!
//! Every new map or config is announced to the other metadata groups by a fence (a numbered
//! notification committed in each of them), so the recent fences show what has changed.

use crate::state::{ClusterOverview, pending_fences};
use crate::table::{Table, TableError};
use tenfour_metadata_client::api::index::Fence;

/// Maximum number of fences examined. Beyond that, both the map and the config are decoded.
const FENCES_MAX: usize = 64;

/// What may have changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ChangedParts {
    pub(super) map: bool,
    pub(super) config: bool,
}

impl ChangedParts {
    const NOTHING: Self = Self {
        map: false,
        config: false,
    };
    pub(super) const ALL: Self = Self {
        map: true,
        config: true,
    };

    /// Compares the `previous` state with the state of `table`, whose overview is `current`.
    pub(super) fn between(
        previous: &ClusterOverview,
        current: &ClusterOverview,
        table: &dyn Table,
    ) -> Result<Self, TableError> {
        let (previous_fence, current_fence) = (previous.last_fence, current.last_fence);
        // A restored cluster has a different state, whatever its fence numbers are.
        if previous.state_mark != current.state_mark || previous_fence > current_fence {
            return Ok(Self::ALL);
        }
        if previous_fence == current_fence {
            return Ok(Self::NOTHING);
        }
        // Fences are retained until every group has committed them, so use a group that has not.
        let lagging_groups = current
            .fences_done
            .iter()
            .filter(|(_, done_fence)| *done_fence <= previous_fence);
        let Some((group, _)) = lagging_groups.max_by_key(|(_, done_fence)| *done_fence) else {
            return Ok(Self::ALL);
        };
        let fences = pending_fences(table, *group, FENCES_MAX)?;
        if fences
            .last()
            .is_none_or(|(number, _)| *number < current_fence)
        {
            return Ok(Self::ALL);
        }
        let mut changed = Self::NOTHING;
        for (_, fence) in fences.iter().filter(|(number, _)| *number > previous_fence) {
            changed.map |= matches!(fence, Fence::Epoch(_));
            changed.config |= matches!(fence, Fence::Config(_));
        }
        Ok(changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{apply_cluster, cluster_config, cluster_map, query_cluster};
    use crate::table::MemoryTable;
    use tenfour_metadata_client::api::ClusterCommand;
    use tenfour_metadata_client::api::cluster::User;
    use tenfour_types::{BucketName, ClusterId, Level, MetaGroupId, NodeId, TargetId};

    #[test]
    fn only_changed_parts_are_decoded_again() {
        let mut table = MemoryTable::default();
        let register = |node: u32| ClusterCommand::RegisterNode {
            node: NodeId(node),
            endpoints: vec![format!("tcp:127.0.0.1:{node}")],
            rack: "r".to_owned(),
            targets: vec![(TargetId(node), 10)],
        };
        let bucket = ClusterCommand::CreateBucket {
            name: BucketName::new("photos").unwrap(),
            owner: "root".to_owned(),
            created_ms: 1,
        };
        let lease = ClusterCommand::GrantLease {
            holder: "gateway".to_owned(),
        };
        let done = |number: u64| ClusterCommand::FenceDone {
            group: MetaGroupId(1),
            number,
        };
        let [access_key, secret_key, display_name] = ["root", "secret", "root"].map(str::to_owned);
        let root = Some(User {
            access_key,
            secret_key,
            display_name,
            enabled: true,
            root: true,
        });
        let bootstrap = ClusterCommand::Bootstrap {
            cluster: ClusterId([1; 16]),
            index_groups: 1,
            root,
        };
        let (nothing, all) = (ChangedParts::NOTHING, ChangedParts::ALL);
        let (map, config) = (
            ChangedParts {
                map: true,
                ..nothing
            },
            ChangedParts {
                config: true,
                ..nothing
            },
        );
        let steps = [
            (
                ClusterCommand::RaiseLevel {
                    level: Level::NEWEST,
                },
                nothing,
            ),
            (bootstrap, config),
            (register(1), map),
            (bucket, config),
            (lease.clone(), nothing),
            (done(2), nothing),
            (register(2), map),
            // This discards all fences.
            (done(u64::MAX), nothing),
            (lease, nothing),
            (ClusterCommand::BuildGroups { count: Some(4) }, map),
        ];
        for (command, expected) in steps {
            let before = (
                cluster_map(&table).unwrap(),
                cluster_config(&table).unwrap(),
            );
            let known = query_cluster(&table).unwrap();
            apply_cluster(&mut table, None, &command)
                .unwrap()
                .reply
                .unwrap();
            let changed =
                ChangedParts::between(&known, &query_cluster(&table).unwrap(), &table).unwrap();
            assert_eq!(changed, expected, "{command:?}");
            assert!(
                changed.map || before.0 == cluster_map(&table).unwrap(),
                "{command:?}"
            );
            assert!(
                changed.config || before.1 == cluster_config(&table).unwrap(),
                "{command:?}"
            );
        }
        let known = query_cluster(&table).unwrap();
        apply_cluster(&mut table, None, &register(3)).unwrap();
        apply_cluster(&mut table, None, &done(u64::MAX)).unwrap();
        let now = query_cluster(&table).unwrap();
        assert_eq!(
            ChangedParts::between(&known, &now, &table).unwrap(),
            all,
            "discarded fences must force a full decode"
        );
    }
}

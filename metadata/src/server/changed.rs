//! Determines which parts of group 0 must be decoded again after an entry. The map and the config
//! can be large, and most entries change neither.
//!
//! Every new map or config is announced to the index groups by a fence, so the recent fences show
//! what has changed.

use crate::state::{ClusterOverview, pending_fences};
use crate::table::{Table, TableError};
use tenfour_metadata_client::api::index::Fence;

/// Maximum number of fences examined. Beyond that, both the map and the config are decoded.
const FENCES_MAX: usize = 64;

/// What may have changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Changed {
    pub(super) map: bool,
    pub(super) config: bool,
}

impl Changed {
    const NOTHING: Self = Self {
        map: false,
        config: false,
    };
    pub(super) const ALL: Self = Self {
        map: true,
        config: true,
    };

    /// Compares the `known` state with that of `table`, whose overview is `now`.
    pub(super) fn between(
        known: &ClusterOverview,
        now: &ClusterOverview,
        table: &dyn Table,
    ) -> Result<Self, TableError> {
        let (first, last) = (known.last_fence, now.last_fence);
        // A restored cluster has a different state, whatever its fence numbers are.
        if known.state_mark != now.state_mark || first > last {
            return Ok(Self::ALL);
        }
        if first == last {
            return Ok(Self::NOTHING);
        }
        // Fences are retained until every group has committed them, so use a group that has not.
        let behind = now.fences_done.iter().filter(|(_, done)| *done <= first);
        let Some((group, _)) = behind.max_by_key(|(_, done)| *done) else {
            return Ok(Self::ALL);
        };
        let fences = pending_fences(table, *group, FENCES_MAX)?;
        if fences.last().is_none_or(|(number, _)| *number < last) {
            return Ok(Self::ALL);
        }
        let mut changed = Self::NOTHING;
        for (_, fence) in fences.iter().filter(|(number, _)| *number > first) {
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
        let (nothing, all) = (Changed::NOTHING, Changed::ALL);
        let (map, config) = (
            Changed {
                map: true,
                ..nothing
            },
            Changed {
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
                Changed::between(&known, &query_cluster(&table).unwrap(), &table).unwrap();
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
            Changed::between(&known, &now, &table).unwrap(),
            all,
            "discarded fences must force a full decode"
        );
    }
}

//! Reports the used node and disk ids, so that an operator can pick one that was never used.

use anyhow::Result;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::{Metadata, MetadataError};

/// First disk id of the range that the cluster assigns automatically.
const FIRST_AUTOMATIC_DISK_ID: u32 = 1_000_000;
/// First disk id of the range for disks that are listed in a shared `cluster.toml`. Their ids are
/// derived from the host id and the directory name.
const FIRST_DERIVED_DISK_ID: u32 = 1000;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UsedIds {
    node_ids: BTreeSet<u32>,
    disk_ids: BTreeSet<u32>,
    are_removed_ids_known: bool,
}

impl UsedIds {
    /// Fetches the ids in the cluster map, and those of removed nodes and disks.
    pub async fn fetch(metadata: &Metadata) -> Result<Self> {
        let cluster_map = metadata.map();
        let mut used_ids = Self {
            node_ids: cluster_map.nodes.keys().map(|node_id| node_id.0).collect(),
            disk_ids: cluster_map.disks.keys().map(|disk_id| disk_id.0).collect(),
            are_removed_ids_known: true,
        };
        match metadata.cluster_query(queries::RemovedIds).await {
            Ok((nodes, disks)) => {
                used_ids
                    .node_ids
                    .extend(nodes.iter().map(|node_id| node_id.0));
                used_ids
                    .disk_ids
                    .extend(disks.iter().map(|disk_id| disk_id.0));
            }
            // During an upgrade, this query is unavailable until the cluster feature level has been
            // raised.
            Err(MetadataError::FeatureLevelTooLow { .. }) => used_ids.are_removed_ids_known = false,
            Err(error) => return Err(error.into()),
        }
        Ok(used_ids)
    }

    fn next_node_id(&self) -> Option<u32> {
        self.are_removed_ids_known
            .then(|| self.node_ids.last().map_or(1, |max_id| max_id + 1))
    }

    /// Returns an unused disk id: the successor of the highest used id below
    /// `FIRST_DERIVED_DISK_ID`. If that range is exhausted, applies the same rule to the ids below
    /// `FIRST_AUTOMATIC_DISK_ID`.
    ///
    /// Returns `None` if both ranges are exhausted, or if the ids of removed disks are unknown.
    fn next_disk_id(&self) -> Option<u32> {
        let next_id_below = |limit| {
            self.disk_ids
                .range(..limit)
                .next_back()
                .map_or(1, |max_id| max_id + 1)
        };
        let next_id = match next_id_below(FIRST_DERIVED_DISK_ID) {
            FIRST_DERIVED_DISK_ID => next_id_below(FIRST_AUTOMATIC_DISK_ID),
            next_id => next_id,
        };
        (self.are_removed_ids_known && next_id < FIRST_AUTOMATIC_DISK_ID).then_some(next_id)
    }

    /// Formats the next free ids. Returns `None` if there is no free disk id. Also returns `None`
    /// during an upgrade, because the removed ids are unknown then.
    pub fn to_text(&self) -> Option<String> {
        let node_id = self.next_node_id()?;
        let disk_id = self.next_disk_id()?;
        Some(format!("next free ids: node {node_id}, disk {disk_id}"))
    }

    pub fn as_json(&self) -> Value {
        json!({
            "nodes": self.node_ids, "disks": self.disk_ids, "next_node": self.next_node_id(), "next_disk": self.next_disk_id(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next_disk_id_given(used_disk_ids: &[u32]) -> Option<u32> {
        UsedIds {
            disk_ids: used_disk_ids.iter().copied().collect(),
            are_removed_ids_known: true,
            ..UsedIds::default()
        }
        .next_disk_id()
    }

    #[test]
    fn next_disk_id_prefers_ids_below_derived_range() {
        assert_eq!(
            (
                next_disk_id_given(&[]),
                next_disk_id_given(&[1, 2, 9]),
                next_disk_id_given(&[3, 1_000_004])
            ),
            (Some(1), Some(10), Some(4))
        );
        assert_eq!(
            next_disk_id_given(&[1001, 1002, 14_012]),
            Some(1),
            "directory-derived ids are ignored"
        );
        assert_eq!(next_disk_id_given(&[7, 999, 1000, 1001]), Some(1002));
        assert_eq!(next_disk_id_given(&[999, 999_999]), None);
        let ids_during_upgrade = UsedIds {
            disk_ids: [4].into(),
            ..UsedIds::default()
        };
        assert_eq!(
            (
                ids_during_upgrade.to_text(),
                &ids_during_upgrade.as_json()["next_disk"]
            ),
            (None, &Value::Null)
        );
    }
}

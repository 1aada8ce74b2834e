//! Progress of rebalancing after nodes are added, drained or replaced.

use crate::ReportError;
use crate::stripes::fetch_stored_bytes;
use crate::units::{ByteSize, format_remaining};
use serde_json::json;
use std::collections::BTreeSet;
use tenfour_metadata_client::api::cluster::RebalanceStatus;
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_placement::{ClusterMap, DiskState, next_moves};
use tenfour_types::NodeId;
use tenfour_types::limits::TOTAL_SHARDS;

/// The placement group slots that still have to move to another disk, and the rebalancing rate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemainingMoves {
    /// Slots whose shards are being moved.
    pub moving_slot_count: usize,
    /// Slots that are queued to move, but have not started moving.
    pub queued_slot_count: usize,
    /// Estimate of the bytes left to move, based on the average slot size. It tends to be too high,
    /// because a partly moved slot counts in full.
    pub bytes_left: u64,
    /// The configured rate limit and the measured rate.
    pub rates: RebalanceStatus,
}

impl RemainingMoves {
    /// Queries the cluster. Scans the stripes only if there are slots to move.
    pub async fn fetch(metadata: &Metadata, map: &ClusterMap) -> Result<Self, ReportError> {
        Self::fetch_with_stored_bytes(metadata, map, None).await
    }

    /// Like `fetch`, but does not scan the stripes. The caller supplies the total size of the
    /// stored data instead.
    pub async fn estimate_without_scan(
        metadata: &Metadata,
        map: &ClusterMap,
        cluster_stored_bytes: u64,
    ) -> Result<Self, ReportError> {
        Self::fetch_with_stored_bytes(metadata, map, Some(cluster_stored_bytes)).await
    }

    async fn fetch_with_stored_bytes(
        metadata: &Metadata,
        map: &ClusterMap,
        cluster_stored_bytes: Option<u64>,
    ) -> Result<Self, ReportError> {
        let moving_slot_count = map.moving_slot_count();
        let queued_slot_count = next_moves(map, 0).unstarted_count;
        if moving_slot_count + queued_slot_count == 0 {
            return Ok(Self::default());
        }
        let rates = fetch_rates(metadata).await?;
        let total_slot_count = (map.groups.len() * TOTAL_SHARDS).max(1) as u64;
        let cluster_stored_bytes = match cluster_stored_bytes {
            Some(cluster_stored_bytes) => cluster_stored_bytes,
            None => fetch_stored_bytes(metadata).await?,
        };
        let bytes_left = cluster_stored_bytes / total_slot_count
            * (moving_slot_count + queued_slot_count) as u64;
        Ok(Self {
            moving_slot_count,
            queued_slot_count,
            bytes_left,
            rates,
        })
    }

    /// Estimates the remaining time from the last minute's rate, if that is known.
    fn seconds_left(&self) -> Option<u64> {
        self.bytes_left.checked_div(self.rates.bytes_per_second?)
    }

    /// Returns the line for `tenfour status`.
    pub fn to_text(&self) -> String {
        if self.moving_slot_count + self.queued_slot_count == 0 {
            return "rebalancing: nothing to move".to_owned();
        }
        let time_left_text = match (self.rates.limits.max_moving_slots, self.seconds_left()) {
            (Some(0), _) if self.queued_slot_count > 0 => {
                "PAUSED: run `tenfour admin rebalance --resume` to continue".to_owned()
            }
            _ if self.moving_slot_count == 0 => {
                "time left unknown: moves start when their destinations are up and have space"
                    .to_owned()
            }
            (_, None) => "time left unknown".to_owned(),
            (_, Some(seconds)) => format!("about {} left", format_remaining(seconds)),
        };
        let rate_text = self
            .rates
            .bytes_per_second
            .map_or(String::new(), |bytes_per_second| {
                format!(" at {}/s", ByteSize(bytes_per_second))
            });
        format!(
            "rebalancing: {} placement group slots moving, {} queued, about {}{rate_text}; \
             {time_left_text}",
            self.moving_slot_count,
            self.queued_slot_count,
            ByteSize(self.bytes_left)
        )
    }

    pub fn as_json(&self) -> serde_json::Value {
        json!({
            "slots_moving": self.moving_slot_count, "slots_waiting": self.queued_slot_count, "bytes_left": self.bytes_left,
            "bytes_per_second": self.rates.bytes_per_second, "seconds_left": self.seconds_left(), "paused": self.rates.limits.max_moving_slots == Some(0),
        })
    }
}

/// Returns the configured rate limit and the measured rate. Returns defaults if the cluster's
/// feature level is too low for this query.
pub async fn fetch_rates(metadata: &Metadata) -> Result<RebalanceStatus, ReportError> {
    match metadata.cluster_query(queries::Rebalancing).await {
        Ok(rebalancing) => Ok(rebalancing),
        Err(MetadataError::FeatureLevelTooLow { .. }) => Ok(RebalanceStatus::default()),
        Err(error) => Err(error.into()),
    }
}

/// Returns the nodes with new disks that an operator has not yet admitted to the cluster.
pub fn nodes_awaiting_admission(map: &ClusterMap) -> Vec<NodeId> {
    let waiting_disks = map
        .disks
        .values()
        .filter(|disk| disk.state == DiskState::Held);
    waiting_disks
        .map(|disk| disk.node)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}

/// Returns a reminder about nodes that are waiting for admission, if any.
pub fn describe_nodes_awaiting_admission(map: &ClusterMap) -> Option<String> {
    let node_numbers: Vec<String> = nodes_awaiting_admission(map)
        .iter()
        .map(|node_id| node_id.0.to_string())
        .collect();
    let node_list = Some(node_numbers.join(" ")).filter(|nodes| !nodes.is_empty())?;
    Some(format!(
        "new disks are waiting to be added: run `tenfour admin node add {node_list}`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::cluster::RebalanceRate;

    #[test]
    fn remaining_time_is_shown_when_known() {
        assert_eq!(
            RemainingMoves::default().to_text(),
            "rebalancing: nothing to move"
        );
        let mut remaining_moves = RemainingMoves {
            moving_slot_count: 3,
            queued_slot_count: 4,
            bytes_left: 600 << 20,
            rates: RebalanceStatus::default(),
        };
        let expected_prefix = "rebalancing: 3 placement group slots moving, 4 queued, about 600MiB";
        assert_eq!(
            remaining_moves.to_text(),
            format!("{expected_prefix}; time left unknown")
        );
        remaining_moves.rates.bytes_per_second = Some(2 << 20);
        assert_eq!(
            remaining_moves.to_text(),
            format!("{expected_prefix} at 2MiB/s; about 5 min left")
        );
        remaining_moves.rates.limits = RebalanceRate {
            max_moving_slots: Some(0),
            max_bytes_per_second: None,
        };
        assert!(remaining_moves.to_text().contains("PAUSED"));
        remaining_moves.queued_slot_count = 0;
        assert!(
            remaining_moves.to_text().ends_with("about 5 min left"),
            "moves in progress continue while paused"
        );
    }
}

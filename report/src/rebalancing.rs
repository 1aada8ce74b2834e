//! How far growth, drains and replacements of nodes are.

use crate::ReportError;
use crate::stripes::stored_bytes;
use crate::units::{ByteSize, remaining};
use serde_json::json;
use std::collections::BTreeSet;
use tenfour_metadata_client::api::cluster::Rebalancing;
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_placement::{ClusterMap, TargetState, next_moves};
use tenfour_types::NodeId;
use tenfour_types::limits::TOTAL_SHARDS;

/// What is left to move, and how long that takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemainingMoves {
    /// Slots that are not whole: their shards are on their way.
    pub moving: usize,
    /// Slots that have yet to begin.
    pub waiting: usize,
    /// Bytes of both, as the average slot has them: at most so many are left.
    pub bytes: u64,
    /// The operator's pace and the measured rate.
    pub rebalancing: Rebalancing,
}

impl RemainingMoves {
    /// Asks the cluster; the stripes are counted only when something is left.
    pub async fn fetch(metadata: &Metadata, map: &ClusterMap) -> Result<Self, ReportError> {
        Self::build(metadata, map, None).await
    }

    /// The same, where so many bytes are stored: nothing is counted.
    pub async fn estimated(metadata: &Metadata, map: &ClusterMap, stored: u64) -> Result<Self, ReportError> {
        Self::build(metadata, map, Some(stored)).await
    }

    async fn build(metadata: &Metadata, map: &ClusterMap, stored: Option<u64>) -> Result<Self, ReportError> {
        let (moving, waiting) = (map.slots_moving(), next_moves(map, 0).remaining);
        if moving + waiting == 0 {
            return Ok(Self::default());
        }
        let rebalancing = fetch_rates(metadata).await?;
        let slots = (map.groups.len() * TOTAL_SHARDS).max(1) as u64;
        let stored = match stored {
            Some(stored) => stored,
            None => stored_bytes(metadata).await?,
        };
        let bytes = stored / slots * (moving + waiting) as u64;
        Ok(Self { moving, waiting, bytes, rebalancing })
    }

    /// How long it takes at the rate of the last minute; `None` when that is not known.
    fn seconds(&self) -> Option<u64> {
        self.bytes.checked_div(self.rebalancing.bytes_per_second?)
    }

    /// One line.
    pub fn to_text(&self) -> String {
        if self.moving + self.waiting == 0 {
            return "rebalancing: nothing to move".to_owned();
        }
        let time = match (self.rebalancing.pace.slots, self.seconds()) {
            (Some(0), _) if self.waiting > 0 => {
                "PAUSED: run `tenfour admin rebalance --resume` to continue".to_owned()
            }
            (_, None) => "time left unknown".to_owned(),
            (_, Some(seconds)) => format!("about {} left", remaining(seconds)),
        };
        let rate = self
            .rebalancing
            .bytes_per_second
            .map_or(String::new(), |rate| format!(" at {}/s", ByteSize(rate)));
        format!(
            "rebalancing: {} slots moving, {} queued, about {}{rate}; {time}",
            self.moving,
            self.waiting,
            ByteSize(self.bytes)
        )
    }

    /// For programs.
    pub fn as_json(&self) -> serde_json::Value {
        json!({
            "slots_moving": self.moving, "slots_waiting": self.waiting, "bytes_left": self.bytes,
            "bytes_per_second": self.rebalancing.bytes_per_second, "seconds_left": self.seconds(), "paused": self.rebalancing.pace.slots == Some(0),
        })
    }
}

/// The operator's pace and the measured rate: unknown until the whole cluster has the level that has them.
pub async fn fetch_rates(metadata: &Metadata) -> Result<Rebalancing, ReportError> {
    match metadata.cluster_query(ClusterQuery::Rebalancing).await {
        Ok(ClusterResponse::Rebalancing(rebalancing)) => Ok(rebalancing),
        Ok(_) | Err(MetadataError::Level { .. }) => Ok(Rebalancing::default()),
        Err(error) => Err(error.into()),
    }
}

/// Nodes that have targets which were not let in yet.
pub fn pending_nodes(map: &ClusterMap) -> Vec<NodeId> {
    let held = map.targets.values().filter(|target| target.state == TargetState::Held);
    held.map(|target| target.node).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Reminds an operator of nodes that wait to be let in.
pub fn describe_pending_nodes(map: &ClusterMap) -> Option<String> {
    let nodes: Vec<String> = pending_nodes(map).iter().map(|node| node.0.to_string()).collect();
    let nodes = Some(nodes.join(" ")).filter(|nodes| !nodes.is_empty())?;
    Some(format!("new disks are waiting to be added: run `tenfour admin node add {nodes}`"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::cluster::RebalanceRate;

    #[test]
    fn remaining_time_is_shown_when_known() {
        assert_eq!(RemainingMoves::default().to_text(), "rebalancing: nothing to move");
        let mut left =
            RemainingMoves { moving: 3, waiting: 4, bytes: 600 << 20, rebalancing: Rebalancing::default() };
        let text = "rebalancing: 3 slots moving, 4 queued, about 600MiB";
        assert_eq!(left.to_text(), format!("{text}; time left unknown"));
        left.rebalancing.bytes_per_second = Some(2 << 20);
        assert_eq!(left.to_text(), format!("{text} at 2MiB/s; about 5 min left"));
        left.rebalancing.pace = RebalanceRate { slots: Some(0), bytes_per_second: None };
        assert!(left.to_text().contains("PAUSED"));
        left.waiting = 0;
        assert!(left.to_text().ends_with("about 5 min left"), "moves in progress continue while paused");
    }
}

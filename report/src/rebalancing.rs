//! How far growth, drains and replacements of nodes are.

use crate::ReportError;
use crate::stripes::stored_bytes;
use crate::units::{ByteSize, remaining};
use serde_json::json;
use std::collections::BTreeSet;
use tenfour_metadata_client::api::cluster::Rebalancing;
use tenfour_metadata_client::api::{ClusterAnswer, ClusterQuery};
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
    pub told: Rebalancing,
}

impl RemainingMoves {
    /// Asks the cluster; the stripes are counted only when something is left.
    pub async fn of(metadata: &Metadata, map: &ClusterMap) -> Result<Self, ReportError> {
        Self::by(metadata, map, None).await
    }

    /// The same, where so many bytes are stored: nothing is counted.
    pub async fn estimated(metadata: &Metadata, map: &ClusterMap, stored: u64) -> Result<Self, ReportError> {
        Self::by(metadata, map, Some(stored)).await
    }

    async fn by(metadata: &Metadata, map: &ClusterMap, stored: Option<u64>) -> Result<Self, ReportError> {
        let (moving, waiting) = (map.slots_moving(), next_moves(map, 0).left);
        if moving + waiting == 0 {
            return Ok(Self::default());
        }
        let told = pace_and_rate(metadata).await?;
        let slots = (map.groups.len() * TOTAL_SHARDS).max(1) as u64;
        let stored = match stored {
            Some(stored) => stored,
            None => stored_bytes(metadata).await?,
        };
        let bytes = stored / slots * (moving + waiting) as u64;
        Ok(Self { moving, waiting, bytes, told })
    }

    /// How long it takes at the rate of the last minute; `None` when that is not known.
    fn seconds(&self) -> Option<u64> {
        self.bytes.checked_div(self.told.bytes_per_second?)
    }

    /// One line.
    pub fn in_words(&self) -> String {
        if self.moving + self.waiting == 0 {
            return "rebalancing: nothing to move".to_owned();
        }
        let time = match (self.told.pace.slots, self.seconds()) {
            (Some(0), _) if self.waiting > 0 => {
                "PAUSED: `tenfour admin rebalance --resume` goes on".to_owned()
            }
            (_, None) => "time left unknown".to_owned(),
            (_, Some(seconds)) => format!("about {} left", remaining(seconds)),
        };
        let rate =
            self.told.bytes_per_second.map_or(String::new(), |rate| format!(" at {}/s", ByteSize(rate)));
        format!(
            "rebalancing: {} slots on their way, {} to follow, about {}{rate}; {time}",
            self.moving,
            self.waiting,
            ByteSize(self.bytes)
        )
    }

    /// For programs.
    pub fn as_json(&self) -> serde_json::Value {
        json!({
            "slots_moving": self.moving, "slots_waiting": self.waiting, "bytes_left": self.bytes,
            "bytes_per_second": self.told.bytes_per_second, "seconds_left": self.seconds(), "paused": self.told.pace.slots == Some(0),
        })
    }
}

/// The operator's pace and the measured rate: unknown until the whole cluster has the level that has them.
pub async fn pace_and_rate(metadata: &Metadata) -> Result<Rebalancing, ReportError> {
    match metadata.cluster_query(ClusterQuery::Rebalancing).await {
        Ok(ClusterAnswer::Rebalancing(told)) => Ok(told),
        Ok(_) | Err(MetadataError::Level { .. }) => Ok(Rebalancing::default()),
        Err(error) => Err(error.into()),
    }
}

/// Nodes that have targets which were not let in yet.
pub fn waiting(map: &ClusterMap) -> Vec<NodeId> {
    let held = map.targets.values().filter(|target| target.state == TargetState::Held);
    held.map(|target| target.node).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Reminds an operator of nodes that wait to be let in.
pub fn waiting_in_words(map: &ClusterMap) -> Option<String> {
    let nodes: Vec<String> = waiting(map).iter().map(|node| node.0.to_string()).collect();
    let nodes = Some(nodes.join(" ")).filter(|nodes| !nodes.is_empty())?;
    Some(format!("new disks wait to be let in: `tenfour admin node add {nodes}`"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::cluster::Pace;

    #[test]
    fn the_time_left_is_told_when_it_is_known() {
        assert_eq!(RemainingMoves::default().in_words(), "rebalancing: nothing to move");
        let mut left =
            RemainingMoves { moving: 3, waiting: 4, bytes: 600 << 20, told: Rebalancing::default() };
        let text = "rebalancing: 3 slots on their way, 4 to follow, about 600MiB";
        assert_eq!(left.in_words(), format!("{text}; time left unknown"));
        left.told.bytes_per_second = Some(2 << 20);
        assert_eq!(left.in_words(), format!("{text} at 2MiB/s; about 5 min left"));
        left.told.pace = Pace { slots: Some(0), bytes_per_second: None };
        assert!(left.in_words().contains("PAUSED"));
        left.waiting = 0;
        assert!(left.in_words().ends_with("about 5 min left"), "what is on its way arrives");
    }
}

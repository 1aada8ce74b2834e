//! `tenfour admin rebalance`: controls how fast shards move when the cluster grows or shrinks.

use super::commit_cluster_command;
use crate::commands::session::{Session, outln};
use anyhow::Result;
use serde_json::json;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::RebalanceRate;
use tenfour_metadata_client::api::queries;
use tenfour_report::rebalancing::RemainingMoves;
use tenfour_report::units::ByteSize;

/// Applies the given rate limits, if any, and prints the limits now in effect.
///
/// `max_moving_slots` limits how many slots move at once, and 0 pauses rebalancing. A slot holds
/// one shard of every stripe in a placement group.
pub(super) async fn set_and_show_limits(
    session: &Session,
    max_moving_slots: Option<u32>,
    max_bytes_per_second: Option<u64>,
    reset_to_defaults: bool,
) -> Result<()> {
    let metadata = &session.metadata().await?;
    let rebalancing = metadata.cluster_query(queries::Rebalancing).await?;
    let base_limits = if reset_to_defaults {
        RebalanceRate::default()
    } else {
        rebalancing.limits
    };
    let new_limits = RebalanceRate {
        max_moving_slots: max_moving_slots.or(base_limits.max_moving_slots),
        max_bytes_per_second: max_bytes_per_second.or(base_limits.max_bytes_per_second),
    };
    if new_limits != rebalancing.limits {
        commit_cluster_command(
            metadata,
            ClusterCommand::SetRebalanceRate { rate: new_limits },
        )
        .await?;
    }
    let map = metadata.refresh_map().await?;
    let slots_text = match new_limits.max_moving_slots {
        Some(0) => "PAUSED: no new slot moves are started".to_owned(),
        slots => {
            format!(
                "{} slots at once",
                slots.map_or_else(
                    || map.default_max_concurrent_moves(),
                    |slots| slots as usize
                )
            )
        }
    };
    let bandwidth_text = match new_limits.max_bytes_per_second {
        None => "each node is limited by its `rebalance_bandwidth`".to_owned(),
        Some(0) => "no bandwidth limit".to_owned(),
        Some(bytes_per_second) => format!("each node reads {}/s", ByteSize(bytes_per_second)),
    };
    let remaining_moves = RemainingMoves::fetch(metadata, &map).await?;
    outln!(
        session,
        "{slots_text}; {bandwidth_text}\n{}",
        remaining_moves.to_text()
    );
    session.set_result(json!({ "slots": new_limits.max_moving_slots, "bytes_per_second": new_limits.max_bytes_per_second, "rebalancing": remaining_moves.as_json() }));
    Ok(())
}

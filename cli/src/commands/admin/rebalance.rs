//! `tenfour admin rebalance`: how fast shards move when the cluster grows or shrinks.

use super::change;
use anyhow::{Result, bail};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::Pace;
use tenfour_metadata_client::api::{ClusterAnswer, ClusterCommand, ClusterQuery};
use tenfour_report::rebalancing::RemainingMoves;
use tenfour_report::units::ByteSize;

/// Changes the pace, if that is wanted, and shows it.
pub(super) async fn set_pace(
    metadata: &Metadata,
    slots: Option<u32>,
    bytes_per_second: Option<u64>,
    resume: bool,
) -> Result<()> {
    let ClusterAnswer::Rebalancing(told) = metadata.cluster_query(ClusterQuery::Rebalancing).await? else {
        bail!("the metadata service gave another answer than was asked for");
    };
    let before = if resume { Pace::default() } else { told.pace };
    let pace = Pace {
        slots: slots.or(before.slots),
        bytes_per_second: bytes_per_second.or(before.bytes_per_second),
    };
    if pace != told.pace {
        change(metadata, ClusterCommand::SetPace { pace }).await?;
    }
    let map = metadata.refresh_map().await?;
    let slots = match pace.slots {
        Some(0) => "PAUSED: no slots begin to move".to_owned(),
        slots => {
            format!("{} slots at once", slots.map_or_else(|| map.slots_at_once(), |slots| slots as usize))
        }
    };
    let bandwidth = match pace.bytes_per_second {
        None => "each node reads as its `rebalance_bandwidth` says".to_owned(),
        Some(0) => "each node reads as fast as it can".to_owned(),
        Some(bytes) => format!("each node reads {}/s", ByteSize(bytes)),
    };
    println!("{slots}; {bandwidth}\n{}", RemainingMoves::of(metadata, &map).await?.in_words());
    Ok(())
}

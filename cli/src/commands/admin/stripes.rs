//! `tenfour admin stripes`: shows how many data shards new stripes have, or sets how many node
//! losses they must survive. A cluster with few nodes uses fewer data shards per stripe, so that
//! each node holds fewer shards of a stripe.

use super::commit_cluster_command;
use crate::commands::session::{Session, outln};
use anyhow::Result;

use tenfour_metadata_client::api::ClusterCommand;
use tenfour_placement::NODE_TOLERANCE_MAX;
use tenfour_report::shapes::ShapesInUse;

/// Options of `tenfour admin stripes`.
#[derive(clap::Args, Clone, Debug)]
pub struct StripesArguments {
    /// Number of node losses that new stripes must survive: 1 (the default) or 2. Small clusters
    /// use fewer data shards per stripe to achieve this. A value of 2 takes more space in clusters
    /// of three to six nodes, and makes no difference in other clusters.
    #[arg(id = "survive", long = "survive", value_name = "NODES", value_parser = clap::value_parser!(u8).range(1..=i64::from(NODE_TOLERANCE_MAX)))]
    node_losses: Option<u8>,
}

pub async fn run(session: &Session, arguments: StripesArguments) -> Result<()> {
    let metadata = session.metadata().await?;
    if let Some(node_losses) = arguments.node_losses {
        commit_cluster_command(
            &metadata,
            ClusterCommand::SetToleratedNodeLosses { node_losses },
        )
        .await?;
    }
    let map = metadata.refresh_map().await?;
    let stripe_shapes = ShapesInUse::fetch(&metadata, &map).await;
    session.print(stripe_shapes.to_text(&map));
    session.set_result(stripe_shapes.as_json(&map));
    match usize::from(map.target_node_tolerance) {
        0 => outln!(
            session,
            "shortened stripes (fewer than 10 data shards) are not used until the cluster is at \
             feature level 4 and has placement groups"
        ),
        node_losses if node_losses > map.intended_node_tolerance() => {
            outln!(
                session,
                "tolerating {node_losses} {noun} failures requires at least {} {noun}s",
                node_losses + 1,
                noun = map.spread_domain_noun()
            );
        }
        _ => {}
    }
    Ok(())
}

//! `tenfour admin verify`: has the nodes read and check every shard of every stripe, while clients and nodes go on.

use crate::config::ClusterSection;
use crate::internal_gateway::with_internal_gateway;
use anyhow::{Result, bail};
use tenfour_gateway::Gateway;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::index::{FATES_MAX, StripeFate};
use tenfour_metadata_client::api::{IndexAnswer, IndexQuery};
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_rdma::Fabric;
use tenfour_report::stripes::page;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{ShardIndex, StripeRow};

/// Stripes that are read and checked before more rows are asked for.
const STRIPES_AT_ONCE: u32 = 1024;

/// How many stripes have how many whole shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Widths {
    /// All stripes.
    pub stripes: usize,
    /// Those of which all 14 shards are durable and whole.
    pub full: usize,
    /// The fewest whole shards of any stripe (14 when there are none).
    pub narrowest: usize,
}

impl Default for Widths {
    fn default() -> Self {
        Self { stripes: 0, full: 0, narrowest: TOTAL_SHARDS }
    }
}

impl Widths {
    fn add(&mut self, whole: usize) {
        self.stripes += 1;
        self.full += usize::from(whole == TOTAL_SHARDS);
        self.narrowest = self.narrowest.min(whole);
    }
}

/// Checks all stripes; an error when one of them lacks a shard.
pub async fn run(section: &ClusterSection, fabric: Fabric) -> Result<()> {
    let mut widths = Widths::default();
    with_internal_gateway(section, fabric, async |gateway| {
        for group in gateway.metadata().index_groups() {
            let mut after = None;
            let query = |after| IndexQuery::Stripes { after, most: STRIPES_AT_ONCE };
            while let Some(rows) = page(gateway.metadata(), group, query(after)).await? {
                after = rows.last().map(|row| row.id);
                check(gateway, &rows, &mut widths).await?;
            }
        }
        Ok(())
    })
    .await?;
    let Widths { stripes, full, narrowest } = widths;
    println!("{stripes} stripes; {full} with 14 whole shards; the narrowest has {narrowest}");
    if full < stripes {
        bail!("{} stripes are below full width", stripes - full);
    }
    Ok(())
}

/// Has the nodes read and verify every shard of these stripes. Those that are gone since their rows were read are not counted.
pub async fn widths(gateway: &Gateway, rows: &[StripeRow]) -> Result<Widths> {
    let mut widths = Widths::default();
    check(gateway, rows, &mut widths).await?;
    Ok(widths)
}

async fn check(gateway: &Gateway, rows: &[StripeRow], widths: &mut Widths) -> Result<()> {
    let mut rows = rows.to_vec();
    for is_last in [false, true] {
        let whole = gateway.verify(&rows).await;
        let (full, lacking): (Vec<_>, Vec<_>) =
            rows.into_iter().zip(whole).partition(|(_, whole)| *whole == TOTAL_SHARDS);
        // A shard that is not where its row said may have been moved, or deleted with its object.
        let lacking = as_they_are_now(gateway.metadata(), lacking).await?;
        let map = gateway.metadata().map();
        let (known, again): (Vec<_>, Vec<_>) =
            lacking.into_iter().partition(|(row, whole)| is_last || *whole >= within_reach(&map, row));
        full.into_iter().chain(known).for_each(|(_, whole)| widths.add(whole));
        rows = again.into_iter().map(|(row, _)| row).collect();
    }
    Ok(())
}

/// Shards of the stripe that are on nodes in service: no reading finds more.
fn within_reach(map: &ClusterMap, row: &StripeRow) -> usize {
    let is_up = |node| map.nodes.get(&node).is_some_and(|node| node.state == NodeState::Up);
    let is_there =
        |index: &ShardIndex| map.holders(row, *index).any(|target| map.node_of(target).is_some_and(is_up));
    ShardIndex::all().filter(is_there).count()
}

/// The rows by the newest state of the cluster, without those that are gone, each with its number of whole shards.
async fn as_they_are_now(
    metadata: &Metadata,
    rows: Vec<(StripeRow, usize)>,
) -> Result<Vec<(StripeRow, usize)>> {
    let mut now = Vec::new();
    for rows in rows.chunk_by(|(one, _), (next, _)| one.id.meta_group == next.id.meta_group) {
        for rows in rows.chunks(FATES_MAX) {
            let stripes: Vec<_> = rows.iter().map(|(row, _)| row.id).collect();
            let Some(group) = stripes.first().map(|stripe| stripe.meta_group) else { continue };
            let told = metadata.query(group, IndexQuery::Fates { stripes }).await?;
            let IndexAnswer::Fates(fates) = told.answer else {
                bail!("{group} gave another answer than was asked for")
            };
            for ((row, whole), fate) in rows.iter().zip(fates) {
                match fate {
                    StripeFate::Named { group, overrides } => {
                        now.push((StripeRow { group, overrides, ..row.clone() }, *whole));
                    }
                    StripeFate::Open | StripeFate::Gone => {}
                    StripeFate::Unknown => now.push((row.clone(), *whole)),
                }
            }
        }
    }
    if !now.is_empty() {
        metadata.refresh_map().await?;
    }
    Ok(now)
}

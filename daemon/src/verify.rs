//! `tenfour admin verify`: makes the nodes read and verify every shard of every stripe, while the
//! cluster keeps serving.

use anyhow::Result;
use futures::future::LocalBoxFuture;
use std::collections::BTreeSet;
use tenfour_gateway::Gateway;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::IndexQuery;
use tenfour_metadata_client::api::index::{STRIPE_STATES_MAX, StripeState};
use tenfour_metadata_client::api::queries;
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_report::stripes::fetch_stripe_page;
use tenfour_types::level::DURABLE_BACKUPS_LEVEL;
use tenfour_types::{ShardIndex, StripeRow};

/// Number of stripe rows fetched and verified per batch. A row is the metadata service's record of
/// one stripe.
const STRIPES_PER_BATCH: u32 = 1024;

/// Summary of the stripes' widths. A stripe's width is its number of intact shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WidthSummary {
    pub stripe_count: usize,
    /// Number of stripes whose shards are all durable and intact.
    pub full_width_stripe_count: usize,
    /// Highest number of missing or damaged shards in any stripe. A stripe that has lost more than
    /// four shards is unreadable.
    pub max_missing_shards: usize,
}

impl WidthSummary {
    fn add_stripe(&mut self, row: &StripeRow, intact_shard_count: usize) {
        let missing_shard_count = row
            .shape()
            .total_shard_count()
            .saturating_sub(intact_shard_count);
        self.stripe_count += 1;
        self.full_width_stripe_count += usize::from(missing_shard_count == 0);
        self.max_missing_shards = self.max_missing_shards.max(missing_shard_count);
    }
}

/// Verifies all stripes.
#[inline(never)]
pub fn verify_all_stripes(gateway: &Gateway) -> LocalBoxFuture<'_, Result<WidthSummary>> {
    Box::pin(async move {
        let mut summary = WidthSummary::default();
        for group_id in gateway.metadata().index_groups() {
            let mut last_stripe_id = None;
            let page_query = |after| IndexQuery::Stripes {
                after,
                limit: STRIPES_PER_BATCH,
            };
            while let Some(rows) =
                fetch_stripe_page(gateway.metadata(), group_id, page_query(last_stripe_id)).await?
            {
                last_stripe_id = rows.last().map(|row| row.id);
                verify_into_summary(gateway, &rows, &mut summary).await?;
            }
        }
        Ok(summary)
    })
}

/// The result of [`verify_backups`].
#[derive(Clone, Debug)]
pub struct BackupSummary {
    pub count: usize,
    /// The backups that have missing or damaged shards.
    pub degraded_numbers: Vec<u64>,
}

/// Verifies the retained metadata backups. Returns `None` below the level from which they are
/// repaired. Backups that expire meanwhile are not counted.
#[inline(never)]
pub fn verify_backups(gateway: &Gateway) -> LocalBoxFuture<'_, Result<Option<BackupSummary>>> {
    Box::pin(async move {
        let metadata = gateway.metadata();
        if metadata.level() < DURABLE_BACKUPS_LEVEL {
            return Ok(None);
        }
        let catalog = metadata.cluster_query(queries::Backups).await?;
        let mut numbers: BTreeSet<u64> = catalog
            .retained
            .iter()
            .map(|backup| backup.number)
            .collect();
        metadata.refresh_map().await?;
        let missing_counts = gateway.count_missing_backup_shards(&numbers).await;
        let series = metadata.cluster_query(queries::BackupSeries).await?;
        numbers.retain(|number| !series.is_obsolete(*number));
        // Only the audit reads the catalogues, and so notices a stripe that has lost all its shards.
        let is_degraded = |number: &u64| {
            missing_counts.get(number) != Some(&0) || series.audit.unrestorable.contains(number)
        };
        Ok(Some(BackupSummary {
            count: numbers.len(),
            degraded_numbers: numbers.into_iter().filter(is_degraded).collect(),
        }))
    })
}

/// Makes the nodes verify every shard of the stripes in `rows`. Stripes that were deleted after
/// their rows were read are not counted.
pub async fn verify_stripes(gateway: &Gateway, rows: &[StripeRow]) -> Result<WidthSummary> {
    let mut summary = WidthSummary::default();
    verify_into_summary(gateway, rows, &mut summary).await?;
    Ok(summary)
}

async fn verify_into_summary(
    gateway: &Gateway,
    rows: &[StripeRow],
    summary: &mut WidthSummary,
) -> Result<()> {
    let mut rows = rows.to_vec();
    for is_last_pass in [false, true] {
        let intact_counts = gateway.count_intact_shards(&rows).await;
        let (fully_intact_rows, degraded_rows): (Vec<_>, Vec<_>) = rows
            .into_iter()
            .zip(intact_counts)
            .partition(|(row, intact_count)| *intact_count == row.shape().total_shard_count());
        // A shard that seems to be missing may have been moved, or deleted with its object, after
        // the stripe's row was read. So reread the rows of degraded stripes. If a new row places
        // more shards on running nodes than were found intact, verify that stripe once more.
        let degraded_rows = refresh_rows(gateway.metadata(), degraded_rows).await?;
        let map = gateway.metadata().map();
        let (confirmed_degraded_rows, rows_to_recheck): (Vec<_>, Vec<_>) =
            degraded_rows.into_iter().partition(|(row, intact_count)| {
                is_last_pass || *intact_count >= count_reachable_shards(&map, row)
            });
        fully_intact_rows
            .into_iter()
            .chain(confirmed_degraded_rows)
            .for_each(|(row, intact_count)| summary.add_stripe(&row, intact_count));
        rows = rows_to_recheck.into_iter().map(|(row, _)| row).collect();
    }
    Ok(())
}

/// Returns how many of the stripe's shards are on nodes that are up. A recheck cannot find more
/// intact shards than that.
fn count_reachable_shards(map: &ClusterMap, row: &StripeRow) -> usize {
    let is_node_up = |node_id| {
        map.nodes
            .get(&node_id)
            .is_some_and(|node| node.state == NodeState::Up)
    };
    let is_reachable = |shard_index: &ShardIndex| {
        map.shard_locations(row, *shard_index)
            .any(|disk_id| map.node_of(disk_id).is_some_and(is_node_up))
    };
    row.shards().filter(is_reachable).count()
}

/// Rereads each stripe's shard locations from the metadata service, and omits stripes that were
/// deleted. Each row's intact shard count is passed through unchanged.
async fn refresh_rows(
    metadata: &Metadata,
    rows_with_intact_counts: Vec<(StripeRow, usize)>,
) -> Result<Vec<(StripeRow, usize)>> {
    let mut refreshed_rows = Vec::new();
    for group_rows in rows_with_intact_counts
        .chunk_by(|(previous, _), (next, _)| previous.id.meta_group == next.id.meta_group)
    {
        for batch in group_rows.chunks(STRIPE_STATES_MAX) {
            let stripe_ids: Vec<_> = batch.iter().map(|(row, _)| row.id).collect();
            let Some(meta_group_id) = stripe_ids.first().map(|stripe_id| stripe_id.meta_group)
            else {
                continue;
            };
            let response = metadata
                .query(
                    meta_group_id,
                    queries::StripeStates {
                        stripes: stripe_ids,
                    },
                )
                .await?;
            let states = response.response;
            for ((row, intact_count), state) in batch.iter().zip(states) {
                match state {
                    StripeState::Referenced {
                        placement_group: placement_group_id,
                        overrides,
                    } => {
                        refreshed_rows.push((
                            StripeRow {
                                group: placement_group_id,
                                overrides,
                                ..row.clone()
                            },
                            *intact_count,
                        ));
                    }
                    StripeState::Undecided | StripeState::Garbage => {}
                    StripeState::Unknown => refreshed_rows.push((row.clone(), *intact_count)),
                }
            }
        }
    }
    if !refreshed_rows.is_empty() {
        metadata.refresh_map().await?;
    }
    Ok(refreshed_rows)
}

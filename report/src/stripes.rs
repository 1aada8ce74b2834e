//! Scans the stripe table for operator tools, to list all stripes or to count the degraded ones.

use crate::ReportError;
use std::time::Duration;
use tenfour_metadata_client::api::index::STRIPES_MAX;
use tenfour_metadata_client::api::{IndexQuery, IndexResponse};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_placement::{ClusterMap, Tolerance};

use tenfour_types::{DiskId, MetaGroupId, Scaled, StripeId, StripeRow};
use tokio::time::{Instant, timeout, timeout_at};

/// Rows per query, which is the most that one response may hold. A full response is at most about
/// 1.5 MB, well within the 4 MiB limit on RPC messages.
const ROWS_PER_QUERY: u32 = STRIPES_MAX as u32;
/// Time after which `fetch_stored_bytes` stops scanning and returns a partial sum.
const STORED_BYTES_SCAN_TIMEOUT: Duration = Duration::from_secs(20);

fn all_stripes_query(after: Option<StripeId>) -> IndexQuery {
    let limit = ROWS_PER_QUERY;
    IndexQuery::Stripes { after, limit }
}

fn misplaced_query(after: Option<StripeId>) -> IndexQuery {
    let limit = ROWS_PER_QUERY;
    IndexQuery::StripesWithOverrides { after, limit }
}

/// Returns all stripes in id order. After a metadata group has been split in two, a stripe may have
/// a row in both groups. Such rows are merged by adding their `live_bytes`.
pub async fn fetch_all_stripes(metadata: &Metadata) -> Result<Vec<StripeRow>, ReportError> {
    let mut rows = Vec::new();
    for group in metadata.index_groups() {
        let mut cursor = None;
        while let Some(page) = fetch_stripe_page(metadata, group, all_stripes_query(cursor)).await?
        {
            cursor = page.last().map(|row| row.id);
            rows.extend(page);
        }
    }
    rows.sort_by_key(|row| row.id);
    rows.dedup_by(|duplicate, row| {
        let is_same_stripe = duplicate.id == row.id;
        if is_same_stripe {
            row.live_bytes = row.live_bytes.saturating_add(duplicate.live_bytes);
        }
        is_same_stripe
    });
    Ok(rows)
}

/// Returns the bytes that all stripes take on disk, or a partial sum on timeout.
pub async fn fetch_stored_bytes(metadata: &Metadata) -> Result<u64, ReportError> {
    let mut total_bytes = 0;
    let deadline = Instant::now() + STORED_BYTES_SCAN_TIMEOUT.scaled();
    for group in metadata.index_groups() {
        let mut cursor = None;
        while let Some(rows) = fetch_stripe_page(metadata, group, all_stripes_query(cursor)).await?
        {
            cursor = rows.last().map(|row| row.id);
            total_bytes += rows.iter().map(|row| row.disk_bytes() as u64).sum::<u64>();
            if Instant::now() > deadline {
                return Ok(total_bytes);
            }
        }
    }
    Ok(total_bytes)
}

/// Counts the misplaced shards that are stored on the disks in `disk_ids`.
pub async fn count_misplaced_shards(
    metadata: &Metadata,
    disk_ids: &[DiskId],
) -> Result<usize, ReportError> {
    loop {
        let mut shard_count = 0;
        let groups = metadata.index_groups();
        for group in &groups {
            let mut cursor = None;
            while let Some(rows) =
                fetch_stripe_page(metadata, *group, misplaced_query(cursor)).await?
            {
                cursor = rows.last().map(|row| row.id);
                let misplaced_shards = rows.iter().flat_map(|row| &row.overrides);
                shard_count += misplaced_shards
                    .filter(|shard_override| disk_ids.contains(&shard_override.disk))
                    .count();
            }
        }
        // Retry if a metadata group was split during the scan, since the scan may have missed the
        // rows that moved to the new group.
        if metadata.index_groups() == groups {
            return Ok(shard_count);
        }
    }
}

/// Runs a query for stripe rows. Returns `None` for an empty page.
pub async fn fetch_stripe_page(
    metadata: &Metadata,
    group: MetaGroupId,
    query: IndexQuery,
) -> Result<Option<Vec<StripeRow>>, ReportError> {
    let IndexResponse::Stripes(page) = metadata.query(group, query).await?.response else {
        return Err(ReportError::UnexpectedResponse(group.to_string()));
    };
    Ok(Some(page).filter(|page| !page.is_empty()))
}

/// Whether a metadata group serves a linearizable read within `response_timeout`. Such a read
/// requires a working leader and a majority of the replicas.
pub(crate) async fn is_group_responsive(
    metadata: &Metadata,
    group: MetaGroupId,
    response_timeout: Duration,
) -> bool {
    let probe_query = metadata.query(
        group,
        IndexQuery::StripesWithOverrides {
            after: None,
            limit: 1,
        },
    );
    matches!(
        timeout(response_timeout, probe_query).await,
        Ok(Ok(_) | Err(MetadataError::GroupSplit))
    )
}

/// Redundancy statistics of a cluster's stripes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StripeRedundancy {
    /// Total number of stripes. `None` if the stripe table was not scanned in full.
    pub scanned_count: Option<u64>,
    /// Stripes with a missing or misplaced shard.
    pub degraded_count: u64,
    /// Number of degraded stripes that cannot be read now.
    pub unreadable_count: u64,
    /// The lowest fault tolerance among the degraded stripes that are readable.
    pub worst_tolerance: Option<Tolerance>,
    /// Like `worst_tolerance`, for hosts. `None` unless nodes share hosts.
    pub worst_host_tolerance: Option<usize>,
    /// Whether the loss of one rack would make some degraded stripe unreadable.
    pub has_stripe_dependent_on_rack: bool,
    /// Whether all stripes with misplaced shards were scanned. If not, the cluster's fault
    /// tolerance may be lower than reported.
    pub has_scanned_all_misplaced: bool,
    /// If false, `degraded_count` and `unreadable_count` are lower bounds.
    pub has_exact_counts: bool,
}

impl StripeRedundancy {
    /// Scans the stripes with misplaced shards. If any placement group is degraded, a second pass
    /// scans all stripes. Each pass has its own time limit.
    pub(crate) async fn scan(
        metadata: &Metadata,
        map: &ClusterMap,
        metadata_groups: &[MetaGroupId],
        misplaced_scan_timeout: Duration,
        full_scan_timeout: Duration,
    ) -> Self {
        let misplaced_scan = Self::run_pass(
            metadata,
            map,
            metadata_groups,
            misplaced_query,
            misplaced_scan_timeout,
        )
        .await;
        let are_all_placement_groups_healthy = map.healthy_group_count() == map.groups.len();
        if are_all_placement_groups_healthy || full_scan_timeout.is_zero() {
            return Self {
                scanned_count: None,
                has_exact_counts: are_all_placement_groups_healthy
                    && misplaced_scan.has_scanned_all_misplaced,
                ..misplaced_scan
            };
        }
        let full_scan = Self::run_pass(
            metadata,
            map,
            metadata_groups,
            all_stripes_query,
            full_scan_timeout,
        )
        .await;
        if full_scan.has_scanned_all_misplaced {
            return Self {
                has_exact_counts: true,
                ..full_scan
            };
        }
        Self {
            scanned_count: None,
            degraded_count: full_scan.degraded_count.max(misplaced_scan.degraded_count),
            unreadable_count: full_scan
                .unreadable_count
                .max(misplaced_scan.unreadable_count),
            worst_tolerance: full_scan
                .worst_tolerance
                .into_iter()
                .chain(misplaced_scan.worst_tolerance)
                .reduce(Tolerance::min_with),
            worst_host_tolerance: full_scan
                .worst_host_tolerance
                .into_iter()
                .chain(misplaced_scan.worst_host_tolerance)
                .min(),
            ..misplaced_scan
        }
    }

    /// Scans the stripes that `build_query` selects, in the given metadata groups.
    ///
    /// In the result, `has_scanned_all_misplaced` says whether the pass completed. After an error
    /// or a timeout, it is false and the counts are partial.
    async fn run_pass(
        metadata: &Metadata,
        map: &ClusterMap,
        metadata_groups: &[MetaGroupId],
        build_query: fn(Option<StripeId>) -> IndexQuery,
        pass_timeout: Duration,
    ) -> Self {
        let mut redundancy = Self::default();
        let deadline = Instant::now() + pass_timeout;
        for group in metadata_groups {
            let mut cursor = None;
            loop {
                let Ok(Ok(rows)) = timeout_at(
                    deadline,
                    fetch_stripe_page(metadata, *group, build_query(cursor)),
                )
                .await
                else {
                    return redundancy;
                };
                let Some(rows) = rows else { break };
                cursor = rows.last().map(|row| row.id);
                rows.iter()
                    .for_each(|row| redundancy.count_stripe(map, row));
            }
        }
        Self {
            has_scanned_all_misplaced: true,
            ..redundancy
        }
    }

    fn count_stripe(&mut self, map: &ClusterMap, row: &StripeRow) {
        *self.scanned_count.get_or_insert(0) += 1;
        if map.redundancy(row).is_fully_redundant() {
            return;
        }
        self.degraded_count += 1;
        self.has_stripe_dependent_on_rack =
            self.has_stripe_dependent_on_rack || !map.survives_rack_loss(row);
        if map.has_shared_hosts() {
            let tolerances = map.stripe_host_tolerance(row).into_iter();
            self.worst_host_tolerance = tolerances.chain(self.worst_host_tolerance).min();
        }
        match map.stripe_tolerance(row) {
            None => self.unreadable_count += 1,
            Some(tolerance) => {
                self.worst_tolerance =
                    Some(tolerance.min_with(self.worst_tolerance.unwrap_or(tolerance)));
            }
        }
    }
}

/// Returns the line for `tenfour status`.
pub fn to_text(redundancy: &StripeRedundancy) -> String {
    let total_text = redundancy
        .scanned_count
        .map_or(String::new(), |stripe_count| format!(" of {stripe_count}"));
    let worst_stripe_text = match (
        redundancy.degraded_count,
        redundancy.unreadable_count,
        redundancy.worst_tolerance,
    ) {
        (0, ..) => String::new(),
        (
            _,
            0,
            Some(Tolerance {
                node_losses,
                disk_losses,
            }),
        ) => {
            format!(
                "; the least redundant stripe can survive the loss of {node_losses} more nodes or {disk_losses} more disks"
            )
        }
        (_, unreadable_count, _) => format!("; {unreadable_count} of them cannot be read now"),
    };
    let incomplete_suffix = if redundancy.has_exact_counts {
        ""
    } else {
        " (not all stripes were counted)"
    };
    format!(
        "stripes below full width: {}{total_text}{worst_stripe_text}{incomplete_suffix}",
        redundancy.degraded_count
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn degraded_stripes_are_reported_with_tolerance() {
        let make_redundancy =
            |degraded_count, unreadable_count, worst_node_tolerance: Option<usize>| {
                StripeRedundancy {
                    scanned_count: Some(9),
                    has_stripe_dependent_on_rack: false,
                    worst_host_tolerance: None,
                    degraded_count,
                    unreadable_count,
                    worst_tolerance: worst_node_tolerance.map(|node_losses| Tolerance {
                        node_losses,
                        disk_losses: 2,
                    }),
                    has_scanned_all_misplaced: true,
                    has_exact_counts: true,
                }
            };
        assert_eq!(
            to_text(&make_redundancy(0, 0, None)),
            "stripes below full width: 0 of 9"
        );
        let text = to_text(&make_redundancy(4, 0, Some(1)));
        assert_eq!(
            text,
            "stripes below full width: 4 of 9; the least redundant stripe can survive the loss of 1 more nodes or 2 \
             more disks"
        );
        let text = to_text(&make_redundancy(4, 3, Some(0)));
        assert_eq!(
            text,
            "stripes below full width: 4 of 9; 3 of them cannot be read now"
        );
        let partial_result = StripeRedundancy {
            scanned_count: None,
            has_exact_counts: false,
            ..make_redundancy(0, 0, None)
        };
        assert!(to_text(&partial_result).ends_with("(not all stripes were counted)"));
    }
}

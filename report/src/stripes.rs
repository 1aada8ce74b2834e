//! Scans of the stripe table for operators: listing all rows, and counting degraded stripes.

use crate::ReportError;
use std::time::Duration;
use tenfour_metadata_client::api::index::STRIPES_MAX;
use tenfour_metadata_client::api::{IndexQuery, IndexResponse};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_placement::{ClusterMap, Tolerance};
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::record::record_bytes;
use tenfour_types::{MetaGroupId, Scaled, StripeId, StripeRow, TargetId};
use tokio::time::{Instant, timeout, timeout_at};

/// Rows per query: the maximum for one response. That many rows take at most about 1.5 MB of a 4
/// MiB message.
const ROWS_PER_QUERY: u32 = STRIPES_MAX as u32;
/// After this time, a count stops and returns its partial result.
const COUNT_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns all stripes in id order. Merges the two rows of a stripe that is shared after a metadata
/// group split.
pub async fn all_stripes(metadata: &Metadata) -> Result<Vec<StripeRow>, ReportError> {
    let mut rows = Vec::new();
    for group in metadata.index_groups() {
        let mut after = None;
        while let Some(page) = page(
            metadata,
            group,
            IndexQuery::Stripes {
                after,
                limit: ROWS_PER_QUERY,
            },
        )
        .await?
        {
            after = page.last().map(|row| row.id);
            rows.extend(page);
        }
    }
    rows.sort_by_key(|row| row.id);
    rows.dedup_by(|other, row| {
        let is_same = other.id == row.id;
        if is_same {
            row.live_bytes = row.live_bytes.saturating_add(other.live_bytes);
        }
        is_same
    });
    Ok(rows)
}

/// Returns the bytes that all stripes take on disk, or a partial sum on timeout.
pub async fn stored_bytes(metadata: &Metadata) -> Result<u64, ReportError> {
    let mut bytes = 0;
    let deadline = Instant::now() + COUNT_TIMEOUT.scaled();
    for group in metadata.index_groups() {
        let mut after = None;
        while let Some(rows) = page(
            metadata,
            group,
            IndexQuery::Stripes {
                after,
                limit: ROWS_PER_QUERY,
            },
        )
        .await?
        {
            after = rows.last().map(|row| row.id);
            bytes += rows
                .iter()
                .map(|row| (record_bytes(row.shard_bytes()) * TOTAL_SHARDS) as u64)
                .sum::<u64>();
            if Instant::now() > deadline {
                return Ok(bytes);
            }
        }
    }
    Ok(bytes)
}

/// Counts the misplaced shards on these disks.
pub async fn misplaced_on(metadata: &Metadata, targets: &[TargetId]) -> Result<usize, ReportError> {
    loop {
        let (mut count, groups) = (0, metadata.index_groups());
        for group in &groups {
            let mut after = None;
            while let Some(rows) = page(
                metadata,
                *group,
                IndexQuery::StripesWithOverrides {
                    after,
                    limit: ROWS_PER_QUERY,
                },
            )
            .await?
            {
                after = rows.last().map(|row| row.id);
                let overrides = rows.iter().flat_map(|row| &row.overrides);
                count += overrides
                    .filter(|entry| targets.contains(&entry.target))
                    .count();
            }
        }
        // Retry if a group was split during the scan, since rows may have been missed in both
        // halves.
        if metadata.index_groups() == groups {
            return Ok(count);
        }
    }
}

/// Runs a query for stripe rows. Returns `None` for an empty page.
pub async fn page(
    metadata: &Metadata,
    group: MetaGroupId,
    query: IndexQuery,
) -> Result<Option<Vec<StripeRow>>, ReportError> {
    let IndexResponse::Stripes(page) = metadata.query(group, query).await?.response else {
        return Err(ReportError::Unexpected(group.to_string()));
    };
    Ok(Some(page).filter(|page| !page.is_empty()))
}

/// Whether a metadata group serves a linearizable read in time, which requires a working leader and
/// a majority.
pub(crate) async fn is_responsive(
    metadata: &Metadata,
    group: MetaGroupId,
    time_limit: Duration,
) -> bool {
    let read = metadata.query(
        group,
        IndexQuery::StripesWithOverrides {
            after: None,
            limit: 1,
        },
    );
    matches!(
        timeout(time_limit, read).await,
        Ok(Ok(_) | Err(MetadataError::GroupSplit))
    )
}

/// Redundancy statistics of a cluster's stripes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StripeRedundancy {
    /// Number of stripes scanned; `None` if the whole table was not scanned.
    pub stripes: Option<u64>,
    /// Stripes with a missing or misplaced shard.
    pub below: u64,
    /// The subset of `degraded` that cannot be read now.
    pub unreadable: u64,
    /// The lowest tolerance among the degraded stripes that are readable.
    pub worst: Option<Tolerance>,
    /// Whether all stripes with misplaced shards were scanned. If not, the cluster's tolerance may
    /// be lower than reported.
    pub complete: bool,
    /// If false, `degraded` and `unreadable` are lower bounds.
    pub counts_exact: bool,
}

impl StripeRedundancy {
    /// Scans the stripes with misplaced shards, and then all stripes if any placement group is
    /// degraded. Each pass has its own time limit.
    pub(crate) async fn scan(
        metadata: &Metadata,
        map: &ClusterMap,
        groups: &[MetaGroupId],
        misplaced_timeout: Duration,
        full_scan_timeout: Duration,
    ) -> Self {
        let query = |after| IndexQuery::StripesWithOverrides {
            after,
            limit: ROWS_PER_QUERY,
        };
        let misplaced = Self::count(metadata, map, groups, query, misplaced_timeout).await;
        let is_full_width = map.groups_at_full_width() == map.groups.len();
        if is_full_width || full_scan_timeout.is_zero() {
            return Self {
                stripes: None,
                counts_exact: is_full_width && misplaced.complete,
                ..misplaced
            };
        }
        let query = |after| IndexQuery::Stripes {
            after,
            limit: ROWS_PER_QUERY,
        };
        let full_scan = Self::count(metadata, map, groups, query, full_scan_timeout).await;
        if full_scan.complete {
            return Self {
                counts_exact: true,
                ..full_scan
            };
        }
        Self {
            stripes: None,
            below: full_scan.below.max(misplaced.below),
            unreadable: full_scan.unreadable.max(misplaced.unreadable),
            worst: full_scan
                .worst
                .into_iter()
                .chain(misplaced.worst)
                .reduce(Tolerance::lowest),
            ..misplaced
        }
    }

    /// Runs one pass. An error or the time limit leaves the result incomplete.
    async fn count(
        metadata: &Metadata,
        map: &ClusterMap,
        groups: &[MetaGroupId],
        query: fn(Option<StripeId>) -> IndexQuery,
        timeout: Duration,
    ) -> Self {
        let mut totals = Self::default();
        let deadline = Instant::now() + timeout;
        for group in groups {
            let mut after = None;
            loop {
                let Ok(Ok(rows)) = timeout_at(deadline, page(metadata, *group, query(after))).await
                else {
                    return totals;
                };
                let Some(rows) = rows else { break };
                after = rows.last().map(|row| row.id);
                rows.iter().for_each(|row| totals.add(map, row));
            }
        }
        Self {
            complete: true,
            ..totals
        }
    }

    fn add(&mut self, map: &ClusterMap, row: &StripeRow) {
        *self.stripes.get_or_insert(0) += 1;
        if map.redundancy(row).is_full() {
            return;
        }
        self.below += 1;
        match map.stripe_tolerance(row) {
            None => self.unreadable += 1,
            Some(tolerance) => self.worst = Some(tolerance.lowest(self.worst.unwrap_or(tolerance))),
        }
    }
}

/// Returns the line for `tenfour status`.
pub fn to_text(redundancy: &StripeRedundancy) -> String {
    let total = redundancy
        .stripes
        .map_or(String::new(), |stripes| format!(" of {stripes}"));
    let worst = match (redundancy.below, redundancy.unreadable, redundancy.worst) {
        (0, ..) => String::new(),
        (_, 0, Some(Tolerance { nodes, disks })) => {
            format!("; the worst survives the loss of {nodes} more nodes or {disks} more disks")
        }
        (_, unreadable, _) => format!("; {unreadable} of them cannot be read now"),
    };
    let rest = if redundancy.counts_exact {
        ""
    } else {
        " (not all stripes were counted)"
    };
    format!(
        "stripes below full width: {}{total}{worst}{rest}",
        redundancy.below
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn degraded_stripes_are_reported_with_tolerance() {
        let width = |below, unreadable, worst: Option<usize>| StripeRedundancy {
            stripes: Some(9),
            below,
            unreadable,
            worst: worst.map(|nodes| Tolerance { nodes, disks: 2 }),
            complete: true,
            counts_exact: true,
        };
        assert_eq!(
            to_text(&width(0, 0, None)),
            "stripes below full width: 0 of 9"
        );
        let text = to_text(&width(4, 0, Some(1)));
        assert_eq!(
            text,
            "stripes below full width: 4 of 9; the worst survives the loss of 1 more nodes or 2 \
             more disks"
        );
        let text = to_text(&width(4, 3, Some(0)));
        assert_eq!(
            text,
            "stripes below full width: 4 of 9; 3 of them cannot be read now"
        );
        let partial = StripeRedundancy {
            stripes: None,
            counts_exact: false,
            ..width(0, 0, None)
        };
        assert!(to_text(&partial).ends_with("(not all stripes were counted)"));
    }
}

//! Counts the stripe rows of each shape. A stripe's shape is its number of data and parity shards.
//! In a small cluster, a stripe with too many data shards cannot survive the loss of a node. The
//! counts show whether such stripes exist, without a scan.
//!
//! Invariant: the counts cover exactly the rows up to `ShapeCounter::last_counted_id`, or all rows
//! once counting is complete. Nothing is stored before the first `CountShapes` command. That
//! command is never sent in large clusters.

use crate::state::keys::tag;
use crate::state::rows;
use crate::table::{Table, TableError, TableMut};
use serde::{Deserialize, Serialize};
use tenfour_metadata_client::api::index::{IndexReply, IndexSuccess, STRIPES_MAX, ShapeCounts};
use tenfour_types::{StripeId, StripeRow, invariant};

/// Maximum number of uncounted rows that a query counts itself, without storing the result.
const ROWS_COUNTED_PER_QUERY_MAX: u32 = 512;

#[derive(Default, Serialize, Deserialize)]
struct ShapeCounter {
    counts: ShapeCounts,
    last_counted_id: Option<StripeId>,
    is_complete: bool,
}

impl ShapeCounter {
    fn load(table: &dyn Table) -> Result<Self, TableError> {
        Ok(rows::get_singleton(table, tag::SHAPE_COUNTS)?.unwrap_or_default())
    }

    fn save(&self, table: &mut dyn TableMut) -> Result<(), TableError> {
        rows::put_singleton(table, tag::SHAPE_COUNTS, self)
    }

    /// Counts up to `limit` more rows.
    fn count_more_rows(mut self, table: &dyn Table, limit: u32) -> Result<Self, TableError> {
        if !self.is_complete {
            let stripe_rows = rows::list_stripes(table, self.last_counted_id, limit)?;
            for row in &stripe_rows {
                *self.counts.get_mut(row.shape()) += 1;
                self.last_counted_id = Some(row.id);
            }
            self.is_complete = stripe_rows.len() < limit as usize;
        }
        Ok(self)
    }
}

/// Counts the next batch of stripe rows, and stores the counts.
pub(super) fn count_next_batch(
    table: &mut dyn TableMut,
    limit: u32,
) -> Result<IndexReply, TableError> {
    let counter =
        ShapeCounter::load(table)?.count_more_rows(table, limit.clamp(1, STRIPES_MAX as u32))?;
    counter.save(table)?;
    Ok(Ok(IndexSuccess::Done))
}

/// Records that a row was inserted (`count_delta` is 1) or removed (-1).
pub(super) fn adjust_shape_count(
    table: &mut dyn TableMut,
    row: &StripeRow,
    count_delta: i64,
) -> Result<(), TableError> {
    let mut counter = ShapeCounter::load(table)?;
    if !counter.is_complete && Some(row.id) > counter.last_counted_id {
        return Ok(());
    }
    let count = counter.counts.get_mut(row.shape());
    invariant!(
        count.checked_add_signed(count_delta).is_some(),
        "the shape counts must include each stripe row that counting has passed"
    );
    *count = count.saturating_add_signed(count_delta);
    counter.save(table)
}

/// Returns the counts, or `None` if too many rows have not been counted yet.
pub(super) fn shape_counts_if_complete(
    table: &dyn Table,
) -> Result<Option<ShapeCounts>, TableError> {
    let counter = ShapeCounter::load(table)?.count_more_rows(table, ROWS_COUNTED_PER_QUERY_MAX)?;
    Ok(counter.is_complete.then_some(counter.counts))
}

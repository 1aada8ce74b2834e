//! The state of the cache buckets' release queue, and the ring of stripes that it has freed. Nodes
//! read the ring to find cached garbage without scanning their disks.

use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{RowVisitor, Space, Table, TableError, TableMut};
use serde::{Deserialize, Serialize};
use tenfour_metadata_client::api::index::{IndexResponse, STRIPES_MAX};
use tenfour_types::{LeaseId, StripeId};

/// Reads hold removed cache data for between one and two such periods. Otherwise a dead gateway or
/// a stalled download would let a cache fill the disks. Open handles pin their versions sooner.
const READ_GRACE_MS: u64 = 3 * 60_000;
const RING_STRIPES: u64 = 1 << 16;

/// Absent in a group that has never had a cache bucket.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct CacheReleaseHead {
    /// As in `GroupHead`.
    pub(super) release_floor: u64,
    pub(super) freed_below_index: u64,
    pub(super) backup_lease: Option<LeaseId>,
    /// The cluster time and log index at which the current grace period started.
    grace_start_ms: u64,
    grace_start_index: u64,
    freed_stripe_count: u64,
}

impl CacheReleaseHead {
    pub(super) fn load(table: &dyn Table) -> Result<Option<Self>, TableError> {
        rows::get(table, Space::State, &[tag::CACHE_RELEASE_HEAD])
    }

    /// Applies `change`, and stores the row if it is new or different.
    pub(super) fn update(
        table: &mut dyn TableMut,
        change: impl FnOnce(&mut Self),
    ) -> Result<Self, TableError> {
        let old_head = Self::load(table)?;
        let mut head = old_head.clone().unwrap_or_default();
        change(&mut head);
        if old_head.as_ref() != Some(&head) {
            rows::put_singleton(table, tag::CACHE_RELEASE_HEAD, &head)?;
        }
        Ok(head)
    }

    pub(super) fn advance_floor(&mut self, reads_below: u64, now_ms: u64, log_index: u64) {
        self.release_floor = self.release_floor.max(reads_below);
        if now_ms.saturating_sub(self.grace_start_ms) >= READ_GRACE_MS {
            self.release_floor = self.release_floor.max(self.grace_start_index);
            self.grace_start_ms = now_ms;
            self.grace_start_index = log_index;
        }
    }
}

fn ring_key(position: u64) -> Vec<u8> {
    keys::state_with_number(tag::FREED_CACHE_STRIPE, position % RING_STRIPES)
}

pub(super) fn list_freed_stripes(
    table: &dyn Table,
    start: u64,
) -> Result<IndexResponse, TableError> {
    let count = CacheReleaseHead::load(table)?.map_or(0, |head| head.freed_stripe_count);
    let start = start.clamp(count.saturating_sub(RING_STRIPES), count);
    let next_start = count.min(start.saturating_add(STRIPES_MAX as u64));
    let mut stripes = Vec::new();
    for position in start..next_start {
        stripes.extend(rows::get::<StripeId>(
            table,
            Space::State,
            &ring_key(position),
        )?);
    }
    Ok(IndexResponse::FreedCacheStripes {
        stripes,
        next_start,
    })
}

/// Runs `free`, and adds the stripes whose rows it removes to the ring.
pub(super) fn record_freed_stripes<T>(
    table: &mut dyn TableMut,
    free: impl FnOnce(&mut dyn TableMut) -> Result<T, TableError>,
) -> Result<T, TableError> {
    let mut recorder = RemovalRecorder {
        table,
        stripe_ids: Vec::new(),
    };
    let result = free(&mut recorder)?;
    let RemovalRecorder { table, stripe_ids } = recorder;
    let added_count = stripe_ids.len() as u64;
    let head = CacheReleaseHead::update(table, |head| head.freed_stripe_count += added_count)?;
    for (position, stripe_id) in (head.freed_stripe_count - added_count..).zip(stripe_ids) {
        rows::put(table, Space::State, ring_key(position), &stripe_id)?;
    }
    Ok(result)
}

struct RemovalRecorder<'a> {
    table: &'a mut dyn TableMut,
    stripe_ids: Vec<StripeId>,
}

impl Table for RemovalRecorder<'_> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        self.table.get(space, key)
    }

    fn scan(
        &self,
        space: Space,
        start: &[u8],
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), TableError> {
        self.table.scan(space, start, visit)
    }
}

impl TableMut for RemovalRecorder<'_> {
    fn put(&mut self, space: Space, key: Vec<u8>, value: Vec<u8>) {
        self.table.put(space, key, value);
    }

    fn remove(&mut self, space: Space, key: &[u8]) {
        if space == Space::Stripes {
            self.stripe_ids
                .extend(key.try_into().ok().map(StripeId::from_bytes));
        }
        self.table.remove(space, key);
    }
}

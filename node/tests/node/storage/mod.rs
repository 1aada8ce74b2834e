//! Tests of one disk's shard store (`DiskStore`) under I/O faults.

mod backfill;
mod damage;
mod dir;
mod durable;
mod flows;
mod index;
mod rebuild;
mod shards;
mod space;
mod start;

use crate::support::{TestStore, store};
use std::time::Duration;
use tenfour_types::limits::SHARD_BYTES_MIN;
use tenfour_types::shard_service::ShardError;

const SMALL_SHARD_BYTES: usize = SHARD_BYTES_MIN;
const SEGMENT_BYTES: u32 = 256 << 10;

/// Stores a shard, retrying while the disk is full. The retries are needed because freed space
/// takes up to a second to become available.
fn store_when_space_is_free(disk_store: &TestStore, shard_number: u64) -> Result<(), ShardError> {
    let mut result = store(disk_store, shard_number, SMALL_SHARD_BYTES);
    for _ in 0..30 {
        if result != Err(ShardError::DiskFull) {
            break;
        }
        std::thread::sleep(Duration::from_millis(100));
        result = store(disk_store, shard_number, SMALL_SHARD_BYTES);
    }
    result
}

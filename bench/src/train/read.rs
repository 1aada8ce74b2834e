//! Reads and verifies objects of the training data set. An image is read with one GET. A tar
//! archive of images (a shard) is read with sequential range requests, which is how ML libraries
//! read large objects.

use super::set::{DataSet, Object};
use super::shard::ShardVerifier;
use super::tally::RequestStats;
use crate::load::{LoadClient as _, Operation};
use crate::transport::Worker;
use anyhow::{Context, Result, ensure};
use std::time::Instant;

/// Size of each range request when reading a tar shard.
pub(super) const RANGE_BYTES: u64 = 8 << 20;

/// Reads and verifies a batch of images with one `get_many` call.
pub(super) async fn read_image_batch(
    data_set: &DataSet,
    images: &[Object],
    worker: &mut Worker,
    stats: &mut RequestStats,
) -> Result<()> {
    let objects = images.iter().filter_map(|image| match *image {
        Object::Image(number) => Some((data_set.key(*image), data_set.image_content(number))),
        Object::TarShard(_) => None,
    });
    let (objects, started_at): (Vec<_>, _) = (objects.collect(), Instant::now());
    worker.send_batch(Operation::Get, &objects).await?;
    let bytes = objects.iter().map(|(_, content)| content.len()).sum();
    stats.record_request(started_at.elapsed(), bytes)
}

/// Reads one object of the data set from start to end, one GET at a time.
pub(super) struct ObjectCursor<'a> {
    data_set: &'a DataSet,
    object: Object,
    key: String,
    /// Bytes received so far.
    position: u64,
    /// Used only for tar shards.
    verifier: ShardVerifier,
}

impl<'a> ObjectCursor<'a> {
    pub(super) fn new(data_set: &'a DataSet, object: Object) -> Self {
        let members = match object {
            Object::Image(_) => Vec::new(),
            Object::TarShard(number) => data_set.tar_members(number),
        };
        Self {
            data_set,
            object,
            key: data_set.key(object),
            position: 0,
            verifier: ShardVerifier::new(members),
        }
    }

    /// Sends the next GET, and verifies the response. Returns the number of images that end in this
    /// response, or `None` if the whole object has been read.
    pub(super) async fn next(
        &mut self,
        worker: &mut Worker,
        stats: &mut RequestStats,
    ) -> Result<Option<u64>> {
        let remaining_bytes = self.data_set.object_size(self.object) - self.position;
        if remaining_bytes == 0 {
            return Ok(None);
        }
        let key = &self.key;
        let started_at = Instant::now();
        let (received_bytes, completed_image_count) = match self.object {
            Object::Image(number) => {
                let data = worker.read(key, None, remaining_bytes).await?;
                ensure!(
                    self.data_set.image_content(number).matches(0, data),
                    "{key}: the data read back differs from the data written"
                );
                (remaining_bytes, 1)
            }
            Object::TarShard(_) => {
                let bytes = remaining_bytes.min(RANGE_BYTES);
                let data = worker.read(key, Some(self.position), bytes).await?;
                (
                    bytes,
                    self.verifier
                        .verify_chunk(data)
                        .with_context(|| key.clone())?,
                )
            }
        };
        stats.record_request(started_at.elapsed(), received_bytes)?;
        self.position += received_bytes;
        Ok(Some(completed_image_count))
    }
}

//! Reads and verifies objects of the training data set. An image is read with one GET. A tar
//! archive of images (a shard) is read with sequential range requests, which is how ML libraries
//! read large objects.

use super::set::{DataSet, DataSetObject};
use super::shard::ShardVerifier;
use super::tally::RequestStats;
use crate::load::{LoadClient as _, Operation};
use crate::transport::Worker;
use anyhow::{Context, Result, ensure};
use std::time::Instant;

/// Size of each range request when reading a tar shard.
pub(super) const SHARD_RANGE_BYTES: u64 = 8 << 20;

/// Reads and verifies a batch of images with one `get_many` call.
pub(super) async fn read_image_batch(
    data_set: &DataSet,
    images: &[DataSetObject],
    worker: &mut Worker,
    stats: &mut RequestStats,
) -> Result<()> {
    let objects = images.iter().filter_map(|image| match *image {
        DataSetObject::Image(image_number) => {
            Some((data_set.key(*image), data_set.image_content(image_number)))
        }
        DataSetObject::TarShard(_) => None,
    });
    let objects: Vec<_> = objects.collect();
    let started_at = Instant::now();
    worker.send_batch(Operation::Get, &objects).await?;
    let total_bytes = objects.iter().map(|(_, content)| content.len()).sum();
    stats.record_request(started_at.elapsed(), total_bytes)
}

/// Reads one object of the data set from start to end, one GET at a time.
pub(super) struct ObjectCursor<'a> {
    data_set: &'a DataSet,
    object: DataSetObject,
    key: String,
    /// Bytes received so far.
    read_offset: u64,
    tar_shard_verifier: ShardVerifier,
}

impl<'a> ObjectCursor<'a> {
    pub(super) fn new(data_set: &'a DataSet, object: DataSetObject) -> Self {
        let tar_members = match object {
            DataSetObject::Image(_) => Vec::new(),
            DataSetObject::TarShard(shard_number) => data_set.tar_members(shard_number),
        };
        Self {
            data_set,
            object,
            key: data_set.key(object),
            read_offset: 0,
            tar_shard_verifier: ShardVerifier::new(tar_members),
        }
    }

    /// Sends the next GET, and verifies the response. Returns the number of images that end in this
    /// response, or `None` if the whole object has been read.
    pub(super) async fn read_next_range(
        &mut self,
        worker: &mut Worker,
        stats: &mut RequestStats,
    ) -> Result<Option<u64>> {
        let remaining_bytes = self.data_set.object_size(self.object) - self.read_offset;
        if remaining_bytes == 0 {
            return Ok(None);
        }
        let key = &self.key;
        let started_at = Instant::now();
        let (received_bytes, completed_image_count) = match self.object {
            DataSetObject::Image(image_number) => {
                let data = worker.read(key, None, remaining_bytes).await?;
                ensure!(
                    self.data_set.image_content(image_number).matches(0, data),
                    "{key}: the data read back differs from the data written"
                );
                (remaining_bytes, 1)
            }
            DataSetObject::TarShard(_) => {
                let range_bytes = remaining_bytes.min(SHARD_RANGE_BYTES);
                let data = worker
                    .read(key, Some(self.read_offset), range_bytes)
                    .await?;
                (
                    range_bytes,
                    self.tar_shard_verifier
                        .verify_chunk(data)
                        .with_context(|| key.clone())?,
                )
            }
        };
        stats.record_request(started_at.elapsed(), received_bytes)?;
        self.read_offset += received_bytes;
        Ok(Some(completed_image_count))
    }
}

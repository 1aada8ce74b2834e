//! Uploads the training data set over HTTP, reusing objects from earlier runs.

use super::set::{DataSet, DataSetObject};
use super::shard::build_shard;
use anyhow::Result;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use std::collections::HashMap;
use tenfour_client::{Body, S3};

const IMAGE_UPLOAD_CONCURRENCY: usize = 16;
/// Lower than `IMAGE_UPLOAD_CONCURRENCY`, because each shard (a tar archive of images) is built
/// entirely in memory.
const SHARD_UPLOAD_CONCURRENCY: usize = 2;

/// Uploads the objects that are missing or have the wrong size. Returns how many it uploaded.
pub(super) async fn upload_missing_objects(
    data_set: &DataSet,
    bucket_client: &S3,
) -> Result<usize> {
    let existing_sizes = list_object_sizes(bucket_client, data_set.key_prefix()).await?;
    let is_missing = |object: &DataSetObject| {
        existing_sizes.get(&data_set.key(*object)) != Some(&data_set.object_size(*object))
    };
    let missing_images: Vec<DataSetObject> = data_set.images().filter(is_missing).collect();
    let missing_shards: Vec<DataSetObject> = data_set.shards().filter(is_missing).collect();
    let missing_count = missing_images.len() + missing_shards.len();
    if missing_count == 0 {
        return Ok(0);
    }
    eprintln!(
        "storing {} images and {} tar shards …",
        missing_images.len(),
        missing_shards.len()
    );
    let progress_bar = ProgressBar::new(missing_count as u64);
    for (objects, concurrency) in [
        (missing_images, IMAGE_UPLOAD_CONCURRENCY),
        (missing_shards, SHARD_UPLOAD_CONCURRENCY),
    ] {
        let upload_object = |object: DataSetObject| async move {
            let body = match object {
                DataSetObject::Image(image_number) => {
                    Body::from(data_set.image_content(image_number))
                }
                DataSetObject::TarShard(shard_number) => Body::from(Bytes::from(build_shard(
                    &data_set.tar_members(shard_number),
                )?)),
            };
            bucket_client.put(&data_set.key(object), body).await?;
            anyhow::Ok(())
        };
        let mut uploads = stream::iter(objects)
            .map(upload_object)
            .buffer_unordered(concurrency);
        while uploads.try_next().await?.is_some() {
            progress_bar.inc(1);
        }
    }
    progress_bar.finish_and_clear();
    Ok(missing_count)
}

async fn list_object_sizes(bucket_client: &S3, prefix: &str) -> Result<HashMap<String, u64>> {
    let mut sizes = HashMap::new();
    let mut continuation_token = None;
    loop {
        let page = bucket_client
            .list(prefix, None, continuation_token.as_deref())
            .await?;
        sizes.extend(page.objects);
        match page.next {
            Some(next_token) => continuation_token = Some(next_token),
            None => return Ok(sizes),
        }
    }
}

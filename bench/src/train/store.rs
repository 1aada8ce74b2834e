//! Uploads the data set over HTTP, reusing objects from earlier runs.

use super::set::{DataSet, Object};
use super::shard::shard;
use anyhow::Result;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use std::collections::HashMap;
use tenfour_client::{Body, S3};

const IMAGE_CONCURRENCY: usize = 16;
/// Low, because each shard is held in memory in full.
const SHARD_CONCURRENCY: usize = 2;

/// Uploads the missing objects, and returns their number.
pub(super) async fn store(set: &DataSet, bucket: &S3) -> Result<usize> {
    let existing = sizes_by_key(bucket, set.prefix()).await?;
    let is_missing =
        |object: &Object| existing.get(&set.key(*object)) != Some(&set.object_size(*object));
    let images: Vec<Object> = set.images().filter(is_missing).collect();
    let shards: Vec<Object> = set.shards().filter(is_missing).collect();
    let missing = images.len() + shards.len();
    if missing == 0 {
        return Ok(0);
    }
    eprintln!(
        "storing {} images and {} shards …",
        images.len(),
        shards.len()
    );
    let bar = ProgressBar::new(missing as u64);
    for (objects, concurrency) in [(images, IMAGE_CONCURRENCY), (shards, SHARD_CONCURRENCY)] {
        let put = |object: Object| async move {
            let body = match object {
                Object::Image(number) => Body::from(set.image(number)),
                Object::Shard(number) => Body::from(Bytes::from(shard(&set.members(number))?)),
            };
            bucket.put(&set.key(object), body).await?;
            anyhow::Ok(())
        };
        let mut uploads = stream::iter(objects).map(put).buffer_unordered(concurrency);
        while uploads.try_next().await?.is_some() {
            bar.inc(1);
        }
    }
    bar.finish_and_clear();
    Ok(missing)
}

async fn sizes_by_key(bucket: &S3, prefix: &str) -> Result<HashMap<String, u64>> {
    let (mut existing, mut continuation_token) = (HashMap::new(), None);
    loop {
        let page = bucket
            .list(prefix, None, continuation_token.as_deref())
            .await?;
        existing.extend(page.objects);
        match page.next {
            Some(next) => continuation_token = Some(next),
            None => return Ok(existing),
        }
    }
}

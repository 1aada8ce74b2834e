//! Checks that each stripe's live bytes equal the bytes that objects refer to (invariant I19 in
//! `docs/TESTING.md`). If the count is too high, the stripe is never freed. The disk check cannot
//! detect that, because it trusts the stripe table.

use crate::checks::Violation;
use crate::checks::convergence::{GC_TIMEOUT, wait_while_pending};
use anyhow::{Result, bail};
use std::collections::BTreeMap;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::index::{ListRequest, SEGMENTS_MAX};
use tenfour_metadata_client::api::{IndexQuery, IndexResponse};
use tenfour_report::stripes::fetch_all_stripes;
use tenfour_types::{BucketId, Extent, ObjectKey, StripeId};

/// Waits until the counts agree. Only current objects are counted, so the cluster must have no
/// noncurrent versions, multipart uploads or backups.
pub async fn check_live_bytes(metadata: &Metadata) -> Option<Violation> {
    let result = wait_while_pending(GC_TIMEOUT, async || describe_mismatch(metadata).await).await;
    result
        .err()
        .map(|error| Violation::new("I19", format!("{error:#}")))
}

async fn describe_mismatch(metadata: &Metadata) -> Result<Option<String>> {
    let mut referenced_bytes = count_referenced_bytes(metadata).await?;
    for row in fetch_all_stripes(metadata).await? {
        let bytes = referenced_bytes.remove(&row.id).unwrap_or(0);
        if bytes != row.live_bytes {
            return Ok(Some(format!(
                "stripe {} has {} live bytes, but objects refer to {bytes}",
                row.id, row.live_bytes
            )));
        }
    }
    let missing_stripe = referenced_bytes.keys().next();
    Ok(missing_stripe.map(|id| format!("an object refers to the missing stripe {id}")))
}

async fn count_referenced_bytes(metadata: &Metadata) -> Result<BTreeMap<StripeId, u32>> {
    let mut referenced_bytes = BTreeMap::new();
    for bucket in metadata.refresh_config().await?.buckets.values() {
        let mut request = ListRequest {
            bucket: bucket.id,
            prefix: String::new(),
            delimiter: None,
            after: None,
            limit: 1000,
        };
        loop {
            let (_, page) = metadata.list_objects(request.clone()).await?;
            for entry in &page.entries {
                for extent in fetch_extents(metadata, bucket.id, entry.sort_key()).await? {
                    *referenced_bytes.entry(extent.stripe).or_default() += extent.bytes;
                }
                request.after = Some(entry.sort_key().to_owned());
            }
            if !page.has_more {
                break;
            }
        }
    }
    Ok(referenced_bytes)
}

/// Returns the extents of a key's current object, or none if there is no such object.
pub(super) async fn fetch_extents(
    metadata: &Metadata,
    bucket: BucketId,
    key: &str,
) -> Result<Vec<Extent>> {
    let key = ObjectKey::new(key)?;
    let mut extents = Vec::new();
    let mut offset = 0;
    loop {
        let query = IndexQuery::Object {
            bucket,
            key: key.clone(),
            range: Some((offset, u64::MAX)),
        };
        let response = metadata
            .query(metadata.group_of(bucket, &key), query)
            .await?;
        let IndexResponse::Object(object) = response.response else {
            bail!("unexpected response type from the metadata service");
        };
        let segments = object.map(|object| object.segments).unwrap_or_default();
        extents.extend(segments.iter().map(|segment| segment.extent));
        match segments.get(SEGMENTS_MAX - 1) {
            Some(last) => offset = last.object_offset + u64::from(last.extent.bytes),
            None => return Ok(extents),
        }
    }
}

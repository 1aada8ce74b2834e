//! Checks whether a version in the destination bucket is the replica that an interrupted
//! replication attempt created. If so, the caller records that version as the replica, and does not
//! send the local version (the original) again.
//!
//! The check is needed for stores that assign their own version ids. The key's newest version in
//! such a store may be the replica of another version, sent in the meantime. Mistaking it for this
//! replica would leave the original unreplicated.

use super::destination::DestinationBucket;
use super::failure::ReplicationFailure;
use super::source::SourceBucket;
use crate::client::{ListedVersion, Method, ObjectHead};
use md5::{Digest as _, Md5};
use tenfour_metadata_client::api::index::replication::Task;
use tenfour_ops::headers::USER_METADATA_PREFIX;
use tenfour_types::{Headers, Manifest};

/// Whether `candidate`, a version at the destination, has the same data and user metadata as the
/// local version that `manifest` describes.
pub(super) async fn is_replica(
    source_bucket: &SourceBucket,
    destination_bucket: &DestinationBucket,
    task: &Task,
    manifest: &Manifest,
    candidate: &ListedVersion,
) -> Result<bool, ReplicationFailure> {
    if candidate.is_delete_marker || candidate.size != manifest.size {
        return Ok(false);
    }
    let candidate_request = |method| {
        let request = destination_bucket.request(method, task.key.as_str());
        request.query("versionId", &candidate.version_id)
    };
    let head_request = candidate_request(Method::HEAD).header("x-amz-checksum-mode", "ENABLED");
    let head_response = head_request.send().await?;
    let head = ObjectHead::parse(&head_response)?;
    if !contains_user_metadata(&head.headers, &manifest.headers) {
        return Ok(false);
    }
    let mut candidate_checksums = head.checksums.iter();
    if manifest.size == 0
        || head.etag == Some(manifest.etag)
        || candidate_checksums.any(|checksum| manifest.checksums.contains(checksum))
    {
        return Ok(true);
    }
    // A mismatch so far proves nothing, because ETags differ under encryption and not every store
    // keeps checksums. Compare the data.
    let mut candidate_hasher = Md5::new();
    let mut original_hasher = Md5::new();
    let mut response = candidate_request(Method::GET).send().await?;
    while let Some(chunk) = response.next_chunk().await? {
        candidate_hasher.update(chunk);
    }
    let (mut original_object, _permit) = source_bucket
        .open_decrypted_range(task, 0, manifest.size)
        .await?;
    while let Some(chunk) = original_object.body.next().await {
        original_hasher.update(chunk?);
    }
    Ok(candidate_hasher.finalize() == original_hasher.finalize())
}

/// Whether `candidate` has all the user metadata values of `original`. Names are ignored, because
/// some stores rewrite them. Empty values are ignored, because some stores drop them.
fn contains_user_metadata(candidate: &Headers, original: &Headers) -> bool {
    user_metadata_values(original)
        .all(|value| user_metadata_values(candidate).any(|other| other == value))
}

fn user_metadata_values(headers: &Headers) -> impl Iterator<Item = &str> {
    headers
        .0
        .iter()
        .filter(|(name, _)| name.starts_with(USER_METADATA_PREFIX))
        .map(|(_, value)| value.trim())
        .filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_is_compared_by_value() {
        let make_headers = |entries: [(&str, &str); 2]| {
            let to_header = |(name, value): (&str, &str)| {
                (format!("{USER_METADATA_PREFIX}{name}"), value.to_owned())
            };
            Headers(entries.map(to_header).to_vec())
        };
        let original = make_headers([("run_id", "7"), ("note", "")]);
        let rewritten = make_headers([("run-id", "7"), ("added", "by the store")]);
        let different_value = make_headers([("run_id", "8"), ("note", "")]);
        assert!(contains_user_metadata(&rewritten, &original));
        assert!(!contains_user_metadata(&different_value, &original));
    }
}

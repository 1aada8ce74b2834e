//! ListMultipartUploads. Uploads are spread over several metadata groups (Raft groups). This module
//! merges the groups' listings, ordered by key and upload id.

use crate::requester::AccessRequest;
use crate::transfer::AuthorizedBucket;
use crate::{Backend, GroupSelector, OpError};
use std::collections::BTreeSet;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::{UploadView, queries};
use tenfour_types::UploadId;
use tenfour_types::limits::LIST_KEYS_MAX;

/// The parameters of ListMultipartUploads.
#[derive(Debug, Clone, Default)]
pub struct ListUploadsRequest {
    pub prefix: String,
    pub delimiter: Option<String>,
    /// Listing resumes after this position, given as `(key-marker, upload-id-marker)`. Without an
    /// upload id, all uploads of that key are skipped.
    pub start_after: Option<(String, Option<UploadId>)>,
    /// Maximum number of uploads and common prefixes in total. Capped at 1,000.
    pub limit: u32,
}

/// One page of uploads in progress.
#[derive(Debug, Clone, Default)]
pub struct UploadsPage {
    /// Ordered by key and upload id.
    pub uploads: Vec<UploadView>,
    pub common_prefixes: BTreeSet<String>,
    /// The `start_after` value for the next page, if there is one.
    pub next_marker: Option<(String, Option<UploadId>)>,
}

/// Lists uploads in progress, over all metadata groups.
pub async fn list(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    request: &ListUploadsRequest,
) -> Result<UploadsPage, OpError> {
    let limit = request.limit.min(LIST_KEYS_MAX as u32) as usize;
    let mut page = UploadsPage::default();
    // If the `start_after` key is under a common prefix, skip that prefix, because an earlier page
    // returned it.
    let marker_common_prefix = request
        .start_after
        .as_ref()
        .and_then(|(key, _)| common_prefix(key, request));
    let mut start_after = marker_common_prefix
        .as_deref()
        .map(marker_after_prefix)
        .or_else(|| request.start_after.clone());
    let mut last_listed_marker = request.start_after.clone();
    loop {
        let batch = fetch_batch(backend, access_request, request, start_after.clone()).await?;
        if batch.is_empty() {
            return Ok(page);
        }
        for upload in batch {
            let upload_common_prefix = common_prefix(&upload.key, request);
            let is_already_listed = |prefix: &String| {
                marker_common_prefix.as_ref() == Some(prefix)
                    || page.common_prefixes.contains(prefix)
            };
            if upload_common_prefix.as_ref().is_some_and(is_already_listed) {
                if start_after
                    .as_ref()
                    .is_none_or(|(key, _)| *key < upload.key)
                {
                    start_after = Some((upload.key, None));
                }
                continue;
            }
            if page.uploads.len() + page.common_prefixes.len() == limit {
                page.next_marker = last_listed_marker;
                return Ok(page);
            }
            match upload_common_prefix {
                Some(prefix) => {
                    start_after = Some(marker_after_prefix(&prefix));
                    last_listed_marker = Some((prefix.clone(), None));
                    page.common_prefixes.insert(prefix);
                }
                None => {
                    start_after = Some((upload.key.clone(), Some(upload.upload)));
                    last_listed_marker.clone_from(&start_after);
                    page.uploads.push(upload);
                }
            }
        }
    }
}

/// Returns a `start_after` position that sorts after nearly all keys with this prefix. The
/// exceptions are keys in which U+10FFFF follows the prefix. `list` skips those one by one.
fn marker_after_prefix(prefix: &str) -> (String, Option<UploadId>) {
    (format!("{prefix}\u{10ffff}"), None)
}

fn common_prefix(key: &str, request: &ListUploadsRequest) -> Option<String> {
    let delimiter = request
        .delimiter
        .as_deref()
        .filter(|delimiter| !delimiter.is_empty())?;
    let delimiter_offset = key.strip_prefix(&request.prefix)?.find(delimiter)?;
    key.get(..request.prefix.len() + delimiter_offset + delimiter.len())
        .map(str::to_owned)
}

/// Returns up to 1,000 uploads after `start_after`, merged in order from all metadata groups.
async fn fetch_batch(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    request: &ListUploadsRequest,
    start_after: Option<(String, Option<UploadId>)>,
) -> Result<Vec<UploadView>, OpError> {
    let mut merged_uploads = Vec::new();
    let group_ids = backend.index_group_ids();
    for group_id in group_ids.iter().copied() {
        let build_query = |bucket: &AuthorizedBucket| queries::Uploads {
            bucket: bucket.id,
            prefix: request.prefix.clone(),
            after: start_after.clone(),
            limit: LIST_KEYS_MAX as u32,
        };
        let group = GroupSelector::Id(group_id);
        merged_uploads.extend(crate::query(backend, access_request, group, build_query).await?);
    }
    // If a metadata group was split during these queries, the uploads that moved could be missing.
    if backend.index_group_ids() != group_ids {
        return Err(MetadataError::GroupSplit.into());
    }
    merged_uploads.sort_by(|a, b| (&a.key, a.upload).cmp(&(&b.key, b.upload)));
    merged_uploads.truncate(LIST_KEYS_MAX);
    Ok(merged_uploads)
}

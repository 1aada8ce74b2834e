//! Variants of the object calls for versioned buckets. They either address one version, or return
//! the id of the version that they created.
//!
//! A request names a version, or asks for the new version's id, with a suffix on the bucket name,
//! as in `photos?versions`. This suffix is called a selector (`VersionSelector`). It is sent as a
//! `Target` if the gateway supports that.
//!
//! A gateway that is too old to support versioning rejects reads and deletes of a specific version.
//! Writes to such a gateway succeed, but return no version id.

use super::config::{CompleteOptions, GetOptions, ListOptions, PutOptions};
use super::error::{Error, permanent_error};
use super::link::RequestEvent;
use super::results::{Completed, Deleted, Got, Head, ListedVersions, Stored};
use super::retry::{RetrySafety, RetryState};
use super::{Buffer, Client, Route};
use tenfour_rdma::Frozen;
use tenfour_types::BucketName;
use tenfour_types::native::{NamedPart, Precondition, VersionSelector};

/// Returns whether `error` means that the gateway is too old to support selectors. Such a gateway
/// treats the selector as part of the bucket name, and rejects that name as invalid.
pub(super) fn is_selector_unsupported_error(bucket_with_selector: &str, error: &Error) -> bool {
    let (bucket, selector) = VersionSelector::split_bucket_field(bucket_with_selector);
    selector != VersionSelector::None
        && error.code() == Some("InvalidBucketName")
        && BucketName::new(bucket).is_ok()
}

/// Translates an old gateway's rejection of a version selector into `NotImplemented`.
pub(super) fn translate_unsupported_selector_error(
    bucket_with_selector: &str,
    error: Error,
) -> Error {
    if !is_selector_unsupported_error(bucket_with_selector, &error) {
        return error;
    }
    let message = "The gateway runs an older release that does not support object versioning. Upgrade the gateway, or omit \
         the version id.";
    permanent_error("NotImplemented", message.to_owned())
}

impl Client {
    /// Like [`Client::put_object`], but also returns the new version's id, or `None` in an
    /// unversioned bucket.
    pub async fn put_version(
        &self,
        bucket: &str,
        key: &str,
        body: &Frozen,
        options: &PutOptions,
    ) -> Result<(Stored, Option<String>), Error> {
        let bucket_with_selector = VersionSelector::ReportVersions.append_to(bucket);
        match self
            .put_with_version_selector(&bucket_with_selector, key, body, options)
            .await
        {
            Err(error) if is_selector_unsupported_error(&bucket_with_selector, &error) => {
                self.put_with_version_selector(bucket, key, body, options)
                    .await
            }
            result => result,
        }
    }

    /// Like [`Client::complete_upload`], but also returns the new version's id, or `None` in an
    /// unversioned bucket.
    pub async fn complete_version(
        &self,
        bucket: &str,
        key: &str,
        upload_id: &str,
        parts: &[NamedPart],
        options: &CompleteOptions,
    ) -> Result<(Completed, Option<String>), Error> {
        let bucket_with_selector = VersionSelector::ReportVersions.append_to(bucket);
        match self
            .complete_upload_with_selector(&bucket_with_selector, key, upload_id, parts, options)
            .await
        {
            Err(error) if is_selector_unsupported_error(&bucket_with_selector, &error) => {
                self.complete_upload_with_selector(bucket, key, upload_id, parts, options)
                    .await
            }
            result => result,
        }
    }

    /// Like [`Client::get_object`], for a specific version.
    pub async fn get_version(
        &self,
        bucket: &str,
        key: &str,
        version_id: &str,
        destination: Buffer,
        options: &GetOptions,
    ) -> (Option<Buffer>, Result<Got, Error>) {
        self.get_object(
            &VersionSelector::Id(version_id).append_to(bucket),
            key,
            destination,
            options,
        )
        .await
    }

    /// Like [`Client::head_object`], for a specific version.
    pub async fn head_version(
        &self,
        bucket: &str,
        key: &str,
        version_id: &str,
        options: &GetOptions,
    ) -> Result<Head, Error> {
        self.head_object(
            &VersionSelector::Id(version_id).append_to(bucket),
            key,
            options,
        )
        .await
    }

    /// Permanently deletes the version with the given id. Without an id, deletes the object as
    /// [`Client::delete_object`] does. The result identifies the deleted version or the new delete
    /// marker.
    pub async fn delete_version(
        &self,
        bucket: &str,
        key: &str,
        version_id: Option<&str>,
        precondition: &Precondition,
    ) -> Result<Deleted, Error> {
        let bucket_with_selector = version_id
            .map_or(VersionSelector::ReportVersions, VersionSelector::Id)
            .append_to(bucket);
        // A later PUT can recreate the null version, so deleting that version is not safe to retry.
        let is_permanent_delete = version_id.is_some_and(|version_id| version_id != "null");
        match self
            .delete_object_or_version(
                &bucket_with_selector,
                key,
                precondition,
                is_permanent_delete,
            )
            .await
        {
            Err(error)
                if version_id.is_none()
                    && is_selector_unsupported_error(&bucket_with_selector, &error) =>
            {
                self.delete_object_or_version(bucket, key, precondition, false)
                    .await
            }
            result => result.map_err(|error| {
                translate_unsupported_selector_error(&bucket_with_selector, error)
            }),
        }
    }

    /// Lists versions and delete markers. The whole result is held in memory, so limit the number
    /// of entries with `options.most`. Over HTTP, a call returns at most 1,000 entries.
    pub async fn list_versions(
        &self,
        bucket: &str,
        options: &ListOptions,
    ) -> Result<ListedVersions, Error> {
        let mut retry_state = RetryState::new(self, RetrySafety::ReadOnly);
        let bucket_with_selector = VersionSelector::ReportVersions.append_to(bucket);
        let bucket_with_selector = &*bucket_with_selector;
        let attempt_once = |route| async move {
            match route {
                Route::Http(http) => {
                    let (entries, next_token) = http.list_versions(bucket, options).await?;
                    Ok(ListedVersions {
                        entries,
                        next: next_token,
                    })
                }
                Route::Rdma(link) => {
                    let mut entries = Vec::new();
                    let on_event = &mut |event| match event {
                        RequestEvent::VersionEntries(entry_batch) => {
                            let entry_count = entry_batch.len();
                            entries.extend(entry_batch);
                            Some(entry_count)
                        }
                        _ => None,
                    };
                    let next_token = self
                        .stream_listing_over_rdma(&link, bucket_with_selector, options, on_event)
                        .await?
                        .0;
                    Ok(ListedVersions {
                        entries,
                        next: next_token,
                    })
                }
            }
        };
        let result = self.with_retries(&mut retry_state, attempt_once).await;
        result.map_err(|error| translate_unsupported_selector_error(bucket_with_selector, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selector_rejected_by_old_gateway_is_reported_as_not_implemented() {
        let rejection_with_code = |code: &str| permanent_error(code, String::new());
        let translated_code = |bucket_with_selector: &str, error_code: &str| {
            translate_unsupported_selector_error(
                bucket_with_selector,
                rejection_with_code(error_code),
            )
            .code()
            .map(str::to_owned)
        };
        for (bucket_with_selector, error_code, expected_code) in [
            (
                "photos?versionId=null",
                "InvalidBucketName",
                "NotImplemented",
            ),
            ("photos?versions", "InvalidBucketName", "NotImplemented"),
            ("photos?versions", "NoSuchBucket", "NoSuchBucket"),
            ("P?versions", "InvalidBucketName", "InvalidBucketName"),
            ("photos", "InvalidBucketName", "InvalidBucketName"),
        ] {
            assert_eq!(
                translated_code(bucket_with_selector, error_code).as_deref(),
                Some(expected_code),
                "{bucket_with_selector} {error_code}"
            );
        }
    }
}

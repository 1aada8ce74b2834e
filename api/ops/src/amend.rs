//! Changes the attributes of an object version, such as its tags or ACL.

use crate::requester::AccessRequest;
use crate::transfer::{AuthorizedBucket, ReadError, ReadRange};
use crate::{Backend, OpError, now_ms, reading};
use std::sync::atomic::{AtomicBool, Ordering};
use tenfour_metadata_client::api::IndexCommand;
use tenfour_metadata_client::api::index::{AttributeChange, EventKind, IndexSuccess};
use tenfour_types::{CommandId, ObjectKey, VersionId, VersionRef};

/// Maximum number of attempts to change the attributes. A policy may change during an attempt, so
/// that authorization now needs the tags or ACL of the object. Only then is a failed attempt
/// retried. The retry reads the object first.
const ATTEMPTS_MAX: usize = 4;

/// Applies `change` to the given object version, or to the current version if `version` is `None`.
/// Returns the id of the changed version, or `None` if versioning has never been enabled on the
/// bucket.
pub async fn change_attributes(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    key: &ObjectKey,
    version: Option<VersionRef>,
    change: AttributeChange,
) -> Result<Option<VersionId>, OpError> {
    let mut attempt_number = 1;
    loop {
        let access_request =
            &*reading::with_object_attributes_if_needed(backend, access_request, key, version)
                .await?;
        let result = if access_request.is_object_absent() {
            // The object was absent when the request was authorized. Fail, so that the request
            // cannot modify an object that has been created since.
            Err(not_found_error(backend, access_request, key, version).await)
        } else {
            commit_attribute_change(backend, access_request, key, version, &change).await
        };
        if result.is_ok()
            || attempt_number == ATTEMPTS_MAX
            || !access_request.needs_object_lookup(&backend.config())
        {
            return result;
        }
        attempt_number += 1;
    }
}

/// Chooses the error for an object that was absent when the request was authorized. Looks the
/// object up again, to distinguish a missing key from a missing version or a delete marker.
async fn not_found_error(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    key: &ObjectKey,
    version: Option<VersionRef>,
) -> OpError {
    let error = match backend
        .get(access_request, key, version, ReadRange::Head)
        .await
    {
        Ok(_)
        | Err(
            ReadError::NoSuchKey
            | ReadError::DeleteMarker {
                has_version_id: false,
                ..
            },
        ) => OpError::NoSuchKey,
        Err(ReadError::DeleteMarker {
            has_version_id: true,
            ..
        }) => OpError::IsDeleteMarker,
        Err(error) => error.into(),
    };
    reading::hide_absence_if_required(backend, access_request, key, error)
}

async fn commit_attribute_change(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    key: &ObjectKey,
    version: Option<VersionRef>,
    change: &AttributeChange,
) -> Result<Option<VersionId>, OpError> {
    // Set by `build_command` on each call. True if the bucket's versioning is enabled or suspended.
    let is_bucket_versioned = AtomicBool::new(false);
    let build_command = |bucket: &AuthorizedBucket, _: CommandId| {
        is_bucket_versioned.store(bucket.is_versioned(), Ordering::Relaxed);
        let event_kind = match change {
            AttributeChange::Tags(tags) if tags.is_empty() => Some(EventKind::TagsDeleted),
            AttributeChange::Tags(_) => Some(EventKind::TagsPut),
            AttributeChange::Grants(_) => Some(EventKind::AclPut),
            _ => None,
        };
        let notification =
            event_kind.and_then(|kind| bucket.notification_for_change(kind, key, now_ms()));
        let key = key.clone();
        let change = change.clone();
        IndexCommand::ChangeAttributes {
            bucket: bucket.id,
            key,
            version,
            change,
            notification,
        }
    };
    let result = backend.commit(access_request, key, &build_command).await;
    match result
        .map_err(|error| reading::hide_absence_if_required(backend, access_request, key, error))?
    {
        IndexSuccess::Version(version_id) => {
            Ok(Some(version_id).filter(|_| is_bucket_versioned.into_inner()))
        }
        _ => Err(OpError::unexpected_response("ChangeAttributes")),
    }
}

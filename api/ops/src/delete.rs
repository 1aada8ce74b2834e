//! Deletion of objects and versions.

use crate::rejection::Rejection;
use crate::requester::AccessRequest;
use crate::retention::{resolve_governance_bypass, wait_if_retention_just_expired};
use crate::transfer::AuthorizedBucket;
use crate::{Backend, OpError, actions, condition_keys, now_ms, reading};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use std::sync::atomic::{AtomicBool, Ordering};
use tenfour_metadata_client::api::IndexCommand;
use tenfour_metadata_client::api::index::{DeleteConditions, EventKind, IndexSuccess, NewVersion};
use tenfour_types::{Attributes, CommandId, ObjectKey, VersionId, VersionRef};

/// Maximum number of metadata commands in flight per DeleteObjects request. Concurrency helps
/// because the metadata service commits concurrent commands as one batch.
const CONCURRENT_DELETES_MAX: usize = 64;

/// An object or version to delete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteRequest {
    pub key: ObjectKey,
    /// The version to delete permanently. `None` deletes the current object, which in a versioned
    /// bucket only adds a delete marker.
    pub version: Option<VersionRef>,
    pub conditions: DeleteConditions,
    /// Whether to bypass Object Lock retention in governance mode.
    pub bypass_governance: bool,
}

impl DeleteRequest {
    /// Returns a request to delete the current object, without preconditions.
    pub fn unconditional(key: ObjectKey) -> Self {
        Self {
            key,
            version: None,
            conditions: DeleteConditions::default(),
            bypass_governance: false,
        }
    }

    fn to_command(&self, bucket: &AuthorizedBucket, deleted_at_ms: u64) -> IndexCommand {
        let Self {
            key,
            version,
            conditions,
            bypass_governance,
        } = self.clone();
        let has_only_precondition = conditions
            == DeleteConditions {
                precondition: conditions.precondition.clone(),
                ..DeleteConditions::default()
            };
        let creates_delete_marker = version.is_none() && bucket.is_versioned();
        let event_kind = if creates_delete_marker {
            EventKind::MarkerCreated
        } else {
            EventKind::Deleted
        };
        let notification = bucket.notification_for_change(event_kind, &key, deleted_at_ms);
        // Prefer the simpler `DeleteObject` command, because every cluster supports it, whatever
        // its feature level. It requires an unversioned bucket, no event notification, and no
        // condition other than `conditions.precondition`.
        if notification.is_none()
            && !bucket.is_versioned()
            && has_only_precondition
            && matches!(version, None | Some(VersionRef::Null))
        {
            return IndexCommand::DeleteObject {
                bucket: bucket.id,
                key,
                precondition: conditions.precondition,
            };
        }
        let marker_params = NewVersion {
            versioning: bucket.settings.versioning,
            nonce: rand::random(),
            attributes: Attributes::default(),
            notification,
            has_default_retention: false,
        };
        IndexCommand::DeleteVersion {
            bucket: bucket.id,
            key,
            version,
            conditions,
            marker_params,
            deleted_ms: deleted_at_ms,
            bypass_governance,
        }
    }
}

/// The result of a deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DeleteOutcome {
    /// Id of the new delete marker or of the deleted version. `None` if the bucket is unversioned
    /// or nothing was deleted.
    pub version_id: Option<VersionId>,
    /// Whether `version_id` refers to a delete marker.
    pub is_delete_marker: bool,
}

/// Deletes an object or version. Deleting a missing object succeeds, unless a precondition requires
/// it to exist.
#[inline(never)]
pub fn delete_one<'a>(
    backend: &'a dyn Backend,
    access_request: &'a AccessRequest,
    delete_request: &'a DeleteRequest,
) -> BoxFuture<'a, Result<DeleteOutcome, OpError>> {
    Box::pin(async move {
        let deleted_at_ms = now_ms();
        let access_request = reading::with_precondition_permission(
            backend,
            access_request,
            &delete_request.key,
            &delete_request.conditions.precondition,
        )
        .await?;
        let (access_request, bypass_governance) =
            resolve_governance_bypass(backend, &access_request, delete_request.bypass_governance);
        let delete_request = DeleteRequest {
            bypass_governance,
            ..delete_request.clone()
        };
        // Set by each call of `build_command`. A bucket counts as versioned if its versioning is
        // enabled or suspended.
        let is_bucket_versioned = AtomicBool::new(false);
        let build_command = |bucket: &AuthorizedBucket, _: CommandId| {
            is_bucket_versioned.store(bucket.is_versioned(), Ordering::Relaxed);
            delete_request.to_command(bucket, deleted_at_ms)
        };
        let mut result = backend
            .commit(&access_request, &delete_request.key, &build_command)
            .await;
        if matches!(result, Err(OpError::Locked))
            && wait_if_retention_just_expired(
                backend,
                &access_request,
                &delete_request.key,
                delete_request.version,
            )
            .await
        {
            result = backend
                .commit(&access_request, &delete_request.key, &build_command)
                .await;
        }
        match result? {
            IndexSuccess::VersionDeleted {
                version_id,
                is_delete_marker,
            } => Ok(DeleteOutcome {
                version_id: version_id.filter(|_| is_bucket_versioned.into_inner()),
                is_delete_marker,
            }),
            _ => Ok(DeleteOutcome::default()),
        }
    })
}

/// Runs several deletions and returns their results in order. Each deletion is authorized
/// separately.
pub async fn delete_many(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    delete_requests: Vec<DeleteRequest>,
) -> Vec<Result<DeleteOutcome, OpError>> {
    let delete_futures = delete_requests.into_iter().map(|delete_request| {
        let actions = actions::for_operation("DeleteObject", delete_request.version.is_some())
            .unwrap_or_default();
        let version_id = delete_request.version.map(|version| version.to_string());
        let access_request = access_request
            .with_separate_audit_entry(version_id.as_deref())
            .for_actions(actions, Some(delete_request.key.as_str()));
        let condition_key_values = [
            condition_keys::from_version_id(version_id.as_deref()),
            condition_keys::from_precondition(&delete_request.conditions.precondition),
        ];
        let access_request = access_request
            .with_replaced_condition_keys(&["s3:if-match"], condition_key_values.concat());
        async move {
            let result = delete_one(backend, &access_request, &delete_request).await;
            if let (Err(error), Some(request_context)) =
                (&result, access_request.requester().request_context())
            {
                request_context
                    .audit_trail()
                    .record_error(Rejection::from(error.clone()).code());
            }
            result
        }
    });
    futures::stream::iter(delete_futures)
        .buffered(CONCURRENT_DELETES_MAX)
        .collect()
        .await
}

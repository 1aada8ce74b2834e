//! Bucket operations: create, list, look up, configure and delete.

use crate::requester::{AccessRequest, Requester, root_user};
use crate::transfer::{AccessError, Authorize as _, AuthorizedBucket};
use crate::upload_listing::{self, ListUploadsRequest};
use crate::{Backend, GroupSelector, OpError, listing, now_ms, upload};
use futures::future::{BoxFuture, join_all};
use std::sync::Arc;
use tenfour_access::Identity;
use tenfour_metadata_client::api::cluster::{BucketChange, BucketSettings, ClusterSuccess};
use tenfour_metadata_client::api::index::IMPORT_DOCUMENT;
use tenfour_metadata_client::api::{Bucket, BucketState, ClusterCommand, Config, User, queries};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{BucketId, BucketName, ObjectKey, Versioning};

/// Maximum number of multipart uploads to abort concurrently. Concurrency helps because the
/// metadata service batches commands that arrive together.
const CONCURRENT_ABORTS_MAX: usize = 64;

/// Returns the user who would own a bucket that `identity` creates. Roles and IAM users cannot own
/// buckets, so for them this is root.
pub(super) fn owner_for_new_bucket(
    config: &Config,
    identity: &Identity,
) -> Result<User, AccessError> {
    let owner_user = identity
        .canonical_id
        .as_ref()
        .and_then(|owner_id| config.users.get(owner_id));
    owner_user
        .or_else(|| root_user(config))
        .cloned()
        .ok_or(AccessError::Denied)
}

/// Returns a bucket owner and its buckets, sorted by name. The owner is the requester, or root if
/// the requester is a role or an IAM user. For root, returns all buckets.
pub async fn list(
    backend: &dyn Backend,
    requester: &Requester,
) -> Result<(User, Vec<Bucket>), OpError> {
    if requester.is_anonymous() {
        // Anonymous users can never list buckets, so reject the request without refreshing the
        // configuration.
        requester.authorize_account_action(&backend.config(), "s3:ListAllMyBuckets", "*")?;
    }
    let config = backend.refresh_config().await?;
    let owner = owner_for_new_bucket(
        &config,
        &*requester.authorize_account_action(&config, "s3:ListAllMyBuckets", "*")?,
    )?;
    let buckets = if owner.root {
        config.buckets.values().collect()
    } else {
        config.buckets_owned_by(&owner.access_key)
    };
    Ok((owner, buckets.into_iter().cloned().collect()))
}

/// Creates a bucket with initial settings. The bucket belongs to the requester, or to root if the
/// requester is a role or an IAM user.
#[inline(never)]
pub fn create<'a>(
    backend: &'a dyn Backend,
    requester: &'a Requester,
    bucket_name: BucketName,
    settings: BucketSettings,
) -> BoxFuture<'a, Result<Bucket, OpError>> {
    Box::pin(async move {
        let config = backend.refresh_config().await?;
        let bucket_arn = format!("arn:aws:s3:::{bucket_name}");
        let identity =
            requester.authorize_account_action(&config, "s3:CreateBucket", &bucket_arn)?;
        let object_lock_actions = [
            "s3:PutBucketVersioning",
            "s3:PutBucketObjectLockConfiguration",
        ];
        for action in object_lock_actions
            .iter()
            .filter(|_| settings.object_lock.is_some())
        {
            requester.authorize_account_action(&config, action, &bucket_arn)?;
        }
        let owner_access_key = owner_for_new_bucket(&config, &identity)?.access_key;
        let created_ms = now_ms();
        // If the settings are the defaults, use `CreateBucket`. Unlike `CreateBucketWithSettings`, it
        // is supported at every cluster feature level.
        let command = if settings == BucketSettings::default() {
            ClusterCommand::CreateBucket {
                name: bucket_name,
                owner_access_key,
                created_ms,
            }
        } else {
            ClusterCommand::CreateBucketWithSettings {
                name: bucket_name,
                owner_access_key,
                created_ms,
                settings,
            }
        };
        match backend.commit_cluster_command(command).await? {
            ClusterSuccess::Bucket(bucket) => Ok(bucket),
            _ => Err(OpError::unexpected_response("CreateBucket")),
        }
    })
}

/// Authorizes the request against the latest cluster configuration, and returns the requested
/// bucket.
pub async fn authorized_bucket(
    backend: &dyn Backend,
    access_request: &AccessRequest,
) -> Result<Bucket, OpError> {
    Ok(access_request.check(&*backend.refresh_config().await?)?)
}

/// Authorizes the request against the latest cluster configuration, and returns the settings of the
/// requested bucket.
pub async fn authorized_settings(
    backend: &dyn Backend,
    access_request: &AccessRequest,
) -> Result<Arc<BucketSettings>, OpError> {
    let config = backend.refresh_config().await?;
    Ok(config.bucket_settings(access_request.check(&config)?.id))
}

/// Changes the bucket's settings. The change is in effect on every gateway when this returns.
pub async fn change_settings(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    change: BucketChange,
) -> Result<(), OpError> {
    let bucket = authorized_bucket(backend, access_request).await?.id;
    backend
        .commit_cluster_command(ClusterCommand::ChangeBucket { bucket, change })
        .await
        .map(drop)
}

/// Deletes a bucket that has no objects, and aborts its multipart uploads, as S3 does.
///
/// 1. Closes the bucket, which blocks further writes to it.
/// 2. Asks every metadata group (a Raft group that holds part of the object index) whether it has
///    objects of this bucket.
/// 3. Deletes the bucket if there are none, and reopens it otherwise.
///
/// If this gateway crashes after step 1, the bucket stays closed until the next DeleteBucket.
#[inline(never)]
pub fn delete_bucket<'a>(
    backend: &'a dyn Backend,
    access_request: &'a AccessRequest,
) -> BoxFuture<'a, Result<(), OpError>> {
    Box::pin(async move {
        let Bucket {
            id: bucket, state, ..
        } = authorized_bucket(backend, access_request).await?;
        // Treat a bucket that is being imported from another store as not empty, because some of its
        // objects may not have been copied yet.
        if backend
            .config()
            .bucket_settings(bucket)
            .documents
            .contains_key(IMPORT_DOCUMENT)
        {
            return Err(OpError::BucketNotEmpty);
        }
        // If the bucket has multipart uploads but no objects, abort the uploads. Skip this step if an
        // earlier DeleteBucket left the bucket closed, because a closed bucket rejects aborts.
        if state == BucketState::Open
            && !has_no_objects_or_uploads(backend, access_request, bucket).await?
        {
            ensure_no_objects(backend, access_request).await?;
            abort_uploads(backend, access_request).await?;
        }
        let ClusterSuccess::Closing {
            deletion_attempt, ..
        } = backend
            .commit_cluster_command(ClusterCommand::CloseBucket { bucket })
            .await?
        else {
            return Err(OpError::unexpected_response("CloseBucket"));
        };
        let is_empty_result = has_no_objects_or_uploads(backend, access_request, bucket).await;
        let is_empty = matches!(is_empty_result, Ok(true));
        backend
            .commit_cluster_command(ClusterCommand::FinishCloseBucket {
                bucket,
                deletion_attempt,
                is_empty,
            })
            .await?;
        if is_empty_result? {
            Ok(())
        } else {
            Err(OpError::BucketNotEmpty)
        }
    })
}

async fn ensure_no_objects(
    backend: &dyn Backend,
    access_request: &AccessRequest,
) -> Result<(), OpError> {
    let first_entry_request = listing::PageRequest {
        limit: 1,
        ..listing::PageRequest::default()
    };
    let has_no_objects = match authorized_settings(backend, access_request)
        .await?
        .versioning
    {
        Versioning::Off => listing::list_page(backend, access_request, &first_entry_request)
            .await?
            .entries
            .is_empty(),
        _ => listing::list_versions(backend, access_request, &first_entry_request, None)
            .await?
            .entries
            .is_empty(),
    };
    if has_no_objects {
        Ok(())
    } else {
        Err(OpError::BucketNotEmpty)
    }
}

/// Aborts all multipart uploads. Fails as soon as the bucket is found to contain an object.
///
/// If an upload completes concurrently, DeleteBucket fails, but some other uploads may already have
/// been aborted. The bucket cannot be closed first to prevent this race, because a closed bucket
/// also rejects aborts.
async fn abort_uploads(
    backend: &dyn Backend,
    access_request: &AccessRequest,
) -> Result<(), OpError> {
    let mut list_request = ListUploadsRequest {
        limit: LIST_KEYS_MAX as u32,
        ..ListUploadsRequest::default()
    };
    loop {
        let listing = upload_listing::list(backend, access_request, &list_request).await?;
        for batch in listing.uploads.chunks(CONCURRENT_ABORTS_MAX) {
            ensure_no_objects(backend, access_request).await?;
            let abort_futures = batch.iter().map(async |upload| {
                let key = ObjectKey::new(&upload.key)
                    .map_err(|error| OpError::InvalidRequest(error.to_string()))?;
                upload::abort(backend, access_request, &key, upload.upload).await
            });
            for result in join_all(abort_futures).await {
                match result {
                    Ok(()) | Err(OpError::NoSuchUpload) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        match listing.next_marker {
            Some(next_marker) => list_request.start_after = Some(next_marker),
            None => return Ok(()),
        }
    }
}

async fn has_no_objects_or_uploads(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    bucket: BucketId,
) -> Result<bool, OpError> {
    loop {
        let group_ids = backend.index_group_ids();
        for group_id in &group_ids {
            let build_query = |_: &AuthorizedBucket| queries::IsEmpty { bucket };
            let group = GroupSelector::Id(*group_id);
            if !crate::query(backend, access_request, group, build_query).await? {
                return Ok(false);
            }
        }
        // If a metadata group was split meanwhile, the loop above may have missed the new group, so
        // check all groups again.
        if backend.index_group_ids() == group_ids {
            return Ok(true);
        }
    }
}

//! Buckets: create, list, find, remove.

use crate::requester::{AccessRequest, Requester, root};
use crate::transfer::{AccessError, Authorise as _, OpenBucket};
use crate::upload_listing::{self, UploadsRequest};
use crate::{Backend, IndexGroup, OpError, listing, now_ms, upload};
use futures::future::join_all;
use std::sync::Arc;
use tenfour_access::Identity;
use tenfour_metadata_client::api::cluster::{BucketChange, BucketSettings, ClusterDone};
use tenfour_metadata_client::api::{
    Bucket, BucketState, ClusterCommand, Config, IndexQuery, IndexResponse, User,
};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{BucketId, BucketName, ObjectKey, Versioning};

/// Uploads that are let go at once: metadata batches what arrives together.
const CONCURRENT_ABORTS_MAX: usize = 64;

/// Whose buckets somebody has: its own, or those of the account, which are root's.
pub(super) fn account(config: &Config, identity: &Identity) -> Result<User, AccessError> {
    let owner_user = identity.owner.as_ref().and_then(|owner| config.users.get(owner));
    owner_user.or_else(|| root(config)).cloned().ok_or(AccessError::Denied)
}

/// Whose buckets somebody sees, and these (all buckets, for root and for users without buckets of their own), by name.
pub async fn list(backend: &dyn Backend, requester: &Requester) -> Result<(User, Vec<Bucket>), OpError> {
    if requester.is_anonymous() {
        // No version lets everybody do that, so that no newer one is asked for.
        requester.authorise(&backend.config(), "s3:ListAllMyBuckets", "*")?;
    }
    let config = backend.refresh_config().await?;
    let user = account(&config, &*requester.authorise(&config, "s3:ListAllMyBuckets", "*")?)?;
    let buckets =
        if user.root { config.buckets.values().collect() } else { config.buckets_of(&user.access_key) };
    Ok((user, buckets.into_iter().cloned().collect()))
}

/// Creates a bucket, which begins with settings: this user's, or root's when it has none of its own.
pub async fn create(
    backend: &dyn Backend,
    requester: &Requester,
    name: BucketName,
    settings: BucketSettings,
) -> Result<Bucket, OpError> {
    let config = backend.refresh_config().await?;
    let resource = format!("arn:aws:s3:::{name}");
    let identity = requester.authorise(&config, "s3:CreateBucket", &resource)?;
    let with_lock = ["s3:PutBucketVersioning", "s3:PutBucketObjectLockConfiguration"];
    for action in with_lock.iter().filter(|_| settings.object_lock.is_some()) {
        requester.authorise(&config, action, &resource)?;
    }
    let owner = account(&config, &identity)?.access_key;
    let created_ms = now_ms();
    // What every level understands.
    let command = if settings == BucketSettings::default() {
        ClusterCommand::CreateBucket { name, owner, created_ms }
    } else {
        ClusterCommand::CreateBucketWithSettings { name, owner, created_ms, settings }
    };
    match backend.cluster(command).await? {
        ClusterDone::Bucket(bucket) => Ok(bucket),
        _ => Err(OpError::unexpected("CreateBucket")),
    }
}

/// The bucket as it is now.
pub async fn find(backend: &dyn Backend, access: &AccessRequest) -> Result<Bucket, OpError> {
    Ok(access.check(&*backend.refresh_config().await?)?)
}

/// How the bucket treats its objects, as it is now.
pub async fn settings(backend: &dyn Backend, access: &AccessRequest) -> Result<Arc<BucketSettings>, OpError> {
    let config = backend.refresh_config().await?;
    Ok(config.settings_of(access.check(&config)?.id))
}

/// Changes that; in force on every gateway when it returns.
pub async fn change(
    backend: &dyn Backend,
    access: &AccessRequest,
    change: BucketChange,
) -> Result<(), OpError> {
    let bucket = find(backend, access).await?.id;
    backend.cluster(ClusterCommand::ChangeBucket { bucket, change }).await.map(drop)
}

/// Removes a bucket without objects; uploads in progress go with it, as with S3. Closes it (from the fence on nothing can be committed
/// into it), looks into every index group, and then removes it, or opens it again. When this gateway dies in between, the bucket stays
/// closed until it is deleted again.
pub async fn remove(backend: &dyn Backend, access: &AccessRequest) -> Result<(), OpError> {
    let Bucket { id: bucket, state, .. } = find(backend, access).await?;
    // One that is closed already takes no command: it is removed or opened again first.
    if state == BucketState::Open && !is_empty(backend, access, bucket).await? {
        ensure_no_objects(backend, access).await?;
        abort_uploads(backend, access).await?;
    }
    let ClusterDone::Closing { round, .. } = backend.cluster(ClusterCommand::CloseBucket { bucket }).await?
    else {
        return Err(OpError::unexpected("CloseBucket"));
    };
    let empty = is_empty(backend, access, bucket).await;
    let found_empty = matches!(empty, Ok(true));
    backend.cluster(ClusterCommand::FinishCloseBucket { bucket, round, empty: found_empty }).await?;
    if empty? { Ok(()) } else { Err(OpError::BucketNotEmpty) }
}

async fn ensure_no_objects(backend: &dyn Backend, access: &AccessRequest) -> Result<(), OpError> {
    let one = listing::PageRequest { limit: 1, ..listing::PageRequest::default() };
    let is_empty = match settings(backend, access).await?.versioning {
        Versioning::Off => listing::page(backend, access, &one).await?.entries.is_empty(),
        _ => listing::versions(backend, access, &one, None).await?.entries.is_empty(),
    };
    if is_empty { Ok(()) } else { Err(OpError::BucketNotEmpty) }
}

/// Lets all uploads go, until there is an object. An upload that completes keeps the bucket, but not those that are let go at the same
/// moment: in a closed bucket, where none could complete, none could be let go either.
async fn abort_uploads(backend: &dyn Backend, access: &AccessRequest) -> Result<(), OpError> {
    let mut page = UploadsRequest { limit: LIST_KEYS_MAX as u32, ..UploadsRequest::default() };
    loop {
        let found = upload_listing::list(backend, access, &page).await?;
        for batch in found.uploads.chunks(CONCURRENT_ABORTS_MAX) {
            ensure_no_objects(backend, access).await?;
            let aborts = batch.iter().map(async |upload| {
                let key = ObjectKey::new(&upload.key).map_err(|error| OpError::Invalid(error.to_string()))?;
                upload::abort(backend, access, &key, upload.upload).await
            });
            for aborted in join_all(aborts).await {
                match aborted {
                    Ok(()) | Err(OpError::NoSuchUpload) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        match found.next {
            Some(next) => page.after = Some(next),
            None => return Ok(()),
        }
    }
}

async fn is_empty(backend: &dyn Backend, access: &AccessRequest, bucket: BucketId) -> Result<bool, OpError> {
    loop {
        let groups = backend.index_groups();
        for group in &groups {
            let query = |_: &OpenBucket| IndexQuery::IsEmpty { bucket };
            match backend.query(access, IndexGroup::Id(*group), &query).await? {
                IndexResponse::IsEmpty(true) => {}
                IndexResponse::IsEmpty(false) => return Ok(false),
                _ => return Err(OpError::unexpected("IsEmpty")),
            }
        }
        // One that was split meanwhile may have been empty in the half that was asked.
        if backend.index_groups() == groups {
            return Ok(true);
        }
    }
}

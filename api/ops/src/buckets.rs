//! Buckets: create, list, find, remove.

use crate::requester::{Requester, Wants, root};
use crate::transfer::{AccessError, Authorise as _, OpenBucket};
use crate::upload_listing::{self, UploadsPage};
use crate::{Backend, IndexGroup, OpError, listing, now_ms, upload};
use futures::future::join_all;
use std::sync::Arc;
use tenfour_access::Identity;
use tenfour_metadata_client::api::cluster::{BucketChange, BucketSettings, ClusterDone};
use tenfour_metadata_client::api::{
    Bucket, BucketState, ClusterCommand, Config, IndexAnswer, IndexQuery, User,
};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{BucketId, BucketName, ObjectKey, Versioning};

/// Uploads that are let go at once: metadata batches what arrives together.
const ABORTS_AT_ONCE: usize = 64;

/// Whose buckets somebody has: its own, or those of the account, which are root's.
pub(super) fn account(config: &Config, identity: &Identity) -> Result<User, AccessError> {
    let own = identity.owner.as_ref().and_then(|owner| config.users.get(owner));
    own.or_else(|| root(config)).cloned().ok_or(AccessError::Denied)
}

/// Whose buckets somebody sees, and these (all buckets, for root and for users without buckets of their own), by name.
pub async fn list(backend: &dyn Backend, who: &Requester) -> Result<(User, Vec<Bucket>), OpError> {
    if who.is_anonymous() {
        // No version lets everybody do that, so that no newer one is asked for.
        who.may(&backend.config(), "s3:ListAllMyBuckets", "*")?;
    }
    let config = backend.refresh_config().await?;
    let user = account(&config, &*who.may(&config, "s3:ListAllMyBuckets", "*")?)?;
    let buckets =
        if user.root { config.buckets.values().collect() } else { config.buckets_of(&user.access_key) };
    Ok((user, buckets.into_iter().cloned().collect()))
}

/// Creates a bucket, which begins with settings: this user's, or root's when it has none of its own.
pub async fn create(
    backend: &dyn Backend,
    who: &Requester,
    name: BucketName,
    settings: BucketSettings,
) -> Result<Bucket, OpError> {
    let config = backend.refresh_config().await?;
    let resource = format!("arn:aws:s3:::{name}");
    let identity = who.may(&config, "s3:CreateBucket", &resource)?;
    let with_lock = ["s3:PutBucketVersioning", "s3:PutBucketObjectLockConfiguration"];
    for action in with_lock.iter().filter(|_| settings.object_lock.is_some()) {
        who.may(&config, action, &resource)?;
    }
    let owner = account(&config, &identity)?.access_key;
    let created_ms = now_ms();
    // What every level understands.
    let command = if settings == BucketSettings::default() {
        ClusterCommand::CreateBucket { name, owner, created_ms }
    } else {
        ClusterCommand::CreateBucketWith { name, owner, created_ms, settings }
    };
    match backend.cluster(command).await? {
        ClusterDone::Bucket(bucket) => Ok(bucket),
        _ => Err(OpError::unexpected("CreateBucket")),
    }
}

/// The bucket as it is now.
pub async fn find(backend: &dyn Backend, wants: &Wants) -> Result<Bucket, OpError> {
    Ok(wants.check(&*backend.refresh_config().await?)?)
}

/// How the bucket treats its objects, as it is now.
pub async fn settings(backend: &dyn Backend, wants: &Wants) -> Result<Arc<BucketSettings>, OpError> {
    let config = backend.refresh_config().await?;
    Ok(config.settings_of(wants.check(&config)?.id))
}

/// Changes that; in force on every gateway when it returns.
pub async fn change(backend: &dyn Backend, wants: &Wants, change: BucketChange) -> Result<(), OpError> {
    let bucket = find(backend, wants).await?.id;
    backend.cluster(ClusterCommand::ChangeBucket { bucket, change }).await.map(drop)
}

/// Removes a bucket without objects; uploads in progress go with it, as with S3. Closes it (from the fence on nothing can be committed
/// into it), looks into every index group, and then removes it, or opens it again. When this gateway dies in between, the bucket stays
/// closed until it is deleted again.
pub async fn remove(backend: &dyn Backend, wants: &Wants) -> Result<(), OpError> {
    let Bucket { id: bucket, state, .. } = find(backend, wants).await?;
    // One that is closed already takes no command: it is removed or opened again first.
    if state == BucketState::Open && !is_empty(backend, wants, bucket).await? {
        refuse_objects(backend, wants).await?;
        abort_uploads(backend, wants).await?;
    }
    let ClusterDone::Closing { round, .. } = backend.cluster(ClusterCommand::CloseBucket { bucket }).await?
    else {
        return Err(OpError::unexpected("CloseBucket"));
    };
    let empty = is_empty(backend, wants, bucket).await;
    let found_empty = matches!(empty, Ok(true));
    backend.cluster(ClusterCommand::FinishCloseBucket { bucket, round, empty: found_empty }).await?;
    if empty? { Ok(()) } else { Err(OpError::BucketNotEmpty) }
}

async fn refuse_objects(backend: &dyn Backend, wants: &Wants) -> Result<(), OpError> {
    let one = listing::Page { most: 1, ..listing::Page::default() };
    let is_empty = match settings(backend, wants).await?.versioning {
        Versioning::Off => listing::page(backend, wants, &one).await?.entries.is_empty(),
        _ => listing::versions(backend, wants, &one, None).await?.entries.is_empty(),
    };
    if is_empty { Ok(()) } else { Err(OpError::BucketNotEmpty) }
}

/// Lets all uploads go, until there is an object. An upload that completes keeps the bucket, but not those that are let go at the same
/// moment: in a closed bucket, where none could complete, none could be let go either.
async fn abort_uploads(backend: &dyn Backend, wants: &Wants) -> Result<(), OpError> {
    let mut page = UploadsPage { most: LIST_KEYS_MAX as u32, ..UploadsPage::default() };
    loop {
        let found = upload_listing::list(backend, wants, &page).await?;
        for together in found.uploads.chunks(ABORTS_AT_ONCE) {
            refuse_objects(backend, wants).await?;
            let aborts = together.iter().map(async |upload| {
                let key = ObjectKey::new(&upload.key).map_err(|error| OpError::Invalid(error.to_string()))?;
                upload::abort(backend, wants, &key, upload.upload).await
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

async fn is_empty(backend: &dyn Backend, wants: &Wants, bucket: BucketId) -> Result<bool, OpError> {
    loop {
        let groups = backend.index_groups();
        for group in &groups {
            let query = |_: &OpenBucket| IndexQuery::IsEmpty { bucket };
            match backend.query(wants, IndexGroup::Id(*group), &query).await? {
                IndexAnswer::IsEmpty(true) => {}
                IndexAnswer::IsEmpty(false) => return Ok(false),
                _ => return Err(OpError::unexpected("IsEmpty")),
            }
        }
        // One that was split meanwhile may have been empty in the half that was asked.
        if backend.index_groups() == groups {
            return Ok(true);
        }
    }
}

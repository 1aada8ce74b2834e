//! Quotas of buckets and of users, as a gateway sees to them.
//!
//! Before a byte is read it looks at what is stored, as it was a second ago at most: what does not fit is refused at once. Whether a bucket has room is
//! decided when the object is committed: each metadata group has a share of the bucket's quota, and refuses what exceeds it. Then shares are moved
//! to where they are needed, and only when there is too little in all groups together the client is refused.

use crate::commit::{CommitError, QueryError};
use crate::gateway::Gateway;
use crate::usage::{Scope, Seen};
use std::time::Duration;
use tenfour_metadata_client::api::cluster::Quota;
use tenfour_metadata_client::api::index::Usage;
use tenfour_metadata_client::api::{Config, IndexAnswer, IndexQuery};
use tenfour_metadata_client::{MetadataError, Room};
use tenfour_ops::transfer::{AccessError, Authorise, Destination, OpenBucket, WriteError};
use tenfour_types::{
    BucketId, BucketName, MetaGroupId, ObjectKey, Scaled as _, UploadId, VersionRef, Versioning,
};
use tokio::time::{Instant, timeout};

/// What is stored is looked at so often while there is room.
const KNOWN_FOR: Duration = Duration::from_secs(1);
/// And so often at most when there seems to be none: something may have been deleted since.
const LOOK_AGAIN: Duration = Duration::from_millis(50);
/// A look may last so long.
const LOOK_MAX: Duration = Duration::from_secs(2);

/// Whether there is a limit to what is stored in a bucket, or by its owner. One that is not known yet may have one.
fn is_limited(config: &Config, bucket: Option<&BucketName>) -> bool {
    bucket.and_then(|name| config.buckets.get(name)).is_none_or(|bucket| {
        let of_bucket =
            config.settings.get(&bucket.id).is_some_and(|settings| limits_content(Quota::of(settings)));
        of_bucket || limits_content(quota_of_owner(config, &bucket.owner))
    })
}

fn quota_of_owner(config: &Config, owner: &str) -> Quota {
    let text = config.identities.documents.get(&Quota::of_user(owner));
    text.map(|text| Quota::read(text)).unwrap_or_default()
}

fn limits_content(quota: Quota) -> bool {
    quota.bytes.is_some() || quota.objects.is_some()
}

/// What is about to be stored.
struct Wish<'a> {
    who: &'a dyn Authorise,
    to: &'a Destination,
    bucket: &'a OpenBucket,
    /// A part is of one object, whose number counts when it is completed.
    needs: Usage,
}

impl Gateway {
    /// Refuses an object or a part that exceeds a quota: one that is still there.
    pub(crate) async fn admit(
        &self,
        who: &dyn Authorise,
        to: &Destination,
        bytes: u64,
    ) -> Result<(), WriteError> {
        let known = self.metadata().config().version;
        let decided = self.admit_by_known(who, to, bytes).await;
        let is_refused = matches!(decided, Err(WriteError::Access(AccessError::QuotaExceeded(_))));
        if is_refused && self.metadata().refresh_config().await.is_ok_and(|config| config.version > known) {
            return self.admit_by_known(who, to, bytes).await;
        }
        decided
    }

    async fn admit_by_known(
        &self,
        who: &dyn Authorise,
        to: &Destination,
        bytes: u64,
    ) -> Result<(), WriteError> {
        // Before anything is decided: most buckets have none, and to decide takes time.
        if !is_limited(&self.metadata().config(), who.bucket_name()) {
            return Ok(());
        }
        let bucket = &self.authorise(who).await?.bucket;
        let wish = Wish { who, to, bucket, needs: Usage::object(bytes) };
        self.fit(&wish, Scope::Bucket(bucket.id), Quota::of(&bucket.settings)).await?;
        let of_owner = quota_of_owner(&self.metadata().config(), &bucket.owner);
        self.fit(&wish, Scope::Owner(bucket.owner.clone()), of_owner).await
    }

    async fn fit(&self, wish: &Wish<'_>, scope: Scope, quota: Quota) -> Result<(), WriteError> {
        if !limits_content(quota) {
            return Ok(());
        }
        let called = Instant::now();
        let known = self.shared.usage.of(scope.clone());
        let found = {
            let mut known = known.lock().await;
            let has_room = |seen: &Seen| fits(quota, seen.found.plus(seen.admitted), wish.needs);
            // Whoever waited while another one looked goes by what that one saw.
            let is_new = |seen: &Seen| seen.at >= called || (seen.at.elapsed() < KNOWN_FOR && has_room(seen));
            if !known.as_ref().is_some_and(is_new) {
                if let Some(seen) = &*known {
                    tokio::time::sleep_until(seen.at + LOOK_AGAIN).await;
                }
                let at = Instant::now();
                // Without an answer, or before all is counted, it is left to the commit.
                let found = timeout(LOOK_MAX.scaled(), self.look(&scope, quota))
                    .await
                    .ok()
                    .and_then(Result::ok)
                    .flatten();
                *known = Some(Seen { at, found: found.unwrap_or_default(), admitted: Usage::default() });
            }
            let Some(seen) = known.as_mut() else { return Ok(()) };
            if has_room(seen) {
                seen.admitted = seen.admitted.plus(wish.counts());
                return Ok(());
            }
            seen.found
        };
        if fits(quota, found, wish.needs) {
            return Ok(());
        }
        let more = wish.needs.minus(self.replaced(wish).await?);
        if fits(quota, found, more) {
            return Ok(());
        }
        Err(exceeded(wish.bucket, &scope, quota, found, more).into())
    }

    /// What is in use; `None` as long as that is being counted.
    async fn look(&self, scope: &Scope, quota: Quota) -> Result<Option<Usage>, MetadataError> {
        let metadata = self.metadata();
        match scope {
            // Shares that are not those of this quota are put right, however long that takes: longer than anybody waits for a look.
            Scope::Bucket(bucket) => {
                let (metadata, bucket) = (metadata.clone(), *bucket);
                let dealing = tokio::spawn(async move { metadata.deal_quota(bucket, quota, None).await });
                Ok(match dealing.await {
                    Ok(Ok(Room::Has(used) | Room::Full(used))) => Some(used),
                    Ok(Err(error)) => return Err(error),
                    // When it has panicked, that was reported.
                    Ok(Ok(Room::NotCounted)) | Err(_) => None,
                })
            }
            Scope::Owner(owner) => {
                let config = metadata.config();
                let own = config.buckets_of(owner).into_iter();
                let own: Vec<BucketId> = own.map(|bucket| bucket.id).collect();
                let used = metadata.usage(&own).await?;
                Ok(used.map(|used| used.into_iter().fold(Usage::default(), Usage::plus)))
            }
        }
    }

    /// What goes when it comes.
    async fn replaced(&self, wish: &Wish<'_>) -> Result<Usage, QueryError> {
        let (key, part) = match wish.to {
            Destination::Object { key, .. } => (key, None),
            Destination::Part { key, upload, number } => (key, Some((*upload, *number))),
        };
        let object = match wish.bucket.settings.versioning {
            Versioning::Enabled => Usage::default(),
            Versioning::Off | Versioning::Suspended => self.null_version(wish.who, key).await?,
        };
        let Some((upload, number)) = part else { return Ok(object) };
        let bytes = self.part(wish.who, key, upload, number).await?;
        Ok(Usage { objects: object.objects, bytes })
    }

    async fn null_version(&self, who: &dyn Authorise, key: &ObjectKey) -> Result<Usage, QueryError> {
        let answer = self.index_query(who, |bucket| {
            let (bucket, version, key) = (bucket.id, Some(VersionRef::Null), key.clone());
            let group = self.metadata().group_of(bucket, &key);
            (group, IndexQuery::Version { bucket, key, version, range: None, part: None })
        });
        Ok(match answer.await? {
            IndexAnswer::Object(Some(view)) => Usage::object(view.manifest.size),
            _ => Usage::default(),
        })
    }

    async fn part(
        &self,
        who: &dyn Authorise,
        key: &ObjectKey,
        upload: UploadId,
        number: u32,
    ) -> Result<u64, QueryError> {
        let answer = self.index_query(who, |bucket| {
            let (bucket, key) = (bucket.id, key.clone());
            let group = self.metadata().group_of(bucket, &key);
            (group, IndexQuery::Parts { bucket, key, upload, after: number.saturating_sub(1), most: 1 })
        });
        let IndexAnswer::Parts(Some(view)) = answer.await? else { return Ok(0) };
        Ok(view.parts.first().filter(|part| part.number == number).map_or(0, |part| part.size))
    }

    /// A metadata group has refused a commit, since its share of the bucket's quota has not room for so much more: it gets that from the others.
    pub(crate) async fn make_room(
        &self,
        bucket: &OpenBucket,
        group: MetaGroupId,
        more: Usage,
    ) -> Result<(), CommitError> {
        let (scope, quota) = (Scope::Bucket(bucket.id), Quota::of(&bucket.settings));
        // One after the other: what one gets may do for those who wait.
        let known = self.shared.usage.of(scope.clone());
        let _turn = known.lock().await;
        match self.metadata().deal_quota(bucket.id, quota, Some((group, more))).await {
            Ok(Room::Has(_) | Room::NotCounted) => Ok(()),
            Ok(Room::Full(used)) => {
                // It may have been changed meanwhile.
                let quota = Quota::of(&self.metadata().config().settings_of(bucket.id));
                Err(exceeded(bucket, &scope, quota, used, more).into())
            }
            Err(error) => Err(CommitError::Metadata(error.to_string())),
        }
    }
}

impl Wish<'_> {
    /// What it adds to what is stored.
    fn counts(&self) -> Usage {
        match self.to {
            Destination::Object { .. } => self.needs,
            Destination::Part { .. } => Usage::parts(self.needs.bytes),
        }
    }
}

fn is_beyond(quota: Option<u64>, used: u64, more: u64) -> bool {
    more > 0 && quota.is_some_and(|quota| used.saturating_add(more) > quota)
}

/// Whether there is room for so much more.
fn fits(quota: Quota, used: Usage, more: Usage) -> bool {
    !is_beyond(quota.bytes, used.bytes, more.bytes) && !is_beyond(quota.objects, used.objects, more.objects)
}

fn exceeded(bucket: &OpenBucket, scope: &Scope, quota: Quota, used: Usage, more: Usage) -> AccessError {
    let whose = match scope {
        Scope::Bucket(_) => format!("The quota of the bucket {}", bucket.name),
        Scope::Owner(owner) => format!("The quota of {owner}, who owns the bucket {},", bucket.name),
    };
    let (quota, unit, used, more) = if is_beyond(quota.bytes, used.bytes, more.bytes) {
        (quota.bytes, "bytes", used.bytes, more.bytes)
    } else {
        (quota.objects, "objects", used.objects, more.objects)
    };
    AccessError::QuotaExceeded(format!(
        "{whose} is {} {unit}: {used} are in use, and this needs {more} more. Delete objects, or have the quota raised.",
        quota.unwrap_or(0)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_metadata_client::api::cluster::{BucketSettings, Identities};
    use tenfour_metadata_client::api::{Bucket, BucketState};

    #[test]
    fn a_bucket_is_limited_by_its_own_quota_or_its_owner_s_and_by_no_other() {
        let mut config = Config::default();
        for (id, name, owner) in [(1, "photos", "ann"), (2, "films", "ann"), (3, "songs", "bob")] {
            let (id, name, owner) = (BucketId(id), BucketName::new(name).unwrap(), owner.to_owned());
            let bucket = Bucket { id, name: name.clone(), owner, created_ms: 0, state: BucketState::Open };
            config.buckets.insert(name, bucket);
        }
        let is_limited =
            |config: &Config, name: &str| is_limited(config, Some(&BucketName::new(name).unwrap()));
        let documents = [(Quota::OF_BUCKET.to_owned(), "bytes=5".to_owned())].into_iter().collect();
        config
            .settings
            .insert(BucketId(1), Arc::new(BucketSettings { documents, ..BucketSettings::default() }));
        assert!(is_limited(&config, "photos") && !is_limited(&config, "films"));
        let of_users = [("ann", "buckets=5"), ("bob", "objects=5")];
        let documents =
            of_users.map(|(key, text)| (Quota::of_user(key), text.to_owned())).into_iter().collect();
        config.identities = Arc::new(Identities { documents, ..Identities::default() });
        assert!(is_limited(&config, "songs") && !is_limited(&config, "films"));
        assert!(is_limited(&config, "new"), "whoever decides asks for the newest version");
    }

    #[test]
    fn whoever_is_refused_is_told_of_which_quota_and_how_much_is_in_use() {
        let name = BucketName::new("photos").unwrap();
        let bucket =
            Bucket { id: BucketId(1), name, owner: "ann".into(), created_ms: 0, state: BucketState::Open };
        let bucket = OpenBucket::new(bucket, &Config::default());
        let quota = Quota { bytes: Some(100), objects: Some(3), buckets: None };
        let used = Usage { objects: 3, bytes: 40 };
        assert!(fits(quota, used, Usage::parts(60)) && !fits(quota, used, Usage::parts(61)));
        assert!(!fits(quota, used, Usage::object(0)));
        let over = Usage { objects: 5, bytes: 500 };
        assert!(fits(quota, over, Usage::default()), "what is replaced by no more");
        let text = |scope, more| match exceeded(&bucket, &scope, quota, used, more) {
            AccessError::QuotaExceeded(text) => text,
            other => panic!("{other}"),
        };
        let bytes = text(Scope::Bucket(BucketId(1)), Usage::object(61));
        assert!(bytes.starts_with(
            "The quota of the bucket photos is 100 bytes: 40 are in use, and this needs 61 more."
        ));
        let objects = text(Scope::Owner("ann".into()), Usage::object(5));
        assert!(
            objects.starts_with("The quota of ann, who owns the bucket photos, is 3 objects: 3 are in use")
        );
    }
}

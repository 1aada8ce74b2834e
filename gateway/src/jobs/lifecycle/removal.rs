//! Removes what has expired, if it still is that.

use super::{LifecycleScanner, RoundError};
use crate::commit::CommitError;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_metadata_client::api::index::{Conditions, EventKind, EventNotification, IndexDone, NewVersion};
use tenfour_metadata_client::api::{Bucket, Config, IndexCommand, Precondition, UploadView};
use tenfour_ops::counters::Counters;
use tenfour_ops::lifecycle::{DOCUMENT, Expired, Lifecycle};
use tenfour_ops::transfer::{AccessError, Authorise, OpenBucket};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::{Attributes, ObjectKey, VersionRef};

/// A bucket with its rules. Nothing is removed by them any more once it was acknowledged that they have changed.
pub(super) struct BucketWithRules {
    pub(super) bucket: Bucket,
    pub(super) settings: Arc<BucketSettings>,
    pub(super) rules: Arc<Lifecycle>,
}

impl Authorise for BucketWithRules {
    fn check(&self, config: &Config) -> Result<Bucket, AccessError> {
        let bucket = config.buckets.get(&self.bucket.name).filter(|bucket| bucket.id == self.bucket.id);
        let bucket = bucket.ok_or(AccessError::NoSuchBucket)?;
        let current = config.settings.get(&bucket.id).ok_or(AccessError::Denied)?;
        let is_same = Arc::ptr_eq(current, &self.settings)
            || current.documents.get(DOCUMENT) == self.settings.documents.get(DOCUMENT);
        if is_same { Ok(bucket.clone()) } else { Err(AccessError::Denied) }
    }
}

/// Something to be removed.
pub(super) enum Removal {
    Version(Expired),
    Upload(UploadView),
}

impl Removal {
    fn key(&self) -> &str {
        match self {
            Self::Version(Expired::Object(entry) | Expired::Version(entry) | Expired::Marker(entry)) => {
                &entry.key
            }
            Self::Upload(upload) => &upload.key,
        }
    }

    /// What counts it.
    fn counter<'a>(&self, counters: &'a Counters) -> &'a AtomicU64 {
        match self {
            Self::Version(Expired::Object(_)) => &counters.lifecycle_objects,
            Self::Version(Expired::Version(_)) => &counters.lifecycle_versions,
            Self::Version(Expired::Marker(_)) => &counters.lifecycle_markers,
            Self::Upload(_) => &counters.lifecycle_uploads,
        }
    }

    fn command(&self, rules: &Lifecycle, bucket: &OpenBucket, key: ObjectKey, now_ms: u64) -> IndexCommand {
        let (entry, is_object, conditions) = match self {
            Self::Upload(UploadView { upload, .. }) => {
                return IndexCommand::AbortUpload { bucket: bucket.id, key, upload: *upload };
            }
            Self::Version(Expired::Object(entry)) => (entry, true, Conditions::default()),
            Self::Version(Expired::Version(entry)) => {
                (entry, false, Conditions { is_noncurrent: true, ..Conditions::default() })
            }
            Self::Version(Expired::Marker(entry)) => {
                (entry, false, Conditions { is_only_version: true, ..Conditions::default() })
            }
        };
        let is_unconditional = is_object && is_planted(Bug::ExpireByName);
        let object = if is_unconditional { Precondition::None } else { Precondition::Version(entry.version) };
        // Without its tags it may be an object that no rule is for.
        let tags = rules.uses_tags().then(|| entry.attributes.tags.clone());
        // Whether it leaves a marker is for the group to say; the bucket's rules know the two apart.
        let leaves_marker = is_object && bucket.has_versions();
        let kind = if leaves_marker { EventKind::ExpiredMarkerCreated } else { EventKind::Expired };
        let notice = bucket.notification(kind, &key, now_ms);
        let marker = NewVersion {
            versioning: bucket.settings.versioning,
            nonce: rand::random(),
            attributes: Attributes::default(),
            notification: notice.map(|notice| EventNotification { kind: EventKind::Expired, ..notice }),
            is_retained_by_default: false,
        };
        IndexCommand::DeleteVersion {
            bucket: bucket.id,
            key,
            version: (!is_object).then_some(VersionRef::Id(entry.attributes.id)),
            conditions: Conditions { object, tags, ..conditions },
            marker,
            deleted_ms: now_ms,
            bypass_governance: false,
        }
    }
}

impl LifecycleScanner {
    /// Removes it, and says whether it was still there as it had expired.
    pub(super) async fn remove(
        &self,
        target: &BucketWithRules,
        removal: Removal,
        now_ms: u64,
    ) -> Result<bool, RoundError> {
        let Ok(key) = ObjectKey::new(removal.key()) else { return Ok(false) };
        let command = |bucket: &OpenBucket, _| removal.command(&target.rules, bucket, key.clone(), now_ms);
        match self.gateway.commit(target, &key, command).await {
            Ok(IndexDone::VersionDeleted { id: None, .. }) => Ok(false),
            Ok(_) => {
                tenfour_ops::counters::count(removal.counter(self.gateway.counters()));
                Ok(true)
            }
            // It was replaced meanwhile, or it is locked, or its bucket is being removed.
            Err(CommitError::Rejected(rejection)) => {
                tracing::debug!(key = key.as_str(), refusal = %rejection, "removal of an expired entry was rejected");
                Ok(false)
            }
            Err(CommitError::Access(_)) => Err(RoundError::RulesChanged),
            Err(error) => Err(RoundError::Commit(error.to_string())),
        }
    }
}

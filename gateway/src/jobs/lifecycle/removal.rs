//! Removes the object versions and multipart uploads that a lifecycle scan found expired, provided
//! that they have not changed since the scan.

use super::{LifecycleScanner, ScanError};
use crate::commit::CommitError;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_metadata_client::api::index::IMPORT_DOCUMENT;
use tenfour_metadata_client::api::index::{
    DeleteConditions, EventKind, EventNotification, IndexSuccess, NewVersion,
};
use tenfour_metadata_client::api::{Bucket, Config, IndexCommand, Precondition, UploadView};
use tenfour_ops::counters::GatewayCounters;
use tenfour_ops::lifecycle::{DOCUMENT_NAME, ExpiredEntry, LifecycleConfig};
use tenfour_ops::transfer::{AccessError, Authorize, AuthorizedBucket};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::{Attributes, ObjectKey, VersionRef};

/// A bucket and a snapshot of its lifecycle rules.
///
/// The `Authorize` implementation denies a removal if the bucket's current rules differ from the
/// snapshot. A removal that is based on old rules therefore cannot commit after a rule change has
/// been acknowledged.
pub(super) struct BucketWithRules {
    pub(super) bucket: Bucket,
    pub(super) settings: Arc<BucketSettings>,
    pub(super) lifecycle_config: Arc<LifecycleConfig>,
}

impl Authorize for BucketWithRules {
    fn check(&self, config: &Config) -> Result<Bucket, AccessError> {
        let bucket = config
            .buckets
            .get(&self.bucket.name)
            .filter(|bucket| bucket.id == self.bucket.id);
        let bucket = bucket.ok_or(AccessError::NoSuchBucket)?;
        let current_settings = config.settings.get(&bucket.id).ok_or(AccessError::Denied)?;
        let rules_unchanged = Arc::ptr_eq(current_settings, &self.settings)
            || current_settings.documents.get(DOCUMENT_NAME)
                == self.settings.documents.get(DOCUMENT_NAME);
        if rules_unchanged && !current_settings.documents.contains_key(IMPORT_DOCUMENT) {
            Ok(bucket.clone())
        } else {
            Err(AccessError::Denied)
        }
    }
}

/// An expired version or upload.
pub(super) enum ExpiredItem {
    Version(ExpiredEntry),
    Upload(UploadView),
}

impl ExpiredItem {
    fn key(&self) -> &str {
        match self {
            Self::Version(
                ExpiredEntry::CurrentVersion(entry)
                | ExpiredEntry::NoncurrentVersion(entry)
                | ExpiredEntry::LoneDeleteMarker(entry),
            ) => &entry.key,
            Self::Upload(upload) => &upload.key,
        }
    }

    /// Returns the counter for this kind of removal.
    fn removal_counter<'a>(&self, counters: &'a GatewayCounters) -> &'a AtomicU64 {
        match self {
            Self::Version(ExpiredEntry::CurrentVersion(_)) => &counters.lifecycle_expired_objects,
            Self::Version(ExpiredEntry::NoncurrentVersion(_)) => {
                &counters.lifecycle_expired_versions
            }
            Self::Version(ExpiredEntry::LoneDeleteMarker(_)) => {
                &counters.lifecycle_removed_delete_markers
            }
            Self::Upload(_) => &counters.lifecycle_aborted_uploads,
        }
    }

    fn to_removal_command(
        &self,
        lifecycle_config: &LifecycleConfig,
        bucket: &AuthorizedBucket,
        key: ObjectKey,
        now_ms: u64,
    ) -> IndexCommand {
        let (entry, is_current_version, conditions) = match self {
            Self::Upload(UploadView { upload, .. }) => {
                return IndexCommand::AbortUpload {
                    bucket: bucket.id,
                    key,
                    upload: *upload,
                };
            }
            Self::Version(ExpiredEntry::CurrentVersion(entry)) => {
                (entry, true, DeleteConditions::default())
            }
            Self::Version(ExpiredEntry::NoncurrentVersion(entry)) => (
                entry,
                false,
                DeleteConditions {
                    is_noncurrent: true,
                    ..DeleteConditions::default()
                },
            ),
            Self::Version(ExpiredEntry::LoneDeleteMarker(entry)) => (
                entry,
                false,
                DeleteConditions {
                    is_only_version: true,
                    ..DeleteConditions::default()
                },
            ),
        };
        let is_unconditional = is_current_version && is_planted(Bug::ExpireByKey);
        let precondition = if is_unconditional {
            Precondition::None
        } else {
            Precondition::Version(entry.command_id)
        };
        // Make the removal conditional on the tags, since the rule may no longer match if the tags
        // change.
        let tags = lifecycle_config
            .uses_tags()
            .then(|| entry.attributes.tags.clone());
        // Predict whether this expiry creates a delete marker, because notification rules treat
        // that as a separate kind of event. The prediction is used only to select the notification
        // rule. The metadata group decides whether a marker is created, and sets the event's final
        // kind.
        let creates_delete_marker = is_current_version && bucket.is_versioned();
        let event_kind = if creates_delete_marker {
            EventKind::ExpiredMarkerCreated
        } else {
            EventKind::Expired
        };
        let notification = bucket.notification_for_change(event_kind, &key, now_ms);
        let delete_marker_params = NewVersion {
            versioning: bucket.settings.versioning,
            nonce: rand::random(),
            attributes: Attributes::default(),
            notification: notification.map(|notification| EventNotification {
                kind: EventKind::Expired,
                ..notification
            }),
            has_default_retention: false,
        };
        IndexCommand::DeleteVersion {
            bucket: bucket.id,
            key,
            version: (!is_current_version).then_some(VersionRef::Id(entry.attributes.id)),
            conditions: DeleteConditions {
                precondition,
                tags,
                // An append keeps the command id, but makes the object new again.
                size: (!is_unconditional).then_some(entry.size),
                ..conditions
            },
            marker_params: delete_marker_params,
            deleted_ms: now_ms,
            bypass_governance: false,
        }
    }
}

impl LifecycleScanner {
    /// Commits the removal of a version or upload. Returns false if nothing was removed, for
    /// example because the item has changed since the scan.
    pub(super) async fn remove_expired(
        &self,
        bucket_with_rules: &BucketWithRules,
        expired_item: ExpiredItem,
        now_ms: u64,
    ) -> Result<bool, ScanError> {
        let Ok(key) = ObjectKey::new(expired_item.key()) else {
            return Ok(false);
        };
        let build_command = |bucket: &AuthorizedBucket, _| {
            expired_item.to_removal_command(
                &bucket_with_rules.lifecycle_config,
                bucket,
                key.clone(),
                now_ms,
            )
        };
        match self
            .gateway
            .commit(bucket_with_rules, &key, build_command)
            .await
        {
            Ok(IndexSuccess::VersionDeleted {
                version_id: None, ..
            }) => Ok(false),
            Ok(_) => {
                tenfour_ops::counters::increment(
                    expired_item.removal_counter(self.gateway.counters()),
                );
                Ok(true)
            }
            // The version or upload was replaced or is locked, or its bucket is being deleted.
            Err(CommitError::Rejected(rejection)) => {
                tracing::debug!(
                    key = key.as_str(),
                    error = %rejection,
                    "the metadata service rejected the removal of an expired version or upload"
                );
                Ok(false)
            }
            Err(CommitError::Access(_)) => Err(ScanError::RulesChanged),
            Err(error) => Err(ScanError::Commit(error.to_string())),
        }
    }
}

//! Creates or updates the replica of one local object version (the original) in the destination
//! bucket. Each original has a task in the replication queue.
//!
//! Repeating a transfer creates no duplicate:
//!
//! - A tenfour destination stores the replica under the original's version id, at most once.
//! - Any other store assigns its own version ids. Before the first attempt, the gateway records the
//!   id of the key's newest version in that store (see `Claim`). A later attempt looks at the
//!   newest version again. If that version has a different id and the original's content, it is
//!   taken to be the replica.
//!
//! An id assigned by the destination is stored with the original, so that later changes of tags and
//! Object Lock settings can be sent to the replica.

use super::adoption;
use super::attributes::{self, active_retention};
use super::claim::{Claim, KeyLock};
use super::destination::{DestinationBucket, VERSION_ID_HEADER, VersionLookup};
use super::failure::ReplicationFailure;
use super::source::SourceBucket;
use super::upload::ReplicaUpload;
use crate::client::{ListedVersion, Method, ObjectHead};
use std::sync::Arc;
use tenfour_metadata_client::api::index::replication::{
    LEGAL_HOLD_UNCHANGED, TAGS_UNCHANGED, TaskChange, TaskWithDestinationIds,
};
use tenfour_metadata_client::jobs::JobKind;
use tenfour_ops::attributes::join_attributes;
use tenfour_ops::encryption::request_headers::{
    ENCRYPTION_CONTEXT_HEADER, KMS_KEY_ID_HEADER, SSE_METHOD_HEADER,
};
use tenfour_ops::encryption::response_headers::context_header;
use tenfour_ops::headers::{USER_METADATA_PREFIX, is_stored};
use tenfour_ops::identity::VersionIdentity;
use tenfour_ops::replication::{ReplicationConfig, replica};
use tenfour_ops::transfer::{ReadError, ReadRange};
use tenfour_ops::{checksum, encoded_words, now_ms};
use tenfour_types::{Attributes, EncryptionKind, Manifest};

const NULL_VERSION_ID: &str = "null";

/// The local version that a task replicates.
enum OriginalVersion {
    DeleteMarker {
        modified_ms: u64,
    },
    Object {
        manifest: Arc<Manifest>,
        attributes: Box<Attributes>,
        is_multipart: bool,
    },
}

pub(super) struct VersionTransfer<'a> {
    pub(super) source: &'a SourceBucket,
    pub(super) destination_bucket: &'a DestinationBucket,
    pub(super) replication_config: &'a ReplicationConfig,
    pub(super) queued_task: &'a TaskWithDestinationIds,
}

impl VersionTransfer<'_> {
    /// Sends the version, and records the outcome in the replication queue. `Ok` means that the
    /// task was completed, cancelled or marked as failed, so the key's next version may be sent.
    ///
    /// A task gets a new revision whenever the version's tags or Object Lock settings change. The
    /// outcome applies only to the revision in `queued_task`.
    pub(super) async fn replicate_and_record(&self) -> Result<(), ReplicationFailure> {
        let _permit = self.source.budget.transfer_permits.acquire().await;
        let _key_lock = KeyLock::try_acquire(self.source, &self.queued_task.task)?;
        let task = &self.queued_task.task;
        let revision = self.queued_task.task.revision;
        // Cancel the task if no replication rule covers the key any more. Otherwise the version
        // would reach a destination that was never meant to have it.
        //
        // Such a task may have been queued under an earlier configuration. It may also have been
        // queued because a client changed the attributes of an already replicated version.
        if !self.replication_config.key_matches_any_prefix(self.key()) {
            let change = TaskChange::Cancel { revision };
            return self.source.change_task(task, change).await;
        }
        let change = match self.replicate().await {
            Ok(replica_id) => TaskChange::Complete {
                revision,
                destination_version_id: replica_id
                    .filter(|_| !self.destination_bucket.keeps_version_identity()),
                now_ms: now_ms(),
            },
            Err(ReplicationFailure::Permanent(error)) => TaskChange::Fail { revision, error },
            Err(failure) => return Err(failure),
        };
        self.source.change_task(task, change).await
    }

    fn key(&self) -> &str {
        self.queued_task.task.key.as_str()
    }

    /// Creates or updates the replica, and returns its version id. Returns `None` if the original
    /// is a delete marker that gets no replica at the destination.
    async fn replicate(&self) -> Result<Option<String>, ReplicationFailure> {
        let task = &self.queued_task.task;
        let original = self.read_original_metadata().await?;
        if self.destination_bucket.would_rename_key(self.key()) {
            return Err(ReplicationFailure::Permanent(
                "the destination would store the version under a different key".to_owned(),
            ));
        }
        let known_replica_id = if self.destination_bucket.keeps_version_identity() {
            Some(self.replica_id_at_tenfour(&original).await?)
        } else if let Some(replica_id) = &self.queued_task.destination_version_id {
            Some(replica_id.clone())
        } else {
            self.id_at_import_source(&original).await?
        };
        if let Some(replica_id) = &known_replica_id
            && self
                .update_replica_if_exists(replica_id, &original, task.revision)
                .await?
        {
            return Ok(known_replica_id);
        }
        Claim::check_available(self.source, task)?;
        let mut previous_destination_version_id = None;
        let mut has_stray_null_version = false;
        if !self.destination_bucket.keeps_version_identity() {
            let newest_version = self
                .destination_bucket
                .fetch_newest_version(self.key())
                .await?;
            if self.has_newer_replica().await?
                || self
                    .has_newer_imported_version(newest_version.as_ref(), &original)
                    .await?
            {
                return match original {
                    // Skip the delete marker. Locally it is noncurrent, so it does not affect
                    // reads. At the destination, it would become current and hide the newer
                    // version.
                    OriginalVersion::DeleteMarker { .. } => Ok(None),
                    OriginalVersion::Object { .. } => Err(ReplicationFailure::Permanent(
                        "the destination already has a newer version of the key, which this one \
                         would replace as the current version"
                            .to_owned(),
                    )),
                };
            }
            if let (Some(attempt), Some(newest)) = (&task.claim, &newest_version)
                && attempt.previous_destination_version_id.as_ref() != Some(&newest.version_id)
                && self.is_replica(newest, &original).await?
            {
                // A null version was written while versioning was suspended. It is no replica,
                // because the next suspension would overwrite it.
                has_stray_null_version = newest.version_id == NULL_VERSION_ID;
                if !has_stray_null_version
                    && self
                        .update_replica_if_exists(&newest.version_id, &original, 0)
                        .await?
                {
                    return Ok(Some(newest.version_id.clone()));
                }
            }
            previous_destination_version_id = newest_version.map(|newest| newest.version_id);
        }
        let result = self
            .create_replica(&original, previous_destination_version_id)
            .await;
        // If an earlier attempt stored the replica after our lookup, a tenfour destination responds
        // with `PreconditionFailed`. Look the replica up again to detect that case.
        if result == Err(ReplicationFailure::replica_rejected())
            && let Some(replica_id) = &known_replica_id
            && self
                .update_replica_if_exists(replica_id, &original, 0)
                .await?
        {
            return Ok(known_replica_id);
        }
        let returned_id = result?;
        let replica_id = match returned_id {
            _ if self.destination_bucket.keeps_version_identity() => known_replica_id,
            Some(id) if id != NULL_VERSION_ID => Some(id),
            _ => self.fetch_unreported_replica_id(&original).await?,
        };
        if has_stray_null_version && replica_id.as_ref().is_some_and(|id| id != NULL_VERSION_ID) {
            let request = self.destination_bucket.request(Method::DELETE, self.key());
            if let Err(error) = request.query("versionId", NULL_VERSION_ID).send().await {
                tracing::debug!(%error, "failed to delete a duplicate null version at the destination");
            }
        }
        // S3 accepts Object Lock headers only with a checksum. If the upload had no checksum, it
        // omitted those headers, so set the retention and legal hold now.
        if let (
            OriginalVersion::Object {
                manifest,
                attributes,
                ..
            },
            Some(id),
        ) = (&original, &replica_id)
            && manifest.checksums.is_empty()
        {
            let unchanged_flags = if attributes.legal_hold {
                TAGS_UNCHANGED
            } else {
                TAGS_UNCHANGED | LEGAL_HOLD_UNCHANGED
            };
            self.update_replica_if_exists(id, &original, unchanged_flags)
                .await?;
        }
        Ok(replica_id)
    }

    /// Returns the replica's id after a write whose response had no version id, or the id `null`.
    /// Fails if versioning has been suspended at the destination, because the key's next version
    /// would then overwrite this one.
    async fn fetch_unreported_replica_id(
        &self,
        original: &OriginalVersion,
    ) -> Result<Option<String>, ReplicationFailure> {
        self.destination_bucket.check_versioning().await?;
        let newest = self
            .destination_bucket
            .fetch_newest_version(self.key())
            .await?;
        let is_delete_marker = matches!(original, OriginalVersion::DeleteMarker { .. });
        match newest {
            Some(newest) if newest.is_delete_marker == is_delete_marker && newest.version_id != NULL_VERSION_ID => {
                Ok(Some(newest.version_id))
            }
            // MinIO adds no delete marker to a key that has no current version, and stores a key
            // that ends with a slash only as a null version.
            _ if is_delete_marker => Ok(None),
            _ if self.key().ends_with('/') => Ok(Some(NULL_VERSION_ID.to_owned())),
            _ => Err(ReplicationFailure::Temporary(
                "the destination stored the version without a version id; check that its versioning covers the key".to_owned(),
            )),
        }
    }

    /// Returns the version id under which to look up the replica in another tenfour cluster.
    ///
    /// This is normally the plain S3 version id. That id also finds the version if we originally
    /// imported it from that cluster.
    ///
    /// The id `null` is ambiguous, because the destination may have a different null version.
    /// Unless the ETags of the two null versions match, this returns the id in the form of a
    /// listing marker. That form includes the version's sort position, so it is unambiguous.
    async fn replica_id_at_tenfour(
        &self,
        original: &OriginalVersion,
    ) -> Result<String, ReplicationFailure> {
        let version = self.queued_task.task.version;
        Ok(if self.has_unambiguous_id(original).await? {
            version.to_string()
        } else {
            version.to_listing_marker()
        })
    }

    /// If this version was imported from another store, returns its id in that store. The
    /// destination may be that store, and so already have the version.
    async fn id_at_import_source(
        &self,
        original: &OriginalVersion,
    ) -> Result<Option<String>, ReplicationFailure> {
        let version = self.queued_task.task.version;
        let has_usable_source_id =
            version.foreign_id.is_some() && self.has_unambiguous_id(original).await?;
        Ok(has_usable_source_id.then(|| version.to_string()))
    }

    /// Whether the original's S3 version id is safe to look up at the destination. Only the id
    /// `null` could refer to a different version there. It is safe if the destination's null
    /// version has the original's ETag.
    async fn has_unambiguous_id(
        &self,
        original: &OriginalVersion,
    ) -> Result<bool, ReplicationFailure> {
        if !self.queued_task.task.version.is_null() {
            return Ok(true);
        }
        let lookup = self
            .destination_bucket
            .look_up_version(self.key(), NULL_VERSION_ID)
            .await?;
        Ok(match (lookup, original) {
            (VersionLookup::Object(response), OriginalVersion::Object { manifest, .. }) => {
                ObjectHead::parse(&response)?.etag == Some(manifest.etag)
            }
            _ => false,
        })
    }

    /// Whether the original was imported from the destination, and the destination's newest version
    /// is a newer one that was imported too.
    ///
    /// `has_newer_replica` misses this case. The queue learns the newer version's id at the
    /// destination only after that version's own task has run.
    async fn has_newer_imported_version(
        &self,
        newest_version: Option<&ListedVersion>,
        original: &OriginalVersion,
    ) -> Result<bool, ReplicationFailure> {
        let task = &self.queued_task.task;
        let modified_ms = match original {
            OriginalVersion::DeleteMarker { modified_ms } => *modified_ms,
            OriginalVersion::Object { manifest, .. } => manifest.modified_ms,
        };
        match newest_version {
            Some(newest)
                if task.version.foreign_id.is_some() && newest.modified_ms >= modified_ms =>
            {
                self.source.has_version(&task.key, &newest.version_id).await
            }
            _ => Ok(false),
        }
    }

    /// Whether `candidate` has the content of `original`. `candidate` is a version at a destination
    /// other than tenfour.
    async fn is_replica(
        &self,
        candidate: &ListedVersion,
        original: &OriginalVersion,
    ) -> Result<bool, ReplicationFailure> {
        let OriginalVersion::Object { manifest, .. } = original else {
            return Ok(candidate.is_delete_marker);
        };
        let task = &self.queued_task.task;
        adoption::is_replica(
            self.source,
            self.destination_bucket,
            task,
            manifest,
            candidate,
        )
        .await
    }

    async fn read_original_metadata(&self) -> Result<OriginalVersion, ReplicationFailure> {
        let object = match self
            .source
            .open_version(&self.queued_task.task, ReadRange::Head)
            .await
        {
            Err(ReadError::DeleteMarker { modified_ms, .. }) => {
                return Ok(OriginalVersion::DeleteMarker { modified_ms });
            }
            result => result?,
        };
        let encryption = object.attributes.encryption.as_deref();
        if encryption.is_some_and(|encryption| encryption.kind == EncryptionKind::Customer) {
            return Err(ReplicationFailure::Permanent(
                "the version is encrypted with a client's key (SSE-C), which the cluster does not \
                 have"
                    .to_owned(),
            ));
        }
        let host = self.source.host();
        if let Some(allowed_key_arns) = &self.replication_config.allowed_restricted_keys
            && let Some(encryption) = encryption
            && let Some(key_arn) = host.keys().restricted_key_arn(&host.config(), encryption)
            && !allowed_key_arns.contains(&key_arn)
        {
            return Err(ReplicationFailure::Permanent(format!(
                "the version's key {key_arn} is restricted; a user who is allowed kms:Decrypt on \
                 it must put the replication configuration again"
            )));
        }
        // Only a single PUT can carry the SHA of a whole object, as an imported log may have it.
        let has_whole_sha = object.manifest.checksums.first().is_some_and(|checksum| {
            checksum.parts.is_none() && !checksum::is_combinable(checksum.kind)
        });
        // Some stores reject an empty part that has a checksum.
        let is_multipart = object.part_count.is_some()
            && !has_whole_sha
            && (object.manifest.size > 0 || self.destination_bucket.keeps_version_identity());
        Ok(OriginalVersion::Object {
            manifest: object.manifest,
            attributes: Box::new(object.attributes),
            is_multipart,
        })
    }

    /// Updates the replica's tags, retention and legal hold. Returns false if the destination has
    /// no version with the id `replica_id`. Skips the attributes that `unchanged_flags` names.
    async fn update_replica_if_exists(
        &self,
        replica_id: &str,
        original: &OriginalVersion,
        unchanged_flags: u64,
    ) -> Result<bool, ReplicationFailure> {
        match (
            self.destination_bucket
                .look_up_version(self.key(), replica_id)
                .await?,
            original,
        ) {
            (VersionLookup::Missing, _) => return Ok(false),
            (VersionLookup::DeleteMarker, OriginalVersion::DeleteMarker { .. }) => return Ok(true),
            (
                VersionLookup::Object(response),
                OriginalVersion::Object {
                    manifest,
                    attributes,
                    ..
                },
            ) => {
                let replica_head = ObjectHead::parse(&response)?;
                // Compare ETags only at a tenfour destination. Other stores compute their own
                // ETags, which differ under encryption.
                if !self.destination_bucket.keeps_version_identity()
                    || replica_head.etag == Some(manifest.etag)
                {
                    self.update_attributes(replica_id, &replica_head, attributes, unchanged_flags)
                        .await?;
                    return Ok(true);
                }
            }
            _ => {}
        }
        Err(id_conflict_failure())
    }

    async fn update_attributes(
        &self,
        replica_id: &str,
        replica_head: &ObjectHead,
        desired_attributes: &Attributes,
        unchanged_flags: u64,
    ) -> Result<(), ReplicationFailure> {
        let replica = (self.key(), replica_id);
        attributes::update_replica_attributes(
            self.destination_bucket,
            replica,
            replica_head,
            desired_attributes,
            unchanged_flags,
        )
        .await
        .map_err(|error| match error.status() {
            // The credentials have just read this replica, so the denial concerns this change
            // alone. It must not hold up the key's newer versions.
            Some(403) => ReplicationFailure::Permanent(format!(
                "the data has arrived, but its tags or locks could not be changed: {error}"
            )),
            _ => error.into(),
        })
    }

    /// Whether the destination already has the replica of a newer version of the key. This matters
    /// for stores other than tenfour, which order versions by arrival.
    async fn has_newer_replica(&self) -> Result<bool, ReplicationFailure> {
        let Some(newer_id) = &self.queued_task.newer_destination_version_id else {
            return Ok(false);
        };
        let lookup = self
            .destination_bucket
            .look_up_version(self.key(), newer_id)
            .await?;
        Ok(!matches!(lookup, VersionLookup::Missing))
    }

    /// Creates the replica, and returns the version id that the destination responded with.
    async fn create_replica(
        &self,
        original: &OriginalVersion,
        previous_destination_version_id: Option<String>,
    ) -> Result<Option<String>, ReplicationFailure> {
        let is_multipart = matches!(
            original,
            OriginalVersion::Object {
                is_multipart: true,
                ..
            }
        );
        if self.destination_bucket.keeps_version_identity() && !is_multipart {
            return self.send_original(original, None).await;
        }
        let claim = Claim::acquire(
            self.source,
            &self.queued_task.task,
            previous_destination_version_id,
        )
        .await?;
        tokio::select! {
            result = self.send_original(original, is_multipart.then_some(&claim)) => result,
            failure = claim.renew_until_failure() => Err(failure),
        }
    }

    async fn send_original(
        &self,
        original: &OriginalVersion,
        multipart_claim: Option<&Claim<'_>>,
    ) -> Result<Option<String>, ReplicationFailure> {
        if let OriginalVersion::Object { manifest, .. } = original {
            let job = self.source.host().metadata().job(JobKind::Replication);
            job.throttle(manifest.size as usize).await;
        }
        let headers = self.replica_request_headers(original);
        let OriginalVersion::Object { manifest, .. } = original else {
            let request = self.destination_bucket.request(Method::DELETE, self.key());
            let request = headers.iter().fold(request, |request, (name, value)| {
                request.header(name, value)
            });
            let response = request.send().await?;
            return Ok(response.header(VERSION_ID_HEADER).map(str::to_owned));
        };
        let upload = ReplicaUpload {
            source: self.source,
            destination_bucket: self.destination_bucket,
            task: &self.queued_task.task,
            manifest,
            headers,
        };
        match multipart_claim {
            Some(claim) => upload.send_multipart(claim).await,
            None => upload.send_single_put().await,
        }
    }

    /// Returns the headers of the request that creates the replica.
    fn replica_request_headers(&self, original: &OriginalVersion) -> Vec<(String, String)> {
        let (mut headers, modified_ms, etag) = match original {
            OriginalVersion::DeleteMarker { modified_ms } => (Vec::new(), *modified_ms, None),
            OriginalVersion::Object {
                manifest,
                attributes,
                ..
            } => (
                self.object_headers(manifest, attributes),
                manifest.modified_ms,
                Some(manifest.etag),
            ),
        };
        if self.destination_bucket.keeps_version_identity() {
            let identity = VersionIdentity {
                id: self.queued_task.task.version,
                modified_ms,
                etag,
                ..VersionIdentity::default()
            };
            let identity_headers = replica::request_headers(&identity).into_iter();
            headers.extend(identity_headers.map(|(name, value)| (name.to_owned(), value)));
        }
        headers
    }

    fn object_headers(
        &self,
        manifest: &Manifest,
        attributes: &Attributes,
    ) -> Vec<(String, String)> {
        let rule = self.replication_config.rule_for(self.key(), attributes);
        // S3 accepts Object Lock headers only in a request that has a checksum.
        let can_send_lock_headers = !manifest.checksums.is_empty();
        let storage_class = rule.and_then(|rule| rule.storage_class.as_ref());
        let sent_attributes = Attributes {
            tags: attributes.tags.clone(),
            retention: active_retention(attributes).filter(|_| can_send_lock_headers),
            legal_hold: attributes.legal_hold && can_send_lock_headers,
            storage_class: storage_class.or(attributes.storage_class.as_ref()).cloned(),
            ..Attributes::default()
        };
        let mut headers = join_attributes(manifest.headers.clone(), &sent_attributes).0;
        headers.retain(|(name, _)| is_stored(name));
        for (name, value) in &mut headers {
            if name.starts_with(USER_METADATA_PREFIX) {
                *value = encoded_words::encode(value).into_owned();
            }
        }
        let mut add_header =
            |name: &str, value: &str| headers.push((name.to_owned(), value.to_owned()));
        match attributes.encryption.as_deref() {
            Some(encryption) if encryption.kind == EncryptionKind::Kms => {
                add_header(SSE_METHOD_HEADER, "aws:kms");
                if let Some(key_id) = rule.and_then(|rule| rule.kms_key_id.as_deref()) {
                    add_header(KMS_KEY_ID_HEADER, key_id);
                }
                if let Some((_, context)) = context_header(encryption) {
                    add_header(ENCRYPTION_CONTEXT_HEADER, &context);
                }
            }
            Some(_) => add_header(SSE_METHOD_HEADER, "AES256"),
            None => {}
        }
        headers
    }
}

fn id_conflict_failure() -> ReplicationFailure {
    ReplicationFailure::Permanent(
        "the destination has a different version of the key with the same version id".to_owned(),
    )
}

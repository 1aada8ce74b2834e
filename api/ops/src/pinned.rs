//! Pins the object version that an object handle refers to. A client of the native RDMA protocol
//! opens a handle to read one version repeatedly.
//!
//! Access is authorized when the handle is opened, not on each read. The version stays readable,
//! even after it is deleted, until the [`PinnedVersion`] is dropped. The front end must drop it
//! when [`PinnedVersion::is_still_authorized`] returns false.

use crate::encryption::{ReadScope, may_decrypt, unlock_for_read};
use crate::reading::{ObjectMetadata, ReadOutcome, ReadRequest};
use crate::requester::{AccessRequest, LookupAuthorizer};
use crate::transfer::{Authorize as _, OpenObject, PinnedBody, ReadError, ReadRange};
use crate::{Backend, OpError};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::Config;
use tenfour_types::native::batch::BATCH_ITEMS_MAX;
use tenfour_types::{
    Attributes, BucketId, EncryptionKind, Manifest, ObjectKey, Scaled as _, VersionId, VersionRef,
};

/// After a version is deleted, its attributes (tags and ACL) can no longer be looked up. The cached
/// attributes count as final if they are at most this old when the deletion is noticed. Otherwise,
/// `are_attributes_uncertain` is set.
const FINAL_ATTRIBUTES_AGE_MAX: Duration = Duration::from_secs(1);
const CONCURRENT_LOOKUPS_MAX: usize = 16;

pub struct PinnedVersion {
    /// The access request that authorized opening the handle. It does not include the object's
    /// attributes, because they can change.
    access_request: AccessRequest,
    pub bucket_id: BucketId,
    pub key: ObjectKey,
    pub manifest: Arc<Manifest>,
    version_id: Option<VersionId>,
    /// The most recently fetched attributes. Tags and ACLs may change while the version is open.
    attributes: Mutex<Attributes>,
    /// When the lookup that returned `attributes` started. `None` once the version has been
    /// deleted, because its attributes can no longer change.
    last_lookup_started_at: Mutex<Option<Instant>>,
    /// Whether the version was deleted and `attributes` may be out of date. See
    /// `FINAL_ATTRIBUTES_AGE_MAX`.
    are_attributes_uncertain: AtomicBool,
    body: Box<dyn PinnedBody>,
}

fn needs_customer_key(attributes: &Attributes) -> bool {
    let encryption = attributes.encryption.as_deref();
    encryption.is_some_and(|encryption| encryption.kind == EncryptionKind::Customer)
}

impl PinnedVersion {
    /// Pins `object`, which must have been opened with `access_request` and without a range. For an
    /// SSE-C object, the encryption key is not kept, so each read must supply it.
    pub fn new(
        backend: &dyn Backend,
        access_request: &AccessRequest,
        key: ObjectKey,
        object: OpenObject,
        lookup_started_at: Instant,
    ) -> Result<Self, OpError> {
        let access_request = access_request.clone().with_request_context(None);
        let request_with_attributes =
            access_request.with_object_attributes(Some(object.attributes.clone()));
        let bucket_id = request_with_attributes.check(&backend.config())?.id;
        let keeps_data_key = !needs_customer_key(&object.attributes);
        let body = object.body.into_pinned(keeps_data_key);
        Ok(Self {
            access_request,
            bucket_id,
            key,
            manifest: object.manifest,
            version_id: object.version_id,
            attributes: Mutex::new(object.attributes),
            last_lookup_started_at: Mutex::new(Some(lookup_started_at)),
            are_attributes_uncertain: AtomicBool::new(false),
            body: body.ok_or_else(|| {
                OpError::InvalidRequest(
                    "Cannot open a handle: the object's data cannot be pinned.".to_owned(),
                )
            })?,
        })
    }

    pub fn access_request(&self) -> &AccessRequest {
        &self.access_request
    }

    pub fn needs_customer_key(&self) -> bool {
        needs_customer_key(&self.attributes.lock())
    }

    pub fn metadata(&self) -> ObjectMetadata {
        ObjectMetadata {
            manifest: self.manifest.clone(),
            attributes: self.attributes.lock().clone(),
            version_id: self.version_id,
        }
    }

    /// Whether the request that opened the handle would still be allowed. Uses the cached
    /// configuration and the most recently fetched attributes.
    ///
    /// If `are_attributes_uncertain` is set, the request must also be allowed for an object that
    /// has no tags or ACL grants.
    pub fn is_still_authorized(&self, backend: &dyn Backend) -> bool {
        let attributes = self.attributes.lock().clone();
        if self.are_attributes_uncertain.load(Ordering::Relaxed) {
            let mut attributes_without_tags_or_grants = attributes.clone();
            attributes_without_tags_or_grants.tags.clear();
            if let Some(object_acl) = &mut attributes_without_tags_or_grants.access {
                object_acl.grants = None;
            }
            if !self.is_authorized_with_attributes(backend, attributes_without_tags_or_grants) {
                return false;
            }
        }
        self.is_authorized_with_attributes(backend, attributes)
    }

    fn is_authorized_with_attributes(&self, backend: &dyn Backend, attributes: Attributes) -> bool {
        let encryption = attributes.encryption.clone();
        let access_request = self.access_request.with_object_attributes(Some(attributes));
        // Compare bucket ids, because the bucket may have been deleted and recreated under the same
        // name.
        access_request
            .check(&backend.config())
            .is_ok_and(|bucket| bucket.id == self.bucket_id)
            && encryption
                .is_none_or(|encryption| may_decrypt(backend, &access_request, &encryption))
    }

    /// Whether authorization depends on the version's tags or ACL, and their last successful lookup
    /// started before `stale_before`.
    pub fn needs_attribute_refresh(&self, config: &Config, stale_before: Instant) -> bool {
        let last_lookup_started_at = *self.last_lookup_started_at.lock();
        last_lookup_started_at.is_some_and(|started_at| started_at < stale_before)
            && self.access_request.needs_object_lookup(config)
    }

    /// Looks up the version's tags and ACL again, and updates the cached attributes.
    pub async fn refresh_attributes(&self, backend: &dyn Backend) -> Result<(), ReadError> {
        let authorizer = LookupAuthorizer(&self.access_request);
        let started_at = Instant::now();
        let version = Some(self.version_id.map_or(VersionRef::Null, VersionRef::Id));
        let lookup_future = backend.get(&authorizer, &self.key, version, ReadRange::Head);
        match lookup_future.await {
            Ok(object) if self.is_same_version(&object) => {
                self.update_attributes_if_newer(object.attributes, started_at);
            }
            Ok(_)
            | Err(
                ReadError::NoSuchKey | ReadError::NoSuchVersion | ReadError::DeleteMarker { .. },
            ) => self.mark_deleted(started_at),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Whether `object` is the pinned version. An append keeps only `manifest.version`, and
    /// encryption in place changes only that.
    fn is_same_version(&self, object: &OpenObject) -> bool {
        let pinned_manifest = &self.manifest;
        let other_manifest = &object.manifest;
        pinned_manifest.version == other_manifest.version
            || ((pinned_manifest.etag, pinned_manifest.modified_ms)
                == (other_manifest.etag, other_manifest.modified_ms)
                && self.attributes.lock().id == object.attributes.id)
    }

    fn update_attributes_if_newer(
        &self,
        mut new_attributes: Attributes,
        lookup_started_at: Instant,
    ) {
        let mut last_lookup_started_at = self.last_lookup_started_at.lock();
        // A concurrent lookup that started later may have finished first.
        if last_lookup_started_at
            .is_some_and(|previous_started_at| previous_started_at <= lookup_started_at)
        {
            *last_lookup_started_at = Some(lookup_started_at);
            let mut attributes = self.attributes.lock();
            // Keep the original encryption parameters. The handle still reads the data that it
            // opened, even if the version has since been rewritten in encrypted form.
            new_attributes.encryption = attributes.encryption.take();
            *attributes = new_attributes;
        }
    }

    fn mark_deleted(&self, lookup_started_at: Instant) {
        let mut last_lookup_started_at = self.last_lookup_started_at.lock();
        let max_attribute_age = FINAL_ATTRIBUTES_AGE_MAX.scaled();
        if last_lookup_started_at
            .take()
            .is_some_and(|previous_started_at| {
                previous_started_at + max_attribute_age < lookup_started_at
            })
        {
            self.are_attributes_uncertain.store(true, Ordering::Relaxed);
        }
    }

    /// Like [`ReadRequest::get`], but skips the metadata lookup and the authorization.
    pub async fn read(
        &self,
        backend: &dyn Backend,
        request: &ReadRequest,
    ) -> Result<ReadOutcome, OpError> {
        if matches!(request.range, ReadRange::Part(_)) {
            let message = "An object handle cannot be read by part number. Use a byte range.";
            return Err(OpError::InvalidRequest(message.to_owned()));
        }
        let requested_range = if request.if_range_matches(&self.manifest) {
            request.range
        } else {
            ReadRange::All
        };
        let size = self.manifest.size;
        let byte_range = requested_range
            .to_byte_range(size)
            .ok_or(ReadError::InvalidRange { size })?;
        let (body, transports) = self.body.read(byte_range);
        let mut object = OpenObject {
            manifest: self.manifest.clone(),
            attributes: self.attributes.lock().clone(),
            version_id: self.version_id,
            part_count: None,
            range: byte_range,
            transports,
            body,
        };
        let customer_key = request.customer_key.as_ref();
        if customer_key.is_some() || needs_customer_key(&object.attributes) {
            let read_scope = ReadScope::Data;
            unlock_for_read(
                backend,
                &self.access_request,
                &mut object,
                customer_key,
                read_scope,
            )
            .await?;
        }
        Ok(if request.check_not_modified(&self.manifest)? {
            let metadata = ObjectMetadata::from_open_object(object);
            ReadOutcome::NotModified(
                metadata.redact_for_requester(&self.access_request, &backend.config()),
            )
        } else {
            ReadOutcome::Open(requested_range, object)
        })
    }
}

/// Refreshes the tags and ACLs of pinned versions, in batches where possible. All versions must
/// belong to the same requester.
///
/// Errors are ignored. If a version's lookup fails, [`PinnedVersion::needs_attribute_refresh`]
/// remains true for that version.
pub async fn refresh_attributes_in_batches(
    backend: &dyn Backend,
    mut versions: Vec<&PinnedVersion>,
) {
    versions.sort_by_key(|version| version.bucket_id);
    let mut batches: Vec<&[&PinnedVersion]> = Vec::new();
    for bucket_versions in versions.chunk_by(|left, right| left.bucket_id == right.bucket_id) {
        batches.extend(bucket_versions.chunks(BATCH_ITEMS_MAX));
    }
    let mut versions_needing_own_lookup: Vec<&PinnedVersion> = Vec::new();
    for batch in batches {
        let authorizer = LookupAuthorizer(&batch[0].access_request);
        let started_at = Instant::now();
        let mut keys_and_ranges = Vec::with_capacity(batch.len());
        for version in batch {
            keys_and_ranges.push((&version.key, ReadRange::Head));
        }
        let Ok(lookup) = backend.look_up_many(&authorizer, &keys_and_ranges).await else {
            continue;
        };
        for (&version, result) in batch.iter().zip(lookup.open_results) {
            match result {
                Some(Ok(object)) if version.is_same_version(&object) => {
                    version.update_attributes_if_newer(object.attributes, started_at);
                }
                // A batched lookup returns only current versions, so look this one up by its id.
                _ => versions_needing_own_lookup.push(version),
            }
        }
    }
    let mut running_lookups = FuturesUnordered::new();
    for version in versions_needing_own_lookup {
        if running_lookups.len() == CONCURRENT_LOOKUPS_MAX {
            running_lookups.next().await;
        }
        running_lookups.push(version.refresh_attributes(backend));
    }
    while running_lookups.next().await.is_some() {}
}

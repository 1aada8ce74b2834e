//! The object version that an open handle refers to. Access is authorized once, when the handle is
//! opened, and the version stays readable until the [`PinnedVersion`] is dropped. Its owner must
//! drop it when [`PinnedVersion::is_allowed`] returns false.

use crate::encryption::{ReadScope, may_decrypt, unlock};
use crate::reading::{ObjectMetadata, ReadOutcome, ReadRequest};
use crate::requester::{AccessRequest, LookupAuthorizer};
use crate::transfer::{Authorize as _, OpenObject, PinnedBody, ReadError, ReadRange};
use crate::{Backend, OpError};
use parking_lot::Mutex;
use std::sync::Arc;
use tenfour_types::{
    Attributes, BucketId, EncryptionKind, Manifest, ObjectKey, VersionId, VersionRef,
};

pub struct PinnedVersion {
    /// The request that opened the version, without the object's attributes.
    access: AccessRequest,
    pub bucket_id: BucketId,
    pub key: ObjectKey,
    pub manifest: Arc<Manifest>,
    version_id: Option<VersionId>,
    /// The most recently fetched attributes. Tags and ACLs may change while the version is open.
    attributes: Mutex<Attributes>,
    body: Box<dyn PinnedBody>,
}

fn needs_customer_key(attributes: &Attributes) -> bool {
    let encryption = attributes.encryption.as_deref();
    encryption.is_some_and(|encryption| encryption.kind == EncryptionKind::Customer)
}

impl PinnedVersion {
    /// Pins a whole object that `access` has opened for reading. An SSE-C key is not kept, so each
    /// read must supply it.
    pub fn new(
        backend: &dyn Backend,
        access: &AccessRequest,
        key: ObjectKey,
        object: OpenObject,
    ) -> Result<Self, OpError> {
        let access = access.clone().with_request_context(None);
        let access_with_attributes = access.with_object(Some(object.attributes.clone()));
        let bucket_id = access_with_attributes.check(&backend.config())?.id;
        let keeps_data_key = !needs_customer_key(&object.attributes);
        let body = object.body.into_pinned(keeps_data_key);
        Ok(Self {
            access,
            bucket_id,
            key,
            manifest: object.manifest,
            version_id: object.version_id,
            attributes: Mutex::new(object.attributes),
            body: body
                .ok_or_else(|| OpError::Invalid("The object cannot be pinned.".to_owned()))?,
        })
    }

    pub fn access(&self) -> &AccessRequest {
        &self.access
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

    /// Whether the request that opened the version would still be allowed, according to the cached
    /// configuration and the most recently fetched attributes.
    pub fn is_allowed(&self, backend: &dyn Backend) -> bool {
        let attributes = self.attributes.lock().clone();
        let encryption = attributes.encryption.clone();
        let access = self.access.with_object(Some(attributes));
        // Compare the ids, because the bucket may have been deleted and recreated under the same
        // name.
        access
            .check(&backend.config())
            .is_ok_and(|bucket| bucket.id == self.bucket_id)
            && encryption.is_none_or(|encryption| may_decrypt(backend, &access, &encryption))
    }

    /// Looks up the version's tags and ACL, if authorization depends on them. Keeps the cached
    /// attributes if the lookup fails or the version no longer exists.
    pub async fn refresh_attributes(&self, backend: &dyn Backend) {
        if !self.access.depends_on_object(&backend.config()) {
            return;
        }
        let authorizer = LookupAuthorizer(&self.access);
        let version = self.version_id.map(VersionRef::Id);
        let lookup_future = backend.get(&authorizer, &self.key, version, ReadRange::Head);
        if let Ok(object) = lookup_future.await
            && object.manifest.version == self.manifest.version
        {
            *self.attributes.lock() = object.attributes;
        }
    }

    /// Like [`ReadRequest::get`], but skips the metadata lookup and the authorization.
    pub async fn read(
        &self,
        backend: &dyn Backend,
        request: &ReadRequest,
    ) -> Result<ReadOutcome, OpError> {
        if matches!(request.range, ReadRange::Part(_)) {
            let message = "A handle reads byte ranges, not parts.";
            return Err(OpError::Invalid(message.to_owned()));
        }
        let requested_range = if request.range_applies(&self.manifest) {
            request.range
        } else {
            ReadRange::All
        };
        let size = self.manifest.size;
        let range = requested_range
            .resolve(size)
            .ok_or(ReadError::InvalidRange { size })?;
        let (body, transports) = self.body.read(range);
        let mut object = OpenObject {
            manifest: self.manifest.clone(),
            attributes: self.attributes.lock().clone(),
            version_id: self.version_id,
            part_count: None,
            range,
            transports,
            body,
        };
        let customer_key = request.customer_key.as_ref();
        if customer_key.is_some() || needs_customer_key(&object.attributes) {
            let scope = ReadScope::Bytes;
            unlock(backend, &self.access, &mut object, customer_key, scope).await?;
        }
        Ok(if request.is_not_modified(&self.manifest)? {
            let metadata = ObjectMetadata::from_open_object(object);
            ReadOutcome::NotModified(metadata.filter_for_requester(&self.access, &backend.config()))
        } else {
            ReadOutcome::Open(requested_range, object)
        })
    }
}

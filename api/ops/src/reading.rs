//! Reading an object on conditions, for every front.
//!
//! Conditions are judged before the range, as RFC 9110 (section 13.2.2) has it: what was not modified is told so, whatever
//! range is asked for.

use crate::actions::{GET_OBJECT, LIST_BUCKET, LIST_VERSIONS};
use crate::conditions::{Conditions, IfRange, Verdict};
use crate::encryption::{ReadScope, unlock};
use crate::requester::{AccessRequest, LookupAccess};
use crate::transfer::{AccessError, Authorise as _, OpenBucket, OpenObject, ReadError, ReadRange};
use crate::{Backend, IndexGroup, OpError};
use std::borrow::Cow;
use std::sync::Arc;
use tenfour_kms::CustomerKey;
use tenfour_metadata_client::api::index::PartPage;
use tenfour_metadata_client::api::{Config, IndexQuery, IndexResponse, Precondition};
use tenfour_types::{Attributes, CommandId, Manifest, ObjectKey, VersionId, VersionRef};

/// What is asked for, and on which conditions.
#[derive(Debug, Clone, Default)]
pub struct ReadRequest {
    /// Which version; `None` for the current one.
    pub version: Option<VersionRef>,
    /// Which bytes.
    pub range: ReadRange,
    /// What must hold of the object.
    pub conditions: Conditions,
    /// What the range is bound to.
    pub if_range: Option<IfRange>,
    /// The key that the client sends for it (SSE-C).
    pub key: Option<CustomerKey>,
    /// Whether who does not read its bytes wants to know its checksums.
    pub checksums: bool,
}

/// What became of it.
pub enum ReadOutcome {
    /// The object, and what of it is wanted, now that `If-Range` was judged.
    Reading(ReadRange, OpenObject),
    /// The client has it already.
    NotModified(ObjectMetadata),
}

/// What is known of an object that is not read.
pub struct ObjectMetadata {
    /// Its manifest.
    pub manifest: Arc<Manifest>,
    /// What belongs to it beside that.
    pub attributes: Attributes,
    /// What clients call the version, where it has an id.
    pub version_id: Option<VersionId>,
}

impl ObjectMetadata {
    /// Without the attributes that the requester may not see.
    pub fn visible_to(self, access: &AccessRequest, config: &Config) -> Self {
        Self { attributes: access.visible(config, &self.attributes).into_owned(), ..self }
    }

    /// What an object that was opened is known to be.
    pub fn from_open_object(OpenObject { manifest, attributes, version_id, .. }: OpenObject) -> Self {
        Self { manifest, attributes, version_id }
    }
}

impl ReadRequest {
    /// Opens an object to read its bytes.
    pub async fn get(
        &self,
        backend: &dyn Backend,
        access: &AccessRequest,
        key: &ObjectKey,
    ) -> Result<ReadOutcome, OpError> {
        self.decrypt(backend, access, key, (self.range, ReadRange::All)).await
    }

    /// Opens it to know of it. Only a part's place must be asked of the pipeline.
    pub async fn head(
        &self,
        backend: &dyn Backend,
        access: &AccessRequest,
        key: &ObjectKey,
    ) -> Result<ReadOutcome, OpError> {
        let to_read = if matches!(self.range, ReadRange::Part(_)) { self.range } else { ReadRange::Head };
        self.decrypt(backend, access, key, (to_read, ReadRange::Head)).await
    }

    /// Asks the pipeline for the first of `ask`, or, when the range does not count, for the second.
    async fn decrypt(
        &self,
        backend: &dyn Backend,
        access: &AccessRequest,
        key: &ObjectKey,
        to_read: (ReadRange, ReadRange),
    ) -> Result<ReadOutcome, OpError> {
        let scope = match to_read.1 {
            ReadRange::Head if self.checksums => ReadScope::Checksums,
            ReadRange::Head => ReadScope::Metadata,
            _ => ReadScope::Bytes,
        };
        let customer = self.key.as_ref();
        let not_modified = |object| {
            ReadOutcome::NotModified(
                ObjectMetadata::from_open_object(object).visible_to(access, &backend.config()),
            )
        };
        match decrypt(backend, access, key, self.version, to_read.0).await {
            Ok(mut object) => {
                unlock(backend, access, &mut object, customer, scope).await?;
                if self.is_not_modified(&object.manifest)? {
                    return Ok(not_modified(object));
                }
                if self.range_applies(&object.manifest) {
                    return Ok(ReadOutcome::Reading(self.range, object));
                }
            }
            Err(error @ (ReadError::Range { .. } | ReadError::NoSuchPart)) => {
                let mut known = decrypt(backend, access, key, self.version, ReadRange::Head).await?;
                unlock(backend, access, &mut known, customer, ReadScope::Metadata).await?;
                if self.is_not_modified(&known.manifest)? {
                    return Ok(not_modified(known));
                }
                if self.range_applies(&known.manifest) {
                    return Err(error.into());
                }
            }
            Err(error) => return Err(error.into()),
        }
        let mut object = decrypt(backend, access, key, self.version, to_read.1).await?;
        unlock(backend, access, &mut object, customer, scope).await?;
        if self.is_not_modified(&object.manifest)? {
            return Ok(not_modified(object));
        }
        Ok(ReadOutcome::Reading(ReadRange::All, object))
    }

    /// The range is as asked for: `If-Range`, if it is there, names this object.
    fn range_applies(&self, manifest: &Manifest) -> bool {
        self.if_range.as_ref().is_none_or(|known| known.matches(manifest))
    }

    fn is_not_modified(&self, manifest: &Manifest) -> Result<bool, OpError> {
        match self.conditions.evaluate(manifest) {
            Verdict::Satisfied => Ok(false),
            Verdict::NotModified => Ok(true),
            Verdict::Failed => Err(OpError::PreconditionFailed),
        }
    }
}

/// Opens an object for somebody who may read it. Who may not list the bucket does not learn either which keys are missing.
pub async fn decrypt(
    backend: &dyn Backend,
    access: &AccessRequest,
    key: &ObjectKey,
    version: Option<VersionRef>,
    requested: ReadRange,
) -> Result<OpenObject, ReadError> {
    let mut access = with_object_state(backend, access, key, version).await?;
    let mut opened = backend.get(&*access, key, version, requested).await;
    // A newer policy wants to know the object.
    if opened.is_err() && access.depends_on_object(&backend.config()) {
        access = Cow::Owned(with_object_state(backend, &access, key, version).await?.into_owned());
        opened = backend.get(&*access, key, version, requested).await;
    }
    let object = opened
        .map_err(|error| if must_hide_absence(backend, &access, key, &error) { denied() } else { error })?;
    // It may have become another one since it was looked at.
    if access.is_stale_for(&object.attributes) {
        access.with_object(Some(object.attributes.clone())).check(&backend.config())?;
    }
    Ok(object)
}

/// Decides by what is known before a body is read, and of the object if the decision depends on it: that is known afterwards.
pub async fn authorise_early(
    backend: &dyn Backend,
    access: AccessRequest,
    key: Option<&ObjectKey>,
    version: Option<VersionRef>,
) -> Result<AccessRequest, OpError> {
    let Some(key) = key else {
        access.resolve_bucket(backend).await?;
        return Ok(access);
    };
    let mut access = with_object_state(backend, &access, key, version).await?.into_owned();
    let mut decided = access.resolve_bucket(backend).await;
    if decided.is_err() && access.depends_on_object(&backend.config()) {
        access = with_object_state(backend, &access, key, version).await?.into_owned();
        decided = access.resolve_bucket(backend).await;
    }
    decided.map(|_| access)
}

/// Adds the permission that a conditional write or delete needs: comparing an ETag reveals it, so it takes `s3:GetObject`.
pub async fn with_conditional_access(
    backend: &dyn Backend,
    access: &AccessRequest,
    key: &ObjectKey,
    precondition: &Precondition,
) -> Result<AccessRequest, OpError> {
    if !matches!(precondition, Precondition::Match(_)) {
        return Ok(access.clone());
    }
    // The audit log names a request by the action that is decided first.
    access.resolve_bucket(backend).await?;
    let read =
        authorise_early(backend, access.for_actions(&[GET_OBJECT], Some(key.as_str())), Some(key), None)
            .await?;
    // The commit is authorized again, and cannot look the object up if a newer policy depends on its tags.
    Ok(access.requiring(read.with_object(read.object_attributes().cloned())))
}

fn denied() -> ReadError {
    AccessError::Denied.into()
}

/// The same request, knowing its object if the decision depends on that.
pub(super) async fn with_object_state<'a>(
    backend: &dyn Backend,
    access: &'a AccessRequest,
    key: &ObjectKey,
    version: Option<VersionRef>,
) -> Result<Cow<'a, AccessRequest>, ReadError> {
    if !access.depends_on_object(&backend.config()) {
        return Ok(Cow::Borrowed(access));
    }
    let seen = match backend.get(&LookupAccess(access), key, version, ReadRange::Head).await {
        Ok(object) => Some(object.attributes),
        Err(ReadError::NoSuchKey | ReadError::NoSuchVersion | ReadError::Marker { .. }) => None,
        Err(error) => return Err(error),
    };
    Ok(Cow::Owned(access.with_object(seen)))
}

/// Whether it would tell somebody that a key or a version is missing who may not know which there are.
fn must_hide_absence(
    backend: &dyn Backend,
    access: &AccessRequest,
    key: &ObjectKey,
    error: &ReadError,
) -> bool {
    let action = match error {
        ReadError::NoSuchKey | ReadError::Marker { has_version_id: false, .. } => LIST_BUCKET,
        ReadError::NoSuchVersion | ReadError::Marker { has_version_id: true, .. } => LIST_VERSIONS,
        _ => return false,
    };
    // Either listing would reveal it: that of the key as a prefix, or that of the whole bucket.
    let listing = access
        .for_actions(&[action], None)
        .replacing_condition_keys(&["s3:prefix", "s3:delimiter", "s3:max-keys"], Vec::new());
    let by_prefix = listing.with_condition_keys(vec![("s3:prefix".to_owned(), key.as_str().to_owned())]);
    let config = backend.config();
    !by_prefix.is_allowed(&config) && listing.check(&config).is_err()
}

/// The same of an operation that changes an object.
pub(super) fn hide_absence(
    backend: &dyn Backend,
    access: &AccessRequest,
    key: &ObjectKey,
    error: OpError,
) -> OpError {
    let read_error = match &error {
        OpError::NoSuchKey | OpError::IsMarker => ReadError::NoSuchKey,
        OpError::Read(ReadError::NoSuchVersion) => ReadError::NoSuchVersion,
        _ => return error,
    };
    if must_hide_absence(backend, access, key, &read_error) { denied().into() } else { error }
}

/// The parts of a version that was opened before, after a number, as long as it is known.
pub async fn parts(
    backend: &dyn Backend,
    access: &AccessRequest,
    key: &ObjectKey,
    (version, id): (CommandId, VersionId),
    after: u32,
    limit: u32,
) -> Result<PartPage, OpError> {
    let query = |bucket: &OpenBucket| {
        let (bucket, key) = (bucket.id, key.clone());
        IndexQuery::ObjectParts { bucket, key, version, id, after, limit }
    };
    match backend.query(access, IndexGroup::ForKey(key), &query).await? {
        IndexResponse::ObjectParts(page) => page.ok_or(OpError::NoSuchKey),
        _ => Err(OpError::unexpected("ObjectParts")),
    }
}

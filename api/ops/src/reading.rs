//! Conditional reads, shared by all front ends.
//!
//! Preconditions are evaluated before the range, as RFC 9110 (section 13.2.2) requires, so an
//! unmodified object yields 304 whatever the range.

use crate::actions::{GET_OBJECT, LIST_BUCKET, LIST_VERSIONS};
use crate::conditions::{Conditions, IfRange, PreconditionOutcome};
use crate::encryption::{ReadScope, unlock};
use crate::requester::{AccessRequest, LookupAccess};
use crate::transfer::{
    AccessError, Authorize as _, AuthorizedBucket, OpenObject, ReadError, ReadRange,
};
use crate::{Backend, IndexGroup, OpError};
use std::borrow::Cow;
use std::sync::Arc;
use tenfour_kms::CustomerKey;
use tenfour_metadata_client::api::index::PartPage;
use tenfour_metadata_client::api::{Config, IndexQuery, IndexResponse, Precondition};
use tenfour_types::{Attributes, CommandId, Manifest, ObjectKey, VersionId, VersionRef};

/// The parameters and preconditions of a read.
#[derive(Debug, Clone, Default)]
pub struct ReadRequest {
    /// `None` for the current version.
    pub version: Option<VersionRef>,
    pub range: ReadRange,
    pub conditions: Conditions,
    pub if_range: Option<IfRange>,
    /// The SSE-C key.
    pub customer_key: Option<CustomerKey>,
    /// Whether a metadata-only read requests the checksums.
    pub wants_checksums: bool,
}

pub enum ReadOutcome {
    /// The range to return after evaluating `If-Range`, and the open object.
    Open(ReadRange, OpenObject),
    /// The client's copy is up to date.
    NotModified(ObjectMetadata),
}

/// An object's metadata, without its data.
pub struct ObjectMetadata {
    pub manifest: Arc<Manifest>,
    pub attributes: Attributes,
    /// The version id, if the version has one.
    pub version_id: Option<VersionId>,
}

impl ObjectMetadata {
    /// Removes the attributes that the requester may not see.
    pub fn visible_to(self, access: &AccessRequest, config: &Config) -> Self {
        Self {
            attributes: access
                .visible_attributes(config, &self.attributes)
                .into_owned(),
            ..self
        }
    }

    /// Extracts the metadata of an open object.
    pub fn from_open_object(
        OpenObject {
            manifest,
            attributes,
            version_id,
            ..
        }: OpenObject,
    ) -> Self {
        Self {
            manifest,
            attributes,
            version_id,
        }
    }
}

impl ReadRequest {
    /// Opens an object to read its data.
    pub async fn get(
        &self,
        backend: &dyn Backend,
        access: &AccessRequest,
        key: &ObjectKey,
    ) -> Result<ReadOutcome, OpError> {
        self.open(backend, access, key, (self.range, ReadRange::All))
            .await
    }

    /// Opens an object for its metadata. A range is passed to the pipeline only to locate a part.
    pub async fn head(
        &self,
        backend: &dyn Backend,
        access: &AccessRequest,
        key: &ObjectKey,
    ) -> Result<ReadOutcome, OpError> {
        let range = if matches!(self.range, ReadRange::Part(_)) {
            self.range
        } else {
            ReadRange::Head
        };
        self.open(backend, access, key, (range, ReadRange::Head))
            .await
    }

    /// Opens the first of the two ranges, or the second if `If-Range` does not match.
    async fn open(
        &self,
        backend: &dyn Backend,
        access: &AccessRequest,
        key: &ObjectKey,
        ranges: (ReadRange, ReadRange),
    ) -> Result<ReadOutcome, OpError> {
        let scope = match ranges.1 {
            ReadRange::Head if self.wants_checksums => ReadScope::Checksums,
            ReadRange::Head => ReadScope::Metadata,
            _ => ReadScope::Bytes,
        };
        let customer_key = self.customer_key.as_ref();
        let not_modified = |object| {
            ReadOutcome::NotModified(
                ObjectMetadata::from_open_object(object).visible_to(access, &backend.config()),
            )
        };
        match open(backend, access, key, self.version, ranges.0).await {
            Ok(mut object) => {
                unlock(backend, access, &mut object, customer_key, scope).await?;
                if self.is_not_modified(&object.manifest)? {
                    return Ok(not_modified(object));
                }
                if self.range_applies(&object.manifest) {
                    return Ok(ReadOutcome::Open(self.range, object));
                }
            }
            Err(error @ (ReadError::InvalidRange { .. } | ReadError::NoSuchPart)) => {
                let mut head_object =
                    open(backend, access, key, self.version, ReadRange::Head).await?;
                unlock(
                    backend,
                    access,
                    &mut head_object,
                    customer_key,
                    ReadScope::Metadata,
                )
                .await?;
                if self.is_not_modified(&head_object.manifest)? {
                    return Ok(not_modified(head_object));
                }
                if self.range_applies(&head_object.manifest) {
                    return Err(error.into());
                }
            }
            Err(error) => return Err(error.into()),
        }
        let mut object = open(backend, access, key, self.version, ranges.1).await?;
        unlock(backend, access, &mut object, customer_key, scope).await?;
        if self.is_not_modified(&object.manifest)? {
            return Ok(not_modified(object));
        }
        Ok(ReadOutcome::Open(ReadRange::All, object))
    }

    /// Whether `If-Range` is absent or matches the object.
    fn range_applies(&self, manifest: &Manifest) -> bool {
        self.if_range
            .as_ref()
            .is_none_or(|if_range| if_range.matches(manifest))
    }

    fn is_not_modified(&self, manifest: &Manifest) -> Result<bool, OpError> {
        match self.conditions.evaluate(manifest) {
            PreconditionOutcome::Satisfied => Ok(false),
            PreconditionOutcome::NotModified => Ok(true),
            PreconditionOutcome::Failed => Err(OpError::PreconditionFailed),
        }
    }
}

/// Authorizes a read and opens the object. A requester that may not list the bucket gets access
/// denied for missing keys.
pub async fn open(
    backend: &dyn Backend,
    access: &AccessRequest,
    key: &ObjectKey,
    version: Option<VersionRef>,
    range: ReadRange,
) -> Result<OpenObject, ReadError> {
    let mut access = with_object_state(backend, access, key, version).await?;
    let mut result = backend.get(&*access, key, version, range).await;
    // A newer policy depends on the object's attributes, so look them up and retry.
    if result.is_err() && access.depends_on_object(&backend.config()) {
        access = Cow::Owned(
            with_object_state(backend, &access, key, version)
                .await?
                .into_owned(),
        );
        result = backend.get(&*access, key, version, range).await;
    }
    let object = result.map_err(|error| {
        if must_hide_absence(backend, &access, key, &error) {
            access_denied()
        } else {
            error
        }
    })?;
    // The object may have been replaced since its attributes were looked up.
    if access.is_stale_for(&object.attributes) {
        access
            .with_object(Some(object.attributes.clone()))
            .check(&backend.config())?;
    }
    Ok(object)
}

/// Authorizes a request before its body is read, looking up the object if the decision depends on
/// it. The returned request includes that object state.
pub async fn authorize_early(
    backend: &dyn Backend,
    access: AccessRequest,
    key: Option<&ObjectKey>,
    version: Option<VersionRef>,
) -> Result<AccessRequest, OpError> {
    let Some(key) = key else {
        access.resolve_bucket(backend).await?;
        return Ok(access);
    };
    let mut access = with_object_state(backend, &access, key, version)
        .await?
        .into_owned();
    let mut result = access.resolve_bucket(backend).await;
    if result.is_err() && access.depends_on_object(&backend.config()) {
        access = with_object_state(backend, &access, key, version)
            .await?
            .into_owned();
        result = access.resolve_bucket(backend).await;
    }
    result.map(|_| access)
}

/// Adds the permission that a conditional write or delete needs. `If-Match` reveals the object's
/// ETag, so it requires `s3:GetObject`.
pub async fn with_conditional_access(
    backend: &dyn Backend,
    access: &AccessRequest,
    key: &ObjectKey,
    precondition: &Precondition,
) -> Result<AccessRequest, OpError> {
    if !matches!(precondition, Precondition::Match(_)) {
        return Ok(access.clone());
    }
    // Authorize the write first, because the audit log records a request under the first action
    // that was authorized.
    access.resolve_bucket(backend).await?;
    let read_access = authorize_early(
        backend,
        access.for_actions(&[GET_OBJECT], Some(key.as_str())),
        Some(key),
        None,
    )
    .await?;
    // Attach the attributes now: the commit is reauthorized, and cannot look up the object if a
    // newer policy depends on its tags.
    Ok(access.with_prerequisite(read_access.with_object(read_access.object_attributes().cloned())))
}

fn access_denied() -> ReadError {
    AccessError::Denied.into()
}

/// Attaches the object's attributes to the request if the decision depends on them.
pub(super) async fn with_object_state<'a>(
    backend: &dyn Backend,
    access: &'a AccessRequest,
    key: &ObjectKey,
    version: Option<VersionRef>,
) -> Result<Cow<'a, AccessRequest>, ReadError> {
    if !access.depends_on_object(&backend.config()) {
        return Ok(Cow::Borrowed(access));
    }
    let attributes = match backend
        .get(&LookupAccess(access), key, version, ReadRange::Head)
        .await
    {
        Ok(object) => Some(object.attributes),
        Err(ReadError::NoSuchKey | ReadError::NoSuchVersion | ReadError::DeleteMarker { .. }) => {
            None
        }
        Err(error) => return Err(error),
    };
    Ok(Cow::Owned(access.with_object(attributes)))
}

/// Whether `error` would reveal a missing key or version to a requester that may not list them.
fn must_hide_absence(
    backend: &dyn Backend,
    access: &AccessRequest,
    key: &ObjectKey,
    error: &ReadError,
) -> bool {
    let action = match error {
        ReadError::NoSuchKey
        | ReadError::DeleteMarker {
            has_version_id: false,
            ..
        } => LIST_BUCKET,
        ReadError::NoSuchVersion
        | ReadError::DeleteMarker {
            has_version_id: true,
            ..
        } => LIST_VERSIONS,
        _ => return false,
    };
    // Either kind of listing would reveal the absence: one with the key as its prefix, or one of
    // the whole bucket.
    let bucket_listing = access
        .for_actions(&[action], None)
        .replacing_condition_keys(&["s3:prefix", "s3:delimiter", "s3:max-keys"], Vec::new());
    let prefix_listing =
        bucket_listing.with_condition_keys(vec![("s3:prefix".to_owned(), key.as_str().to_owned())]);
    let config = backend.config();
    !prefix_listing.is_allowed(&config) && bucket_listing.check(&config).is_err()
}

/// Applies `must_hide_absence` to the error of an operation that changes an object.
pub(super) fn hide_absence(
    backend: &dyn Backend,
    access: &AccessRequest,
    key: &ObjectKey,
    error: OpError,
) -> OpError {
    let read_error = match &error {
        OpError::NoSuchKey | OpError::IsDeleteMarker => ReadError::NoSuchKey,
        OpError::Read(ReadError::NoSuchVersion) => ReadError::NoSuchVersion,
        _ => return error,
    };
    if must_hide_absence(backend, access, key, &read_error) {
        access_denied().into()
    } else {
        error
    }
}

/// Lists the parts of a previously opened version, starting after part `after`. Fails with
/// `NoSuchKey` if the version is gone.
pub async fn list_parts(
    backend: &dyn Backend,
    access: &AccessRequest,
    key: &ObjectKey,
    (version, version_id): (CommandId, VersionId),
    after_part: u32,
    limit: u32,
) -> Result<PartPage, OpError> {
    let build_query = |bucket: &AuthorizedBucket| {
        let (bucket, key) = (bucket.id, key.clone());
        IndexQuery::ObjectParts {
            bucket,
            key,
            version,
            id: version_id,
            after: after_part,
            limit,
        }
    };
    match backend
        .query(access, IndexGroup::ForKey(key), &build_query)
        .await?
    {
        IndexResponse::ObjectParts(page) => page.ok_or(OpError::NoSuchKey),
        _ => Err(OpError::unexpected("ObjectParts")),
    }
}

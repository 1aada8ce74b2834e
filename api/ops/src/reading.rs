//! Opens objects for GET and HEAD requests: authorizes the read, and evaluates its preconditions.
//! Shared by all protocol front ends.
//!
//! Preconditions are evaluated before the range, as RFC 9110 (section 13.2.2) requires. An
//! unmodified object therefore yields 304 even if the range is invalid.

use crate::actions::{GET_OBJECT, LIST_BUCKET, LIST_VERSIONS};
use crate::conditions::{IfRange, PreconditionOutcome, ReadConditions};
use crate::encryption::{ReadScope, unlock_for_read};
use crate::requester::{AccessRequest, LookupAuthorizer};
use crate::transfer::{
    AccessError, Authorize as _, AuthorizedBucket, OpenObject, ReadError, ReadRange,
};
use crate::{Backend, GroupSelector, OpError};
use futures::future::BoxFuture;
use std::borrow::Cow;
use std::sync::Arc;
use tenfour_kms::CustomerKey;
use tenfour_metadata_client::api::index::PartPage;
use tenfour_metadata_client::api::{Config, Precondition, queries};
use tenfour_types::{Attributes, CommandId, Manifest, ObjectKey, VersionId, VersionRef};

/// The parameters and preconditions of a read.
#[derive(Debug, Clone, Default)]
pub struct ReadRequest {
    /// `None` for the current version.
    pub version: Option<VersionRef>,
    pub range: ReadRange,
    pub conditions: ReadConditions,
    pub if_range: Option<IfRange>,
    /// The SSE-C key.
    pub customer_key: Option<CustomerKey>,
    /// Whether a HEAD request asks for the object's checksums.
    pub wants_checksums: bool,
}

pub enum ReadOutcome {
    /// The range to return, and the open object. The range is the whole object if `If-Range` did
    /// not match.
    Open(ReadRange, OpenObject),
    /// 304 Not Modified.
    NotModified(ObjectMetadata),
}

/// An object's metadata, without its data.
pub struct ObjectMetadata {
    pub manifest: Arc<Manifest>,
    pub attributes: Attributes,
    /// `None` if the object has no version id.
    pub version_id: Option<VersionId>,
}

impl ObjectMetadata {
    /// Removes the attributes that the requester may not see.
    pub fn redact_for_requester(self, access_request: &AccessRequest, config: &Config) -> Self {
        Self {
            attributes: access_request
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
        access_request: &AccessRequest,
        key: &ObjectKey,
    ) -> Result<ReadOutcome, OpError> {
        self.open_conditionally(backend, access_request, key, self.range, ReadRange::All)
            .await
    }

    /// Opens an object to read only its metadata. The requested range is ignored unless it selects
    /// a part by number.
    pub async fn head(
        &self,
        backend: &dyn Backend,
        access_request: &AccessRequest,
        key: &ObjectKey,
    ) -> Result<ReadOutcome, OpError> {
        let range = if matches!(self.range, ReadRange::Part(_)) {
            self.range
        } else {
            ReadRange::Head
        };
        self.open_conditionally(backend, access_request, key, range, ReadRange::Head)
            .await
    }

    /// Opens `requested_range` of the object, or `fallback_range` if `If-Range` does not match.
    #[inline(never)]
    fn open_conditionally<'a>(
        &'a self,
        backend: &'a dyn Backend,
        access_request: &'a AccessRequest,
        key: &'a ObjectKey,
        requested_range: ReadRange,
        fallback_range: ReadRange,
    ) -> BoxFuture<'a, Result<ReadOutcome, OpError>> {
        Box::pin(async move {
            let read_scope = match fallback_range {
                ReadRange::Head if self.wants_checksums => ReadScope::Checksums,
                ReadRange::Head => ReadScope::Metadata,
                _ => ReadScope::Data,
            };
            let customer_key = self.customer_key.as_ref();
            let not_modified_outcome = |object| {
                ReadOutcome::NotModified(
                    ObjectMetadata::from_open_object(object)
                        .redact_for_requester(access_request, &backend.config()),
                )
            };
            match open(backend, access_request, key, self.version, requested_range).await {
                Ok(mut object) => {
                    unlock_for_read(
                        backend,
                        access_request,
                        &mut object,
                        customer_key,
                        read_scope,
                    )
                    .await?;
                    if self.check_not_modified(&object.manifest)? {
                        return Ok(not_modified_outcome(object));
                    }
                    if self.if_range_matches(&object.manifest) {
                        return Ok(ReadOutcome::Open(self.range, object));
                    }
                }
                Err(error @ (ReadError::InvalidRange { .. } | ReadError::NoSuchPart)) => {
                    let mut head_object =
                        open(backend, access_request, key, self.version, ReadRange::Head).await?;
                    unlock_for_read(
                        backend,
                        access_request,
                        &mut head_object,
                        customer_key,
                        ReadScope::Metadata,
                    )
                    .await?;
                    if self.check_not_modified(&head_object.manifest)? {
                        return Ok(not_modified_outcome(head_object));
                    }
                    if self.if_range_matches(&head_object.manifest) {
                        return Err(error.into());
                    }
                }
                Err(error) => return Err(error.into()),
            }
            let mut object =
                open(backend, access_request, key, self.version, fallback_range).await?;
            unlock_for_read(
                backend,
                access_request,
                &mut object,
                customer_key,
                read_scope,
            )
            .await?;
            if self.check_not_modified(&object.manifest)? {
                return Ok(not_modified_outcome(object));
            }
            Ok(ReadOutcome::Open(ReadRange::All, object))
        })
    }

    /// Whether `If-Range` is absent or matches the object.
    pub(super) fn if_range_matches(&self, manifest: &Manifest) -> bool {
        self.if_range
            .as_ref()
            .is_none_or(|if_range| if_range.matches(manifest))
    }

    pub(super) fn check_not_modified(&self, manifest: &Manifest) -> Result<bool, OpError> {
        match self.conditions.evaluate(manifest) {
            PreconditionOutcome::Satisfied => Ok(false),
            PreconditionOutcome::NotModified => Ok(true),
            PreconditionOutcome::Failed => Err(OpError::PreconditionFailed),
        }
    }
}

/// Authorizes a read and opens the object. If the key is missing and the requester may not list the
/// bucket, the error is `AccessDenied`.
pub async fn open(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    key: &ObjectKey,
    version: Option<VersionRef>,
    range: ReadRange,
) -> Result<OpenObject, ReadError> {
    let mut access_request =
        with_object_attributes_if_needed(backend, access_request, key, version).await?;
    let mut result = backend.get(&*access_request, key, version, range).await;
    // The bucket's or requester's policies may have changed during the read. If authorization now
    // depends on the object's attributes (tags and ACL), look them up and retry.
    if result.is_err() && access_request.needs_object_lookup(&backend.config()) {
        access_request = Cow::Owned(
            with_object_attributes_if_needed(backend, &access_request, key, version)
                .await?
                .into_owned(),
        );
        result = backend.get(&*access_request, key, version, range).await;
    }
    let object = result.map_err(|error| {
        if must_hide_absence(backend, &access_request, key, &error) {
            access_denied_error()
        } else {
            error
        }
    })?;
    // If the object was replaced after its attributes were looked up, authorize again with the new
    // attributes.
    if access_request.is_stale_for(&object.attributes) {
        access_request
            .with_object_attributes(Some(object.attributes.clone()))
            .check(&backend.config())?;
    }
    Ok(object)
}

/// Authorizes a request before its HTTP body is read. If the authorization depends on the object's
/// tags or ACL, looks up the object's attributes and attaches them to the returned request.
pub async fn authorize_before_body(
    backend: &dyn Backend,
    access_request: AccessRequest,
    key: Option<&ObjectKey>,
    version: Option<VersionRef>,
) -> Result<AccessRequest, OpError> {
    let Some(key) = key else {
        access_request.authorize_with_refresh(backend).await?;
        return Ok(access_request);
    };
    let mut access_request =
        with_object_attributes_if_needed(backend, &access_request, key, version)
            .await?
            .into_owned();
    let mut result = access_request.authorize_with_refresh(backend).await;
    if result.is_err() && access_request.needs_object_lookup(&backend.config()) {
        access_request = with_object_attributes_if_needed(backend, &access_request, key, version)
            .await?
            .into_owned();
        result = access_request.authorize_with_refresh(backend).await;
    }
    result.map(|_| access_request)
}

/// Returns `access_request`, extended with any permission that `precondition` needs. A write or
/// delete with `If-Match` reveals the object's ETag, so it also requires `s3:GetObject`.
pub async fn with_precondition_permission(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    key: &ObjectKey,
    precondition: &Precondition,
) -> Result<AccessRequest, OpError> {
    if !matches!(precondition, Precondition::Match(_)) {
        return Ok(access_request.clone());
    }
    // Authorize the write first, because the audit log records a request under the first action
    // that is checked.
    access_request.authorize_with_refresh(backend).await?;
    let get_object_request = authorize_before_body(
        backend,
        access_request.for_actions(&[GET_OBJECT], Some(key.as_str())),
        Some(key),
        None,
    )
    .await?;
    // Attach the object's attributes now, because they cannot be looked up when the request is
    // authorized again at commit. By then, a new policy may depend on the object's tags.
    Ok(access_request.with_prerequisite(
        get_object_request.with_object_attributes(get_object_request.object_attributes().cloned()),
    ))
}

fn access_denied_error() -> ReadError {
    AccessError::Denied.into()
}

/// Attaches the object's attributes (tags and ACL) to the request if its authorization depends on
/// them.
pub(super) async fn with_object_attributes_if_needed<'a>(
    backend: &dyn Backend,
    access_request: &'a AccessRequest,
    key: &ObjectKey,
    version: Option<VersionRef>,
) -> Result<Cow<'a, AccessRequest>, ReadError> {
    if !access_request.needs_object_lookup(&backend.config()) {
        return Ok(Cow::Borrowed(access_request));
    }
    let attributes = match backend
        .get(
            &LookupAuthorizer(access_request),
            key,
            version,
            ReadRange::Head,
        )
        .await
    {
        Ok(object) => Some(object.attributes),
        Err(ReadError::NoSuchKey | ReadError::NoSuchVersion | ReadError::DeleteMarker { .. }) => {
            None
        }
        Err(error) => return Err(error),
    };
    Ok(Cow::Owned(
        access_request.with_object_attributes(attributes),
    ))
}

/// Whether `error` must be replaced with `AccessDenied`. A requester that may not list the bucket
/// must not learn that a key or version is missing.
pub(super) fn must_hide_absence(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    key: &ObjectKey,
    error: &ReadError,
) -> bool {
    let list_action = match error {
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
    // The requester may learn that the key is missing if it may list the whole bucket, or list with
    // this key as the prefix.
    let bucket_list_request = access_request
        .for_actions(&[list_action], None)
        .with_replaced_condition_keys(&["s3:prefix", "s3:delimiter", "s3:max-keys"], Vec::new());
    let prefix_list_request = bucket_list_request
        .with_condition_keys(vec![("s3:prefix".to_owned(), key.as_str().to_owned())]);
    let config = backend.config();
    !prefix_list_request.is_allowed(&config) && bucket_list_request.check(&config).is_err()
}

/// For an operation that modifies an object, replaces a not-found error with `AccessDenied` if the
/// requester must not learn that the object is missing.
pub(super) fn hide_absence_if_required(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    key: &ObjectKey,
    error: OpError,
) -> OpError {
    let read_error = match &error {
        OpError::NoSuchKey | OpError::IsDeleteMarker => ReadError::NoSuchKey,
        OpError::Read(ReadError::NoSuchVersion) => ReadError::NoSuchVersion,
        _ => return error,
    };
    if must_hide_absence(backend, access_request, key, &read_error) {
        access_denied_error().into()
    } else {
        error
    }
}

/// Lists the parts of a multipart object version that was opened earlier, starting after
/// `part_number_marker`. Fails with `NoSuchKey` if the version no longer exists.
pub async fn list_parts(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    key: &ObjectKey,
    (version_command_id, version_id): (CommandId, VersionId),
    part_number_marker: u32,
    limit: u32,
) -> Result<PartPage, OpError> {
    let build_query = |bucket: &AuthorizedBucket| queries::ObjectParts {
        bucket: bucket.id,
        key: key.clone(),
        version_command_id,
        version_id,
        after_part_number: part_number_marker,
        limit,
    };
    let group = GroupSelector::ForKey(key);
    let page = crate::query(backend, access_request, group, build_query).await?;
    page.ok_or(OpError::NoSuchKey)
}

//! Server-side encryption. Each object is encrypted with its own data key. The data key is stored
//! wrapped, that is, encrypted by one of these keys:
//!
//! - SSE-S3: the cluster's key.
//! - SSE-KMS: a key that the client names.
//! - SSE-C: a key that the client sends with each request.
//!
//! [`WriteEncryption`] holds a write's data key in both plaintext and wrapped form. The plaintext
//! key encrypts the data before erasure coding. The wrapped key is stored with the object. All
//! parts of a multipart upload share one data key.
//!
//! Invariants:
//!
//! - An object's encryption parameters are revealed only to requesters that may read the object.
//! - SSE-C data is revealed only to requesters that supply the key.
//! - With SSE-KMS, reading the checksums requires the same key permission as reading the data,
//!   because checksums leak information about the data.

pub mod bucket_default;
mod permission;
pub mod request_headers;
pub mod response_headers;
mod sealed;

use crate::attributes;
use crate::rejection::Rejection;
use crate::requester::AccessRequest;
use crate::transfer::{
    AccessError, AppendRequest, Authorize, AuthorizedBucket, ObjectSource, OpenObject, PutResult,
    WriteDestination, WriteError,
};
use crate::{Backend, GroupSelector, OpError};
use bucket_default::DefaultEncryptionRule;
use futures::future::BoxFuture;
use permission::KeyAuthorization;
use sealed::{EncryptionGuard, SourceWithDataKey};
use tenfour_encryption::DataKey;
use tenfour_kms::{CustomerKey, EncryptionRequest, KeyError};
use tenfour_metadata_client::api::index::AppendRejection;
use tenfour_metadata_client::api::{IndexQuery, IndexResponse};
use tenfour_types::level::OBJECT_VERSIONING_LEVEL;
use tenfour_types::{BucketName, Encryption, EncryptionKind, Headers, ObjectKey};

/// A gateway's encryption options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EncryptionSettings {
    /// Use SSE-S3 when neither the request nor the bucket specifies encryption.
    pub encrypt_by_default: bool,
    /// Accept SSE-C keys over plain HTTP, where anyone on the network path can read them.
    pub allow_sse_c_over_http: bool,
}

/// How one write is encrypted. The default value means no encryption.
#[derive(Default)]
pub struct WriteEncryption {
    data_key_and_params: Option<(DataKey, Encryption)>,
    customer_key: Option<CustomerKey>,
    /// The SSE-KMS key name exactly as the client specified it. The object stores the resolved key
    /// id instead.
    requested_kms_key_name: Option<String>,
    /// The bucket's default encryption rule when the write started. The write fails if the rule
    /// changes before the commit.
    ///
    /// - `Some(None)`: the bucket had no rule.
    /// - `None`: the write does not depend on the rule, because the request chose SSE-S3 or SSE-KMS
    ///   itself, or belongs to an existing multipart upload.
    bucket_rule_at_start: Option<Option<DefaultEncryptionRule>>,
    /// The requester's authorization to use the key that wraps the data key. `None` for the
    /// gateway's own writes.
    key_authorization: Option<KeyAuthorization>,
}

impl WriteEncryption {
    /// Prepares the encryption of a new object or upload. Uses `encryption_request` if there is
    /// one, and otherwise the bucket's default.
    pub async fn new(
        backend: &dyn Backend,
        access_request: &AccessRequest,
        encryption_request: Option<EncryptionRequest>,
    ) -> Result<Self, OpError> {
        let mut write_encryption =
            Self::with_new_data_key(backend, access_request.bucket(), encryption_request).await?;
        if let Some((_, encryption)) = &write_encryption.data_key_and_params {
            let key_authorization = KeyAuthorization::authorize(
                backend,
                access_request,
                encryption,
                permission::WRITE_ACTIONS,
            )
            .await?;
            write_encryption.key_authorization = Some(key_authorization);
        }
        Ok(write_encryption)
    }

    /// Like `new`, but continues with the data key of the object, if it exists and is encrypted.
    /// The commit checks again that this is the object's key. An append that asks for no encryption
    /// may continue an SSE-S3 object, as at Amazon, where SSE-S3 is the default.
    #[inline(never)]
    pub fn for_append<'a>(
        backend: &'a dyn Backend,
        access_request: &'a AccessRequest,
        key: &'a ObjectKey,
        append_request: AppendRequest,
        encryption_request: Option<EncryptionRequest>,
    ) -> BoxFuture<'a, Result<Self, OpError>> {
        Box::pin(async move {
            let needs_bucket_key = matches!(
                encryption_request,
                Some(EncryptionRequest::SseKms {
                    is_bucket_key_enabled: true,
                    ..
                })
            );
            let for_new_object = Self::new(backend, access_request, encryption_request).await?;
            let requested = for_new_object.encryption_params();
            if requested.is_none() && !backend.keys().may_have_sse_s3_objects(&backend.config()) {
                return Ok(for_new_object);
            }
            let build_query = |bucket: &AuthorizedBucket| IndexQuery::Object {
                bucket: bucket.id,
                key: key.clone(),
                range: None,
            };
            let response = backend
                .query(access_request, GroupSelector::ForKey(key), &build_query)
                .await?;
            let IndexResponse::Object(Some(object)) = response else {
                return Ok(for_new_object);
            };
            let mismatch = || OpError::Write(AppendRejection::EncryptionMismatch.into());
            // The bucket's default may have changed since the original append.
            let size = object.manifest.size;
            let may_be_retry = append_request.writer.is_some()
                && (append_request.offset < size
                    || (size == 0 && object.attributes.encryption.is_none()));
            let stored = match (requested, object.attributes.encryption) {
                (None, None) => return Ok(for_new_object),
                (None, Some(stored)) if stored.kind == EncryptionKind::S3 => *stored,
                (Some(requested), Some(stored))
                    if has_same_key(requested, &stored)
                        && (stored.bucket_key || !needs_bucket_key) =>
                {
                    *stored
                }
                // The commit recognizes the retry, or rejects the append.
                _ if may_be_retry => return Ok(for_new_object),
                _ => return Err(mismatch()),
            };
            let key_authorization = KeyAuthorization::authorize(
                backend,
                access_request,
                &stored,
                permission::MULTIPART_ACTIONS,
            )
            .await?;
            let customer_key = for_new_object.customer_key.as_ref();
            let data_key = match backend
                .keys()
                .unwrap_data_key(&backend.config(), &stored, customer_key)
                .await
            {
                Err(KeyError::WrongCustomerKey) => return Err(mismatch()),
                result => result?,
            };
            Ok(Self {
                data_key_and_params: Some((data_key, stored)),
                key_authorization: Some(key_authorization),
                ..for_new_object
            })
        })
    }

    /// Prepares the encryption of an object that the gateway writes on its own behalf, such as an
    /// access log. Uses the bucket's default encryption.
    pub async fn for_bucket_default(
        backend: &dyn Backend,
        bucket_name: &BucketName,
    ) -> Result<Self, OpError> {
        Self::with_new_data_key(backend, bucket_name, None).await
    }

    /// Like `for_bucket_default`, but for an object that is copied from another S3 store. Uses
    /// SSE-S3 if the original object is encrypted and the destination bucket has no default
    /// encryption.
    pub async fn for_copy_from_remote(
        backend: &dyn Backend,
        bucket_name: &BucketName,
        is_original_encrypted: bool,
    ) -> Result<Self, OpError> {
        let has_bucket_rule =
            DefaultEncryptionRule::for_bucket(&backend.config(), bucket_name).is_some();
        let encryption_request =
            (is_original_encrypted && !has_bucket_rule).then_some(EncryptionRequest::S3);
        Self::with_new_data_key(backend, bucket_name, encryption_request).await
    }

    /// Uses `encryption_request`, or the bucket's default if there is none.
    #[inline(never)]
    pub fn with_new_data_key<'a>(
        backend: &'a dyn Backend,
        bucket_name: &'a BucketName,
        encryption_request: Option<EncryptionRequest>,
    ) -> BoxFuture<'a, Result<Self, OpError>> {
        Box::pin(async move {
            let config = backend.config();
            let (encryption_request, bucket_rule_at_start) = match encryption_request {
                Some(encryption_request @ EncryptionRequest::SseC(_)) => (
                    encryption_request,
                    Some(check_sse_c_allowed(backend, bucket_name).await?),
                ),
                Some(encryption_request) => (encryption_request, None),
                None => {
                    let bucket_rule = DefaultEncryptionRule::for_bucket(&config, bucket_name);
                    match bucket_rule
                        .clone()
                        .or_else(|| fallback_encryption_rule(backend))
                    {
                        Some(effective_rule) => (effective_rule.to_request(), Some(bucket_rule)),
                        None => {
                            return Ok(Self {
                                bucket_rule_at_start: Some(None),
                                ..Self::default()
                            });
                        }
                    }
                }
            };
            let data_key_and_params = backend
                .keys()
                .generate_data_key(&config, &encryption_request)
                .await?;
            let (customer_key, requested_kms_key_name) = match encryption_request {
                EncryptionRequest::S3 => (None, None),
                EncryptionRequest::SseKms { key_id, .. } => (None, key_id),
                EncryptionRequest::SseC(customer_key) => (Some(customer_key), None),
            };
            Ok(Self {
                data_key_and_params: Some(data_key_and_params),
                customer_key,
                requested_kms_key_name,
                bucket_rule_at_start,
                key_authorization: None,
            })
        })
    }

    /// Prepares the encryption of one part of a multipart upload. `upload_headers` holds the
    /// headers with which the upload was created.
    #[inline(never)]
    pub fn for_part<'a>(
        backend: &'a dyn Backend,
        access_request: &'a AccessRequest,
        upload_headers: &'a Headers,
        customer_key: Option<CustomerKey>,
    ) -> BoxFuture<'a, Result<Self, Rejection>> {
        Box::pin(async move {
            let invalid_request_error =
                |message: &'static str| Err(Rejection::new("InvalidRequest", message));
            let Some(encryption) = attributes::parse_encryption_header(upload_headers) else {
                return match customer_key {
                    None => Ok(Self::default()),
                    Some(_) => invalid_request_error(
                        "The multipart upload initiate did not request encryption. Please resend the \
                         request without sending encryption parameters.",
                    ),
                };
            };
            if encryption.kind == EncryptionKind::Customer {
                check_sse_c_allowed(backend, access_request.bucket()).await?;
            }
            const MISMATCH_MESSAGE: &str =
                "The provided encryption parameters did not match the ones used originally.";
            match backend
                .keys()
                .unwrap_data_key(&backend.config(), &encryption, customer_key.as_ref())
                .await
            {
                _ if customer_key.is_some() && encryption.kind != EncryptionKind::Customer => {
                    invalid_request_error(MISMATCH_MESSAGE)
                }
                Err(KeyError::WrongCustomerKey) => invalid_request_error(MISMATCH_MESSAGE),
                Err(KeyError::CustomerKeyNeeded) => invalid_request_error(
                    "The multipart upload initiate requested encryption. Subsequent part requests \
                     must include the appropriate encryption parameters.",
                ),
                Err(error) => Err(error.into()),
                Ok(data_key) => {
                    let key_authorization = Some(
                        KeyAuthorization::authorize(
                            backend,
                            access_request,
                            &encryption,
                            permission::MULTIPART_ACTIONS,
                        )
                        .await?,
                    );
                    // Omit the SSE-KMS encryption context from the response, because it was already
                    // returned when the upload was created.
                    let encryption = Encryption {
                        context: None,
                        ..encryption
                    };
                    Ok(Self {
                        data_key_and_params: Some((data_key, encryption)),
                        customer_key,
                        key_authorization,
                        ..Self::default()
                    })
                }
            }
        })
    }

    /// Prepares to complete a multipart upload that is encrypted with `encryption`.
    ///
    /// Runs the same key checks as `for_part`, so that no unreadable object is created with a key
    /// that has become unusable. For SSE-C, the checks are skipped, because a completion request
    /// carries no customer key.
    pub async fn for_completion(
        backend: &dyn Backend,
        access_request: &AccessRequest,
        encryption: Option<&Encryption>,
    ) -> Result<Self, OpError> {
        let Some(encryption) =
            encryption.filter(|encryption| encryption.kind != EncryptionKind::Customer)
        else {
            return Ok(Self::default());
        };
        let data_key = backend
            .keys()
            .unwrap_data_key(&backend.config(), encryption, None)
            .await?;
        let key_authorization = Some(
            KeyAuthorization::authorize(
                backend,
                access_request,
                encryption,
                permission::MULTIPART_ACTIONS,
            )
            .await?,
        );
        Ok(Self {
            data_key_and_params: Some((data_key, encryption.clone())),
            key_authorization,
            ..Self::default()
        })
    }

    /// Adds the encryption parameters to the headers that are stored with the new object or upload.
    pub fn add_to_headers(&self, headers: &mut Headers) {
        if let Some((_, encryption)) = &self.data_key_and_params {
            attributes::set_encryption_header(headers, encryption);
        }
        if let Some(key_name) = &self.requested_kms_key_name {
            attributes::set_kms_key_name(headers, key_name);
        }
    }

    /// Returns the encryption headers of the response.
    pub fn response_headers(&self) -> Vec<(&'static str, String)> {
        let encryption = self
            .data_key_and_params
            .as_ref()
            .map(|(_, encryption)| encryption);
        let headers = response_headers::for_object(encryption, self.customer_key.as_ref());
        headers
            .into_iter()
            .chain(encryption.and_then(response_headers::context_header))
            .collect()
    }

    /// Returns an authorizer that runs `authorizer`, and also checks that:
    ///
    /// - the bucket's default encryption is unchanged;
    /// - the SSE-KMS key is still usable;
    /// - the requester is still allowed to use that key.
    pub fn wrap_authorizer<'a>(&'a self, authorizer: &'a dyn Authorize) -> EncryptionGuard<'a> {
        let encryption = self
            .data_key_and_params
            .as_ref()
            .map(|(_, encryption)| encryption);
        EncryptionGuard::new(
            authorizer,
            self.bucket_rule_at_start.as_ref(),
            self.key_authorization.as_ref().zip(encryption),
        )
    }

    /// Returns the encryption parameters, including the wrapped data key, or `None` for an
    /// unencrypted write.
    pub fn encryption_params(&self) -> Option<&Encryption> {
        self.data_key_and_params
            .as_ref()
            .map(|(_, encryption)| encryption)
    }

    pub fn data_key(&self) -> Option<&DataKey> {
        self.data_key_and_params
            .as_ref()
            .map(|(data_key, _)| data_key)
    }

    /// Attaches the data key to `source`, so that the PUT pipeline encrypts the source's data.
    pub fn attach_data_key<'a>(
        &'a self,
        source: &'a mut dyn ObjectSource,
    ) -> SourceWithDataKey<'a> {
        SourceWithDataKey {
            source,
            data_key: self
                .data_key_and_params
                .as_ref()
                .map(|(data_key, encryption)| (data_key, encryption.kind)),
        }
    }

    /// Stores an object or part with this encryption.
    pub async fn store(
        &self,
        backend: &dyn Backend,
        authorizer: &dyn Authorize,
        destination: WriteDestination,
        source: &mut dyn ObjectSource,
    ) -> Result<PutResult, WriteError> {
        let guard = self.wrap_authorizer(authorizer);
        let result = backend
            .put(&guard, destination, &mut self.attach_data_key(source))
            .await;
        result.map_err(|error| {
            if guard.has_encryption_changed() {
                WriteError::EncryptionChanged
            } else {
                error
            }
        })
    }
}

/// Whether both name the same wrapping key and context. SSE-C keys can only be compared by
/// unwrapping.
fn has_same_key(requested: &Encryption, stored: &Encryption) -> bool {
    stored.kind == requested.kind
        && (stored.kind != EncryptionKind::Kms || stored.key_id == requested.key_id)
        && (requested.context.is_none() || stored.context == requested.context)
}

/// Fails if the bucket's default encryption rule blocks SSE-C writes. Otherwise, returns that rule,
/// if the bucket has one.
async fn check_sse_c_allowed(
    backend: &dyn Backend,
    bucket_name: &BucketName,
) -> Result<Option<DefaultEncryptionRule>, OpError> {
    let blocks_sse_c = |rule: &Option<DefaultEncryptionRule>| {
        rule.as_ref()
            .is_some_and(|rule| rule.blocks_customer_keys == Some(true))
    };
    let mut rule = DefaultEncryptionRule::for_bucket(&backend.config(), bucket_name);
    if blocks_sse_c(&rule) {
        rule = DefaultEncryptionRule::for_bucket(&*backend.refresh_config().await?, bucket_name);
    }
    if blocks_sse_c(&rule) {
        Err(AccessError::Denied.into())
    } else {
        Ok(rule)
    }
}

/// Returns the default encryption for buckets that have no rule of their own. This is SSE-S3 if
/// `encrypt_by_default` is set and the cluster's feature level supports encryption. Otherwise it is
/// `None`.
pub fn fallback_encryption_rule(backend: &dyn Backend) -> Option<DefaultEncryptionRule> {
    (backend.encryption_settings().encrypt_by_default
        && backend.feature_level() >= OBJECT_VERSIONING_LEVEL)
        .then(DefaultEncryptionRule::default)
}

/// Checks that objects can be stored under `rule`, by generating a trial data key.
pub async fn validate_default_rule(
    backend: &dyn Backend,
    rule: &DefaultEncryptionRule,
) -> Result<(), OpError> {
    Ok(backend
        .keys()
        .generate_data_key(&backend.config(), &rule.to_request())
        .await
        .map(drop)?)
}

/// How much of an existing object a request reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadScope {
    /// Metadata without checksums.
    Metadata,
    /// Metadata and checksums.
    Checksums,
    Data,
}

/// Checks that the requester may read the part of `object` that `scope` selects. An encrypted
/// object may require SSE-KMS key permissions or the correct SSE-C key.
///
/// For `ReadScope::Data`, also unwraps the data key and passes it to the object's body stream.
pub async fn unlock_for_read(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    object: &mut OpenObject,
    customer_key: Option<&CustomerKey>,
    scope: ReadScope,
) -> Result<(), OpError> {
    let encryption = object.attributes.encryption.as_deref();
    let is_sse_c = encryption.is_some_and(|encryption| encryption.kind == EncryptionKind::Customer);
    if customer_key.is_some() && !is_sse_c {
        let message = "The encryption parameters are not applicable to this object.";
        return Err(OpError::InvalidRequest(message.to_owned()));
    }
    let Some(encryption) = encryption else {
        return Ok(());
    };
    match scope {
        ReadScope::Data => {
            permission::authorize_key_actions(
                backend,
                access_request,
                encryption,
                permission::READ_ACTIONS,
            )
            .await?;
            let data_key = backend
                .keys()
                .unwrap_data_key(&backend.config(), encryption, customer_key)
                .await?;
            object.body.set_data_key(data_key);
        }
        _ if is_sse_c => drop(
            backend
                .keys()
                .unwrap_data_key(&backend.config(), encryption, customer_key)
                .await?,
        ),
        ReadScope::Checksums => check_checksum_access(backend, access_request, encryption).await?,
        ReadScope::Metadata => {}
    }
    Ok(())
}

/// Checks that the requester may see the checksums of an encrypted object. Fails with the same
/// errors as a read of the data, but does not ask the key management service to unwrap the data
/// key.
pub async fn check_checksum_access(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    encryption: &Encryption,
) -> Result<(), OpError> {
    if encryption.kind == EncryptionKind::Kms {
        permission::authorize_key_actions(
            backend,
            access_request,
            encryption,
            permission::READ_ACTIONS,
        )
        .await?;
        backend
            .keys()
            .check_key_usable(&backend.config(), encryption)
            .await?;
    }
    Ok(())
}

/// Whether the requester may still decrypt an object. The requester needs permission to use the
/// object's SSE-KMS key, and the key must not be known to be unusable. Uses only cached state.
pub fn may_decrypt(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    encryption: &Encryption,
) -> bool {
    let kms_actions = permission::READ_ACTIONS;
    permission::is_key_use_allowed(backend, access_request, encryption, kms_actions)
        && !backend
            .keys()
            .is_key_disabled(&backend.config(), encryption)
}

/// Whether a response may include checksums that the client did not ask for. With SSE-KMS, the key
/// must be usable and the requester must have permission to use it. Uses only cached state.
pub fn may_reveal_checksums(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    encryption: Option<&Encryption>,
) -> bool {
    encryption
        .filter(|encryption| encryption.kind == EncryptionKind::Kms)
        .is_none_or(|encryption| {
            permission::is_key_use_allowed(
                backend,
                access_request,
                encryption,
                permission::READ_ACTIONS,
            ) && backend
                .keys()
                .check_key_usable_cached(&backend.config(), encryption)
                .is_ok()
        })
}

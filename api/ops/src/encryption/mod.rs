//! Encryption at rest, as clients ask for it and are told of it: by the cluster's key (SSE-S3), by a key that they name (SSE-KMS), or by one
//! that they send with each request (SSE-C).
//!
//! [`WriteEncryption`] is what a write has: the object's data key, which its bytes are encrypted with on their way to the stripes, and what wraps
//! it, which travels among the object's headers. All parts of an upload have one data key.
//!
//! Invariant: what an object was stored with is told only to who may read it, and bytes of an SSE-C object only to who has its key. Checksums
//! tell of the bytes: with SSE-KMS they need the right to the key, as those do.

pub mod bucket_default;
mod permission;
pub mod request_headers;
pub mod response_headers;
mod sealed;

use crate::attributes;
use crate::rejection::Rejection;
use crate::requester::AccessRequest;
use crate::transfer::{AccessError, Authorise, Destination, OpenObject, Source, Stored, WriteError};
use crate::{Backend, OpError};
use bucket_default::Rule;
use permission::KeyUse;
use sealed::{EncryptionGuard, KeyedSource};
use tenfour_encryption::DataKey;
use tenfour_kms::{CustomerKey, EncryptionRequest, KeyError};
use tenfour_types::level::VERSIONS;
use tenfour_types::{BucketName, Encryption, EncryptionKind, Headers};

/// What a gateway does of itself, beside its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EncryptionRules {
    /// Objects are encrypted (SSE-S3) though neither their request nor their bucket says so.
    pub by_default: bool,
    /// Clients' keys (SSE-C) are taken over plain HTTP too: everybody on the way can read them.
    pub customer_keys_in_plain: bool,
}

/// How a write is encrypted; the default is not at all.
#[derive(Default)]
pub struct WriteEncryption {
    data_key: Option<(DataKey, Encryption)>,
    customer: Option<CustomerKey>,
    /// The key of SSE-KMS as it was named: the object keeps the id that was meant.
    key_name: Option<String>,
    /// The bucket's default that was followed, where the request named nothing.
    applied_default: Option<Option<Rule>>,
    /// How the key is used; `None` where the gateway itself does it.
    key_use: Option<KeyUse>,
}

impl WriteEncryption {
    /// A new object or upload, as its request asks for it, or else its bucket.
    pub async fn new(
        backend: &dyn Backend,
        access: &AccessRequest,
        requested: Option<EncryptionRequest>,
    ) -> Result<Self, OpError> {
        let mut write_encryption = Self::generate(backend, access.bucket(), requested).await?;
        if let Some((_, encryption)) = &write_encryption.data_key {
            let key_use = KeyUse::authorise(backend, access, encryption, permission::WRITE_ACTIONS).await?;
            write_encryption.key_use = Some(key_use);
        }
        Ok(write_encryption)
    }

    /// An object that the gateway itself stores, as its bucket asks for it.
    pub async fn for_bucket_default(backend: &dyn Backend, bucket: &BucketName) -> Result<Self, OpError> {
        Self::generate(backend, bucket, None).await
    }

    async fn generate(
        backend: &dyn Backend,
        bucket: &BucketName,
        requested: Option<EncryptionRequest>,
    ) -> Result<Self, OpError> {
        let config = backend.config();
        let (requested, applied_default) = match requested {
            Some(requested @ EncryptionRequest::Customer(_)) => {
                (requested, Some(admit_customer_key(backend, bucket).await?))
            }
            Some(requested) => (requested, None),
            None => {
                let rule = Rule::for_bucket(&config, bucket);
                match rule.clone().or_else(|| cluster_default(backend)) {
                    Some(default) => (default.to_request(), Some(rule)),
                    None => return Ok(Self { applied_default: Some(None), ..Self::default() }),
                }
            }
        };
        let data_key = backend.keys().generate_data_key(&config, &requested).await?;
        let (customer, key_name) = match requested {
            EncryptionRequest::S3 => (None, None),
            EncryptionRequest::Kms { key_id, .. } => (None, key_id),
            EncryptionRequest::Customer(key) => (Some(key), None),
        };
        Ok(Self { data_key: Some(data_key), customer, key_name, applied_default, key_use: None })
    }

    /// A part of an upload that was begun with these headers.
    pub async fn for_part(
        backend: &dyn Backend,
        access: &AccessRequest,
        upload: &Headers,
        customer: Option<CustomerKey>,
    ) -> Result<Self, Rejection> {
        let invalid = |text: &'static str| Err(Rejection::new("InvalidRequest", text));
        let Some(encryption) = attributes::encryption(upload) else {
            return match customer {
                None => Ok(Self::default()),
                Some(_) => invalid(
                    "The multipart upload initiate did not request encryption. Please resend the request without sending encryption parameters.",
                ),
            };
        };
        if encryption.kind == EncryptionKind::Customer {
            admit_customer_key(backend, access.bucket()).await?;
        }
        const MISMATCH: &str = "The provided encryption parameters did not match the ones used originally.";
        match backend.keys().unwrap_data_key(&backend.config(), &encryption, customer.as_ref()).await {
            _ if customer.is_some() && encryption.kind != EncryptionKind::Customer => invalid(MISMATCH),
            Err(KeyError::WrongCustomerKey) => invalid(MISMATCH),
            Err(KeyError::CustomerKeyNeeded) => invalid(
                "The multipart upload initiate requested encryption. Subsequent part requests must include the appropriate encryption parameters.",
            ),
            Err(error) => Err(error.into()),
            Ok(key) => {
                let key_use = Some(
                    KeyUse::authorise(backend, access, &encryption, permission::MULTIPART_ACTIONS).await?,
                );
                // Who began the upload was told the context.
                let encryption = Encryption { context: None, ..encryption };
                Ok(Self { data_key: Some((key, encryption)), customer, key_use, ..Self::default() })
            }
        }
    }

    /// The object that an upload becomes which was begun so. It is refused as another part would be: with a key that is refused, nobody could read
    /// it. A client's own key (SSE-C) does not come with the request.
    pub async fn for_completion(
        backend: &dyn Backend,
        access: &AccessRequest,
        encryption: Option<&Encryption>,
    ) -> Result<Self, OpError> {
        let Some(encryption) = encryption.filter(|known| known.kind != EncryptionKind::Customer) else {
            return Ok(Self::default());
        };
        let key = backend.keys().unwrap_data_key(&backend.config(), encryption, None).await?;
        let key_use =
            Some(KeyUse::authorise(backend, access, encryption, permission::MULTIPART_ACTIONS).await?);
        Ok(Self { data_key: Some((key, encryption.clone())), key_use, ..Self::default() })
    }

    /// Says it in the headers of the new object or upload.
    pub fn add_to_headers(&self, headers: &mut Headers) {
        if let Some((_, encryption)) = &self.data_key {
            attributes::put_encryption(headers, encryption);
        }
        if let Some(name) = &self.key_name {
            attributes::put_key_name(headers, name);
        }
    }

    /// What answers say of it, as headers.
    pub fn response_headers(&self) -> Vec<(&'static str, String)> {
        let encryption = self.data_key.as_ref().map(|(_, encryption)| encryption);
        let headers = response_headers::for_object(encryption, self.customer.as_ref());
        headers.into_iter().chain(encryption.and_then(response_headers::context)).collect()
    }

    /// Who writes, as long as the bucket's default is the one that is followed here, and the key may be used.
    pub fn guard<'a>(&'a self, authoriser: &'a dyn Authorise) -> EncryptionGuard<'a> {
        let encryption = self.data_key.as_ref().map(|(_, encryption)| encryption);
        EncryptionGuard::new(authoriser, self.applied_default.as_ref(), self.key_use.as_ref().zip(encryption))
    }

    /// The wrapped data key; `None` for plaintext.
    pub fn encryption(&self) -> Option<&Encryption> {
        self.data_key.as_ref().map(|(_, encryption)| encryption)
    }

    /// Attaches the data key to a source, so that the PUT pipeline encrypts it.
    pub fn seal<'a>(&'a self, source: &'a mut dyn Source) -> KeyedSource<'a> {
        KeyedSource {
            source,
            data_key: self.data_key.as_ref().map(|(key, encryption)| (key, encryption.kind)),
        }
    }

    /// Stores an object or a part so.
    pub async fn store(
        &self,
        backend: &dyn Backend,
        authoriser: &dyn Authorise,
        to: Destination,
        source: &mut dyn Source,
    ) -> Result<Stored, WriteError> {
        let authoriser = self.guard(authoriser);
        let stored = backend.try_update(&authoriser, to, &mut self.seal(source)).await;
        stored.map_err(|error| if authoriser.has_changed() { WriteError::EncryptionChanged } else { error })
    }
}

/// Denies a write with SSE-C if the bucket blocks that. Returns the rule that allowed it.
async fn admit_customer_key(backend: &dyn Backend, bucket: &BucketName) -> Result<Option<Rule>, OpError> {
    let blocks =
        |rule: &Option<Rule>| rule.as_ref().is_some_and(|rule| rule.blocks_customer_keys == Some(true));
    let mut rule = Rule::for_bucket(&backend.config(), bucket);
    if blocks(&rule) {
        rule = Rule::for_bucket(&*backend.refresh_config().await?, bucket);
    }
    if blocks(&rule) { Err(AccessError::Denied.into()) } else { Ok(rule) }
}

/// How everything is encrypted that nobody says anything of; not before the whole cluster can read it.
pub fn cluster_default(backend: &dyn Backend) -> Option<Rule> {
    (backend.encryption_rules().by_default && backend.level() >= VERSIONS).then(Rule::default)
}

/// Refuses a default by which nothing could be stored.
pub async fn validate_default(backend: &dyn Backend, rule: &Rule) -> Result<(), OpError> {
    Ok(backend.keys().generate_data_key(&backend.config(), &rule.to_request()).await.map(drop)?)
}

/// What is to be read of an object that is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadScope {
    /// What is known of it, but for its checksums.
    Metadata,
    /// That, and its checksums.
    Checksums,
    /// Its bytes.
    Bytes,
}

/// Lets an object be read by who may, and has its key if it needs one.
pub async fn unlock(
    backend: &dyn Backend,
    access: &AccessRequest,
    object: &mut OpenObject,
    customer: Option<&CustomerKey>,
    scope: ReadScope,
) -> Result<(), OpError> {
    let encryption = object.attributes.encryption.as_deref();
    let is_customer = encryption.is_some_and(|encryption| encryption.kind == EncryptionKind::Customer);
    if customer.is_some() && !is_customer {
        let text = "The encryption parameters are not applicable to this object.";
        return Err(OpError::Invalid(text.to_owned()));
    }
    let Some(encryption) = encryption else { return Ok(()) };
    match scope {
        ReadScope::Bytes => {
            permission::admit(backend, access, encryption, permission::READ_ACTIONS).await?;
            let key = backend.keys().unwrap_data_key(&backend.config(), encryption, customer).await?;
            object.body.unlock(key);
        }
        _ if is_customer => {
            drop(backend.keys().unwrap_data_key(&backend.config(), encryption, customer).await?)
        }
        ReadScope::Checksums => check_checksum_access(backend, access, encryption).await?,
        ReadScope::Metadata => {}
    }
    Ok(())
}

/// Refuses who may not know the checksums of what is encrypted so, with the errors of a read. A service is not asked for its keys.
pub async fn check_checksum_access(
    backend: &dyn Backend,
    access: &AccessRequest,
    encryption: &Encryption,
) -> Result<(), OpError> {
    if encryption.kind == EncryptionKind::Kms {
        permission::admit(backend, access, encryption, permission::READ_ACTIONS).await?;
        backend.keys().check(&backend.config(), encryption).await?;
    }
    Ok(())
}

/// Whether an answer may tell an object's checksums to who did not ask for them, by what is known here.
pub fn may_reveal_checksums(
    backend: &dyn Backend,
    access: &AccessRequest,
    encryption: Option<&Encryption>,
) -> bool {
    encryption.filter(|known| known.kind == EncryptionKind::Kms).is_none_or(|encryption| {
        permission::is_allowed(backend, access, encryption, permission::READ_ACTIONS)
            && backend.keys().check_cached(&backend.config(), encryption).is_ok()
    })
}

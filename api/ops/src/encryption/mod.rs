//! Encryption at rest, as clients ask for it and are told of it: by the cluster's key (SSE-S3), by a key that they name (SSE-KMS), or by one
//! that they send with each request (SSE-C).
//!
//! [`Encrypting`] is what a write has: the object's data key, which its bytes are encrypted with on their way to the stripes, and what wraps
//! it, which travels among the object's headers. All parts of an upload have one data key.
//!
//! Invariant: what an object was stored with is told only to who may read it, and bytes of an SSE-C object only to who has its key. Checksums
//! tell of the bytes: with SSE-KMS they need the right to the key, as those do.

pub mod asked;
pub mod by_default;
mod permission;
mod sealed;
pub mod told;

use crate::attributes;
use crate::refusal::Refusal;
use crate::requester::Wants;
use crate::transfer::{AccessError, Authorise, Destination, Reading, Source, Stored, WriteError};
use crate::{Backend, OpError};
use by_default::Rule;
use permission::KeyUse;
use sealed::{Sealed, Unchanged};
use tenfour_encryption::DataKey;
use tenfour_kms::{Asked, CustomerKey, KeyError};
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
pub struct Encrypting {
    with: Option<(DataKey, Encryption)>,
    customer: Option<CustomerKey>,
    /// The key of SSE-KMS as it was named: the object keeps the id that was meant.
    key_name: Option<String>,
    /// The bucket's default that was followed, where the request named nothing.
    followed: Option<Option<Rule>>,
    /// How the key is used; `None` where the gateway itself does it.
    used: Option<KeyUse>,
}

impl Encrypting {
    /// A new object or upload, as its request asks for it, or else its bucket.
    pub async fn new(backend: &dyn Backend, wants: &Wants, asked: Option<Asked>) -> Result<Self, OpError> {
        let mut encrypting = Self::make(backend, wants.bucket(), asked).await?;
        if let Some((_, encryption)) = &encrypting.with {
            let used = KeyUse::begin(backend, wants, encryption, permission::TO_STORE).await?;
            encrypting.used = Some(used);
        }
        Ok(encrypting)
    }

    /// An object that the gateway itself stores, as its bucket asks for it.
    pub async fn by_default(backend: &dyn Backend, bucket: &BucketName) -> Result<Self, OpError> {
        Self::make(backend, bucket, None).await
    }

    async fn make(backend: &dyn Backend, bucket: &BucketName, asked: Option<Asked>) -> Result<Self, OpError> {
        let config = backend.config();
        let (asked, followed) = match asked {
            Some(asked @ Asked::Customer(_)) => (asked, Some(admit_customer_key(backend, bucket).await?)),
            Some(asked) => (asked, None),
            None => {
                let rule = Rule::of_bucket(&config, bucket);
                match rule.clone().or_else(|| of_cluster(backend)) {
                    Some(default) => (default.asked(), Some(rule)),
                    None => return Ok(Self { followed: Some(None), ..Self::default() }),
                }
            }
        };
        let made = backend.keys().make(&config, &asked).await?;
        let (customer, key_name) = match asked {
            Asked::S3 => (None, None),
            Asked::Kms { key_id, .. } => (None, key_id),
            Asked::Customer(key) => (Some(key), None),
        };
        Ok(Self { with: Some(made), customer, key_name, followed, used: None })
    }

    /// A part of an upload that was begun with these headers.
    pub async fn part(
        backend: &dyn Backend,
        wants: &Wants,
        upload: &Headers,
        customer: Option<CustomerKey>,
    ) -> Result<Self, Refusal> {
        let refused = |text: &'static str| Err(Refusal::new("InvalidRequest", text));
        let Some(encryption) = attributes::encryption(upload) else {
            return match customer {
                None => Ok(Self::default()),
                Some(_) => refused(
                    "The multipart upload initiate did not request encryption. Please resend the request without sending encryption parameters.",
                ),
            };
        };
        if encryption.kind == EncryptionKind::Customer {
            admit_customer_key(backend, wants.bucket()).await?;
        }
        const OTHERS: &str = "The provided encryption parameters did not match the ones used originally.";
        match backend.keys().open(&backend.config(), &encryption, customer.as_ref()).await {
            _ if customer.is_some() && encryption.kind != EncryptionKind::Customer => refused(OTHERS),
            Err(KeyError::WrongCustomerKey) => refused(OTHERS),
            Err(KeyError::CustomerKeyNeeded) => refused(
                "The multipart upload initiate requested encryption. Subsequent part requests must include the appropriate encryption parameters.",
            ),
            Err(error) => Err(error.into()),
            Ok(key) => {
                let used = Some(KeyUse::begin(backend, wants, &encryption, permission::TO_ADD).await?);
                // Who began the upload was told the context.
                let encryption = Encryption { context: None, ..encryption };
                Ok(Self { with: Some((key, encryption)), customer, used, ..Self::default() })
            }
        }
    }

    /// The object that an upload becomes which was begun so. It is refused as another part would be: with a key that is refused, nobody could read
    /// it. A client's own key (SSE-C) does not come with the request.
    pub async fn whole(
        backend: &dyn Backend,
        wants: &Wants,
        encryption: Option<&Encryption>,
    ) -> Result<Self, OpError> {
        let Some(encryption) = encryption.filter(|known| known.kind != EncryptionKind::Customer) else {
            return Ok(Self::default());
        };
        let key = backend.keys().open(&backend.config(), encryption, None).await?;
        let used = Some(KeyUse::begin(backend, wants, encryption, permission::TO_ADD).await?);
        Ok(Self { with: Some((key, encryption.clone())), used, ..Self::default() })
    }

    /// Says it in the headers of the new object or upload.
    pub fn mark(&self, headers: &mut Headers) {
        if let Some((_, encryption)) = &self.with {
            attributes::put_encryption(headers, encryption);
        }
        if let Some(name) = &self.key_name {
            attributes::put_key_name(headers, name);
        }
    }

    /// What answers say of it, as headers.
    pub fn told(&self) -> Vec<(&'static str, String)> {
        let encryption = self.with.as_ref().map(|(_, encryption)| encryption);
        let told = told::of_object(encryption, self.customer.as_ref());
        told.into_iter().chain(encryption.and_then(told::context)).collect()
    }

    /// Who writes, as long as the bucket's default is the one that is followed here, and the key may be used.
    pub fn watch<'a>(&'a self, who: &'a dyn Authorise) -> Unchanged<'a> {
        let encryption = self.with.as_ref().map(|(_, encryption)| encryption);
        Unchanged::new(who, self.followed.as_ref(), self.used.as_ref().zip(encryption))
    }

    /// The wrapped data key; `None` for plaintext.
    pub fn encryption(&self) -> Option<&Encryption> {
        self.with.as_ref().map(|(_, encryption)| encryption)
    }

    /// Attaches the data key to a source, so that the PUT pipeline encrypts it.
    pub fn seal<'a>(&'a self, source: &'a mut dyn Source) -> Sealed<'a> {
        Sealed { source, with: self.with.as_ref().map(|(key, encryption)| (key, encryption.kind)) }
    }

    /// Stores an object or a part so.
    pub async fn store(
        &self,
        backend: &dyn Backend,
        who: &dyn Authorise,
        to: Destination,
        source: &mut dyn Source,
    ) -> Result<Stored, WriteError> {
        let who = self.watch(who);
        let stored = backend.put(&who, to, &mut self.seal(source)).await;
        stored.map_err(|error| if who.has_changed() { WriteError::EncryptionChanged } else { error })
    }
}

/// Denies a write with SSE-C if the bucket blocks that. Returns the rule that allowed it.
async fn admit_customer_key(backend: &dyn Backend, bucket: &BucketName) -> Result<Option<Rule>, OpError> {
    let blocks =
        |rule: &Option<Rule>| rule.as_ref().is_some_and(|rule| rule.blocks_customer_keys == Some(true));
    let mut rule = Rule::of_bucket(&backend.config(), bucket);
    if blocks(&rule) {
        rule = Rule::of_bucket(&*backend.refresh_config().await?, bucket);
    }
    if blocks(&rule) { Err(AccessError::Denied.into()) } else { Ok(rule) }
}

/// How everything is encrypted that nobody says anything of; not before the whole cluster can read it.
pub fn of_cluster(backend: &dyn Backend) -> Option<Rule> {
    (backend.encryption_rules().by_default && backend.level() >= VERSIONS).then(Rule::default)
}

/// Refuses a default by which nothing could be stored.
pub async fn try_out(backend: &dyn Backend, rule: &Rule) -> Result<(), OpError> {
    Ok(backend.keys().make(&backend.config(), &rule.asked()).await.map(drop)?)
}

/// What is to be read of an object that is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sought {
    /// What is known of it, but for its checksums.
    Description,
    /// That, and its checksums.
    Checksums,
    /// Its bytes.
    Bytes,
}

/// Lets an object be read by who may, and has its key if it needs one.
pub async fn unlock(
    backend: &dyn Backend,
    wants: &Wants,
    reading: &mut Reading,
    customer: Option<&CustomerKey>,
    sought: Sought,
) -> Result<(), OpError> {
    let encryption = reading.attributes.encryption.as_deref();
    let is_customer = encryption.is_some_and(|encryption| encryption.kind == EncryptionKind::Customer);
    if customer.is_some() && !is_customer {
        let text = "The encryption parameters are not applicable to this object.";
        return Err(OpError::Invalid(text.to_owned()));
    }
    let Some(encryption) = encryption else { return Ok(()) };
    match sought {
        Sought::Bytes => {
            permission::admit(backend, wants, encryption, permission::TO_READ).await?;
            let key = backend.keys().open(&backend.config(), encryption, customer).await?;
            reading.body.unlock(key);
        }
        _ if is_customer => drop(backend.keys().open(&backend.config(), encryption, customer).await?),
        Sought::Checksums => admit_to_checksums(backend, wants, encryption).await?,
        Sought::Description => {}
    }
    Ok(())
}

/// Refuses who may not know the checksums of what is encrypted so, with the errors of a read. A service is not asked for its keys.
pub async fn admit_to_checksums(
    backend: &dyn Backend,
    wants: &Wants,
    encryption: &Encryption,
) -> Result<(), OpError> {
    if encryption.kind == EncryptionKind::Kms {
        permission::admit(backend, wants, encryption, permission::TO_READ).await?;
        backend.keys().check(&backend.config(), encryption).await?;
    }
    Ok(())
}

/// Whether an answer may tell an object's checksums to who did not ask for them, by what is known here.
pub fn tells_checksums(backend: &dyn Backend, wants: &Wants, encryption: Option<&Encryption>) -> bool {
    encryption.filter(|known| known.kind == EncryptionKind::Kms).is_none_or(|encryption| {
        permission::may(backend, wants, encryption, permission::TO_READ)
            && backend.keys().check_known(&backend.config(), encryption).is_ok()
    })
}

//! Reading an object on conditions, for every front.
//!
//! Conditions are judged before the range, as RFC 9110 (section 13.2.2) has it: what was not modified is told so, whatever
//! range is asked for.

use crate::actions::{GET_OBJECT, LIST_BUCKET, LIST_VERSIONS};
use crate::conditions::{Conditions, IfRange, Verdict};
use crate::encryption::{Sought, unlock};
use crate::requester::{Visitor, Wants};
use crate::transfer::{AccessError, Authorise as _, OpenBucket, ReadError, Reading, Wanted};
use crate::{Backend, IndexGroup, OpError};
use std::borrow::Cow;
use std::sync::Arc;
use tenfour_kms::CustomerKey;
use tenfour_metadata_client::api::index::PartPage;
use tenfour_metadata_client::api::{Config, IndexAnswer, IndexQuery, Precondition};
use tenfour_types::{Attributes, CommandId, Manifest, ObjectKey, VersionId, VersionRef};

/// What is asked for, and on which conditions.
#[derive(Debug, Clone, Default)]
pub struct Asked {
    /// Which version; `None` for the current one.
    pub version: Option<VersionRef>,
    /// Which bytes.
    pub wanted: Wanted,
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
pub enum Opened {
    /// The object, and what of it is wanted, now that `If-Range` was judged.
    Reading(Wanted, Reading),
    /// The client has it already.
    NotModified(Known),
}

/// What is known of an object that is not read.
pub struct Known {
    /// Its manifest.
    pub manifest: Arc<Manifest>,
    /// What belongs to it beside that.
    pub attributes: Attributes,
    /// What clients call the version, where it has an id.
    pub version_id: Option<VersionId>,
}

impl Known {
    /// Without the attributes that the requester may not see.
    pub fn visible_to(self, wants: &Wants, config: &Config) -> Self {
        Self { attributes: wants.visible(config, &self.attributes).into_owned(), ..self }
    }

    /// What an object that was opened is known to be.
    pub fn of(Reading { manifest, attributes, version_id, .. }: Reading) -> Self {
        Self { manifest, attributes, version_id }
    }
}

impl Asked {
    /// Opens an object to read its bytes.
    pub async fn get(
        &self,
        backend: &dyn Backend,
        wants: &Wants,
        key: &ObjectKey,
    ) -> Result<Opened, OpError> {
        self.open(backend, wants, key, (self.wanted, Wanted::All)).await
    }

    /// Opens it to know of it. Only a part's place must be asked of the pipeline.
    pub async fn head(
        &self,
        backend: &dyn Backend,
        wants: &Wants,
        key: &ObjectKey,
    ) -> Result<Opened, OpError> {
        let ask = if matches!(self.wanted, Wanted::Part(_)) { self.wanted } else { Wanted::Head };
        self.open(backend, wants, key, (ask, Wanted::Head)).await
    }

    /// Asks the pipeline for the first of `ask`, or, when the range does not count, for the second.
    async fn open(
        &self,
        backend: &dyn Backend,
        wants: &Wants,
        key: &ObjectKey,
        ask: (Wanted, Wanted),
    ) -> Result<Opened, OpError> {
        let sought = match ask.1 {
            Wanted::Head if self.checksums => Sought::Checksums,
            Wanted::Head => Sought::Description,
            _ => Sought::Bytes,
        };
        let customer = self.key.as_ref();
        let not_modified =
            |reading| Opened::NotModified(Known::of(reading).visible_to(wants, &backend.config()));
        match open(backend, wants, key, self.version, ask.0).await {
            Ok(mut reading) => {
                unlock(backend, wants, &mut reading, customer, sought).await?;
                if self.is_known(&reading.manifest)? {
                    return Ok(not_modified(reading));
                }
                if self.has_range(&reading.manifest) {
                    return Ok(Opened::Reading(self.wanted, reading));
                }
            }
            Err(error @ (ReadError::Range { .. } | ReadError::NoSuchPart)) => {
                let mut known = open(backend, wants, key, self.version, Wanted::Head).await?;
                unlock(backend, wants, &mut known, customer, Sought::Description).await?;
                if self.is_known(&known.manifest)? {
                    return Ok(not_modified(known));
                }
                if self.has_range(&known.manifest) {
                    return Err(error.into());
                }
            }
            Err(error) => return Err(error.into()),
        }
        let mut reading = open(backend, wants, key, self.version, ask.1).await?;
        unlock(backend, wants, &mut reading, customer, sought).await?;
        if self.is_known(&reading.manifest)? {
            return Ok(not_modified(reading));
        }
        Ok(Opened::Reading(Wanted::All, reading))
    }

    /// The range is as asked for: `If-Range`, if it is there, names this object.
    fn has_range(&self, manifest: &Manifest) -> bool {
        self.if_range.as_ref().is_none_or(|known| known.holds(manifest))
    }

    fn is_known(&self, manifest: &Manifest) -> Result<bool, OpError> {
        match self.conditions.judge(manifest) {
            Verdict::Holds => Ok(false),
            Verdict::NotModified => Ok(true),
            Verdict::Failed => Err(OpError::PreconditionFailed),
        }
    }
}

/// Opens an object for somebody who may read it. Who may not list the bucket does not learn either which keys are missing.
pub async fn open(
    backend: &dyn Backend,
    wants: &Wants,
    key: &ObjectKey,
    version: Option<VersionRef>,
    wanted: Wanted,
) -> Result<Reading, ReadError> {
    let mut wants = looked_at(backend, wants, key, version).await?;
    let mut opened = backend.get(&*wants, key, version, wanted).await;
    // A newer policy wants to know the object.
    if opened.is_err() && wants.depends_on_object(&backend.config()) {
        wants = Cow::Owned(looked_at(backend, &wants, key, version).await?.into_owned());
        opened = backend.get(&*wants, key, version, wanted).await;
    }
    let reading =
        opened.map_err(|error| if hides(backend, &wants, key, &error) { denied() } else { error })?;
    // It may have become another one since it was looked at.
    if wants.mistook(&reading.attributes) {
        wants.seeing(Some(reading.attributes.clone())).check(&backend.config())?;
    }
    Ok(reading)
}

/// Decides by what is known before a body is read, and of the object if the decision depends on it: that is known afterwards.
pub async fn admitted(
    backend: &dyn Backend,
    wants: Wants,
    key: Option<&ObjectKey>,
    version: Option<VersionRef>,
) -> Result<Wants, OpError> {
    let Some(key) = key else {
        wants.bucket_now(backend).await?;
        return Ok(wants);
    };
    let mut wants = looked_at(backend, &wants, key, version).await?.into_owned();
    let mut decided = wants.bucket_now(backend).await;
    if decided.is_err() && wants.depends_on_object(&backend.config()) {
        wants = looked_at(backend, &wants, key, version).await?.into_owned();
        decided = wants.bucket_now(backend).await;
    }
    decided.map(|_| wants)
}

/// Adds the permission that a conditional write or delete needs: comparing an ETag reveals it, so it takes `s3:GetObject`.
pub async fn conditional(
    backend: &dyn Backend,
    wants: &Wants,
    key: &ObjectKey,
    precondition: &Precondition,
) -> Result<Wants, OpError> {
    if !matches!(precondition, Precondition::Match(_)) {
        return Ok(wants.clone());
    }
    // The audit log names a request by the action that is decided first.
    wants.bucket_now(backend).await?;
    let read = admitted(backend, wants.asking(&[GET_OBJECT], Some(key.as_str())), Some(key), None).await?;
    // The commit is authorized again, and cannot look the object up if a newer policy depends on its tags.
    Ok(wants.requiring(read.seeing(read.seen().cloned())))
}

fn denied() -> ReadError {
    AccessError::Denied.into()
}

/// The same request, knowing its object if the decision depends on that.
pub(super) async fn looked_at<'a>(
    backend: &dyn Backend,
    wants: &'a Wants,
    key: &ObjectKey,
    version: Option<VersionRef>,
) -> Result<Cow<'a, Wants>, ReadError> {
    if !wants.depends_on_object(&backend.config()) {
        return Ok(Cow::Borrowed(wants));
    }
    let seen = match backend.get(&Visitor(wants), key, version, Wanted::Head).await {
        Ok(reading) => Some(reading.attributes),
        Err(ReadError::NoSuchKey | ReadError::NoSuchVersion | ReadError::Marker { .. }) => None,
        Err(error) => return Err(error),
    };
    Ok(Cow::Owned(wants.seeing(seen)))
}

/// Whether it would tell somebody that a key or a version is missing who may not know which there are.
fn hides(backend: &dyn Backend, wants: &Wants, key: &ObjectKey, error: &ReadError) -> bool {
    let action = match error {
        ReadError::NoSuchKey | ReadError::Marker { is_named: false, .. } => LIST_BUCKET,
        ReadError::NoSuchVersion | ReadError::Marker { is_named: true, .. } => LIST_VERSIONS,
        _ => return false,
    };
    // Either listing would reveal it: that of the key as a prefix, or that of the whole bucket.
    let listing =
        wants.asking(&[action], None).replacing(&["s3:prefix", "s3:delimiter", "s3:max-keys"], Vec::new());
    let by_prefix = listing.knowing(vec![("s3:prefix".to_owned(), key.as_str().to_owned())]);
    let config = backend.config();
    !by_prefix.is_allowed(&config) && listing.check(&config).is_err()
}

/// The same of an operation that changes an object.
pub(super) fn hidden(backend: &dyn Backend, wants: &Wants, key: &ObjectKey, error: OpError) -> OpError {
    let as_read = match &error {
        OpError::NoSuchKey | OpError::IsMarker => ReadError::NoSuchKey,
        OpError::Read(ReadError::NoSuchVersion) => ReadError::NoSuchVersion,
        _ => return error,
    };
    if hides(backend, wants, key, &as_read) { denied().into() } else { error }
}

/// The parts of a version that was opened before, after a number, as long as it is known.
pub async fn parts(
    backend: &dyn Backend,
    wants: &Wants,
    key: &ObjectKey,
    (version, id): (CommandId, VersionId),
    after: u32,
    most: u32,
) -> Result<PartPage, OpError> {
    let query = |bucket: &OpenBucket| {
        let (bucket, key) = (bucket.id, key.clone());
        IndexQuery::ObjectParts { bucket, key, version, id, after, most }
    };
    match backend.query(wants, IndexGroup::OfKey(key), &query).await? {
        IndexAnswer::ObjectParts(page) => page.ok_or(OpError::NoSuchKey),
        _ => Err(OpError::unexpected("ObjectParts")),
    }
}

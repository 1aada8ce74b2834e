//! The check that comes before an operation's body is read.

pub mod told;

use super::headers::{joined, refuse_unsupported};
use super::subresource::no_subresource;
use super::{host, normalize};
use crate::errors::{self, s3};
use crate::query::Query;
use s3s::access::{S3Access, S3AccessContext};
use s3s::{S3ErrorCode, S3Result};
use std::sync::Arc;
use tenfour_access::Session;
use tenfour_ops::key_uses::KeyUses;
use tenfour_ops::requester::{Requester, Visitor, Wants};
use tenfour_ops::users::Refresher;
use tenfour_ops::{Backend, OpError, actions, facts, reading, upload};
use tenfour_types::{BucketName, ObjectKey, VersionRef};

/// Makes the decision as far as it can be made before a body is read, and refuses requests for what is not supported. It leaves who asks
/// ([`Requester`]) and what for ([`Wants`]) among the request's extensions.
pub struct AccessCheck {
    backend: Arc<dyn Backend>,
    strangers: Refresher,
    uses: KeyUses,
}

/// What a request is for, beside its bucket.
struct Target<'a> {
    operation: &'a str,
    key: Option<ObjectKey>,
    version: Option<VersionRef>,
}

impl AccessCheck {
    /// Over a backend's users and buckets.
    pub fn new(backend: Arc<dyn Backend>, uses: KeyUses) -> Self {
        Self { strangers: Refresher::new(backend.clone()), backend, uses }
    }

    /// Decides by the cached version, or by the newest when that one refuses.
    async fn decided(&self, wants: Wants, target: &Target<'_>) -> Result<Wants, OpError> {
        if !wants.who().is_anonymous() {
            return self.decide(wants, target).await;
        }
        match self.decide(wants.clone(), target).await {
            Ok(wants) => Ok(wants),
            // Anybody can be refused as often as they like: the newest version is asked for once for all of them.
            Err(_) => {
                self.strangers.refreshed().await?;
                self.decide(wants, target).await
            }
        }
    }

    async fn decide(&self, wants: Wants, target: &Target<'_>) -> Result<Wants, OpError> {
        Visitor(&wants).enter(&*self.backend).await?;
        if actions::is_decided_late(target.operation) {
            return Ok(wants);
        }
        reading::admitted(&*self.backend, wants, target.key.as_ref(), target.version).await
    }
}

#[async_trait::async_trait]
impl S3Access for AccessCheck {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        let requester = requester(context);
        self.uses.note(&requester, "s3");
        // The library does not see all that an object keeps.
        let sent = normalize::sent(context.extensions_mut());
        let operation = context.s3_op().name();
        refuse_unsupported(context.headers()).map_err(s3)?;
        host::lists_buckets(operation, context.headers(), context.uri()).map_err(s3)?;
        no_subresource(operation, context.uri().query()).map_err(s3)?;
        let Some(bucket) = context.s3_path().get_bucket_name() else { return Ok(()) };
        if operation == "CreateBucket" {
            return Ok(());
        }
        let bucket = bucket_name(bucket).map_err(s3)?;
        let headers = sent.as_ref().unwrap_or_else(|| context.headers());
        let header = |name: &str| joined(headers, name);
        let wants = requester.wants(bucket, header("x-amz-expected-bucket-owner").as_deref());
        let query = Query::parse(context.uri().query());
        let parameter = |name| query.as_ref().and_then(|query| query.get(name)).map(str::to_owned);
        let version = parameter("versionId");
        let key = context.s3_path().get_object_key();
        let wants = match actions::of(operation, version.is_some()) {
            Some(actions) if *actions == [actions::PUT_OBJECT] => {
                let wants = wants.asking(&[actions, &actions::of_headers(header)].concat(), key);
                wants.knowing(facts::of_creation(operation))
            }
            Some(actions) => wants.asking(actions, key),
            None => wants,
        };
        let wants = match (key, parameter("uploadId")) {
            (Some(key), Some(id)) if actions::is_of_upload(operation) => {
                upload::knowing(&*self.backend, wants, key, &id).await
            }
            _ => wants,
        };
        let key = key.and_then(|key| ObjectKey::new(key).ok());
        let version = version.and_then(|version| version.parse().ok());
        let wants = self.decided(wants, &Target { operation, key, version }).await.map_err(s3)?;
        context.extensions_mut().insert(wants);
        Ok(())
    }
}

/// Who sent a request, by the signature that the library has verified, now or before the request was written anew.
fn requester(context: &mut S3AccessContext<'_>) -> Requester {
    let signer =
        context.credentials().map(|known| Requester::new(&known.access_key, known.secret_key.expose()));
    let extensions = context.extensions_mut();
    let requester = signer.or_else(|| extensions.get().cloned()).unwrap_or_else(Requester::anonymous);
    let requester = requester.by(extensions.get()).within(extensions.get::<Arc<Session>>());
    extensions.insert(requester.clone());
    requester
}

/// A bucket's name, checked.
pub fn bucket_name(name: &str) -> Result<BucketName, errors::Refusal> {
    BucketName::new(name).map_err(|error| errors::refusal(S3ErrorCode::InvalidBucketName, error.to_string()))
}

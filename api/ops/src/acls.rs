//! Which access control list buckets and objects get, by what a request asks for.

use crate::buckets::account;
use crate::refusal::Refusal;
use crate::requester::{PUBLIC_ACCESS, PublicAccess, Requester, Wants, directory};
use crate::stored_acls::{ACL, OWNERSHIP, count, of_object, ownership};
use crate::transfer::Authorise as _;
use crate::{Backend, attributes};
use std::sync::Arc;
use tenfour_access::Acl;
use tenfour_access::acl_request::{AclError, Asked, Controls, Ownership};
use tenfour_access::bucket_defaults::{BucketDefaults, DOCUMENT};
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_metadata_client::api::{Bucket, Config};
use tenfour_types::{Attributes, BucketName, Headers};

impl From<AclError> for Refusal {
    fn from(error: AclError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

/// What a bucket with these settings says of lists.
pub fn controls(settings: &BucketSettings) -> Controls {
    let public = PublicAccess::of(settings);
    Controls {
        ownership: ownership(settings),
        blocks_public: public.blocks_acls,
        ignores_public: public.ignores_acls,
    }
}

/// Refuses grants to users who are not there, and to access keys of IAM's users: these are named by policies.
fn know_all(asked: &Asked, config: &Config) -> Result<(), AclError> {
    let is_known = |id: &str| {
        let identity = directory(config).of_key(id);
        config.users.contains_key(id) && identity.is_none_or(|known| known.owner.as_deref() == Some(id))
    };
    if asked.users().all(is_known) { Ok(()) } else { Err(AclError::NoSuchUser) }
}

/// Puts the list that a new object is to have among its headers; without one it gets that of its writer alone.
pub async fn admit(
    backend: &dyn Backend,
    wants: &Wants,
    asked: &Asked,
    headers: &mut Headers,
) -> Result<(), Refusal> {
    let known = backend.config();
    let owns = || wants.check(&known).is_ok_and(|bucket| wants.writer(&known) == Some(bucket.owner));
    if asked.is_usual(false) || asked.is_usual(true) && owns() {
        return Ok(());
    }
    let config = backend.refresh_config().await?;
    let (bucket, settings) = of_wanted(wants, &config)?;
    know_all(asked, &config)?;
    let writer = wants.writer(&config);
    let list = controls(&settings).new_object(asked, writer.as_deref(), &bucket.owner)?;
    if count(&settings) {
        attributes::put_list(headers, list.owner.clone(), list.to_text());
    }
    Ok(())
}

fn of_wanted(wants: &Wants, config: &Config) -> Result<(Bucket, Arc<BucketSettings>), Refusal> {
    let bucket = wants.check(config)?;
    let settings = config.settings_of(bucket.id);
    Ok((bucket, settings))
}

/// The list that a bucket is to have from now on.
pub async fn for_bucket(backend: &dyn Backend, wants: &Wants, asked: &Asked) -> Result<Acl, Refusal> {
    let config = backend.refresh_config().await?;
    let (bucket, settings) = of_wanted(wants, &config)?;
    know_all(asked, &config)?;
    Ok(controls(&settings).bucket(asked, &bucket.owner)?)
}

/// The list that an object with these attributes is to have from now on.
pub async fn for_object(
    backend: &dyn Backend,
    wants: &Wants,
    asked: &Asked,
    attributes: &Attributes,
) -> Result<Acl, Refusal> {
    let config = backend.refresh_config().await?;
    let (bucket, settings) = of_wanted(wants, &config)?;
    know_all(asked, &config)?;
    let owner = of_object(&bucket, &settings, attributes).owner;
    Ok(controls(&settings).object(asked, &owner, &bucket.owner)?)
}

/// Says what a new bucket begins with: to whom its objects belong, whether the public can be let in, and its list.
pub async fn begin(
    backend: &dyn Backend,
    (who, name): (&Requester, &BucketName),
    ownership: Option<Ownership>,
    asked: &Asked,
    settings: &mut BucketSettings,
) -> Result<(), Refusal> {
    let config = backend.refresh_config().await?;
    let resource = format!("arn:aws:s3:::{name}");
    // Decided first, because the audit log names a request by its first action.
    who.may(&config, "s3:CreateBucket", &resource)?;
    let sets =
        [(ownership.is_some(), "s3:PutBucketOwnershipControls"), (!asked.is_usual(true), "s3:PutBucketAcl")];
    for (_, action) in sets.iter().filter(|(is_asked, _)| *is_asked) {
        who.may(&config, action, &resource)?;
    }
    let defaults = BucketDefaults::read(config.identities.documents.get(DOCUMENT));
    let ownership = ownership.unwrap_or(defaults.object_ownership);
    if ownership != Ownership::default() {
        settings.documents.insert(OWNERSHIP.to_owned(), ownership.name().to_owned());
    }
    if !defaults.public_access_block {
        settings.documents.insert(PUBLIC_ACCESS.to_owned(), String::new());
    }
    know_all(asked, &config)?;
    let owner = account(&config, &*who.identity(&config)?)?.access_key;
    let list = controls(settings).bucket(asked, &owner).map_err(|error| match error {
        AclError::NotSupported => AclError::Enforced,
        error => error,
    })?;
    settings.documents.extend(list.to_text().map(|text| (ACL.to_owned(), text)));
    Ok(())
}

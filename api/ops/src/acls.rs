//! Validates the ACL in a request, and resolves it to the ACL to store for a bucket or object.

use crate::buckets::owner_for_new_bucket;
use crate::rejection::Rejection;
use crate::requester::{
    AccessRequest, PUBLIC_ACCESS_DOCUMENT, PublicAccessBlock, Requester, iam_directory,
};
use crate::stored_acls::{ACL_DOCUMENT, OWNERSHIP_DOCUMENT, are_enabled, object_acl, ownership};
use crate::transfer::Authorize as _;
use crate::{Backend, attributes};
use std::sync::Arc;
use tenfour_access::Acl;
use tenfour_access::acl_request::{AclError, BucketAclSettings, Ownership, RequestedAcl};
use tenfour_access::bucket_defaults::{BucketDefaults, DOCUMENT_NAME};
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_metadata_client::api::{Bucket, Config};
use tenfour_types::{Attributes, BucketName, Headers};

impl From<AclError> for Rejection {
    fn from(error: AclError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

/// Returns the bucket settings that restrict ACLs: object ownership and the public access block.
pub fn bucket_acl_settings(settings: &BucketSettings) -> BucketAclSettings {
    let public_access = PublicAccessBlock::from_settings(settings);
    BucketAclSettings {
        ownership: ownership(settings),
        blocks_public_acls: public_access.block_public_acls,
        ignores_public_acls: public_access.ignore_public_acls,
    }
}

/// Rejects grants to unknown users. A grantee is identified by the access key id of a user that can
/// own buckets. IAM users are not valid grantees, because they get access only through policies.
fn check_grantees(requested_acl: &RequestedAcl, config: &Config) -> Result<(), AclError> {
    let is_valid_grantee = |grantee_id: &str| {
        let identity = iam_directory(config).identity_for_key(grantee_id);
        config.users.contains_key(grantee_id)
            && identity.is_none_or(|identity| identity.canonical_id.as_deref() == Some(grantee_id))
    };
    if requested_acl.grantee_user_ids().all(is_valid_grantee) {
        Ok(())
    } else {
        Err(AclError::NoSuchUser)
    }
}

/// Validates the requested ACL of a new object, and adds it to `headers` if the bucket has ACLs
/// enabled. Adds nothing if the result is the default ACL, which grants access only to the object's
/// writer.
pub async fn apply_new_object_acl(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    requested_acl: &RequestedAcl,
    headers: &mut Headers,
) -> Result<(), Rejection> {
    let cached_config = backend.config();
    let writer_owns_bucket = || {
        access_request
            .check(&cached_config)
            .is_ok_and(|bucket| access_request.writer(&cached_config) == Some(bucket.owner))
    };
    if requested_acl.yields_default_acl(false)
        || requested_acl.yields_default_acl(true) && writer_owns_bucket()
    {
        return Ok(());
    }
    let config = backend.refresh_config().await?;
    let (bucket, settings) = authorized_bucket_and_settings(access_request, &config)?;
    check_grantees(requested_acl, &config)?;
    let writer_id = access_request.writer(&config);
    let acl = bucket_acl_settings(&settings).resolve_new_object_acl(
        requested_acl,
        writer_id.as_deref(),
        &bucket.owner,
    )?;
    if are_enabled(&settings) {
        attributes::set_acl_header(headers, acl.owner_id.clone(), acl.encode_grants());
    }
    Ok(())
}

fn authorized_bucket_and_settings(
    access_request: &AccessRequest,
    config: &Config,
) -> Result<(Bucket, Arc<BucketSettings>), Rejection> {
    let bucket = access_request.check(config)?;
    let settings = config.bucket_settings(bucket.id);
    Ok((bucket, settings))
}

/// Validates and returns the new ACL of a bucket.
pub async fn resolve_bucket_acl(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    requested_acl: &RequestedAcl,
) -> Result<Acl, Rejection> {
    let config = backend.refresh_config().await?;
    let (bucket, settings) = authorized_bucket_and_settings(access_request, &config)?;
    check_grantees(requested_acl, &config)?;
    Ok(bucket_acl_settings(&settings).resolve_bucket_acl(requested_acl, &bucket.owner)?)
}

/// Validates and returns the new ACL of an existing object.
pub async fn resolve_object_acl(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    requested_acl: &RequestedAcl,
    attributes: &Attributes,
) -> Result<Acl, Rejection> {
    let config = backend.refresh_config().await?;
    let (bucket, settings) = authorized_bucket_and_settings(access_request, &config)?;
    check_grantees(requested_acl, &config)?;
    let object_owner_id = object_acl(&bucket, &settings, attributes).owner_id;
    Ok(bucket_acl_settings(&settings).resolve_object_acl(
        requested_acl,
        &object_owner_id,
        &bucket.owner,
    )?)
}

/// Authorizes CreateBucket, and initializes the new bucket's object ownership, public access block
/// and ACL.
pub async fn authorize_and_init_bucket(
    backend: &dyn Backend,
    requester: &Requester,
    bucket_name: &BucketName,
    ownership: Option<Ownership>,
    requested_acl: &RequestedAcl,
    settings: &mut BucketSettings,
) -> Result<(), Rejection> {
    let config = backend.refresh_config().await?;
    let bucket_arn = format!("arn:aws:s3:::{bucket_name}");
    // Authorize `s3:CreateBucket` first, because the audit log records a request under the first
    // action that was checked for it.
    requester.authorize_account_action(&config, "s3:CreateBucket", &bucket_arn)?;
    let conditional_actions = [
        (ownership.is_some(), "s3:PutBucketOwnershipControls"),
        (!requested_acl.yields_default_acl(true), "s3:PutBucketAcl"),
    ];
    for (_, action) in conditional_actions
        .iter()
        .filter(|(is_required, _)| *is_required)
    {
        requester.authorize_account_action(&config, action, &bucket_arn)?;
    }
    let defaults = BucketDefaults::from_document(config.identities.documents.get(DOCUMENT_NAME));
    let ownership = ownership.unwrap_or(defaults.object_ownership);
    if ownership != Ownership::default() {
        settings
            .documents
            .insert(OWNERSHIP_DOCUMENT.to_owned(), ownership.name().to_owned());
    }
    if !defaults.public_access_block {
        settings
            .documents
            .insert(PUBLIC_ACCESS_DOCUMENT.to_owned(), String::new());
    }
    check_grantees(requested_acl, &config)?;
    let owner_access_key =
        owner_for_new_bucket(&config, &*requester.identity(&config)?)?.access_key;
    let acl = bucket_acl_settings(settings)
        .resolve_bucket_acl(requested_acl, &owner_access_key)
        .map_err(|error| match error {
            AclError::AclsDisabled => AclError::BucketOwnerEnforced,
            error => error,
        })?;
    settings.documents.extend(
        acl.encode_grants()
            .map(|text| (ACL_DOCUMENT.to_owned(), text)),
    );
    Ok(())
}

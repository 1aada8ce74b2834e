//! Access control lists, stored in bucket settings and in object attributes.

use std::sync::Arc;
use tenfour_access::acl::AclResource;
use tenfour_access::acl_request::Ownership;
use tenfour_access::{Acl, Identity};
use tenfour_metadata_client::api::Bucket;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_types::Attributes;

/// Name of the bucket settings document that holds the bucket's ACL grants. The grants are stored
/// in the format of [`Acl::encode_grants`].
pub const ACL_DOCUMENT: &str = "acl";
/// Name of the bucket settings document that holds the [`Ownership`] setting.
pub const OWNERSHIP_DOCUMENT: &str = "ownershipControls";

/// Returns the bucket's object ownership setting. An empty document means that the ownership
/// controls were deleted. As in S3, the setting is then [`Ownership::ObjectWriter`].
pub fn ownership(settings: &BucketSettings) -> Ownership {
    match settings
        .documents
        .get(OWNERSHIP_DOCUMENT)
        .map(String::as_str)
    {
        Some("") => Ownership::ObjectWriter,
        Some(name) => Ownership::from_name(name).unwrap_or_default(),
        None => Ownership::default(),
    }
}

pub fn are_enabled(settings: &BucketSettings) -> bool {
    ownership(settings) != Ownership::BucketOwnerEnforced
}

/// Returns the effective ACL of a bucket.
pub fn bucket_acl(bucket: &Bucket, settings: &BucketSettings) -> Arc<Acl> {
    let parse_acl = || {
        let encoded_grants = settings
            .documents
            .get(ACL_DOCUMENT)
            .filter(|_| are_enabled(settings));
        Acl::from_encoded_grants(&bucket.owner, encoded_grants.map(String::as_str))
    };
    let cached_acl = settings.parsed_cache.get_or_init(parse_acl);
    // The cached ACL may name the bucket's previous owner. When a user is deleted, root takes over
    // that user's buckets. The buckets' settings do not change, so this cache is not invalidated.
    if cached_acl.owner_id == bucket.owner {
        cached_acl
    } else {
        Arc::new(parse_acl())
    }
}

/// Returns the effective ACL of an object.
pub fn object_acl(bucket: &Bucket, settings: &BucketSettings, attributes: &Attributes) -> Acl {
    if !are_enabled(settings) {
        return Acl::private(&bucket.owner);
    }
    Acl::from_encoded_grants(
        attributes.owner().unwrap_or(&bucket.owner),
        attributes.grants(),
    )
}

/// Returns a description of the ACL grant that allows `action`, if any. Checks the bucket's ACL,
/// and then the object's.
pub fn find_grant(
    bucket: &Bucket,
    settings: &BucketSettings,
    object_attributes: Option<&Attributes>,
    identity: &Identity,
    action: &str,
    ignores_public_acls: impl Fn() -> bool,
) -> Option<String> {
    if !are_enabled(settings) {
        return None;
    }
    let ignores_public_acls = ignores_public_acls();
    let principal_and_canonical_id = (&identity.principal, identity.canonical_id.as_deref());
    let bucket_grant = bucket_acl(bucket, settings).allow_reason(
        AclResource::Bucket,
        principal_and_canonical_id,
        action,
        ignores_public_acls,
    );
    bucket_grant.or_else(|| {
        object_acl(bucket, settings, object_attributes?).allow_reason(
            AclResource::Object,
            principal_and_canonical_id,
            action,
            ignores_public_acls,
        )
    })
}

/// Sets the owner of a new version. `settings` must be the bucket's settings at commit time.
///
/// The owner is `writer_id`, unless `attributes` already names one. If ACLs are disabled, the owner
/// and grants are cleared instead.
pub fn assign_owner(
    attributes: &mut Attributes,
    bucket: &Bucket,
    settings: &BucketSettings,
    writer_id: Option<&str>,
) {
    let requested_acl = attributes.access.take().unwrap_or_default();
    if are_enabled(settings) {
        let owner = requested_acl.owner.or_else(|| writer_id.map(str::to_owned));
        attributes.set_access(
            owner.filter(|owner| *owner != bucket.owner),
            requested_acl.grants,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::BucketState;
    use tenfour_types::{BucketId, BucketName};

    fn test_bucket() -> Bucket {
        Bucket {
            id: BucketId(1),
            name: BucketName::new("photos").unwrap(),
            owner: "alice".into(),
            created_ms: 0,
            state: BucketState::Open,
        }
    }

    fn settings_with_ownership(ownership_name: Option<&str>) -> BucketSettings {
        let documents = ownership_name
            .map(|name| (OWNERSHIP_DOCUMENT.to_owned(), name.to_owned()))
            .into_iter()
            .collect();
        BucketSettings {
            documents,
            ..BucketSettings::default()
        }
    }

    #[test]
    fn acls_are_disabled_by_default() {
        for (ownership_name, is_enabled) in [
            (None, false),
            (Some("BucketOwnerEnforced"), false),
            (Some("<odd/>"), false),
            (Some("BucketOwnerPreferred"), true),
            (Some("ObjectWriter"), true),
            (Some(""), true),
        ] {
            assert_eq!(
                are_enabled(&settings_with_ownership(ownership_name)),
                is_enabled,
                "{ownership_name:?}"
            );
        }
    }

    #[test]
    fn version_is_owned_by_writer_or_upload_initiator() {
        let assigned_owner = |initial_owner: Option<&str>, writer_id, ownership_name| {
            let mut attributes = Attributes::default();
            attributes.set_access(initial_owner.map(str::to_owned), Some("[]".into()));
            assign_owner(
                &mut attributes,
                &test_bucket(),
                &settings_with_ownership(Some(ownership_name)),
                writer_id,
            );
            assert_eq!(
                attributes.grants().is_some(),
                ownership_name == "ObjectWriter"
            );
            attributes.owner().map(str::to_owned)
        };
        assert_eq!(
            assigned_owner(None, Some("bob"), "ObjectWriter").as_deref(),
            Some("bob")
        );
        assert_eq!(
            assigned_owner(Some("carol"), Some("bob"), "ObjectWriter").as_deref(),
            Some("carol")
        );
        assert_eq!(
            assigned_owner(Some("alice"), Some("bob"), "ObjectWriter"),
            None
        );
        assert_eq!(assigned_owner(None, None, "ObjectWriter"), None);
        assert_eq!(
            assigned_owner(Some("carol"), Some("bob"), "BucketOwnerEnforced"),
            None
        );
    }
}

//! Parses the ACL that an S3 request specifies, and validates it against the bucket's settings.
//!
//! Users and owners are identified by their canonical ids. Most error messages copy AWS's wording.

use crate::acl::{
    Acl, AclResource, GRANTS_MAX, Grant, Grantee, GranteeGroup, Permission, full_control_grant,
};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The header that names a canned ACL.
pub const CANNED_ACL_HEADER: &str = "x-amz-acl";
/// The headers that carry explicit grants.
const GRANT_HEADERS: [(&str, Permission); 5] = [
    ("x-amz-grant-read", Permission::Read),
    ("x-amz-grant-write", Permission::Write),
    ("x-amz-grant-read-acp", Permission::ReadAcp),
    ("x-amz-grant-write-acp", Permission::WriteAcp),
    ("x-amz-grant-full-control", Permission::FullControl),
];
const BUCKET_OWNER_READ: &str = "bucket-owner-read";
const BUCKET_OWNER_FULL_CONTROL: &str = "bucket-owner-full-control";

/// Whether the lower-case header `name` specifies an ACL.
pub fn is_acl_header(name: &str) -> bool {
    name == CANNED_ACL_HEADER || GRANT_HEADERS.iter().any(|(header, _)| *header == name)
}

/// Why a requested ACL is rejected.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum AclError {
    #[error("The bucket does not allow ACLs")]
    AclsDisabled,
    /// The request would give a bucket both an ACL and the `BucketOwnerEnforced` setting, which
    /// disables ACLs.
    #[error("Bucket cannot have ACLs set with ObjectOwnership's BucketOwnerEnforced setting")]
    BucketOwnerEnforced,
    /// The bucket blocks public ACLs.
    #[error(
        "Access Denied: public access control lists (ACLs) are prevented by the BlockPublicAcls \
         setting in S3 Block Public Access."
    )]
    PublicAclBlocked,
    #[error("The canned ACL '{0}' is not supported.")]
    UnknownCannedAcl(String),
    #[error("Specifying both Canned ACLs and Header Grants is not allowed")]
    CannedAclWithGrantHeaders,
    /// A malformed ACL header.
    #[error("Argument format not recognized")]
    InvalidHeader,
    /// The grantee is given as an email address. tenfour stores no email addresses, so it cannot
    /// resolve one to a user.
    #[error("The email address you provided does not match any account on record.")]
    UnresolvableEmail,
    #[error("Invalid id")]
    NoSuchUser,
    #[error("Invalid group uri")]
    NoSuchGroup,
    /// Too many grants, or an incomplete grant.
    #[error(
        "The XML you provided was not well-formed or did not validate against our published \
         schema: an ACL can have at most {GRANTS_MAX} grants, each with one grantee"
    )]
    Malformed,
}

impl AclError {
    /// Returns the S3 error code.
    pub fn code(&self) -> &'static str {
        match self {
            Self::AclsDisabled => "AccessControlListNotSupported",
            Self::BucketOwnerEnforced => "InvalidBucketAclWithObjectOwnership",
            Self::PublicAclBlocked => "AccessDenied",
            Self::CannedAclWithGrantHeaders => "InvalidRequest",
            Self::UnresolvableEmail => "UnresolvableGrantByEmailAddress",
            Self::Malformed => "MalformedACLError",
            Self::UnknownCannedAcl(_)
            | Self::InvalidHeader
            | Self::NoSuchUser
            | Self::NoSuchGroup => "InvalidArgument",
        }
    }
}

/// The ACL specified in a request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum RequestedAcl {
    #[default]
    Unspecified,
    Canned(String),
    Grants(Vec<Grant>),
}

impl RequestedAcl {
    /// Parses request headers, whose names must be in lower case. Unrelated headers are ignored.
    pub fn from_headers<'a>(
        headers: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Result<Self, AclError> {
        let mut canned_name = None;
        let mut grants = Vec::new();
        for (name, value) in headers {
            if name == CANNED_ACL_HEADER {
                if canned_name.replace(value.to_owned()).is_some() {
                    return Err(AclError::InvalidHeader);
                }
            } else if let Some((_, permission)) =
                GRANT_HEADERS.iter().find(|(header, _)| *header == name)
            {
                for grantee in parse_grantees(value)? {
                    grants.push(Grant {
                        grantee,
                        permission: *permission,
                    });
                }
            }
        }
        match canned_name {
            Some(_) if !grants.is_empty() => Err(AclError::CannedAclWithGrantHeaders),
            Some(canned_name) => Ok(Self::Canned(canned_name)),
            None if grants.is_empty() => Ok(Self::Unspecified),
            None => Self::from_grants(grants),
        }
    }

    /// Wraps explicit grants. Fails if there are more than `GRANTS_MAX`.
    pub fn from_grants(grants: Vec<Grant>) -> Result<Self, AclError> {
        if grants.len() > GRANTS_MAX {
            Err(AclError::Malformed)
        } else {
            Ok(Self::Grants(grants))
        }
    }

    /// Returns the users named as grantees. The caller must check that they exist.
    pub fn grantee_user_ids(&self) -> impl Iterator<Item = &str> {
        let grants = if let Self::Grants(grants) = self {
            grants.as_slice()
        } else {
            &[]
        };
        grants.iter().filter_map(|grant| match &grant.grantee {
            Grantee::User(id) => Some(id.as_str()),
            Grantee::Group(_) => None,
        })
    }

    /// Converts the requested ACL into explicit grants, for a resource owned by `owner_id`.
    fn to_acl(
        &self,
        resource_kind: AclResource,
        owner_id: &str,
        bucket_owner_id: &str,
    ) -> Result<Acl, AclError> {
        let mut acl = Acl::private(owner_id);
        let canned_name = match self {
            Self::Unspecified => return Ok(acl),
            Self::Grants(grants) => {
                return Ok(Acl {
                    grants: grants.clone(),
                    ..acl
                });
            }
            Self::Canned(name) => name.as_str(),
        };
        let mut add_grant = |grantee, permission| {
            acl.grants.push(Grant {
                grantee,
                permission,
            });
        };
        match canned_name {
            // `aws-exec-read` grants access to EC2, which has no equivalent in tenfour.
            "private" | "aws-exec-read" => {}
            "public-read" => add_grant(Grantee::Group(GranteeGroup::AllUsers), Permission::Read),
            "public-read-write" => {
                add_grant(Grantee::Group(GranteeGroup::AllUsers), Permission::Read);
                add_grant(Grantee::Group(GranteeGroup::AllUsers), Permission::Write);
            }
            "authenticated-read" => {
                add_grant(
                    Grantee::Group(GranteeGroup::AuthenticatedUsers),
                    Permission::Read,
                );
            }
            "log-delivery-write" if resource_kind == AclResource::Bucket => {
                add_grant(Grantee::Group(GranteeGroup::LogDelivery), Permission::Write);
                add_grant(
                    Grantee::Group(GranteeGroup::LogDelivery),
                    Permission::ReadAcp,
                );
            }
            // As in S3, these two canned ACLs add no grant when they are set on a bucket, or on an
            // object that already belongs to the bucket owner.
            BUCKET_OWNER_READ | BUCKET_OWNER_FULL_CONTROL
                if resource_kind == AclResource::Bucket || owner_id == bucket_owner_id => {}
            BUCKET_OWNER_READ => {
                add_grant(Grantee::User(bucket_owner_id.to_owned()), Permission::Read);
            }
            BUCKET_OWNER_FULL_CONTROL => add_grant(
                Grantee::User(bucket_owner_id.to_owned()),
                Permission::FullControl,
            ),
            _ => return Err(AclError::UnknownCannedAcl(canned_name.to_owned())),
        }
        Ok(acl)
    }

    /// Whether an object that is written with this requested ACL ends up with the default ACL,
    /// whose only grant gives the owner full control. `is_bucket_owner` says whether the writer
    /// owns the bucket.
    pub fn yields_default_acl(&self, is_bucket_owner: bool) -> bool {
        match self {
            Self::Unspecified => true,
            Self::Canned(name) => {
                name == "private"
                    || (is_bucket_owner
                        && [BUCKET_OWNER_READ, BUCKET_OWNER_FULL_CONTROL].contains(&&**name))
            }
            Self::Grants(_) => false,
        }
    }

    fn is_canned_acl_named(&self, canned_name: &str) -> bool {
        matches!(self, Self::Canned(name) if name == canned_name)
    }
}

/// Parses a grant header: `id="…", uri="…", emailAddress="…"`. The quotes are optional.
fn parse_grantees(header_value: &str) -> Result<Vec<Grantee>, AclError> {
    let mut grantees = Vec::new();
    let mut rest = header_value.trim();
    while !rest.is_empty() {
        let (grantee_type, value) = rest.split_once('=').ok_or(AclError::InvalidHeader)?;
        let value = value.trim_start();
        let (value, after_value) = match value.strip_prefix('"') {
            Some(after_quote) => {
                let (value, after_value) =
                    after_quote.split_once('"').ok_or(AclError::InvalidHeader)?;
                let after_value = after_value.trim_start();
                (
                    value,
                    if after_value.is_empty() {
                        after_value
                    } else {
                        after_value
                            .strip_prefix(',')
                            .ok_or(AclError::InvalidHeader)?
                    },
                )
            }
            None => value.split_once(',').unwrap_or((value, "")),
        };
        grantees.push(parse_grantee(grantee_type.trim(), value.trim())?);
        rest = after_value.trim_start();
    }
    if grantees.is_empty() {
        Err(AclError::InvalidHeader)
    } else {
        Ok(grantees)
    }
}

/// Parses one grantee. `grantee_type` is `id`, `uri` or `emailAddress`.
pub fn parse_grantee(grantee_type: &str, value: &str) -> Result<Grantee, AclError> {
    match grantee_type.to_ascii_lowercase().as_str() {
        "id" if !value.is_empty() => Ok(Grantee::User(value.to_owned())),
        "uri" => GranteeGroup::from_uri(value)
            .map(Grantee::Group)
            .ok_or(AclError::NoSuchGroup),
        "emailaddress" => Err(AclError::UnresolvableEmail),
        _ => Err(AclError::InvalidHeader),
    }
}

/// A bucket's Object Ownership setting: who owns its objects, and whether ACLs are enabled.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Ownership {
    /// The bucket owner owns all objects, and ACLs are disabled. The default for new buckets.
    #[default]
    BucketOwnerEnforced,
    /// The bucket owner owns objects that are written with the canned ACL
    /// `bucket-owner-full-control`. Any other object belongs to its writer.
    BucketOwnerPreferred,
    /// Every object belongs to its writer.
    ObjectWriter,
}

impl Ownership {
    pub fn from_name(name: &str) -> Option<Self> {
        [
            Self::BucketOwnerEnforced,
            Self::BucketOwnerPreferred,
            Self::ObjectWriter,
        ]
        .into_iter()
        .find(|ownership| ownership.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::BucketOwnerEnforced => "BucketOwnerEnforced",
            Self::BucketOwnerPreferred => "BucketOwnerPreferred",
            Self::ObjectWriter => "ObjectWriter",
        }
    }
}

/// The bucket settings that affect ACLs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BucketAclSettings {
    /// Determines whether ACLs are enabled.
    pub ownership: Ownership,
    /// Whether requests that set a public ACL are rejected (`BlockPublicAcls`).
    pub blocks_public_acls: bool,
    /// Whether grants to public groups are ignored (`IgnorePublicAcls`).
    pub ignores_public_acls: bool,
}

impl BucketAclSettings {
    pub fn acls_enabled(&self) -> bool {
        self.ownership != Ownership::BucketOwnerEnforced
    }

    /// Validates the ACL requested for a bucket, and returns it as explicit grants.
    pub fn resolve_bucket_acl(
        &self,
        requested_acl: &RequestedAcl,
        bucket_owner_id: &str,
    ) -> Result<Acl, AclError> {
        self.enforce_bucket_settings(
            requested_acl,
            requested_acl.to_acl(AclResource::Bucket, bucket_owner_id, bucket_owner_id)?,
            bucket_owner_id,
        )
    }

    /// Validates the ACL requested for an existing object, and returns it as explicit grants. The
    /// object's owner does not change.
    pub fn resolve_object_acl(
        &self,
        requested_acl: &RequestedAcl,
        object_owner_id: &str,
        bucket_owner_id: &str,
    ) -> Result<Acl, AclError> {
        self.enforce_bucket_settings(
            requested_acl,
            requested_acl.to_acl(AclResource::Object, object_owner_id, bucket_owner_id)?,
            bucket_owner_id,
        )
    }

    /// Validates the ACL requested for a new object, and chooses the object's owner. Returns the
    /// ACL as explicit grants.
    ///
    /// `writer_id` is the writer's canonical id. If the writer has none, as in an anonymous write,
    /// the object belongs to the bucket owner.
    pub fn resolve_new_object_acl(
        &self,
        requested_acl: &RequestedAcl,
        writer_id: Option<&str>,
        bucket_owner_id: &str,
    ) -> Result<Acl, AclError> {
        let is_owned_by_bucket_owner = match self.ownership {
            Ownership::BucketOwnerEnforced => true,
            Ownership::BucketOwnerPreferred => {
                requested_acl.is_canned_acl_named(BUCKET_OWNER_FULL_CONTROL)
            }
            Ownership::ObjectWriter => false,
        };
        let object_owner_id = writer_id
            .filter(|_| !is_owned_by_bucket_owner)
            .unwrap_or(bucket_owner_id);
        self.resolve_object_acl(requested_acl, object_owner_id, bucket_owner_id)
    }

    fn enforce_bucket_settings(
        &self,
        requested_acl: &RequestedAcl,
        resolved_acl: Acl,
        bucket_owner_id: &str,
    ) -> Result<Acl, AclError> {
        if !self.acls_enabled() {
            // With ACLs disabled, accept only a requested ACL that gives the bucket owner full
            // control and grants nothing else.
            let grants_only_bucket_owner = match requested_acl {
                RequestedAcl::Unspecified => true,
                RequestedAcl::Canned(name) => {
                    ["private", BUCKET_OWNER_FULL_CONTROL].contains(&name.as_str())
                }
                RequestedAcl::Grants(grants) => *grants == [full_control_grant(bucket_owner_id)],
            };
            return if grants_only_bucket_owner {
                Ok(Acl::private(bucket_owner_id))
            } else {
                Err(AclError::AclsDisabled)
            };
        }
        if self.blocks_public_acls && resolved_acl.is_public() {
            Err(AclError::PublicAclBlocked)
        } else {
            Ok(resolved_acl)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERMISSIVE_SETTINGS: BucketAclSettings = BucketAclSettings {
        ownership: Ownership::ObjectWriter,
        blocks_public_acls: false,
        ignores_public_acls: false,
    };

    fn parse_headers(headers: &[(&str, &str)]) -> Result<RequestedAcl, AclError> {
        RequestedAcl::from_headers(headers.iter().copied())
    }

    fn canned_acl(name: &str) -> RequestedAcl {
        parse_headers(&[("x-amz-acl", name)]).unwrap()
    }

    fn format_grants(acl: &Acl) -> String {
        let grants = acl
            .grants
            .iter()
            .map(|grant| format!("{} {}", grant.grantee, grant.permission.name()));
        grants.collect::<Vec<_>>().join(", ")
    }

    /// Checks against Amazon's table of canned ACLs, for an object that bob writes to alice's
    /// bucket.
    #[test]
    fn canned_acls_match_aws_table() {
        for (canned_name, extra_object_grants, extra_bucket_grants) in [
            ("private", "", ""),
            ("public-read", ", AllUsers READ", ", AllUsers READ"),
            (
                "public-read-write",
                ", AllUsers READ, AllUsers WRITE",
                ", AllUsers READ, AllUsers WRITE",
            ),
            (
                "authenticated-read",
                ", AuthenticatedUsers READ",
                ", AuthenticatedUsers READ",
            ),
            ("aws-exec-read", "", ""),
            ("bucket-owner-read", ", alice READ", ""),
            ("bucket-owner-full-control", ", alice FULL_CONTROL", ""),
        ] {
            let acl = PERMISSIVE_SETTINGS
                .resolve_new_object_acl(&canned_acl(canned_name), Some("bob"), "alice")
                .unwrap();
            assert_eq!(
                (acl.owner_id.as_str(), format_grants(&acl)),
                ("bob", format!("bob FULL_CONTROL{extra_object_grants}")),
                "{canned_name}"
            );
            let acl = PERMISSIVE_SETTINGS
                .resolve_bucket_acl(&canned_acl(canned_name), "alice")
                .unwrap();
            assert_eq!(
                format_grants(&acl),
                format!("alice FULL_CONTROL{extra_bucket_grants}"),
                "{canned_name}"
            );
        }
        let log_delivery_acl = PERMISSIVE_SETTINGS
            .resolve_bucket_acl(&canned_acl("log-delivery-write"), "alice")
            .unwrap();
        assert_eq!(
            format_grants(&log_delivery_acl),
            "alice FULL_CONTROL, LogDelivery WRITE, LogDelivery READ_ACP"
        );
        for name in ["log-delivery-write", "Private", ""] {
            let error = PERMISSIVE_SETTINGS
                .resolve_new_object_acl(&canned_acl(name), Some("bob"), "alice")
                .unwrap_err();
            assert_eq!(error, AclError::UnknownCannedAcl(name.to_owned()));
        }
    }

    #[test]
    fn grant_headers_are_parsed() {
        let all_users_grantee = "uri=\"http://acs.amazonaws.com/groups/global/AllUsers\"";
        let parse_result = parse_headers(&[
            (
                "x-amz-grant-read",
                &format!("id=\"b,o=b\" , {all_users_grantee},id=carol"),
            ),
            ("x-amz-grant-full-control", "ID=alice"),
            ("x-amz-meta-grant", "id=x"),
        ]);
        let acl = PERMISSIVE_SETTINGS
            .resolve_new_object_acl(&parse_result.clone().unwrap(), Some("dave"), "alice")
            .unwrap();
        assert_eq!(
            format_grants(&acl),
            "b,o=b READ, AllUsers READ, carol READ, alice FULL_CONTROL"
        );
        assert_eq!(acl.owner_id, "dave");
        assert_eq!(
            parse_result.unwrap().grantee_user_ids().collect::<Vec<_>>(),
            ["b,o=b", "carol", "alice"]
        );
        assert_eq!(
            parse_headers(&[("x-amz-date", "d")]),
            Ok(RequestedAcl::Unspecified)
        );
        for (value, expected_error_code) in [
            (
                "emailAddress=a@example.com",
                "UnresolvableGrantByEmailAddress",
            ),
            ("uri=http://example.com/all", "InvalidArgument"),
            ("id=", "InvalidArgument"),
            ("id=\"x", "InvalidArgument"),
            ("id=\"x\" id=y", "InvalidArgument"),
            ("name=x", "InvalidArgument"),
            ("x", "InvalidArgument"),
            ("", "InvalidArgument"),
            (&vec!["id=x"; GRANTS_MAX + 1].join(","), "MalformedACLError"),
        ] {
            assert_eq!(
                parse_headers(&[("x-amz-grant-read", value)])
                    .unwrap_err()
                    .code(),
                expected_error_code,
                "{value}"
            );
        }
        assert!(
            parse_headers(&[("x-amz-grant-read", &vec!["id=x"; GRANTS_MAX].join(","))]).is_ok()
        );
        let canned_with_grants_result =
            parse_headers(&[("x-amz-acl", "private"), ("x-amz-grant-read", "id=x")]);
        assert_eq!(
            canned_with_grants_result.unwrap_err().code(),
            "InvalidRequest"
        );
        let repeated_header_result =
            parse_headers(&[("x-amz-acl", "private"), ("x-amz-acl", "public-read")]);
        assert_eq!(
            repeated_header_result.unwrap_err().code(),
            "InvalidArgument"
        );
    }

    #[test]
    fn bucket_owner_enforced_disables_acls() {
        let owner_enforced_settings = BucketAclSettings {
            ownership: Ownership::BucketOwnerEnforced,
            ..PERMISSIVE_SETTINGS
        };
        let owner_grant_acl = parse_headers(&[("x-amz-grant-full-control", "id=alice")]).unwrap();
        for requested_acl in [
            RequestedAcl::Unspecified,
            canned_acl("private"),
            canned_acl("bucket-owner-full-control"),
            owner_grant_acl,
        ] {
            assert_eq!(
                owner_enforced_settings.resolve_new_object_acl(
                    &requested_acl,
                    Some("bob"),
                    "alice"
                ),
                Ok(Acl::private("alice")),
                "{requested_acl:?}"
            );
            assert_eq!(
                owner_enforced_settings.resolve_bucket_acl(&requested_acl, "alice"),
                Ok(Acl::private("alice")),
                "{requested_acl:?}"
            );
        }
        let other_user_grant_acl =
            parse_headers(&[("x-amz-grant-full-control", "id=bob")]).unwrap();
        for requested_acl in [
            canned_acl("public-read"),
            canned_acl("bucket-owner-read"),
            other_user_grant_acl,
        ] {
            assert_eq!(
                owner_enforced_settings.resolve_new_object_acl(
                    &requested_acl,
                    Some("bob"),
                    "alice"
                ),
                Err(AclError::AclsDisabled),
                "{requested_acl:?}"
            );
        }
    }

    #[test]
    fn default_acls_are_recognized() {
        assert!(
            RequestedAcl::Unspecified.yields_default_acl(false)
                && canned_acl("private").yields_default_acl(false)
        );
        let owner_full_control_acl = canned_acl("bucket-owner-full-control");
        assert_eq!(
            [true, false]
                .map(|is_bucket_owner| owner_full_control_acl.yields_default_acl(is_bucket_owner)),
            [true, false]
        );
        assert!(!canned_acl("public-read").yields_default_acl(true));
        for requested_acl in [
            RequestedAcl::Unspecified,
            canned_acl("private"),
            owner_full_control_acl,
            canned_acl("bucket-owner-read"),
        ] {
            assert_eq!(
                PERMISSIVE_SETTINGS.resolve_new_object_acl(&requested_acl, Some("alice"), "alice"),
                Ok(Acl::private("alice"))
            );
        }
    }

    #[test]
    fn ownership_setting_determines_object_owner() {
        let owner_preferred_settings = BucketAclSettings {
            ownership: Ownership::BucketOwnerPreferred,
            ..PERMISSIVE_SETTINGS
        };
        let resolve_object_owner =
            |settings: BucketAclSettings, requested_acl: &RequestedAcl, writer_id| {
                settings
                    .resolve_new_object_acl(requested_acl, writer_id, "alice")
                    .unwrap()
                    .owner_id
            };
        let full_control_acl = canned_acl("bucket-owner-full-control");
        assert_eq!(
            resolve_object_owner(owner_preferred_settings, &full_control_acl, Some("bob")),
            "alice"
        );
        assert_eq!(
            resolve_object_owner(
                owner_preferred_settings,
                &RequestedAcl::Unspecified,
                Some("bob")
            ),
            "bob"
        );
        assert_eq!(
            resolve_object_owner(PERMISSIVE_SETTINGS, &full_control_acl, Some("bob")),
            "bob"
        );
        assert_eq!(
            resolve_object_owner(PERMISSIVE_SETTINGS, &RequestedAcl::Unspecified, None),
            "alice"
        );
        for name in [
            "BucketOwnerEnforced",
            "BucketOwnerPreferred",
            "ObjectWriter",
        ] {
            assert_eq!(Ownership::from_name(name).unwrap().name(), name);
        }
        assert_eq!(Ownership::from_name("objectwriter"), None);
    }

    #[test]
    fn public_acls_can_be_blocked() {
        let blocking_settings = BucketAclSettings {
            blocks_public_acls: true,
            ..PERMISSIVE_SETTINGS
        };
        for (canned_name, is_public) in [
            ("public-read", true),
            ("authenticated-read", true),
            ("private", false),
            ("bucket-owner-read", false),
        ] {
            assert_eq!(
                blocking_settings
                    .resolve_new_object_acl(&canned_acl(canned_name), Some("bob"), "alice")
                    .is_err(),
                is_public,
                "{canned_name}"
            );
            assert_eq!(
                blocking_settings
                    .resolve_bucket_acl(&canned_acl(canned_name), "alice")
                    .is_err(),
                is_public,
                "{canned_name}"
            );
        }
    }
}

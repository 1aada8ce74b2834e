//! S3 access control lists (ACLs) of buckets and objects.

use crate::{Principal, PrincipalKind};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Maximum number of grants in an ACL (the S3 limit).
pub const GRANTS_MAX: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Permission {
    /// List a bucket, or read an object.
    Read,
    /// Create, overwrite and delete objects in a bucket. Does not allow deleting a specific object
    /// version.
    Write,
    /// Read the ACL.
    ReadAcp,
    /// Change the ACL.
    WriteAcp,
    /// All of the above.
    FullControl,
}

/// The S3 names of the permissions.
const PERMISSION_NAMES: [(Permission, &str); 5] = [
    (Permission::Read, "READ"),
    (Permission::Write, "WRITE"),
    (Permission::ReadAcp, "READ_ACP"),
    (Permission::WriteAcp, "WRITE_ACP"),
    (Permission::FullControl, "FULL_CONTROL"),
];

/// Amazon's predefined grantee groups.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum GranteeGroup {
    /// All requesters, including anonymous ones.
    AllUsers,
    /// All authenticated requesters, that is, the cluster's users.
    AuthenticatedUsers,
    /// The service that delivers bucket access logs.
    LogDelivery,
}

/// The S3 URIs of the groups.
const GROUP_URIS: [(GranteeGroup, &str); 3] = [
    (
        GranteeGroup::AllUsers,
        "http://acs.amazonaws.com/groups/global/AllUsers",
    ),
    (
        GranteeGroup::AuthenticatedUsers,
        "http://acs.amazonaws.com/groups/global/AuthenticatedUsers",
    ),
    (
        GranteeGroup::LogDelivery,
        "http://acs.amazonaws.com/groups/s3/LogDelivery",
    ),
];

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Grantee {
    /// A user, identified by its canonical id. That is the id of the user's first access key.
    /// Bucket owners are identified in the same way.
    User(String),
    Group(GranteeGroup),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grant {
    pub grantee: Grantee,
    pub permission: Permission,
}

/// The kind of resource that an ACL is attached to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AclResource {
    Bucket,
    /// An object or object version.
    Object,
}

/// The ACL of a bucket or an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Acl {
    /// Canonical id of the owner, who may always read and change the ACL.
    pub owner_id: String,
    /// Holds at most [`GRANTS_MAX`] grants.
    pub grants: Vec<Grant>,
}

impl Permission {
    pub fn from_name(name: &str) -> Option<Self> {
        PERMISSION_NAMES
            .iter()
            .find(|(_, permission_name)| *permission_name == name)
            .map(|(permission, _)| *permission)
    }

    pub fn name(self) -> &'static str {
        PERMISSION_NAMES
            .iter()
            .find(|(permission, _)| *permission == self)
            .map_or("", |(_, name)| name)
    }

    /// Whether this permission covers `action`, according to Amazon's table "Mapping of ACL
    /// permissions and access policy permissions".
    pub fn permits(self, resource_kind: AclResource, action: &str) -> bool {
        let is_one_of = |actions: &[&str]| {
            actions
                .iter()
                .any(|candidate| candidate.eq_ignore_ascii_case(action))
        };
        match (self, resource_kind) {
            (Self::Read, AclResource::Bucket) => is_one_of(&[
                "s3:ListBucket",
                "s3:ListBucketVersions",
                "s3:ListBucketMultipartUploads",
            ]),
            (Self::Read, AclResource::Object) => {
                is_one_of(&["s3:GetObject", "s3:GetObjectVersion"])
            }
            // On AWS, only the bucket owner and the object owner may overwrite or delete an object.
            // In tenfour, any grantee with `WRITE` may overwrite and delete.
            (Self::Write, AclResource::Bucket) => is_one_of(&["s3:PutObject", "s3:DeleteObject"]),
            (Self::Write, AclResource::Object) => false,
            (Self::ReadAcp, AclResource::Bucket) => is_one_of(&["s3:GetBucketAcl"]),
            (Self::ReadAcp, AclResource::Object) => {
                is_one_of(&["s3:GetObjectAcl", "s3:GetObjectVersionAcl"])
            }
            (Self::WriteAcp, AclResource::Bucket) => is_one_of(&["s3:PutBucketAcl"]),
            (Self::WriteAcp, AclResource::Object) => {
                is_one_of(&["s3:PutObjectAcl", "s3:PutObjectVersionAcl"])
            }
            (Self::FullControl, _) => [Self::Read, Self::Write, Self::ReadAcp, Self::WriteAcp]
                .iter()
                .any(|permission| permission.permits(resource_kind, action)),
        }
    }
}

impl GranteeGroup {
    pub fn from_uri(uri: &str) -> Option<Self> {
        GROUP_URIS
            .iter()
            .find(|(_, group_uri)| *group_uri == uri)
            .map(|(group, _)| *group)
    }

    pub fn uri(self) -> &'static str {
        GROUP_URIS
            .iter()
            .find(|(group, _)| *group == self)
            .map_or("", |(_, uri)| uri)
    }

    /// Whether a grant to this group counts as public access.
    pub fn is_public(self) -> bool {
        matches!(self, Self::AllUsers | Self::AuthenticatedUsers)
    }
}

impl Grantee {
    fn is_public(&self) -> bool {
        matches!(self, Self::Group(group) if group.is_public())
    }

    /// Whether this grantee is the requester `principal`, or a group that contains it.
    /// `canonical_id` is the requester's canonical id, if it has one.
    fn matches_requester(&self, principal: &Principal, canonical_id: Option<&str>) -> bool {
        match self {
            Self::User(grantee_id) => canonical_id == Some(grantee_id),
            Self::Group(GranteeGroup::AllUsers) => true,
            Self::Group(GranteeGroup::AuthenticatedUsers) => {
                principal.kind != PrincipalKind::Anonymous
            }
            Self::Group(GranteeGroup::LogDelivery) => principal.kind == PrincipalKind::Service,
        }
    }
}

impl fmt::Display for Grantee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(id) => f.write_str(id),
            Self::Group(group) => write!(f, "{group:?}"),
        }
    }
}

impl Acl {
    /// Returns an ACL whose only grant gives the owner full control.
    pub fn private(owner_id: &str) -> Self {
        Self {
            owner_id: owner_id.to_owned(),
            grants: vec![full_control_grant(owner_id)],
        }
    }

    /// Whether the owner is the only grantee.
    pub fn is_private(&self) -> bool {
        self.grants
            .iter()
            .all(|grant| grant.grantee == Grantee::User(self.owner_id.clone()))
    }

    /// Whether any grant is to a public group.
    pub fn is_public(&self) -> bool {
        self.grants.iter().any(|grant| grant.grantee.is_public())
    }

    /// If the ACL allows the requester to perform `action`, returns a sentence that says why.
    /// Otherwise returns `None`. A requester without a `canonical_id` can match only grants to
    /// groups.
    pub fn allow_reason(
        &self,
        resource_kind: AclResource,
        (principal, canonical_id): (&Principal, Option<&str>),
        action: &str,
        ignores_public_grants: bool,
    ) -> Option<String> {
        let resource_kind_name = match resource_kind {
            AclResource::Bucket => "bucket",
            AclResource::Object => "object",
        };
        let owner_permissions = [Permission::ReadAcp, Permission::WriteAcp];
        if canonical_id == Some(&*self.owner_id)
            && owner_permissions
                .iter()
                .any(|permission| permission.permits(resource_kind, action))
        {
            return Some(format!(
                "the {resource_kind_name}'s owner may read and change its ACL"
            ));
        }
        let grant = self.grants.iter().find(|grant| {
            grant.permission.permits(resource_kind, action)
                && grant.grantee.matches_requester(principal, canonical_id)
                && !(ignores_public_grants && grant.grantee.is_public())
        })?;
        Some(format!(
            "the {resource_kind_name}'s ACL grants {} to {}",
            grant.permission.name(),
            grant.grantee
        ))
    }

    /// Serializes the grants for storage with the bucket or object. Returns `None` for the default
    /// ACL, whose only grant gives the owner full control.
    pub fn encode_grants(&self) -> Option<String> {
        let is_default = self.grants == [full_control_grant(&self.owner_id)];
        // Serializing strings and enum variants cannot fail.
        (!is_default).then(|| serde_json::to_string(&self.grants).unwrap_or_default())
    }

    /// Parses the output of `encode_grants`. If `grants_json` is `None`, returns the default ACL.
    /// If parsing fails, returns an ACL with no grants.
    pub fn from_encoded_grants(owner_id: &str, grants_json: Option<&str>) -> Self {
        let Some(grants_json) = grants_json else {
            return Self::private(owner_id);
        };
        Self {
            owner_id: owner_id.to_owned(),
            grants: serde_json::from_str(grants_json).unwrap_or_default(),
        }
    }
}

pub fn full_control_grant(canonical_id: &str) -> Grant {
    Grant {
        grantee: Grantee::User(canonical_id.to_owned()),
        permission: Permission::FullControl,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user_principal(name: &str) -> Principal {
        Principal {
            kind: PrincipalKind::User,
            user_name: Some(name.to_owned()),
            ..Principal::anonymous()
        }
    }

    fn acl_with(grants: &[(Grantee, Permission)]) -> Acl {
        let grants = grants.iter().cloned();
        Acl {
            owner_id: "alice".to_owned(),
            grants: grants
                .map(|(grantee, permission)| Grant {
                    grantee,
                    permission,
                })
                .collect(),
        }
    }

    /// Checks against Amazon's table "Mapping of ACL permissions and access policy permissions".
    #[test]
    fn permissions_match_aws_table() {
        let actions = [
            "s3:ListBucket",
            "s3:ListBucketVersions",
            "s3:ListBucketMultipartUploads",
            "s3:PutObject",
            "s3:GetBucketAcl",
            "s3:PutBucketAcl",
            "s3:GetObject",
            "s3:GetObjectVersion",
            "s3:GetObjectAcl",
            "s3:GetObjectVersionAcl",
            "s3:PutObjectAcl",
            "s3:PutObjectVersionAcl",
            "s3:DeleteObject",
            "s3:DeleteObjectVersion",
            "s3:DeleteBucket",
            "s3:PutBucketPolicy",
            "s3:*",
            "*",
        ];
        let permitted_action_indexes = |permission: Permission, resource_kind| -> Vec<usize> {
            (0..actions.len())
                .filter(|index| permission.permits(resource_kind, actions[*index]))
                .collect()
        };
        for (permission, bucket_action_indexes, object_action_indexes) in [
            (Permission::Read, vec![0, 1, 2], vec![6, 7]),
            (Permission::Write, vec![3, 12], vec![]),
            (Permission::ReadAcp, vec![4], vec![8, 9]),
            (Permission::WriteAcp, vec![5], vec![10, 11]),
            (
                Permission::FullControl,
                vec![0, 1, 2, 3, 4, 5, 12],
                vec![6, 7, 8, 9, 10, 11],
            ),
        ] {
            assert_eq!(
                permitted_action_indexes(permission, AclResource::Bucket),
                bucket_action_indexes,
                "{permission:?}"
            );
            assert_eq!(
                permitted_action_indexes(permission, AclResource::Object),
                object_action_indexes,
                "{permission:?}"
            );
            assert_eq!(Permission::from_name(permission.name()), Some(permission));
        }
    }

    #[test]
    fn grants_apply_to_their_grantees() {
        let anonymous = Principal::anonymous();
        let bob = user_principal("bob");
        let carol = user_principal("carol");
        let requesters = [(&anonymous, None), (&bob, Some("bob")), (&carol, None)];
        let can_each_requester_read = |grantee: Grantee, ignores_public_grants| {
            let acl = acl_with(&[(grantee, Permission::Read)]);
            requesters.map(|requester| {
                acl.allow_reason(
                    AclResource::Object,
                    requester,
                    "s3:GetObject",
                    ignores_public_grants,
                )
                .is_some()
            })
        };
        assert_eq!(
            can_each_requester_read(Grantee::User("bob".into()), true),
            [false, true, false]
        );
        assert_eq!(
            can_each_requester_read(Grantee::Group(GranteeGroup::AllUsers), false),
            [true; 3]
        );
        assert_eq!(
            can_each_requester_read(Grantee::Group(GranteeGroup::AuthenticatedUsers), false),
            [false, true, true]
        );
        for group in [
            GranteeGroup::AllUsers,
            GranteeGroup::AuthenticatedUsers,
            GranteeGroup::LogDelivery,
        ] {
            assert_eq!(
                can_each_requester_read(Grantee::Group(group), true),
                [false; 3],
                "{group:?}"
            );
            assert_eq!(
                acl_with(&[(Grantee::Group(group), Permission::Write)]).is_public(),
                group.is_public()
            );
            assert_eq!(GranteeGroup::from_uri(group.uri()), Some(group));
        }
    }

    #[test]
    fn owner_can_read_and_write_acl_without_any_grant() {
        let alice = user_principal("alice");
        let bob = user_principal("bob");
        let is_allowed = |requester, action| {
            acl_with(&[])
                .allow_reason(AclResource::Object, requester, action, false)
                .is_some()
        };
        let actions = ["s3:GetObjectAcl", "s3:PutObjectVersionAcl", "s3:GetObject"];
        assert_eq!(
            actions.map(|action| is_allowed((&alice, Some("alice")), action)),
            [true, true, false]
        );
        assert_eq!(
            actions.map(|action| is_allowed((&bob, Some("bob")), action)),
            [false; 3]
        );
    }

    #[test]
    fn encoded_grants_round_trip() {
        let private_acl = Acl::private("alice");
        assert_eq!(
            (private_acl.encode_grants(), private_acl.is_private()),
            (None, true)
        );
        assert_eq!(Acl::from_encoded_grants("alice", None), private_acl);
        let shared_acl = acl_with(&[
            (Grantee::User("b\"o\nb".into()), Permission::FullControl),
            (Grantee::Group(GranteeGroup::AllUsers), Permission::ReadAcp),
        ]);
        let grants_json = shared_acl.encode_grants().unwrap();
        assert!(
            grants_json.contains(r#"{"grantee":{"group":"AllUsers"},"permission":"READ_ACP"}"#),
            "{grants_json}"
        );
        assert_eq!(
            Acl::from_encoded_grants("alice", Some(&grants_json)),
            shared_acl
        );
        assert_eq!(Acl::from_encoded_grants("alice", Some("[{")), acl_with(&[]));
        assert!(acl_with(&[]).is_private() && !shared_acl.is_private());
    }
}

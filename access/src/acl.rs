//! Access control lists: the grants of a bucket or an object, which S3 has beside policies.

use crate::{Principal, PrincipalKind};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Most grants of a list (the S3 limit).
pub const GRANTS_MAX: usize = 100;

/// What a grant permits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Permission {
    /// To list a bucket, or to read an object.
    Read,
    /// To create, overwrite and delete objects in a bucket, but not to delete versions.
    Write,
    /// To read the list.
    ReadAcp,
    /// To change the list.
    WriteAcp,
    /// All of that.
    FullControl,
}

/// Permissions as S3 names them.
const PERMISSIONS: [(Permission, &str); 5] = [
    (Permission::Read, "READ"),
    (Permission::Write, "WRITE"),
    (Permission::ReadAcp, "READ_ACP"),
    (Permission::WriteAcp, "WRITE_ACP"),
    (Permission::FullControl, "FULL_CONTROL"),
];

/// Those whom Amazon has put into groups.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Group {
    /// Everybody, also without a signature.
    AllUsers,
    /// Everybody who signs: the cluster's users.
    AuthenticatedUsers,
    /// What delivers the logs of buckets.
    LogDelivery,
}

/// Groups as S3 names them.
const GROUPS: [(Group, &str); 3] = [
    (Group::AllUsers, "http://acs.amazonaws.com/groups/global/AllUsers"),
    (Group::AuthenticatedUsers, "http://acs.amazonaws.com/groups/global/AuthenticatedUsers"),
    (Group::LogDelivery, "http://acs.amazonaws.com/groups/s3/LogDelivery"),
];

/// Who is granted something.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Grantee {
    /// A user, by the access key by which it owns buckets: its canonical id.
    User(String),
    /// A group.
    Group(Group),
}

/// One line of a list.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grant {
    /// Who.
    pub grantee: Grantee,
    /// What.
    pub permission: Permission,
}

/// What a list belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AclTarget {
    /// A bucket.
    Bucket,
    /// An object, or a version of it.
    Object,
}

/// The list of a bucket or an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Acl {
    /// The canonical id of its owner, who may always read and change the list.
    pub owner: String,
    /// At most [`GRANTS_MAX`].
    pub grants: Vec<Grant>,
}

impl Permission {
    /// By its name.
    pub fn from_name(name: &str) -> Option<Self> {
        PERMISSIONS.iter().find(|(_, known)| *known == name).map(|(permission, _)| *permission)
    }

    /// Its name.
    pub fn name(self) -> &'static str {
        PERMISSIONS.iter().find(|(known, _)| *known == self).map_or("", |(_, name)| name)
    }

    /// Whether it permits an action. Amazon's table "Mapping of ACL permissions and access policy permissions".
    pub fn permits(self, target: AclTarget, action: &str) -> bool {
        let is_in = |actions: &[&str]| actions.iter().any(|known| known.eq_ignore_ascii_case(action));
        match (self, target) {
            (Self::Read, AclTarget::Bucket) => {
                is_in(&["s3:ListBucket", "s3:ListBucketVersions", "s3:ListBucketMultipartUploads"])
            }
            (Self::Read, AclTarget::Object) => is_in(&["s3:GetObject", "s3:GetObjectVersion"]),
            // Amazon limits overwrites and deletes to the owners of the bucket and the object. Here neither
            // depends on the object's owner.
            (Self::Write, AclTarget::Bucket) => is_in(&["s3:PutObject", "s3:DeleteObject"]),
            (Self::Write, AclTarget::Object) => false,
            (Self::ReadAcp, AclTarget::Bucket) => is_in(&["s3:GetBucketAcl"]),
            (Self::ReadAcp, AclTarget::Object) => is_in(&["s3:GetObjectAcl", "s3:GetObjectVersionAcl"]),
            (Self::WriteAcp, AclTarget::Bucket) => is_in(&["s3:PutBucketAcl"]),
            (Self::WriteAcp, AclTarget::Object) => is_in(&["s3:PutObjectAcl", "s3:PutObjectVersionAcl"]),
            (Self::FullControl, _) => [Self::Read, Self::Write, Self::ReadAcp, Self::WriteAcp]
                .iter()
                .any(|one| one.permits(target, action)),
        }
    }
}

impl Group {
    /// By its URI.
    pub fn from_uri(uri: &str) -> Option<Self> {
        GROUPS.iter().find(|(_, known)| *known == uri).map(|(group, _)| *group)
    }

    /// Its URI.
    pub fn uri(self) -> &'static str {
        GROUPS.iter().find(|(known, _)| *known == self).map_or("", |(_, uri)| uri)
    }

    /// Whether everybody can be in it.
    pub fn is_public(self) -> bool {
        matches!(self, Self::AllUsers | Self::AuthenticatedUsers)
    }
}

impl Grantee {
    fn is_public(&self) -> bool {
        matches!(self, Self::Group(group) if group.is_public())
    }

    /// Whether it is, or has in it, who asks; `owner` is the access key by which that one owns buckets.
    fn includes(&self, principal: &Principal, owner: Option<&str>) -> bool {
        match self {
            Self::User(id) => owner == Some(id),
            Self::Group(Group::AllUsers) => true,
            Self::Group(Group::AuthenticatedUsers) => principal.kind != PrincipalKind::Anonymous,
            Self::Group(Group::LogDelivery) => principal.kind == PrincipalKind::Service,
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
    /// The list that gives its owner full control, and nobody else anything.
    pub fn private(owner: &str) -> Self {
        Self { owner: owner.to_owned(), grants: vec![full_control(owner)] }
    }

    /// Whether it gives nobody but its owner anything.
    pub fn is_private(&self) -> bool {
        self.grants.iter().all(|grant| grant.grantee == Grantee::User(self.owner.clone()))
    }

    /// Whether it gives everybody something.
    pub fn is_public(&self) -> bool {
        self.grants.iter().any(|grant| grant.grantee.is_public())
    }

    /// Which grant allows an action to who asks, as decisions tell it. `owner` is the access key by which that one owns buckets; users without
    /// one are named by no list, but are in groups.
    pub fn allows(
        &self,
        target: AclTarget,
        (principal, owner): (&Principal, Option<&str>),
        action: &str,
        ignores_public: bool,
    ) -> Option<String> {
        let target_name = match target {
            AclTarget::Bucket => "bucket",
            AclTarget::Object => "object",
        };
        let owner_permissions = [Permission::ReadAcp, Permission::WriteAcp];
        if owner == Some(&*self.owner) && owner_permissions.iter().any(|one| one.permits(target, action)) {
            return Some(format!("the {target_name}'s owner may read and change its ACL"));
        }
        let grant = self.grants.iter().find(|grant| {
            grant.permission.permits(target, action)
                && grant.grantee.includes(principal, owner)
                && !(ignores_public && grant.grantee.is_public())
        })?;
        Some(format!("the {target_name}'s ACL grants {} to {}", grant.permission.name(), grant.grantee))
    }

    /// Its grants, as buckets and objects keep them; `None` of the list that they have without.
    pub fn to_text(&self) -> Option<String> {
        let is_default = self.grants == [full_control(&self.owner)];
        // Text and names of variants always become JSON.
        (!is_default).then(|| serde_json::to_string(&self.grants).unwrap_or_default())
    }

    /// The list that is kept so. One that cannot be read grants nothing.
    pub fn from_text(owner: &str, text: Option<&str>) -> Self {
        let Some(text) = text else { return Self::private(owner) };
        Self { owner: owner.to_owned(), grants: serde_json::from_str(text).unwrap_or_default() }
    }
}

/// All rights for a user.
pub fn full_control(user: &str) -> Grant {
    Grant { grantee: Grantee::User(user.to_owned()), permission: Permission::FullControl }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str) -> Principal {
        Principal { kind: PrincipalKind::User, name: Some(name.to_owned()), ..Principal::anonymous() }
    }

    fn acl_with(grants: &[(Grantee, Permission)]) -> Acl {
        let grants = grants.iter().cloned();
        Acl {
            owner: "alice".to_owned(),
            grants: grants.map(|(grantee, permission)| Grant { grantee, permission }).collect(),
        }
    }

    /// Amazon's table, "Mapping of ACL permissions and access policy permissions".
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
        let permitted = |permission: Permission, target| -> Vec<usize> {
            (0..actions.len()).filter(|at| permission.permits(target, actions[*at])).collect()
        };
        for (permission, bucket, object) in [
            (Permission::Read, vec![0, 1, 2], vec![6, 7]),
            (Permission::Write, vec![3, 12], vec![]),
            (Permission::ReadAcp, vec![4], vec![8, 9]),
            (Permission::WriteAcp, vec![5], vec![10, 11]),
            (Permission::FullControl, vec![0, 1, 2, 3, 4, 5, 12], vec![6, 7, 8, 9, 10, 11]),
        ] {
            assert_eq!(permitted(permission, AclTarget::Bucket), bucket, "{permission:?}");
            assert_eq!(permitted(permission, AclTarget::Object), object, "{permission:?}");
            assert_eq!(Permission::from_name(permission.name()), Some(permission));
        }
    }

    #[test]
    fn grants_apply_to_their_grantees() {
        let (anonymous, bob, carol) = (Principal::anonymous(), user("bob"), user("carol"));
        let principals = [(&anonymous, None), (&bob, Some("bob")), (&carol, None)];
        let reads = |grantee: Grantee, ignores_public| {
            let acl = acl_with(&[(grantee, Permission::Read)]);
            principals.map(|principals| {
                acl.allows(AclTarget::Object, principals, "s3:GetObject", ignores_public).is_some()
            })
        };
        assert_eq!(reads(Grantee::User("bob".into()), true), [false, true, false]);
        assert_eq!(reads(Grantee::Group(Group::AllUsers), false), [true; 3]);
        assert_eq!(reads(Grantee::Group(Group::AuthenticatedUsers), false), [false, true, true]);
        for group in [Group::AllUsers, Group::AuthenticatedUsers, Group::LogDelivery] {
            assert_eq!(reads(Grantee::Group(group), true), [false; 3], "{group:?}");
            assert_eq!(
                acl_with(&[(Grantee::Group(group), Permission::Write)]).is_public(),
                group.is_public()
            );
            assert_eq!(Group::from_uri(group.uri()), Some(group));
        }
    }

    #[test]
    fn owner_can_manage_empty_acl() {
        let (alice, bob) = (user("alice"), user("bob"));
        let is_allowed =
            |principals, action| acl_with(&[]).allows(AclTarget::Object, principals, action, false).is_some();
        let actions = ["s3:GetObjectAcl", "s3:PutObjectVersionAcl", "s3:GetObject"];
        assert_eq!(actions.map(|action| is_allowed((&alice, Some("alice")), action)), [true, true, false]);
        assert_eq!(actions.map(|action| is_allowed((&bob, Some("bob")), action)), [false; 3]);
    }

    #[test]
    fn acl_text_round_trips() {
        let private = Acl::private("alice");
        assert_eq!((private.to_text(), private.is_private()), (None, true));
        assert_eq!(Acl::from_text("alice", None), private);
        let shared = acl_with(&[
            (Grantee::User("b\"o\nb".into()), Permission::FullControl),
            (Grantee::Group(Group::AllUsers), Permission::ReadAcp),
        ]);
        let text = shared.to_text().unwrap();
        assert!(text.contains(r#"{"grantee":{"group":"AllUsers"},"permission":"READ_ACP"}"#), "{text}");
        assert_eq!(Acl::from_text("alice", Some(&text)), shared);
        assert_eq!(Acl::from_text("alice", Some("[{")), acl_with(&[]));
        assert!(acl_with(&[]).is_private() && !shared.is_private());
    }
}

//! The stored form of IAM entities: one JSON document per user, group, role, managed policy and
//! identity provider.
//!
//! The field names are the stored JSON keys, so they must not change. Later releases may add
//! fields. Fields that are missing from an older document default to empty.

use crate::ACCOUNT_ID;
use crate::policy::PrincipalIds;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// An entity that is stored as its own document.
pub trait Document: Serialize + DeserializeOwned {
    /// The entity type, such as `user`. It is the prefix of the key under which the document is
    /// stored.
    const KIND: &'static str;

    /// The entity's name, which is case-insensitive.
    fn name(&self) -> &str;

    /// The resource type in the entity's ARN.
    fn resource_type() -> &'static str {
        Self::KIND
    }

    /// The IAM path, which starts and ends with a slash.
    fn path(&self) -> &str {
        "/"
    }

    fn arn(&self) -> String {
        format!(
            "arn:aws:iam::{ACCOUNT_ID}:{}{}{}",
            Self::resource_type(),
            self.path(),
            self.name()
        )
    }
}

/// Returns the key under which the named entity's document is stored.
pub fn document_key<D: Document>(name: &str) -> String {
    format!("{}/{}", D::KIND, name.to_ascii_lowercase())
}

/// The inline and attached policies of a user, group or role. It is stored in the `rights` field of
/// that entity's document.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicySet {
    /// JSON text of each inline policy, by policy name.
    pub inline: BTreeMap<String, String>,
    /// ARNs of attached managed policies.
    pub attached: BTreeSet<String>,
}

/// Fields common to users, groups, roles and managed policies.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Entity {
    /// The name in its original case.
    pub name: String,
    /// The IAM path, which starts and ends with a slash.
    pub path: String,
    /// The unique id. It is never reused, so an entity that is recreated with the same name gets a
    /// new id.
    pub id: String,
    /// Creation time in seconds since the Unix epoch; 0 if unknown.
    pub created_s: u64,
    pub tags: BTreeMap<String, String>,
}

impl Entity {
    fn path(&self) -> &str {
        if self.path.is_empty() {
            "/"
        } else {
            &self.path
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct User {
    pub entity: Entity,
    pub rights: PolicySet,
    /// ARN of the permissions boundary.
    pub boundary: Option<String>,
    /// Names of the user's groups, in lower case.
    pub groups: BTreeSet<String>,
    /// Maps each access key id to the key's creation time, in seconds since the Unix epoch.
    pub keys: BTreeMap<String, u64>,
    /// The user's canonical id. It identifies the user as the owner of buckets and objects, and in
    /// quotas, ACLs and `CanonicalUser` principals.
    ///
    /// It equals the user's first access key id, and stays the same after that key is deleted. Only
    /// users created by `tenfour admin user add` have a canonical id.
    pub owner: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Group {
    pub entity: Entity,
    pub rights: PolicySet,
}

/// An IAM role, which principals can assume to get temporary credentials.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Role {
    pub entity: Entity,
    pub description: Option<String>,
    /// JSON text of the trust policy, which says who may assume the role.
    pub trust: String,
    /// Unique ids of the principals that the trust policy names. Roles stored by an older release
    /// have none, and their principals are matched by ARN instead.
    #[serde(skip_serializing_if = "PrincipalIds::is_empty")]
    pub trust_ids: PrincipalIds,
    /// Maximum session duration in seconds.
    pub session_s_max: u32,
    pub rights: PolicySet,
    /// ARN of the permissions boundary.
    pub boundary: Option<String>,
}

/// A policy that users, groups and roles can share.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ManagedPolicy {
    pub entity: Entity,
    pub description: Option<String>,
    /// Time of the last update, in seconds since the Unix epoch.
    pub updated_s: u64,
    /// The policy's versions, by version number.
    pub versions: BTreeMap<u32, PolicyVersion>,
    /// Number of the default version, which is the one in effect.
    pub default: u32,
    /// Number to assign to the next version.
    pub next: u32,
    /// Whether the policy is compiled into the binary. Such a policy has no stored document.
    #[serde(skip)]
    pub is_builtin: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyVersion {
    /// The JSON policy document.
    pub text: String,
    /// Creation time in seconds since the Unix epoch.
    pub created_s: u64,
}

/// An OpenID Connect provider whose tokens can be exchanged for a role's credentials.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OidcProvider {
    /// The issuer without its scheme, such as `login.example.org/realms/lab`. Policies refer to the
    /// provider by this name.
    pub name: String,
    /// The issuer URL, exactly as it appears in the `iss` claim of tokens.
    pub url: String,
    /// Accepted token audiences.
    pub client_ids: BTreeSet<String>,
    /// Hex SHA-1 digests of the certificates that the provider's server may present.
    pub thumbprints: BTreeSet<String>,
    /// Creation time in seconds since the Unix epoch.
    pub created_s: u64,
    pub tags: BTreeMap<String, String>,
}

/// Account-wide settings.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Account {
    pub alias: Option<String>,
}

macro_rules! impl_document {
    ($($kind:literal: $document:ty;)*) => {$(
        impl Document for $document {
            const KIND: &'static str = $kind;

            fn name(&self) -> &str {
                &self.entity.name
            }

            fn path(&self) -> &str {
                self.entity.path()
            }
        }
    )*};
}

impl_document! {
    "user": User;
    "group": Group;
    "role": Role;
}

impl Document for ManagedPolicy {
    const KIND: &'static str = "policy";

    fn name(&self) -> &str {
        &self.entity.name
    }

    fn path(&self) -> &str {
        self.entity.path()
    }

    fn arn(&self) -> String {
        let account_id = if self.is_builtin { "aws" } else { ACCOUNT_ID };
        format!(
            "arn:aws:iam::{account_id}:policy{}{}",
            self.path(),
            self.name()
        )
    }
}

impl Document for OidcProvider {
    const KIND: &'static str = "oidc";

    fn name(&self) -> &str {
        &self.name
    }

    fn resource_type() -> &'static str {
        "oidc-provider"
    }
}

impl Document for Account {
    const KIND: &'static str = "account";

    fn name(&self) -> &str {
        "settings"
    }
}

impl ManagedPolicy {
    /// Returns the JSON policy text of the default version.
    pub fn default_version_text(&self) -> &str {
        self.versions
            .get(&self.default)
            .map_or("", |version| version.text.as_str())
    }
}

//! Who there is, as it is kept: a JSON document for each user, group, role, managed policy and identity provider.
//!
//! Fields may be added; what an older document lacks is empty.

use crate::ACCOUNT;
use crate::policy::PrincipalIds;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What has a document of its own.
pub trait Document: Serialize + DeserializeOwned {
    /// What its document's name begins with.
    const KIND: &'static str;

    /// Its name; letters of either case are the same.
    fn name(&self) -> &str;

    /// As ARNs begin their last part.
    fn resource() -> &'static str {
        Self::KIND
    }

    /// Empty, or between slashes.
    fn path(&self) -> &str {
        "/"
    }

    /// Its ARN.
    fn arn(&self) -> String {
        format!("arn:aws:iam::{ACCOUNT}:{}{}{}", Self::resource(), self.path(), self.name())
    }
}

/// The name of a document.
pub fn key<D: Document>(name: &str) -> String {
    format!("{}/{}", D::KIND, name.to_ascii_lowercase())
}

/// What policies somebody has.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicySet {
    /// Its own, by name.
    pub inline: BTreeMap<String, String>,
    /// ARNs of managed ones.
    pub attached: BTreeSet<String>,
}

/// Who it is, or what.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Entity {
    /// As it was written when it was made.
    pub name: String,
    /// `/`, or more between slashes.
    pub path: String,
    /// Unique for ever: another one of the same name has another.
    pub id: String,
    /// When it was made, seconds since 1970; 0 when nobody knows.
    pub created_s: u64,
    /// What people wrote on it.
    pub tags: BTreeMap<String, String>,
}

impl Entity {
    fn path(&self) -> &str {
        if self.path.is_empty() { "/" } else { &self.path }
    }
}

/// A user.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct User {
    /// Who it is.
    pub entity: Entity,
    /// Its policies.
    pub rights: PolicySet,
    /// The ARN of the policy that says what those can allow at most.
    pub boundary: Option<String>,
    /// The names of its groups, in lower case.
    pub groups: BTreeSet<String>,
    /// Its access keys, and when they were made, seconds since 1970.
    pub keys: BTreeMap<String, u64>,
    /// Its owner id, if it is a user of `tenfour admin user add`: its first access key, even after that key is deleted. Buckets, quotas, ACLs
    /// and `CanonicalUser` refer to it.
    pub owner: Option<String>,
}

/// A group of users.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Group {
    /// What it is.
    pub entity: Entity,
    /// Its policies.
    pub rights: PolicySet,
}

/// A role that others can assume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Role {
    /// What it is.
    pub entity: Entity,
    /// For people.
    pub description: Option<String>,
    /// Who may assume it: a policy.
    pub trust: String,
    /// The principals of `trust`. Empty if an earlier release stored it: they are then matched by ARN.
    #[serde(skip_serializing_if = "PrincipalIds::is_empty")]
    pub trust_ids: PrincipalIds,
    /// Longest session, seconds.
    pub session_s_max: u32,
    /// Its policies.
    pub rights: PolicySet,
    /// The ARN of the policy that says what those can allow at most.
    pub boundary: Option<String>,
}

/// A policy that users, groups and roles can share.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ManagedPolicy {
    /// What it is.
    pub entity: Entity,
    /// For people.
    pub description: Option<String>,
    /// When it was changed last, seconds since 1970.
    pub updated_s: u64,
    /// By their numbers.
    pub versions: BTreeMap<u32, PolicyVersion>,
    /// The number of the one that is in force.
    pub default: u32,
    /// The number that the next one gets.
    pub next: u32,
    /// It is part of this program, and has no document.
    #[serde(skip)]
    pub is_builtin: bool,
}

/// One of them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyVersion {
    /// The policy.
    pub text: String,
    /// When it was made, seconds since 1970.
    pub created_s: u64,
}

/// An OpenID Connect provider whose tokens can be exchanged for a role's credentials.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OidcProvider {
    /// The issuer without its scheme, such as `login.example.org/realms/lab`: the name that policies know it by.
    pub name: String,
    /// The issuer, as tokens name it.
    pub url: String,
    /// Audiences that its tokens may be for.
    pub client_ids: BTreeSet<String>,
    /// SHA-1 digests of the certificates that its server may show, in hexadecimal digits.
    pub thumbprints: BTreeSet<String>,
    /// When it was made, seconds since 1970.
    pub created_s: u64,
    /// What people wrote on it.
    pub tags: BTreeMap<String, String>,
}

/// What is known of the account.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Account {
    /// Another name of it.
    pub alias: Option<String>,
}

macro_rules! documents {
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

documents! {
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
        let account = if self.is_builtin { "aws" } else { ACCOUNT };
        format!("arn:aws:iam::{account}:policy{}{}", self.path(), self.name())
    }
}

impl Document for OidcProvider {
    const KIND: &'static str = "oidc";

    fn name(&self) -> &str {
        &self.name
    }

    fn resource() -> &'static str {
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
    /// The text that is in force.
    pub fn text(&self) -> &str {
        self.versions.get(&self.default).map_or("", |version| version.text.as_str())
    }
}

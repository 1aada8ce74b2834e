//! Who there is: users with their keys, groups and policies, roles, and whose tokens count.
//!
//! A directory is made of one version of the cluster's access keys and documents, and never changes: a change is decided over it
//! ([`Changes`]), and done where both are kept. Policies are read when somebody is first asked for who has them.

mod account;
mod changes;
mod documents;
mod error;
mod groups;
mod identity;
mod keys;
mod names;
mod policies;
mod principals;
mod rights;
mod roles;
#[cfg(test)]
mod tests;
mod users;

pub use changes::{Birth, Changes, KeyChange};
pub use documents::{
    Account, Document, Entity, Group, ManagedPolicy, OidcProvider, PolicyVersion, Rights, Role, User, key,
};
pub use error::IamError;
pub use identity::Identity;
pub use keys::KeyView;
pub use names::is_user_name;
pub use policies::no_such_version;
pub use rights::Holder;
pub use roles::RoleUpdate;
pub use users::Naming;

use crate::{Named, Session};
use identity::Sessions;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

/// An access key and who holds it, as the cluster knows it.
#[derive(Clone, Copy, Debug)]
pub struct Credential<'a> {
    /// The access key.
    pub access_key: &'a str,
    /// For people; of a user of IAM, its name.
    pub display_name: &'a str,
    /// A disabled one is refused.
    pub is_enabled: bool,
    /// The administrator's.
    pub is_root: bool,
}

/// A document, and what was made of it when it was first needed.
#[derive(Debug)]
struct Entry<D, C> {
    document: D,
    compiled: OnceLock<C>,
}

impl<D, C> From<D> for Entry<D, C> {
    fn from(document: D) -> Self {
        Self { document, compiled: OnceLock::new() }
    }
}

/// By names in lower case.
type Entries<D, C> = BTreeMap<String, Entry<D, C>>;

/// A managed policy.
type PolicyEntry = Entry<ManagedPolicy, Option<Arc<Named>>>;

/// Everybody.
#[derive(Debug, Default)]
pub struct Directory {
    users: Entries<User, Option<Arc<Identity>>>,
    groups: Entries<Group, Option<Vec<Arc<Named>>>>,
    roles: Entries<Role, Option<Arc<Identity>>>,
    policies: BTreeMap<String, PolicyEntry>,
    providers: BTreeMap<String, OidcProvider>,
    account: Account,
    keys: BTreeMap<String, Holding>,
    roots: BTreeMap<String, Arc<Identity>>,
    sessions: Sessions,
}

/// Who holds an access key.
#[derive(Debug)]
struct Holding {
    /// The name in lower case; `None` for root.
    user: Option<String>,
    is_enabled: bool,
}

/// The documents of a kind, by names in lower case, and the names of those that nobody can read.
fn read<D: Document, E: From<D>>(
    documents: &BTreeMap<String, String>,
) -> (BTreeMap<String, E>, BTreeSet<String>) {
    let prefix = format!("{}/", D::KIND);
    let of_kind =
        documents.range(prefix.clone()..).map_while(|(name, text)| Some((name.strip_prefix(&prefix)?, text)));
    let (mut read, mut unread) = (BTreeMap::new(), BTreeSet::new());
    for (name, text) in of_kind {
        match serde_json::from_str::<D>(text) {
            Ok(document) => drop(read.insert(name.to_owned(), document.into())),
            Err(_) => drop(unread.insert(name.to_owned())),
        }
    }
    (read, unread)
}

impl Directory {
    /// From the cluster's access keys, and IAM's documents by their names.
    pub fn read<'a>(
        keys: impl Iterator<Item = Credential<'a>>,
        documents: &BTreeMap<String, String>,
    ) -> Self {
        let (users, unread) = read::<User, Entry<User, _>>(documents);
        let account = documents.get(&key::<Account>("settings"));
        let mut directory = Self {
            users,
            groups: read::<Group, _>(documents).0,
            roles: read::<Role, _>(documents).0,
            policies: read::<ManagedPolicy, _>(documents).0,
            providers: read::<OidcProvider, _>(documents).0,
            account: account.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default(),
            ..Self::default()
        };
        directory.add_keys(&keys.collect::<Vec<_>>(), &unread);
        directory
    }

    /// Who holds an access key that is enabled.
    pub fn of_key(&self, access_key: &str) -> Option<Arc<Identity>> {
        let holding = self.keys.get(access_key).filter(|holding| holding.is_enabled)?;
        match &holding.user {
            Some(user) => self.identity_of(user),
            None => self.roots.get(access_key).cloned(),
        }
    }

    /// Whose a session is, if that one is still there and did not revoke it.
    pub fn of_session(&self, session: &Session) -> Option<Arc<Identity>> {
        self.sessions.of(session, || self.session_identity(session))
    }

    /// The users, by their names.
    pub fn users(&self) -> impl Iterator<Item = &User> {
        self.users.values().map(|entry| &entry.document)
    }

    /// The groups, by their names.
    pub fn groups(&self) -> impl Iterator<Item = &Group> {
        self.groups.values().map(|entry| &entry.document)
    }

    /// The roles, by their names.
    pub fn roles(&self) -> impl Iterator<Item = &Role> {
        self.roles.values().map(|entry| &entry.document)
    }

    /// The identity providers, by their names.
    pub fn providers(&self) -> impl Iterator<Item = &OidcProvider> {
        self.providers.values()
    }
}

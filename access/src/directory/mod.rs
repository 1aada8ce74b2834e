//! Who there is: users with their keys, groups and policies, roles, and whose tokens count.
//!
//! A directory is made of one version of the cluster's access keys and documents, and never changes: a change is decided over it
//! ([`Changes`]), and done where both are kept. The next version shares all that did not change. Policies are parsed on first use.

mod account;
mod changes;
mod documents;
mod error;
mod groups;
mod identity;
mod indexes;
mod keys;
mod names;
mod permissions;
mod policies;
mod principals;
mod roles;
#[cfg(test)]
mod tests;
mod update;
mod users;

pub use changes::{Changes, CreationInfo, KeyChange};
pub use documents::{
    Account, Document, Entity, Group, ManagedPolicy, OidcProvider, PolicySet, PolicyVersion, Role, User, key,
};
pub use error::IamError;
pub use identity::Identity;
pub use keys::KeyView;
pub use names::{is_user_name, printable};
pub use permissions::PolicyHolder;
pub use policies::no_such_version;
pub use roles::RoleUpdate;
pub use users::EntitySpec;

use crate::{NamedPolicy, Session};
use identity::SessionCache;
use indexes::Indexes;
use std::sync::{Arc, PoisonError, RwLock};
use tenfour_types::SharedMap;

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
    compiled: Compiled<C>,
}

/// Identifies a directory by the address of its allocation.
type Generation = Arc<()>;

/// A value that may depend on other documents. Entries are shared between directories, so it is only valid for the one that computed it.
#[derive(Debug)]
struct Compiled<C>(RwLock<Option<(Generation, C)>>);

impl<C: Clone> Compiled<C> {
    fn get_or_init(&self, generation: &Generation, compile: impl FnOnce() -> C) -> C {
        if let Some((cached_generation, value)) = &*self.0.read().unwrap_or_else(PoisonError::into_inner)
            && Arc::ptr_eq(cached_generation, generation)
        {
            return value.clone();
        }
        let value = compile();
        *self.0.write().unwrap_or_else(PoisonError::into_inner) =
            Some((Arc::clone(generation), value.clone()));
        value
    }
}

impl<D, C> From<D> for Entry<D, C> {
    fn from(document: D) -> Self {
        Self { document, compiled: Compiled(RwLock::new(None)) }
    }
}

/// By names in lower case.
type Entries<D, C> = SharedMap<String, Entry<D, C>>;

/// A managed policy.
type PolicyEntry = Entry<ManagedPolicy, Option<Arc<NamedPolicy>>>;

/// Everybody.
#[derive(Debug, Default)]
pub struct Directory {
    users: Entries<User, Option<Arc<Identity>>>,
    groups: Entries<Group, Option<Vec<Arc<NamedPolicy>>>>,
    roles: Entries<Role, Option<Arc<Identity>>>,
    policies: SharedMap<String, PolicyEntry>,
    providers: SharedMap<String, OidcProvider>,
    account: Account,
    keys: SharedMap<String, KeyHolder>,
    roots: SharedMap<String, Arc<Identity>>,
    indexes: Indexes,
    generation: Generation,
    sessions: SessionCache,
}

/// Who holds an access key.
#[derive(Debug)]
struct KeyHolder {
    /// The name in lower case; `None` for root.
    user: Option<String>,
    is_enabled: bool,
}

impl Directory {
    /// Who holds an access key that is enabled.
    pub fn identity_for_key(&self, access_key: &str) -> Option<Arc<Identity>> {
        let key_holder = self.keys.get(access_key).filter(|key_holder| key_holder.is_enabled)?;
        match &key_holder.user {
            Some(user) => self.identity_by_name(user),
            None => self.roots.get(access_key).cloned(),
        }
    }

    /// Whose a session is, if that one is still there and did not revoke it.
    pub fn identity_for_session(&self, session: &Session) -> Option<Arc<Identity>> {
        self.sessions.get_or_insert_with(session, || self.session_identity(session))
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

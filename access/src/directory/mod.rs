//! The IAM directory: users, access keys, groups, policies, roles and identity providers. Each
//! entity except an access key is stored in the metadata service as a JSON *document*.
//!
//! A [`Directory`] is an immutable snapshot of the cluster's access keys and documents. Its
//! operations return [`DirectoryChanges`], which the caller commits to the metadata service.
//! Successive snapshots share all unchanged entries. Policies are parsed (*compiled*) on first use.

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

pub use changes::{AccessKeyChange, CreationInfo, DirectoryChanges};
pub use documents::{
    Account, Document, Entity, Group, ManagedPolicy, OidcProvider, PolicySet, PolicyVersion, Role,
    User, document_key,
};
pub use error::IamError;
pub use identity::Identity;
pub use keys::AccessKeyInfo;
pub use names::{escape_unprintable, is_valid_user_name};
pub use permissions::PolicyHolder;
pub use policies::no_such_version_error;
pub use roles::RoleUpdate;
pub use users::EntitySpec;

use crate::{NamedPolicy, Session};
use identity::SessionCache;
use indexes::DirectoryIndexes;
use std::sync::{Arc, PoisonError, RwLock};
use tenfour_types::SharedMap;

/// An access key record from the cluster's metadata.
#[derive(Clone, Copy, Debug)]
pub struct Credential<'a> {
    pub access_key: &'a str,
    /// Display name. For an IAM user's key, this is the user's name.
    pub display_name: &'a str,
    pub is_enabled: bool,
    /// Whether the key belongs to root, the cluster's administrator.
    pub is_root: bool,
}

/// A document, and a cache of the parsed policies or identity derived from it.
#[derive(Debug)]
struct DocumentEntry<D, C> {
    document: D,
    compiled: CompiledCache<C>,
}

/// A token that identifies one `Directory` snapshot. Tokens are compared by pointer.
type SnapshotToken = Arc<()>;

/// Caches a value compiled from a document, together with the token of the snapshot that compiled
/// it.
///
/// Successive snapshots share the cache, but only that snapshot may use the value. The value can
/// depend on other documents, which may differ in another snapshot.
#[derive(Debug)]
struct CompiledCache<C>(RwLock<Option<(SnapshotToken, C)>>);

impl<C: Clone> CompiledCache<C> {
    fn get_or_init(&self, snapshot_token: &SnapshotToken, compile: impl FnOnce() -> C) -> C {
        if let Some((cached_token, value)) = &*self.0.read().unwrap_or_else(PoisonError::into_inner)
            && Arc::ptr_eq(cached_token, snapshot_token)
        {
            return value.clone();
        }
        let value = compile();
        *self.0.write().unwrap_or_else(PoisonError::into_inner) =
            Some((Arc::clone(snapshot_token), value.clone()));
        value
    }
}

impl<D, C> From<D> for DocumentEntry<D, C> {
    fn from(document: D) -> Self {
        Self {
            document,
            compiled: CompiledCache(RwLock::new(None)),
        }
    }
}

/// Entries keyed by lower-case name.
type EntriesByName<D, C> = SharedMap<String, DocumentEntry<D, C>>;

type PolicyEntry = DocumentEntry<ManagedPolicy, Option<Arc<NamedPolicy>>>;

/// An immutable snapshot of all identities in the cluster.
#[derive(Debug, Default)]
pub struct Directory {
    users: EntriesByName<User, Option<Arc<Identity>>>,
    groups: EntriesByName<Group, Option<Vec<Arc<NamedPolicy>>>>,
    roles: EntriesByName<Role, Option<Arc<Identity>>>,
    customer_policies: SharedMap<String, PolicyEntry>,
    providers: SharedMap<String, OidcProvider>,
    account: Account,
    holders_by_access_key: SharedMap<String, KeyHolder>,
    root_identities: SharedMap<String, Arc<Identity>>,
    indexes: DirectoryIndexes,
    snapshot_token: SnapshotToken,
    session_cache: SessionCache,
}

/// The user that an access key belongs to, and whether the key is enabled.
#[derive(Debug)]
struct KeyHolder {
    /// Key of the user's entry in `Directory::users`, normally the user's name in lower case.
    /// `None` for root.
    user_map_key: Option<String>,
    is_enabled: bool,
}

impl Directory {
    /// Returns the identity of an access key, or `None` if the key is unknown or disabled.
    pub fn identity_for_key(&self, access_key: &str) -> Option<Arc<Identity>> {
        let key_holder = self
            .holders_by_access_key
            .get(access_key)
            .filter(|key_holder| key_holder.is_enabled)?;
        match &key_holder.user_map_key {
            Some(user_map_key) => self.identity_for_user_name(user_map_key),
            None => self.root_identities.get(access_key).cloned(),
        }
    }

    /// Returns the identity of a session, or `None` if the session was revoked or its user or role
    /// no longer exists.
    pub fn identity_for_session(&self, session: &Session) -> Option<Arc<Identity>> {
        self.session_cache
            .get_or_insert_with(session, || self.build_session_identity(session))
    }

    /// Returns the users in name order.
    pub fn users(&self) -> impl Iterator<Item = &User> {
        self.users.values().map(|entry| &entry.document)
    }

    /// Returns the groups in name order.
    pub fn groups(&self) -> impl Iterator<Item = &Group> {
        self.groups.values().map(|entry| &entry.document)
    }

    /// Returns the roles in name order.
    pub fn roles(&self) -> impl Iterator<Item = &Role> {
        self.roles.values().map(|entry| &entry.document)
    }

    /// Returns the identity providers in name order.
    pub fn providers(&self) -> impl Iterator<Item = &OidcProvider> {
        self.providers.values()
    }
}

//! Operations on access keys, and the mapping from keys to users.
//!
//! `tenfour admin user add` can create a key that appears in no user's document. Such a key belongs
//! to an *implicit user*, which has no stored document until the user is first modified. The key's
//! id becomes that user's *canonical id*, which is recorded as the owner of the user's buckets.

use super::changes::{AccessKeyChange, CreationInfo, DirectoryChanges};
use super::documents::{Entity, User};
use super::error::IamError;
use super::identity::Identity;
use super::indexes::DirectoryIndexes;
use super::names::is_valid_user_name;
use super::{Credential, Directory, KeyHolder};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of access keys per user.
pub const KEYS_PER_USER_MAX: usize = 2;

/// An access key as shown in listings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AccessKeyInfo<'a> {
    pub access_key: &'a str,
    pub is_enabled: bool,
    /// Creation time in seconds since the Unix epoch; 0 if unknown.
    pub created_s: u64,
}

impl User {
    /// Whether the access key is retired. A retired key was deleted and no longer authenticates,
    /// but its id is still this user's canonical id.
    pub fn is_retired_key(&self, access_key: &str) -> bool {
        self.owner.as_deref() == Some(access_key) && !self.keys.contains_key(access_key)
    }

    /// Returns the user's access keys, including the retired one, if any.
    pub fn all_access_keys(&self) -> impl Iterator<Item = &String> {
        self.keys.keys().chain(
            self.owner
                .iter()
                .filter(|canonical_id| self.is_retired_key(canonical_id)),
        )
    }
}

impl Directory {
    /// Assigns each access key to its user, creating implicit users where needed. `credentials`
    /// must be sorted by access key.
    ///
    /// If the implicit users of two keys could get the same name, pass both keys in the same call.
    /// Name collisions are detected only within one call.
    pub(super) fn resolve_key_holders(
        &mut self,
        credentials: &[Credential<'_>],
        indexes: &DirectoryIndexes,
    ) {
        let mut display_name_counts: BTreeMap<String, usize> = BTreeMap::new();
        for credential in credentials
            .iter()
            .filter(|credential| indexes.is_unlisted(credential))
        {
            *display_name_counts
                .entry(credential.display_name.to_ascii_lowercase())
                .or_default() += 1;
        }
        for credential in credentials {
            let lowercase_display_name = credential.display_name.to_ascii_lowercase();
            let user_map_key = if credential.is_root {
                self.root_identities.insert(
                    credential.access_key.to_owned(),
                    Arc::new(Identity::root(credential.access_key)),
                );
                None
            } else if let Some(listed_user_name) = indexes
                .users_by_access_key
                .get(credential.access_key)
                .last()
            {
                Some(listed_user_name.clone())
            } else if indexes
                .unparsable_users
                .contains_key(&lowercase_display_name)
            {
                // The key's display name matches a user whose document cannot be parsed, so the
                // key's permissions are unknown. Leave the key without a user, which makes it
                // unusable.
                continue;
            } else {
                let is_name_unique = display_name_counts.get(&lowercase_display_name) == Some(&1)
                    && !self.users.contains_key(&lowercase_display_name);
                let can_use_display_name =
                    is_name_unique && is_valid_user_name(credential.display_name);
                Some(self.add_implicit_user(
                    if can_use_display_name {
                        credential.display_name
                    } else {
                        credential.access_key
                    },
                    credential.access_key,
                ))
            };
            let user_entry = user_map_key
                .as_ref()
                .and_then(|map_key| self.users.get(map_key));
            let is_retired = user_entry
                .is_some_and(|entry| entry.document.is_retired_key(credential.access_key));
            let key_holder = KeyHolder {
                user_map_key,
                is_enabled: credential.is_enabled && !is_retired,
            };
            self.holders_by_access_key
                .insert(credential.access_key.to_owned(), key_holder);
        }
    }

    /// Adds an implicit user to `users`, and returns the map key of the new entry.
    fn add_implicit_user(&mut self, name: &str, access_key: &str) -> String {
        let entity = Entity {
            name: name.to_owned(),
            path: "/".to_owned(),
            id: access_key.to_owned(),
            ..Entity::default()
        };
        let creation_times_by_key = BTreeMap::from([(access_key.to_owned(), 0)]);
        let user = User {
            entity,
            keys: creation_times_by_key,
            owner: Some(access_key.to_owned()),
            ..User::default()
        };
        let mut user_map_key = name.to_ascii_lowercase();
        if self.users.contains_key(&user_map_key) {
            // The map key is taken. That happens if two implicit users are named after access key
            // ids that differ only in case. Append the id in its original case to make the map key
            // unique. The result cannot equal an ordinary map key, which is all lower case and so
            // never contains `KEY`.
            user_map_key = format!("{user_map_key}/KEY/{access_key}");
        }
        self.users.insert(user_map_key.clone(), user.into());
        self.indexes
            .implicit_user_by_key
            .insert(access_key.to_owned(), user_map_key.clone());
        user_map_key
    }

    /// Returns the user that holds a key, or `None` for root's keys and unknown keys.
    pub fn user_for_key(&self, access_key: &str) -> Option<&User> {
        let key_holder = self.holders_by_access_key.get(access_key)?;
        self.users
            .get(key_holder.user_map_key.as_ref()?)
            .map(|entry| &entry.document)
    }

    /// Returns the id that is recorded as the owner of buckets created with this key. Returns
    /// `None` for users created through the IAM API, whose buckets belong to root.
    pub fn bucket_owner_id<'a>(&'a self, access_key: &'a str) -> Option<&'a str> {
        self.user_for_key(access_key)
            .map_or(Some(access_key), |user| user.owner.as_deref())
    }

    /// Returns the user's access keys that exist in the cluster's metadata, including a retired
    /// key.
    pub(super) fn existing_key_ids<'a>(&'a self, user: &'a User) -> impl Iterator<Item = &'a str> {
        user.all_access_keys()
            .map(String::as_str)
            .filter(|access_key| self.holders_by_access_key.contains_key(*access_key))
    }

    pub fn user_keys<'a>(&'a self, user: &'a User) -> impl Iterator<Item = AccessKeyInfo<'a>> {
        user.keys.iter().filter_map(|(access_key, created_s)| {
            let is_enabled = self.holders_by_access_key.get(access_key)?.is_enabled;
            Some(AccessKeyInfo {
                access_key,
                is_enabled,
                created_s: *created_s,
            })
        })
    }

    pub fn root_keys(&self) -> impl Iterator<Item = AccessKeyInfo<'_>> {
        self.root_identities.keys().map(|access_key| AccessKeyInfo {
            access_key,
            is_enabled: true,
            created_s: 0,
        })
    }

    /// Adds an access key to a user.
    pub fn create_key(
        &self,
        user_name: &str,
        access_key: &str,
        creation: &CreationInfo,
    ) -> Result<DirectoryChanges, IamError> {
        let mut user = self.user(user_name)?.clone();
        if self.user_keys(&user).count() >= KEYS_PER_USER_MAX {
            return Err(IamError::quota_exceeded(
                "AccessKeysPerUser",
                KEYS_PER_USER_MAX,
            ));
        }
        if self.holders_by_access_key.contains_key(access_key) {
            return Err(IamError::EntityAlreadyExists(format!(
                "The access key {access_key} already exists."
            )));
        }
        user.keys.insert(access_key.to_owned(), creation.now_s);
        Ok(
            DirectoryChanges::put_document(&user)?.and_change_access_key(
                access_key,
                AccessKeyChange::Create(user.entity.name.clone()),
            ),
        )
    }

    /// Enables or disables an access key.
    pub fn set_key_enabled(
        &self,
        user_name: &str,
        access_key: &str,
        is_enabled: bool,
    ) -> Result<DirectoryChanges, IamError> {
        self.find_user_with_key(user_name, access_key)?;
        Ok(DirectoryChanges::default()
            .and_change_access_key(access_key, AccessKeyChange::SetEnabled(is_enabled)))
    }

    /// Removes an access key. If the key's id is the user's canonical id, the key is retired
    /// instead: it is disabled, but its record stays. The user thus keeps their buckets, quota and
    /// grants.
    ///
    /// `key_owns_buckets` says whether any bucket records this key's id as its owner. If it is true
    /// and the key cannot be retired, the call fails, because removing the key would pass those
    /// buckets to root.
    pub fn remove_key(
        &self,
        user_name: &str,
        access_key: &str,
        key_owns_buckets: bool,
    ) -> Result<DirectoryChanges, IamError> {
        let mut user = self.find_user_with_key(user_name, access_key)?.clone();
        let is_canonical_id = user.owner.as_deref() == Some(access_key);
        if key_owns_buckets && !is_canonical_id {
            let message = format!(
                "Cannot delete the access key {access_key} because it owns buckets. Delete the buckets \
                 first, deactivate the key instead, or transfer the buckets to root with `tenfour admin \
                 user remove`."
            );
            return Err(IamError::DeleteConflict(message));
        }
        user.keys.remove(access_key);
        let change = if is_canonical_id {
            AccessKeyChange::Retire
        } else {
            AccessKeyChange::Remove
        };
        Ok(DirectoryChanges::put_document(&user)?.and_change_access_key(access_key, change))
    }

    fn find_user_with_key(&self, user_name: &str, access_key: &str) -> Result<&User, IamError> {
        let user = self.user(user_name)?;
        let has_key = user.keys.contains_key(access_key)
            && self.holders_by_access_key.contains_key(access_key);
        has_key
            .then_some(user)
            .ok_or_else(|| no_such_key_error(access_key))
    }
}

pub fn no_such_key_error(access_key: &str) -> IamError {
    IamError::NoSuchEntity(format!(
        "The Access Key with id {access_key} cannot be found."
    ))
}

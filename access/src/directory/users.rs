//! IAM user operations.

use super::changes::{AccessKeyChange, CreationInfo, DirectoryChanges};
use super::documents::{Entity, User, document_key};
use super::error::IamError;
use super::names::{self, USER_OR_ROLE_NAME_CHARS_MAX};
use super::{Credential, Directory, names::check_tags};
use std::collections::BTreeMap;

/// Maximum number of groups per user.
const GROUPS_PER_USER_MAX: usize = 10;

/// Name, path and tags of a new user, group, role or policy.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EntitySpec<'a> {
    pub name: &'a str,
    /// Defaults to `/`.
    pub path: Option<&'a str>,
    pub tags: BTreeMap<String, String>,
}

impl EntitySpec<'_> {
    /// Validates the spec and builds an `Entity`, whose unique id starts with `id_prefix`. If the
    /// name is invalid, the error cites the request parameter `parameter_name_for_errors`.
    pub(super) fn into_entity(
        self,
        parameter_name_for_errors: &str,
        max_name_chars: usize,
        id_prefix: &str,
        creation: &CreationInfo,
    ) -> Result<Entity, IamError> {
        let path = self.path.unwrap_or("/");
        names::check_name(parameter_name_for_errors, self.name, max_name_chars)?;
        names::check_path(path)?;
        check_tags(&self.tags)?;
        Ok(Entity {
            name: self.name.to_owned(),
            path: path.to_owned(),
            id: format!("{id_prefix}{}", creation.unique_id),
            created_s: creation.now_s,
            tags: self.tags,
        })
    }
}

impl Directory {
    pub fn user(&self, name: &str) -> Result<&User, IamError> {
        let entry = self.users.get(&name.to_ascii_lowercase());
        let not_found_error =
            || IamError::NoSuchEntity(format!("The user with name {name} cannot be found."));
        entry
            .map(|entry| &entry.document)
            .ok_or_else(not_found_error)
    }

    /// Creates a user without access keys.
    pub fn create_user(
        &self,
        spec: EntitySpec<'_>,
        boundary_arn: Option<&str>,
        creation: &CreationInfo,
    ) -> Result<(DirectoryChanges, User), IamError> {
        let entity = spec.into_entity("userName", USER_OR_ROLE_NAME_CHARS_MAX, "AIDA", creation)?;
        self.check_user_name_free(&entity.name)?;
        let boundary_arn = boundary_arn
            .map(|arn| self.check_attachable_arn(arn))
            .transpose()?;
        let user = User {
            entity,
            boundary: boundary_arn,
            ..User::default()
        };
        Ok((DirectoryChanges::put_document(&user)?, user))
    }

    fn check_user_name_free(&self, name: &str) -> Result<(), IamError> {
        if self.users.contains_key(&name.to_ascii_lowercase()) {
            return Err(IamError::EntityAlreadyExists(format!(
                "User with name {name} already exists."
            )));
        }
        Ok(())
    }

    /// Stores a document for an implicit user, which is a user that exists only because of its
    /// access key. The user then keeps its name even if another access key with the same display
    /// name is added.
    pub fn persist_user(&self, name: &str) -> Result<DirectoryChanges, IamError> {
        DirectoryChanges::put_document(self.user(name)?)
    }

    /// Stores a user document for the newly created access key `credential`. The user is named
    /// after the key's display name, and its creation time is `now_s`.
    ///
    /// Returns no changes if the display name is already taken, or is not a valid user name. The
    /// key then keeps an implicit user that is named after the key's id. That user is not stored,
    /// because the id might not be a valid document name.
    pub fn persist_user_of_new_key(
        &self,
        credential: Credential<'_>,
        now_s: u64,
    ) -> Result<DirectoryChanges, IamError> {
        let name = credential.display_name;
        let access_key = credential.access_key;
        let directory_with_key = self.with_updates(
            [(access_key, Some(credential))].into_iter(),
            std::iter::empty(),
        );
        let new_user = directory_with_key
            .user(name)
            .ok()
            .filter(|user| user.entity.id == access_key);
        let Some(mut user) = new_user
            .filter(|_| names::check_name("userName", name, USER_OR_ROLE_NAME_CHARS_MAX).is_ok())
            .cloned()
        else {
            return Ok(DirectoryChanges::default());
        };
        user.entity.created_s = now_s;
        user.keys.insert(access_key.to_owned(), now_s);
        DirectoryChanges::put_document(&user)
    }

    /// Changes a user's name or path.
    pub fn update_user(
        &self,
        name: &str,
        new_name: Option<&str>,
        new_path: Option<&str>,
    ) -> Result<DirectoryChanges, IamError> {
        let mut user = self.user(name)?.clone();
        if let Some(new_path) = new_path {
            names::check_path(new_path)?;
            new_path.clone_into(&mut user.entity.path);
        }
        let Some(new_name) = new_name.filter(|new_name| *new_name != user.entity.name) else {
            return DirectoryChanges::put_document(&user);
        };
        names::check_name("newUserName", new_name, USER_OR_ROLE_NAME_CHARS_MAX)?;
        if !new_name.eq_ignore_ascii_case(name) {
            self.check_user_name_free(new_name)?;
        }
        let old_name = std::mem::replace(&mut user.entity.name, new_name.to_owned());
        let mut changes = DirectoryChanges::default();
        if document_key::<User>(&old_name) != document_key::<User>(new_name) {
            changes = changes.and_remove::<User>(&old_name);
        }
        let add_key_rename = |changes: DirectoryChanges, access_key: &str| {
            changes
                .and_change_access_key(access_key, AccessKeyChange::RenameUser(new_name.to_owned()))
        };
        Ok(self
            .existing_key_ids(&user)
            .fold(changes.and_put(&user)?, add_key_rename))
    }

    pub fn update_user_tags(
        &self,
        name: &str,
        modify_tags: impl FnOnce(&mut BTreeMap<String, String>),
    ) -> Result<DirectoryChanges, IamError> {
        let mut user = self.user(name)?.clone();
        modify_tags(&mut user.entity.tags);
        check_tags(&user.entity.tags)?;
        DirectoryChanges::put_document(&user)
    }

    /// Sets or removes a user's permissions boundary.
    pub fn set_user_boundary(
        &self,
        name: &str,
        boundary_arn: Option<&str>,
    ) -> Result<DirectoryChanges, IamError> {
        let mut user = self.user(name)?.clone();
        user.boundary = boundary_arn
            .map(|arn| self.check_attachable_arn(arn))
            .transpose()?;
        DirectoryChanges::put_document(&user)
    }

    /// Adds a user to a group if `is_member` is true, and removes the user from the group
    /// otherwise.
    pub fn set_group_membership(
        &self,
        user_name: &str,
        group_name: &str,
        is_member: bool,
    ) -> Result<DirectoryChanges, IamError> {
        let mut user = self.user(user_name)?.clone();
        let lowercase_group_name = self.group(group_name)?.entity.name.to_ascii_lowercase();
        if is_member {
            user.groups.insert(lowercase_group_name);
            if user.groups.len() > GROUPS_PER_USER_MAX {
                return Err(IamError::quota_exceeded(
                    "GroupsPerUser",
                    GROUPS_PER_USER_MAX,
                ));
            }
        } else if !user.groups.remove(&lowercase_group_name) {
            let message = format!("User {} is not in group {group_name}.", user.entity.name);
            return Err(IamError::NoSuchEntity(message));
        }
        DirectoryChanges::put_document(&user)
    }

    /// Deletes a user. Fails if the user still has access keys or policies, or belongs to a group.
    pub fn delete_user(&self, name: &str) -> Result<DirectoryChanges, IamError> {
        let user = self.user(name)?;
        let conflict_error = |required_step: &str| {
            Err(IamError::DeleteConflict(format!(
                "Cannot delete entity, must {required_step} first."
            )))
        };
        if self.user_keys(user).next().is_some() {
            return conflict_error("delete access keys");
        }
        if !user.rights.inline.is_empty() {
            return conflict_error("delete policies");
        }
        if !user.rights.attached.is_empty() {
            return conflict_error("detach all policies");
        }
        if !user.groups.is_empty() {
            return conflict_error("remove users from group");
        }
        self.force_delete_user(name)
    }

    /// Deletes a user together with its access keys, policies and memberships.
    pub fn force_delete_user(&self, name: &str) -> Result<DirectoryChanges, IamError> {
        let user = self.user(name)?;
        let access_keys = self.existing_key_ids(user);
        Ok(access_keys.fold(
            DirectoryChanges::remove_document(user),
            |changes, access_key| {
                changes.and_change_access_key(access_key, AccessKeyChange::Remove)
            },
        ))
    }
}

//! IAM group operations. Membership is stored only in the users' documents, each of which lists the
//! user's groups.

use super::Directory;
use super::changes::{CreationInfo, DirectoryChanges};
use super::documents::{Group, User, document_key};
use super::error::IamError;
use super::names::{self, GROUP_OR_POLICY_NAME_CHARS_MAX};
use super::users::EntitySpec;

impl Directory {
    pub fn group(&self, name: &str) -> Result<&Group, IamError> {
        let entry = self.groups.get(&name.to_ascii_lowercase());
        let not_found_error =
            || IamError::NoSuchEntity(format!("The group with name {name} cannot be found."));
        entry
            .map(|entry| &entry.document)
            .ok_or_else(not_found_error)
    }

    pub fn group_members<'a>(&'a self, group: &Group) -> impl Iterator<Item = &'a User> {
        let member_names = self
            .indexes
            .members_by_group
            .get(&group.entity.name.to_ascii_lowercase());
        member_names
            .filter_map(|name| self.users.get(name))
            .map(|entry| &entry.document)
    }

    pub fn groups_of<'a>(&'a self, user: &'a User) -> impl Iterator<Item = &'a Group> {
        user.groups.iter().filter_map(|name| self.group(name).ok())
    }

    pub fn create_group(
        &self,
        spec: EntitySpec<'_>,
        creation: &CreationInfo,
    ) -> Result<(DirectoryChanges, Group), IamError> {
        let entity = spec.into_entity(
            "groupName",
            GROUP_OR_POLICY_NAME_CHARS_MAX,
            "AGPA",
            creation,
        )?;
        self.check_group_name_free(&entity.name)?;
        let group = Group {
            entity,
            ..Group::default()
        };
        Ok((DirectoryChanges::put_document(&group)?, group))
    }

    fn check_group_name_free(&self, name: &str) -> Result<(), IamError> {
        if self.groups.contains_key(&name.to_ascii_lowercase()) {
            return Err(IamError::EntityAlreadyExists(format!(
                "Group with name {name} already exists."
            )));
        }
        Ok(())
    }

    /// Changes a group's name or path.
    pub fn update_group(
        &self,
        name: &str,
        new_name: Option<&str>,
        new_path: Option<&str>,
    ) -> Result<DirectoryChanges, IamError> {
        let mut group = self.group(name)?.clone();
        if let Some(new_path) = new_path {
            names::check_path(new_path)?;
            new_path.clone_into(&mut group.entity.path);
        }
        let old_name = group.entity.name.clone();
        if let Some(new_name) = new_name {
            names::check_name("newGroupName", new_name, GROUP_OR_POLICY_NAME_CHARS_MAX)?;
            new_name.clone_into(&mut group.entity.name);
        }
        let has_document_key_changed =
            document_key::<Group>(&old_name) != document_key::<Group>(&group.entity.name);
        if !has_document_key_changed {
            return DirectoryChanges::put_document(&group);
        }
        self.check_group_name_free(&group.entity.name)?;
        let mut changes = DirectoryChanges::default()
            .and_remove::<Group>(&old_name)
            .and_put(&group)?;
        for member in self.group_members(self.group(name)?) {
            let mut member = member.clone();
            member.groups.remove(&old_name.to_ascii_lowercase());
            member.groups.insert(group.entity.name.to_ascii_lowercase());
            changes = changes.and_put(&member)?;
        }
        Ok(changes)
    }

    /// Deletes a group. Fails if it still has members or policies.
    pub fn delete_group(&self, name: &str) -> Result<DirectoryChanges, IamError> {
        let group = self.group(name)?;
        let required_step = if self.group_members(group).next().is_some() {
            "remove users from group"
        } else if !group.rights.inline.is_empty() {
            "delete policies"
        } else if !group.rights.attached.is_empty() {
            "detach all policies"
        } else {
            return Ok(DirectoryChanges::remove_document(group));
        };
        Err(IamError::DeleteConflict(format!(
            "Cannot delete entity, must {required_step} first."
        )))
    }
}

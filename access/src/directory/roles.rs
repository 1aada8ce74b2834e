//! IAM role operations.

use super::Directory;
use super::changes::{CreationInfo, DirectoryChanges};
use super::documents::Role;
use super::error::IamError;
use super::names::{self, USER_OR_ROLE_NAME_CHARS_MAX};
use super::users::EntitySpec;
use crate::policy::limits;
use crate::{NamedPolicy, Policy};

/// Valid range of a role's maximum session duration, in seconds.
const SESSION_DURATION_RANGE_S: std::ops::RangeInclusive<u32> = 3_600..=43_200;
/// Maximum length of a description, in characters.
const DESCRIPTION_CHARS_MAX: usize = 1_000;

/// The updatable fields of a role. `None` leaves a field unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RoleUpdate<'a> {
    pub trust_policy: Option<&'a str>,
    pub description: Option<&'a str>,
    /// Maximum session duration in seconds.
    pub max_session_duration_s: Option<u32>,
}

impl RoleUpdate<'_> {
    fn apply_to(self, directory: &Directory, role: &mut Role) -> Result<(), IamError> {
        if let Some(trust_policy) = self.trust_policy {
            if limits::count_non_whitespace_chars(trust_policy) > limits::TRUST_POLICY_CHARS_MAX {
                return Err(IamError::quota_exceeded(
                    "ACLSizePerRole",
                    limits::TRUST_POLICY_CHARS_MAX,
                ));
            }
            role.trust_ids = directory.bind_principals(&Policy::parse_trust(trust_policy)?)?;
            trust_policy.clone_into(&mut role.trust);
        }
        if let Some(description) = self.description {
            check_description(description)?;
            role.description = Some(description.to_owned()).filter(|text| !text.is_empty());
        }
        if let Some(duration_s) = self.max_session_duration_s {
            if !SESSION_DURATION_RANGE_S.contains(&duration_s) {
                let message = format!(
                    "maxSessionDuration must be between {} and {} seconds.",
                    SESSION_DURATION_RANGE_S.start(),
                    SESSION_DURATION_RANGE_S.end()
                );
                return Err(IamError::ValidationError(message));
            }
            role.session_s_max = duration_s;
        }
        Ok(())
    }
}

/// Validates the description of a role or policy.
pub fn check_description(description: &str) -> Result<(), IamError> {
    if description.chars().count() > DESCRIPTION_CHARS_MAX {
        let message =
            format!("A description must be at most {DESCRIPTION_CHARS_MAX} characters long.");
        return Err(IamError::ValidationError(message));
    }
    Ok(())
}

impl Directory {
    pub fn role(&self, name: &str) -> Result<&Role, IamError> {
        let entry = self.roles.get(&name.to_ascii_lowercase());
        let not_found_error =
            || IamError::NoSuchEntity(format!("The role with name {name} cannot be found."));
        entry
            .map(|entry| &entry.document)
            .ok_or_else(not_found_error)
    }

    /// Returns the role's parsed trust policy. Returns `None` if the policy cannot be parsed, in
    /// which case nobody can assume the role.
    pub fn named_trust_policy(&self, role: &Role) -> Option<NamedPolicy> {
        let name = format!("the trust policy of the role {}", role.entity.name);
        Some(NamedPolicy {
            name,
            policy: role.parse_trust_policy().ok()?,
        })
    }

    pub fn create_role(
        &self,
        spec: EntitySpec<'_>,
        boundary_arn: Option<&str>,
        initial_fields: RoleUpdate<'_>,
        creation: &CreationInfo,
    ) -> Result<(DirectoryChanges, Role), IamError> {
        let entity = spec.into_entity("roleName", USER_OR_ROLE_NAME_CHARS_MAX, "AROA", creation)?;
        if self.roles.contains_key(&entity.name.to_ascii_lowercase()) {
            let message = format!("Role with name {} already exists.", entity.name);
            return Err(IamError::EntityAlreadyExists(message));
        }
        let boundary_arn = boundary_arn
            .map(|arn| self.check_attachable_arn(arn))
            .transpose()?;
        let mut role = Role {
            entity,
            boundary: boundary_arn,
            session_s_max: *SESSION_DURATION_RANGE_S.start(),
            ..Role::default()
        };
        initial_fields.apply_to(self, &mut role)?;
        Ok((DirectoryChanges::put_document(&role)?, role))
    }

    pub fn update_role(
        &self,
        name: &str,
        update: RoleUpdate<'_>,
    ) -> Result<DirectoryChanges, IamError> {
        let mut role = self.role(name)?.clone();
        update.apply_to(self, &mut role)?;
        DirectoryChanges::put_document(&role)
    }

    pub fn update_role_tags(
        &self,
        name: &str,
        modify: impl FnOnce(&mut std::collections::BTreeMap<String, String>),
    ) -> Result<DirectoryChanges, IamError> {
        let mut role = self.role(name)?.clone();
        modify(&mut role.entity.tags);
        names::check_tags(&role.entity.tags)?;
        DirectoryChanges::put_document(&role)
    }

    /// Sets or removes a role's permissions boundary.
    pub fn set_role_boundary(
        &self,
        name: &str,
        boundary_arn: Option<&str>,
    ) -> Result<DirectoryChanges, IamError> {
        let mut role = self.role(name)?.clone();
        role.boundary = boundary_arn
            .map(|arn| self.check_attachable_arn(arn))
            .transpose()?;
        DirectoryChanges::put_document(&role)
    }

    /// Deletes a role, which also invalidates its sessions. Fails if the role still has policies.
    pub fn delete_role(&self, name: &str) -> Result<DirectoryChanges, IamError> {
        let role = self.role(name)?;
        let required_step = if !role.rights.inline.is_empty() {
            "delete policies"
        } else if !role.rights.attached.is_empty() {
            "detach all policies"
        } else {
            return Ok(DirectoryChanges::remove_document(role));
        };
        Err(IamError::DeleteConflict(format!(
            "Cannot delete entity, must {required_step} first."
        )))
    }
}

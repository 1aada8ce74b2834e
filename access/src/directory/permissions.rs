//! Inline and attached policies of users, groups and roles.

use super::Directory;
use super::changes::DirectoryChanges;
use super::documents::PolicySet;
use super::error::IamError;
use super::names::{self, GROUP_OR_POLICY_NAME_CHARS_MAX};
use crate::Policy;
use crate::policy::limits;

/// Maximum number of managed policies attached to one entity.
const ATTACHED_POLICIES_MAX: usize = 20;

/// An entity that can have policies: a user, group or role, identified by name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PolicyHolder<'a> {
    User(&'a str),
    Group(&'a str),
    Role(&'a str),
}

impl PolicyHolder<'_> {
    /// Returns the entity type as used in responses and errors.
    pub fn entity_type(self) -> &'static str {
        match self {
            Self::User(_) => "user",
            Self::Group(_) => "group",
            Self::Role(_) => "role",
        }
    }

    fn max_inline_policy_chars(self) -> usize {
        match self {
            Self::User(_) => limits::USER_INLINE_CHARS_MAX,
            Self::Group(_) => limits::GROUP_INLINE_CHARS_MAX,
            Self::Role(_) => limits::ROLE_INLINE_CHARS_MAX,
        }
    }
}

impl Directory {
    pub fn policy_set_of(&self, holder: PolicyHolder<'_>) -> Result<&PolicySet, IamError> {
        Ok(match holder {
            PolicyHolder::User(name) => &self.user(name)?.rights,
            PolicyHolder::Group(name) => &self.group(name)?.rights,
            PolicyHolder::Role(name) => &self.role(name)?.rights,
        })
    }

    fn update_policy_set(
        &self,
        holder: PolicyHolder<'_>,
        modify: impl FnOnce(&mut PolicySet) -> Result<(), IamError>,
    ) -> Result<DirectoryChanges, IamError> {
        match holder {
            PolicyHolder::User(name) => {
                let mut user = self.user(name)?.clone();
                modify(&mut user.rights)?;
                DirectoryChanges::put_document(&user)
            }
            PolicyHolder::Group(name) => {
                let mut group = self.group(name)?.clone();
                modify(&mut group.rights)?;
                DirectoryChanges::put_document(&group)
            }
            PolicyHolder::Role(name) => {
                let mut role = self.role(name)?.clone();
                modify(&mut role.rights)?;
                DirectoryChanges::put_document(&role)
            }
        }
    }

    pub fn inline_policy(
        &self,
        holder: PolicyHolder<'_>,
        policy_name: &str,
    ) -> Result<&str, IamError> {
        let policy_text = self
            .policy_set_of(holder)?
            .inline
            .get(policy_name)
            .map(String::as_str);
        policy_text.ok_or_else(|| no_such_policy_error(holder, policy_name))
    }

    /// Creates or replaces an inline policy.
    pub fn put_inline_policy(
        &self,
        holder: PolicyHolder<'_>,
        policy_name: &str,
        policy_text: &str,
    ) -> Result<DirectoryChanges, IamError> {
        names::check_name("policyName", policy_name, GROUP_OR_POLICY_NAME_CHARS_MAX)?;
        self.update_policy_set(holder, |policy_set| {
            Policy::parse_identity(policy_text)?;
            policy_set
                .inline
                .insert(policy_name.to_owned(), policy_text.to_owned());
            let max_chars = holder.max_inline_policy_chars();
            if policy_set
                .inline
                .values()
                .map(|text| limits::count_non_whitespace_chars(text))
                .sum::<usize>()
                > max_chars
            {
                let message = format!(
                    "Maximum policy size of {max_chars} bytes exceeded for {}",
                    holder.entity_type()
                );
                return Err(IamError::LimitExceeded(message));
            }
            Ok(())
        })
    }

    pub fn delete_inline_policy(
        &self,
        holder: PolicyHolder<'_>,
        policy_name: &str,
    ) -> Result<DirectoryChanges, IamError> {
        self.update_policy_set(holder, |policy_set| {
            match policy_set.inline.remove(policy_name) {
                Some(_) => Ok(()),
                None => Err(no_such_policy_error(holder, policy_name)),
            }
        })
    }

    pub fn attach_policy(
        &self,
        holder: PolicyHolder<'_>,
        policy_arn: &str,
    ) -> Result<DirectoryChanges, IamError> {
        let policy_arn = self.check_attachable_arn(policy_arn)?;
        self.update_policy_set(holder, |policy_set| {
            policy_set.attached.insert(policy_arn);
            if policy_set.attached.len() > ATTACHED_POLICIES_MAX {
                return Err(IamError::quota_exceeded(
                    "PoliciesPerEntity",
                    ATTACHED_POLICIES_MAX,
                ));
            }
            Ok(())
        })
    }

    pub fn detach_policy(
        &self,
        holder: PolicyHolder<'_>,
        policy_arn: &str,
    ) -> Result<DirectoryChanges, IamError> {
        self.update_policy_set(holder, |policy_set| {
            if policy_set.attached.remove(policy_arn) {
                return Ok(());
            }
            Err(IamError::NoSuchEntity(format!(
                "Policy {policy_arn} was not found."
            )))
        })
    }
}

fn no_such_policy_error(holder: PolicyHolder<'_>, policy_name: &str) -> IamError {
    IamError::NoSuchEntity(format!(
        "The {} policy with name {policy_name} cannot be found.",
        holder.entity_type()
    ))
}

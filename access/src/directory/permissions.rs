//! The policies of users, groups and roles: their own, and the managed ones that are attached to them.

use super::Directory;
use super::changes::Changes;
use super::documents::PolicySet;
use super::error::IamError;
use super::names::{self, LONG_NAME_MAX};
use crate::Policy;
use crate::policy::limits;

/// Most managed policies that one of them can have.
const ATTACHED_MAX: usize = 20;
/// Who has policies, by name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PolicyHolder<'a> {
    /// A user.
    User(&'a str),
    /// A group.
    Group(&'a str),
    /// A role.
    Role(&'a str),
}

impl PolicyHolder<'_> {
    /// In answers and errors.
    pub fn kind(self) -> &'static str {
        match self {
            Self::User(_) => "user",
            Self::Group(_) => "group",
            Self::Role(_) => "role",
        }
    }

    fn characters_max(self) -> usize {
        match self {
            Self::User(_) => limits::USER,
            Self::Group(_) => limits::GROUP,
            Self::Role(_) => limits::ROLE,
        }
    }
}

impl Directory {
    /// What policies somebody has.
    pub fn permissions(&self, holder: PolicyHolder<'_>) -> Result<&PolicySet, IamError> {
        Ok(match holder {
            PolicyHolder::User(name) => &self.user(name)?.rights,
            PolicyHolder::Group(name) => &self.group(name)?.rights,
            PolicyHolder::Role(name) => &self.role(name)?.rights,
        })
    }

    fn change(
        &self,
        holder: PolicyHolder<'_>,
        change: impl FnOnce(&mut PolicySet) -> Result<(), IamError>,
    ) -> Result<Changes, IamError> {
        match holder {
            PolicyHolder::User(name) => {
                let mut user = self.user(name)?.clone();
                change(&mut user.rights)?;
                Changes::put(&user)
            }
            PolicyHolder::Group(name) => {
                let mut group = self.group(name)?.clone();
                change(&mut group.rights)?;
                Changes::put(&group)
            }
            PolicyHolder::Role(name) => {
                let mut role = self.role(name)?.clone();
                change(&mut role.rights)?;
                Changes::put(&role)
            }
        }
    }

    /// A policy of somebody's own.
    pub fn inline_policy(&self, holder: PolicyHolder<'_>, name: &str) -> Result<&str, IamError> {
        let found = self.permissions(holder)?.inline.get(name).map(String::as_str);
        found.ok_or_else(|| no_such_policy(holder, name))
    }

    /// Gives somebody a policy of its own, in place of the one of this name.
    pub fn put_inline(&self, holder: PolicyHolder<'_>, name: &str, text: &str) -> Result<Changes, IamError> {
        names::check("policyName", name, LONG_NAME_MAX)?;
        self.change(holder, |permissions| {
            Policy::parse_identity(text)?;
            permissions.inline.insert(name.to_owned(), text.to_owned());
            let limit = holder.characters_max();
            if permissions.inline.values().map(|text| limits::size(text)).sum::<usize>() > limit {
                let text = format!("Maximum policy size of {limit} bytes exceeded for {}", holder.kind());
                return Err(IamError::LimitExceeded(text));
            }
            Ok(())
        })
    }

    /// Takes one away.
    pub fn delete_inline(&self, holder: PolicyHolder<'_>, name: &str) -> Result<Changes, IamError> {
        self.change(holder, |permissions| match permissions.inline.remove(name) {
            Some(_) => Ok(()),
            None => Err(no_such_policy(holder, name)),
        })
    }

    /// Attaches a managed policy.
    pub fn attach(&self, holder: PolicyHolder<'_>, arn: &str) -> Result<Changes, IamError> {
        let arn = self.attachable_arn(arn)?;
        self.change(holder, |permissions| {
            permissions.attached.insert(arn);
            if permissions.attached.len() > ATTACHED_MAX {
                return Err(IamError::quota("PoliciesPerEntity", ATTACHED_MAX));
            }
            Ok(())
        })
    }

    /// Detaches one.
    pub fn detach(&self, holder: PolicyHolder<'_>, arn: &str) -> Result<Changes, IamError> {
        self.change(holder, |permissions| {
            if permissions.attached.remove(arn) {
                return Ok(());
            }
            Err(IamError::NoSuchEntity(format!("Policy {arn} was not found.")))
        })
    }
}

fn no_such_policy(holder: PolicyHolder<'_>, name: &str) -> IamError {
    IamError::NoSuchEntity(format!("The {} policy with name {name} cannot be found.", holder.kind()))
}

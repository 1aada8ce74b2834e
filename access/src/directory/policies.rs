//! Managed policies, both built-in and customer managed, and their versions.

use super::changes::{CreationInfo, DirectoryChanges};
use super::documents::{Document as _, Entity, ManagedPolicy, PolicyVersion};
use super::error::IamError;
use super::names::{GROUP_OR_POLICY_NAME_CHARS_MAX, check_tags};
use super::roles::check_description;
use super::users::EntitySpec;
use super::{Directory, PolicyEntry};
use crate::builtin::{self, BuiltinPolicy};
use crate::policy::limits;
use crate::{ACCOUNT_ID, Policy};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// Maximum number of versions per policy.
const VERSIONS_MAX: usize = 5;

/// The built-in policies, converted to the same form as stored policies.
static BUILTIN_POLICY_ENTRIES: LazyLock<Vec<PolicyEntry>> = LazyLock::new(|| {
    builtin::all()
        .iter()
        .map(|policy| builtin_to_managed_policy(policy).into())
        .collect()
});

fn builtin_to_managed_policy(policy: &BuiltinPolicy) -> ManagedPolicy {
    let entity = Entity {
        name: policy.name.to_owned(),
        path: "/".to_owned(),
        id: format!("ANPA{}", policy.name.to_ascii_uppercase()),
        ..Entity::default()
    };
    let version = PolicyVersion {
        text: policy.policy_json.to_owned(),
        created_s: 0,
    };
    ManagedPolicy {
        entity,
        description: Some(policy.description.to_owned()),
        versions: BTreeMap::from([(1, version)]),
        default: 1,
        is_builtin: true,
        ..ManagedPolicy::default()
    }
}

fn check_policy_text(policy_text: &str) -> Result<(), IamError> {
    if limits::count_non_whitespace_chars(policy_text) > limits::MANAGED_POLICY_CHARS_MAX {
        return Err(IamError::quota_exceeded(
            "PolicySize",
            limits::MANAGED_POLICY_CHARS_MAX,
        ));
    }
    Policy::parse_identity(policy_text)?;
    Ok(())
}

fn no_such_policy_error(arn: &str) -> IamError {
    IamError::NoSuchEntity(format!("Policy {arn} was not found."))
}

impl Directory {
    /// Looks up a managed policy by ARN.
    pub(super) fn policy_entry(&self, arn: &str) -> Option<&PolicyEntry> {
        let account_and_resource = arn.strip_prefix("arn:aws:iam::")?;
        if account_and_resource.starts_with("aws:") {
            return BUILTIN_POLICY_ENTRIES
                .iter()
                .find(|entry| entry.document.arn() == arn);
        }
        let path_and_name = account_and_resource
            .strip_prefix(ACCOUNT_ID)?
            .strip_prefix(":policy/")?;
        let name = path_and_name.rsplit('/').next()?.to_ascii_lowercase();
        self.customer_policies
            .get(&name)
            .filter(|entry| entry.document.arn() == arn)
    }

    /// Returns the customer managed policies.
    pub fn customer_policies(&self) -> impl Iterator<Item = &ManagedPolicy> {
        self.customer_policies.values().map(|entry| &entry.document)
    }

    /// Returns the customer managed and built-in policies.
    pub fn all_managed_policies(&self) -> impl Iterator<Item = &ManagedPolicy> {
        self.customer_policies()
            .chain(BUILTIN_POLICY_ENTRIES.iter().map(|entry| &entry.document))
    }

    pub fn managed_policy(&self, arn: &str) -> Result<&ManagedPolicy, IamError> {
        self.policy_entry(arn)
            .map(|entry| &entry.document)
            .ok_or_else(|| no_such_policy_error(arn))
    }

    /// Returns an owned copy of `arn`. Fails if no managed policy has that ARN.
    pub(super) fn check_attachable_arn(&self, arn: &str) -> Result<String, IamError> {
        if self.policy_entry(arn).is_none() {
            let message = format!("Policy {arn} does not exist or is not attachable.");
            return Err(IamError::NoSuchEntity(message));
        }
        Ok(arn.to_owned())
    }

    /// Returns how many entities have the policy attached, and how many use it as their permissions
    /// boundary.
    pub fn policy_usage_counts(&self, arn: &str) -> (usize, usize) {
        self.indexes
            .usage_counts_by_policy
            .get(arn)
            .copied()
            .unwrap_or_default()
    }

    pub fn create_policy(
        &self,
        spec: EntitySpec<'_>,
        description: Option<&str>,
        policy_text: &str,
        creation: &CreationInfo,
    ) -> Result<(DirectoryChanges, ManagedPolicy), IamError> {
        let entity = spec.into_entity(
            "policyName",
            GROUP_OR_POLICY_NAME_CHARS_MAX,
            "ANPA",
            creation,
        )?;
        check_description(description.unwrap_or_default())?;
        check_policy_text(policy_text)?;
        if self
            .customer_policies
            .contains_key(&entity.name.to_ascii_lowercase())
        {
            let message = format!(
                "A policy called {} already exists. Duplicate names are not allowed.",
                entity.name
            );
            return Err(IamError::EntityAlreadyExists(message));
        }
        let first_version = PolicyVersion {
            text: policy_text.to_owned(),
            created_s: creation.now_s,
        };
        let policy = ManagedPolicy {
            entity,
            description: description.map(str::to_owned),
            updated_s: creation.now_s,
            versions: BTreeMap::from([(1, first_version)]),
            default: 1,
            next: 2,
            is_builtin: false,
        };
        Ok((DirectoryChanges::put_document(&policy)?, policy))
    }

    /// Adds a version to a policy. Returns the changes and the new version number.
    pub fn add_policy_version(
        &self,
        arn: &str,
        policy_text: &str,
        set_as_default: bool,
        creation: &CreationInfo,
    ) -> Result<(DirectoryChanges, u32), IamError> {
        let mut policy = self.modifiable_policy(arn)?.clone();
        check_policy_text(policy_text)?;
        if policy.versions.len() >= VERSIONS_MAX {
            let message = "A managed policy can have up to 5 versions. Before you create a new version, you \
                 must delete an existing version.";
            return Err(IamError::LimitExceeded(message.to_owned()));
        }
        let version_number = policy.next;
        policy.next = version_number.saturating_add(1);
        policy.updated_s = creation.now_s;
        policy.versions.insert(
            version_number,
            PolicyVersion {
                text: policy_text.to_owned(),
                created_s: creation.now_s,
            },
        );
        if set_as_default {
            policy.default = version_number;
        }
        Ok((DirectoryChanges::put_document(&policy)?, version_number))
    }

    pub fn set_default_policy_version(
        &self,
        arn: &str,
        version_number: u32,
        time_source: &CreationInfo,
    ) -> Result<DirectoryChanges, IamError> {
        let mut policy = self.modifiable_policy(arn)?.clone();
        if !policy.versions.contains_key(&version_number) {
            return Err(no_such_version_error(arn, version_number));
        }
        policy.default = version_number;
        policy.updated_s = time_source.now_s;
        DirectoryChanges::put_document(&policy)
    }

    /// Deletes a version other than the default one.
    pub fn delete_policy_version(
        &self,
        arn: &str,
        version_number: u32,
    ) -> Result<DirectoryChanges, IamError> {
        let mut policy = self.modifiable_policy(arn)?.clone();
        if policy.default == version_number {
            let message = "Cannot delete the default version of a policy.";
            return Err(IamError::DeleteConflict(message.to_owned()));
        }
        policy
            .versions
            .remove(&version_number)
            .ok_or_else(|| no_such_version_error(arn, version_number))?;
        DirectoryChanges::put_document(&policy)
    }

    pub fn update_policy_tags(
        &self,
        arn: &str,
        modify: impl FnOnce(&mut BTreeMap<String, String>),
    ) -> Result<DirectoryChanges, IamError> {
        let mut policy = self.modifiable_policy(arn)?.clone();
        modify(&mut policy.entity.tags);
        check_tags(&policy.entity.tags)?;
        DirectoryChanges::put_document(&policy)
    }

    /// Deletes a policy. Fails if it is in use or has more than one version.
    pub fn delete_policy(&self, arn: &str) -> Result<DirectoryChanges, IamError> {
        let policy = self.modifiable_policy(arn)?;
        let message = if self.policy_usage_counts(arn) != (0, 0) {
            "Cannot delete a policy attached to entities."
        } else if policy.versions.len() > 1 {
            "This policy has more than one version. Before you delete a policy, you must delete \
             the policy's versions. The default version is deleted with the policy."
        } else {
            return Ok(DirectoryChanges::remove_document(policy));
        };
        Err(IamError::DeleteConflict(message.to_owned()))
    }

    /// Looks up a customer managed policy. Fails for built-in policies, which are immutable.
    fn modifiable_policy(&self, arn: &str) -> Result<&ManagedPolicy, IamError> {
        let policy = self.managed_policy(arn)?;
        if policy.is_builtin {
            let message = format!("Policy {arn} is built in and cannot be changed.");
            return Err(IamError::AccessDenied(message));
        }
        Ok(policy)
    }
}

pub fn no_such_version_error(arn: &str, version_number: u32) -> IamError {
    IamError::NoSuchEntity(format!(
        "Policy {arn} version v{version_number} does not exist or is not attachable."
    ))
}

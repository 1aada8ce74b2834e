//! Plans the import of a MinIO IAM export. Translates it into IAM entities (users, groups and
//! policies) and access keys, and determines which of them this cluster lacks.
//!
//! MinIO's users become IAM users, which own no buckets and have only the rights that their
//! policies allow. The import never changes an existing entity, except to add access keys to a
//! user.
//!
//! If an entity is skipped, everything that depends on it is skipped too. The skipped entity may
//! hold a `Deny`, and importing its dependents without it would give them more rights.
//!
//! Each entity is stored as a JSON document. This module builds the documents directly instead of
//! using the IAM API, because MinIO users may exceed that API's quotas on keys, groups and
//! policies.

use super::export::{MinioExport, PolicyMapping, ServiceAccount, Status};
use super::policy::{self, TranslatedPolicy};
use anyhow::{Context, Result, anyhow, bail, ensure};
use rand::distr::{Alphanumeric, SampleString};
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tenfour_access::Directory;
use tenfour_access::directory::{
    Document, Entity, Group, ManagedPolicy, PolicySet, PolicyVersion, User, document_key,
    is_valid_user_name,
};
use tenfour_metadata_client::api::cluster::{IAM_DOCUMENT_BYTES_MAX, IdentityChange};
use tenfour_metadata_client::api::{Config, User as AccessKey};
use tenfour_ops::dates::iso_date;
use tenfour_ops::requester::iam_directory;
use tenfour_types::limits::ACCESS_KEY_BYTES_MAX;

/// The tag that holds a user's original MinIO name. It is set only if the IAM user has a different
/// name.
const USER_NAME_TAG: &str = "minio-user";
/// MinIO's built-in policies for administrators. Every export contains them, but they are imported
/// only if they are attached to a user or group.
const ADMIN_POLICIES: [&str; 2] = ["consoleAdmin", "diagnostics"];
/// Claims (token attributes) that a service account has only if its parent is an LDAP or OpenID
/// user.
const EXTERNAL_IDENTITY_CLAIMS: [&str; 4] = ["ldapUser", "roleArn", "sub", "iss"];
const EXTERNAL_IDENTITY_SKIP_REASON: &str = "not a built-in MinIO user or group; for LDAP and \
     OpenID identities, create a role with the same policies";
const SECRET_KEY_LEN_RANGE: std::ops::RangeInclusive<usize> = 8..=1024;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum EntryKind {
    Policy,
    Group,
    User,
    ServiceAccount,
    Mapping,
    File,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum EntryOutcome {
    Created,
    Unchanged,
    Skipped,
}

/// The import result for one entry of the export.
#[derive(Debug, Serialize)]
pub(super) struct EntryReport {
    pub kind: EntryKind,
    /// The name in MinIO.
    pub name: String,
    pub outcome: EntryOutcome,
    /// Why the entry is skipped, or how it differs from the original.
    pub notes: Vec<String>,
}

#[derive(Default)]
pub(super) struct ImportPlan {
    pub entries: Vec<EntryReport>,
    /// The changes to commit, in order. Each step depends only on earlier ones.
    ///
    /// A step must be committed atomically, so that an access key never exists without the IAM user
    /// document that lists it. The cluster treats a key that no document lists as a standalone
    /// user, and such a user may own buckets.
    pub steps: Vec<IdentityChange>,
}

/// Plans the import of `export`. `root_user_name` is the name of MinIO's root user. The caller must
/// supply it, because the export does not contain it.
pub(super) fn plan_import(
    export: &MinioExport,
    root_user_name: Option<&str>,
    config: &Config,
    now_s: u64,
) -> ImportPlan {
    let mut planner = ImportPlanner {
        export,
        root_user_name,
        config,
        existing_iam: iam_directory(config),
        now_s,
        plan: ImportPlan::default(),
        current_step: IdentityChange::default(),
        reserved_document_keys: BTreeSet::new(),
        policy_arns: BTreeMap::new(),
        iam_group_names: BTreeMap::new(),
        groups_by_user: BTreeMap::new(),
    };
    planner.plan_all_entries();
    planner.plan
}

struct ImportPlanner<'a> {
    export: &'a MinioExport,
    root_user_name: Option<&'a str>,
    config: &'a Config,
    existing_iam: Arc<Directory>,
    now_s: u64,
    plan: ImportPlan,
    /// The changes for the export entry that is being planned.
    current_step: IdentityChange,
    /// Storage keys of the IAM documents planned for earlier entries of the export. They are used
    /// to detect name collisions.
    reserved_document_keys: BTreeSet<String>,
    /// ARNs of the imported policies, by MinIO policy name and `UserNameSource`. A policy that
    /// refers to the requester's user name may be imported twice, once for each `UserNameSource`.
    policy_arns: BTreeMap<(&'a str, UserNameSource), String>,
    /// Maps the MinIO name of each imported group to its lowercase IAM name.
    iam_group_names: BTreeMap<&'a str, String>,
    /// The MinIO groups of each MinIO user.
    groups_by_user: BTreeMap<&'a str, BTreeSet<&'a str>>,
}

/// Where a translated policy finds the requester's MinIO user name. It uses the IAM user's name if
/// the two are the same, and the `USER_NAME_TAG` tag otherwise.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum UserNameSource {
    IamName,
    PrincipalTag,
}

impl UserNameSource {
    fn translate_policy(self, policy: &Value) -> Result<TranslatedPolicy> {
        match self {
            Self::IamName => policy::translate(policy, "aws:username"),
            Self::PrincipalTag => {
                policy::translate(policy, &format!("aws:PrincipalTag/{USER_NAME_TAG}"))
            }
        }
    }
}

impl<'a> ImportPlanner<'a> {
    fn plan_all_entries(&mut self) {
        let export = self.export;
        for (policy_name, policy) in &export.policies {
            let mut mappings = export
                .user_mappings
                .values()
                .chain(export.group_mappings.values());
            if !ADMIN_POLICIES.contains(&policy_name.as_str())
                || mappings.any(|mapping| {
                    mapping
                        .policy_names()
                        .any(|mapped_name| mapped_name == policy_name)
                })
            {
                self.plan_entry(EntryKind::Policy, policy_name, |planner, notes| {
                    let translation = UserNameSource::IamName.translate_policy(policy)?;
                    notes.extend(translation.notes);
                    let iam_name = planner.reserve_iam_name::<ManagedPolicy>(policy_name, notes);
                    let arn = planner.ensure_policy(&iam_name, translation.text)?;
                    planner
                        .policy_arns
                        .insert((policy_name, UserNameSource::IamName), arn);
                    Ok(())
                });
            }
        }
        for (group_name, group) in &export.groups {
            for member in group.members.iter().flatten() {
                self.groups_by_user
                    .entry(member)
                    .or_default()
                    .insert(group_name);
            }
            self.plan_entry(EntryKind::Group, group_name, |planner, notes| {
                planner.add_group(group_name, notes)
            });
        }
        let mut accounts_by_parent: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for (access_key, account) in &export.service_accounts {
            let accounts = accounts_by_parent.entry(&account.parent).or_default();
            accounts.push((access_key, account));
        }
        let mut add_service_accounts_of =
            |planner: &mut Self, parent_name: &str, mut parent_user: Option<User>| {
                for (access_key, account) in
                    accounts_by_parent.remove(parent_name).unwrap_or_default()
                {
                    planner.plan_entry(EntryKind::ServiceAccount, access_key, |planner, notes| {
                        planner.add_service_account(
                            access_key,
                            account,
                            parent_user.as_mut(),
                            notes,
                        )
                    });
                }
            };
        for user_name in export.users.keys() {
            let user = self.plan_entry(EntryKind::User, user_name, |planner, notes| {
                planner.add_user(user_name, notes)
            });
            add_service_accounts_of(self, user_name, user);
        }
        for account in export.service_accounts.values() {
            add_service_accounts_of(self, &account.parent, None);
        }
        self.skip_unsupported_entries();
    }

    fn skip_unsupported_entries(&mut self) {
        let export = self.export;
        let user_mappings = export.user_mappings.iter();
        let group_mappings = export.group_mappings.iter();
        let external_mappings = user_mappings
            .filter(|(name, _)| !export.users.contains_key(*name))
            .chain(group_mappings.filter(|(name, _)| !export.groups.contains_key(*name)))
            .chain(&export.external_mappings);
        for (name, mapping) in external_mappings {
            self.plan_entry::<()>(EntryKind::Mapping, name, |_, _| {
                bail!("{EXTERNAL_IDENTITY_SKIP_REASON} ({})", mapping.policy)
            });
        }
        for name in &export.unknown_files {
            self.plan_entry::<()>(EntryKind::File, name, |_, _| {
                bail!("skipped: this file is not a recognised part of a MinIO IAM export")
            });
        }
    }

    /// Runs `plan_changes` for one entry of the export, and appends the resulting changes and the
    /// entry's outcome to the plan. If `plan_changes` fails, its changes are discarded and the
    /// entry is reported as skipped.
    fn plan_entry<T>(
        &mut self,
        kind: EntryKind,
        name: &str,
        plan_changes: impl FnOnce(&mut Self, &mut Vec<String>) -> Result<T>,
    ) -> Option<T> {
        let mut notes = Vec::new();
        let result = plan_changes(self, &mut notes);
        let step = std::mem::take(&mut self.current_step);
        let outcome = match &result {
            Err(error) => {
                notes = vec![format!("{error:#}")];
                EntryOutcome::Skipped
            }
            Ok(_) if step.documents.is_empty() => EntryOutcome::Unchanged,
            Ok(_) => {
                self.plan.steps.push(step);
                EntryOutcome::Created
            }
        };
        self.plan.entries.push(EntryReport {
            kind,
            name: name.to_owned(),
            outcome,
            notes,
        });
        result.ok()
    }

    fn add_group(&mut self, minio_name: &'a str, notes: &mut Vec<String>) -> Result<()> {
        let iam_name = self.reserve_iam_name::<Group>(minio_name, notes);
        let group = Group {
            entity: self.new_entity("AGPA", &iam_name),
            rights: self.translate_group_rights(minio_name, UserNameSource::IamName, notes)?,
        };
        match self.existing_iam.group(&iam_name) {
            Ok(existing_group) if existing_group.rights == group.rights => {}
            Ok(_) => return Err(conflict_error("group", &iam_name)),
            Err(_) => self.create_document(&group)?,
        }
        self.iam_group_names
            .insert(minio_name, iam_name.to_ascii_lowercase());
        Ok(())
    }

    fn translate_group_rights(
        &mut self,
        group_name: &str,
        name_source: UserNameSource,
        notes: &mut Vec<String>,
    ) -> Result<PolicySet> {
        let export = self.export;
        let mut rights =
            self.rights_from_mapping(export.group_mappings.get(group_name), name_source, notes)?;
        if export.groups[group_name].status == Status::Disabled {
            notes.push(format!(
                "the group {group_name} is disabled, which in MinIO denies its members all access; \
                 the inline policy `disabled` has the same effect here"
            ));
            let deny_all = json!({ "Effect": "Deny", "Action": "*", "Resource": "*" });
            let text = policy::policy_text(&[deny_all]);
            rights.inline.insert("disabled".to_owned(), text);
        }
        Ok(rights)
    }

    fn rights_from_mapping(
        &mut self,
        mapping: Option<&'a PolicyMapping>,
        name_source: UserNameSource,
        notes: &mut Vec<String>,
    ) -> Result<PolicySet> {
        let mut rights = PolicySet::default();
        for policy_name in mapping.into_iter().flat_map(PolicyMapping::policy_names) {
            let Some(policy) = self.export.policies.get(policy_name) else {
                notes.push(format!("its policy {policy_name} does not exist in MinIO"));
                continue;
            };
            let name_source = match policy::uses_user_name(policy) {
                true => name_source,
                false => UserNameSource::IamName,
            };
            let arn = self.policy_arns.get(&(policy_name, name_source));
            let arn = arn.with_context(|| {
                format!("depends on policy {policy_name}, which could not be imported")
            })?;
            rights.attached.insert(arn.clone());
        }
        Ok(rights)
    }

    /// Adds an IAM user and its access key for the MinIO user `minio_name`. Returns the user's
    /// document as it will be after the import.
    fn add_user(&mut self, minio_name: &'a str, notes: &mut Vec<String>) -> Result<User> {
        let minio_user = &self.export.users[minio_name];
        let iam_name = self.reserve_iam_name::<User>(minio_name, notes);
        let user =
            self.build_user_inheriting_rights(&iam_name, minio_name, &BTreeSet::new(), notes)?;
        let mut user = self.reconcile_with_existing_user(user, minio_name)?;
        let is_enabled = minio_user.status == Status::Enabled;
        self.ensure_access_key(&mut user, minio_name, &minio_user.secret_key, is_enabled)?;
        Ok(user)
    }

    /// Adds a service account. An account with exactly its parent's rights becomes another access
    /// key of the parent. Any other account becomes a separate IAM user with the parent's policies,
    /// because an access key cannot have policies of its own.
    fn add_service_account(
        &mut self,
        access_key: &str,
        account: &'a ServiceAccount,
        parent_user: Option<&mut User>,
        notes: &mut Vec<String>,
    ) -> Result<()> {
        let parent_name = account.parent.as_str();
        let has_claim = |claim_name: &&str| account.claim(claim_name).is_some();
        ensure!(
            !EXTERNAL_IDENTITY_CLAIMS.iter().any(has_claim),
            "its parent user {parent_name} is an LDAP or OpenID user; create an IAM user or a \
             role for the application"
        );
        ensure!(
            !self.export.users.contains_key(access_key),
            "a MinIO user in the export has the same access key"
        );
        let parent_status = match (self.export.users.get(parent_name), &parent_user) {
            (Some(minio_user), Some(_)) => minio_user.status,
            (Some(_), None) => bail!("its parent {parent_name} could not be imported"),
            (None, _) if self.root_user_name == Some(parent_name) => Status::Enabled,
            (None, _) => bail!(
                "its parent {parent_name} is not in the export; if that is MinIO's root user, pass \
                 --root-user {parent_name}"
            ),
        };
        if parent_status == Status::Disabled {
            notes.push(format!(
                "imported as disabled, because its parent {parent_name} is disabled"
            ));
        }
        let is_enabled = account.status == Status::Enabled && parent_status == Status::Enabled;
        let session_policy = account.effective_session_policy()?;
        let expires_at_ms = account.expires_at_ms()?;
        let own_groups = account.groups.iter().flatten().map(String::as_str);
        let parent_groups = self.groups_by_user.get(parent_name);
        let extra_groups: BTreeSet<&str> = own_groups
            .filter(|group| parent_groups.is_none_or(|groups| !groups.contains(group)))
            .collect();
        let has_exactly_parent_rights =
            session_policy.is_none() && expires_at_ms.is_none() && extra_groups.is_empty();
        let is_parent_root = parent_user.is_none();
        if let Some(parent_user) = parent_user.filter(|_| has_exactly_parent_rights) {
            return self.ensure_access_key(
                parent_user,
                access_key,
                &account.secret_key,
                is_enabled,
            );
        }

        let iam_name = self.reserve_iam_name::<User>(access_key, notes);
        let mut user =
            self.build_user_inheriting_rights(&iam_name, parent_name, &extra_groups, notes)?;
        if is_parent_root {
            user.rights.attached = ["arn:aws:iam::aws:policy/AmazonS3FullAccess".to_owned()].into();
            notes.push(
                "has full access to all buckets, but cannot manage users or the cluster".to_owned(),
            );
        }
        if let Some(expires_at_ms) = expires_at_ms {
            let expiry_date = iso_date(expires_at_ms);
            ensure!(
                expires_at_ms / 1000 > self.now_s,
                "it expired at {expiry_date}"
            );
            let deny_after_expiry = json!({
                "Effect": "Deny", "Action": "*", "Resource": "*",
                "Condition": { "DateGreaterThanEqualsIfExists": { "aws:CurrentTime": expiry_date } },
            });
            let text = policy::policy_text(&[deny_after_expiry]);
            user.rights.inline.insert("expiry".to_owned(), text);
        }
        if let Some(session_policy) = session_policy {
            let translation = UserNameSource::PrincipalTag
                .translate_policy(session_policy)
                .context("failed to translate its policy")?;
            notes.extend(translation.notes);
            let policy_name = format!("{iam_name}+boundary");
            user.boundary = Some(self.ensure_policy(&policy_name, translation.text)?);
        }
        let mut user = self.reconcile_with_existing_user(user, access_key)?;
        self.ensure_access_key(&mut user, access_key, &account.secret_key, is_enabled)
    }

    /// Returns an IAM user without access keys. It has the policies and groups of the MinIO user
    /// `minio_name`, and is also in `extra_groups`.
    fn build_user_inheriting_rights(
        &mut self,
        iam_name: &str,
        minio_name: &str,
        extra_groups: &BTreeSet<&'a str>,
        notes: &mut Vec<String>,
    ) -> Result<User> {
        let export = self.export;
        let mut user = User {
            entity: self.new_entity("AIDA", iam_name),
            ..User::default()
        };
        let name_source = if iam_name == minio_name {
            UserNameSource::IamName
        } else {
            let tags = &mut user.entity.tags;
            tags.insert(USER_NAME_TAG.to_owned(), minio_name.to_owned());
            UserNameSource::PrincipalTag
        };
        let mut groups = extra_groups.clone();
        groups.extend(self.groups_by_user.get(minio_name).into_iter().flatten());
        let mapping = export.user_mappings.get(minio_name);
        if name_source == UserNameSource::PrincipalTag {
            let group_mappings = groups
                .iter()
                .filter_map(|name| export.group_mappings.get(*name));
            for policy_name in group_mappings
                .chain(mapping)
                .flat_map(PolicyMapping::policy_names)
            {
                self.add_principal_tag_policy(policy_name);
            }
        }
        user.rights = self.rights_from_mapping(mapping, name_source, notes)?;
        for group_name in groups {
            let iam_group_name = self.iam_group_names.get(group_name).cloned();
            let iam_group_name = iam_group_name.with_context(|| {
                format!("depends on group {group_name}, which could not be imported")
            })?;
            // Pass throwaway note lists, because these notes were already reported for the group
            // itself.
            let group_rights_for_user =
                self.translate_group_rights(group_name, name_source, &mut Vec::new())?;
            if group_rights_for_user
                == self.translate_group_rights(
                    group_name,
                    UserNameSource::IamName,
                    &mut Vec::new(),
                )?
            {
                user.groups.insert(iam_group_name);
            } else {
                user.rights.attached.extend(group_rights_for_user.attached);
                user.rights.inline.extend(group_rights_for_user.inline);
            }
        }
        Ok(user)
    }

    /// If the policy `policy_name` refers to the requester's user name, adds a copy of the policy
    /// that reads the user name from the [`USER_NAME_TAG`] tag.
    ///
    /// Call this before the entry being planned makes any changes. The copy is planned as a
    /// separate entry, which would take over any changes already in `self.current_step`.
    fn add_principal_tag_policy(&mut self, policy_name: &'a str) {
        let Some(policy) = self.export.policies.get(policy_name) else {
            return;
        };
        let Some(arn) = self
            .policy_arns
            .get(&(policy_name, UserNameSource::IamName))
        else {
            return;
        };
        let iam_name = format!(
            "{}+{USER_NAME_TAG}",
            arn.rsplit('/').next().unwrap_or_default()
        );
        if policy::uses_user_name(policy)
            && self
                .reserved_document_keys
                .insert(document_key::<ManagedPolicy>(&iam_name))
        {
            self.plan_entry(EntryKind::Policy, &iam_name, |planner, _| {
                let arn = planner.ensure_policy(
                    &iam_name,
                    UserNameSource::PrincipalTag.translate_policy(policy)?.text,
                )?;
                planner
                    .policy_arns
                    .insert((policy_name, UserNameSource::PrincipalTag), arn);
                Ok(())
            });
        }
    }

    /// Returns the existing IAM user with the same name as `user`, or `user` if there is none.
    ///
    /// Fails if the existing user has different rights. Also fails if it lacks `access_key`,
    /// because it is then either an unrelated user, or one whose key was revoked after an earlier
    /// import.
    fn reconcile_with_existing_user(&self, user: User, access_key: &str) -> Result<User> {
        let Ok(existing_user) = self.existing_iam.user(user.name()).cloned() else {
            self.check_name_unused(&user)?;
            return Ok(user);
        };
        let name_tag = |user: &User| user.entity.tags.get(USER_NAME_TAG).cloned();
        let matches_planned_user = existing_user.name() == user.name()
            && existing_user.keys.contains_key(access_key)
            && existing_user.owner.is_none()
            && name_tag(&existing_user) == name_tag(&user)
            && (
                &existing_user.rights,
                &existing_user.groups,
                &existing_user.boundary,
            ) == (&user.rights, &user.groups, &user.boundary);
        matches_planned_user
            .then_some(existing_user)
            .ok_or_else(|| conflict_error("user", user.name()))
    }

    /// Adds the access key to the user, unless the user already has it.
    fn ensure_access_key(
        &mut self,
        user: &mut User,
        access_key: &str,
        secret_key: &str,
        is_enabled: bool,
    ) -> Result<()> {
        // The characters `/,=:` are rejected because they delimit the access key in a signed
        // request.
        let is_allowed_byte = |byte: u8| byte.is_ascii_graphic() && !b"/,=:".contains(&byte);
        ensure!(
            (1..=ACCESS_KEY_BYTES_MAX).contains(&access_key.len())
                && access_key.bytes().all(is_allowed_byte),
            "an access key must be at most {ACCESS_KEY_BYTES_MAX} ASCII characters, and must \
             not contain spaces or any of / , = :"
        );
        ensure!(
            SECRET_KEY_LEN_RANGE.contains(&secret_key.len()),
            "its secret key is missing, or is not {} to {} bytes long",
            SECRET_KEY_LEN_RANGE.start(),
            SECRET_KEY_LEN_RANGE.end()
        );
        if let Some(existing_key) = self.config.users.get(access_key) {
            ensure!(
                user.keys.contains_key(access_key),
                "its access key already belongs to the user {} in this cluster",
                existing_key.display_name
            );
            ensure!(
                existing_key.secret_key == secret_key && existing_key.enabled == is_enabled,
                "its access key already exists with a different secret or status, and was not changed"
            );
            return Ok(());
        }
        let mut updated_user = user.clone();
        updated_user.keys.insert(access_key.to_owned(), self.now_s);
        self.put_document(&updated_user)?;
        self.current_step.put_users.push(AccessKey {
            access_key: access_key.to_owned(),
            secret_key: secret_key.to_owned(),
            display_name: user.name().to_owned(),
            enabled: is_enabled,
            root: false,
        });
        *user = updated_user;
        Ok(())
    }

    /// Creates a managed policy, unless it exists. Returns its ARN.
    fn ensure_policy(&mut self, name: &str, text: String) -> Result<String> {
        let version = PolicyVersion {
            text,
            created_s: self.now_s,
        };
        let policy = ManagedPolicy {
            entity: self.new_entity("ANPA", name),
            description: Some("Imported from MinIO.".to_owned()),
            updated_s: self.now_s,
            versions: [(1, version)].into(),
            default: 1,
            next: 2,
            is_builtin: false,
        };
        match self.existing_iam.managed_policy(&policy.arn()) {
            Ok(existing_policy)
                if existing_policy.default_version_text() == policy.default_version_text() => {}
            Ok(_) => return Err(conflict_error("policy", name)),
            Err(_) => self.create_document(&policy)?,
        }
        Ok(policy.arn())
    }

    /// Fails if a document with the same kind and name exists. A lookup in `self.existing_iam`
    /// would miss documents that cannot be parsed, and policies under a different IAM path.
    fn check_name_unused<D: Document>(&self, document: &D) -> Result<()> {
        let key = document_key::<D>(document.name());
        match self.config.identities.documents.contains_key(&key) {
            true => Err(conflict_error(D::KIND, document.name())),
            false => Ok(()),
        }
    }

    fn create_document<D: Document>(&mut self, document: &D) -> Result<()> {
        self.check_name_unused(document)?;
        self.put_document(document)
    }

    fn put_document<D: Document>(&mut self, document: &D) -> Result<()> {
        let key = document_key::<D>(document.name());
        let text = serde_json::to_string(document)?;
        ensure!(
            key.len() + text.len() <= IAM_DOCUMENT_BYTES_MAX,
            "the {} {} would exceed the size limit: it has too many access keys, groups and \
             policies",
            D::KIND,
            document.name()
        );
        self.current_step.documents.push((key, Some(text)));
        Ok(())
    }

    fn new_entity(&self, id_prefix: &str, name: &str) -> Entity {
        let random_id_suffix = Alphanumeric.sample_string(&mut rand::rng(), 17);
        Entity {
            name: name.to_owned(),
            path: "/".to_owned(),
            id: format!("{id_prefix}{}", random_id_suffix.to_ascii_uppercase()),
            created_s: self.now_s,
            ..Entity::default()
        }
    }

    /// Reserves and returns an IAM name for a MinIO name. Generates a different name if
    /// `minio_name`:
    /// - is invalid in IAM;
    /// - has a suffix that generated policies use (`+boundary` or `+minio-user`); or
    /// - is already reserved, which can happen because IAM ignores case and MinIO does not.
    fn reserve_iam_name<D: Document>(
        &mut self,
        minio_name: &str,
        notes: &mut Vec<String>,
    ) -> String {
        let lowercase_name = minio_name.to_ascii_lowercase();
        let has_reserved_suffix = lowercase_name
            .rsplit_once('+')
            .is_some_and(|(_, suffix)| suffix == "boundary" || suffix == USER_NAME_TAG);
        if is_valid_user_name(minio_name)
            && !has_reserved_suffix
            && self
                .reserved_document_keys
                .insert(document_key::<D>(minio_name))
        {
            return minio_name.to_owned();
        }
        let replace_invalid = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
        let sanitized_prefix: String = minio_name.chars().take(48).map(replace_invalid).collect();
        let mut name_crc = flate2::Crc::new();
        name_crc.update(minio_name.as_bytes());
        let mut iam_name = format!("{sanitized_prefix}-{:08x}", name_crc.sum());
        while !self
            .reserved_document_keys
            .insert(document_key::<D>(&iam_name))
        {
            name_crc.update(b"-");
            iam_name = format!("{sanitized_prefix}-{:08x}", name_crc.sum());
        }
        notes.push(format!("imported under the name {iam_name}"));
        iam_name
    }
}

fn conflict_error(entity_kind: &str, name: &str) -> anyhow::Error {
    anyhow!(
        "a different {entity_kind} named {name} already exists in this cluster; delete or rename it, and import again"
    )
}

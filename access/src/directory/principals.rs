//! Resolves the principals listed in bucket policies and trust policies.
//!
//! As on AWS, a stored policy is *bound* to the unique ids of the users and roles that it names.
//! The policy therefore still applies to a user who is renamed. It does not apply to a new user or
//! role that reuses the name of a deleted one.

use super::Directory;
use super::documents::{Document, PolicySet, Role};
use crate::policy::{LintFinding, PolicyPrincipal, PrincipalIds};
use crate::{ACCOUNT_ID, Policy, PolicyError, principal};
use serde_json::Value;

/// The result of resolving an ARN in a `Principal` element.
enum ResolvedPrincipal {
    /// A user, role or role session. Holds its unique id, which is the value of the `aws:userid`
    /// condition key.
    Id(String),
    /// A federated user. It has no stored record, because its name is chosen when its token is
    /// issued.
    FederatedUser,
    OtherAccount,
    /// No principal has this ARN. Holds an error message, which suggests a similar ARN if one
    /// exists.
    Missing(String),
}

impl Directory {
    fn resolve_principal(&self, arn: &str) -> ResolvedPrincipal {
        let mut account_and_resource = arn.splitn(6, ':').skip(4);
        let (Some(ACCOUNT_ID), Some(resource)) =
            (account_and_resource.next(), account_and_resource.next())
        else {
            return ResolvedPrincipal::OtherAccount;
        };
        let (resource_type, path_and_name) = resource.split_once('/').unwrap_or_default();
        let name = path_and_name.rsplit('/').next().unwrap_or_default();
        let arn_and_id = match resource_type {
            "user" => self
                .user(name)
                .ok()
                .map(|user| (user.arn(), user.entity.id.clone())),
            "role" => self
                .role(name)
                .ok()
                .map(|role| (role.arn(), role.entity.id.clone())),
            "assumed-role" => {
                let role = self
                    .role(path_and_name.split('/').next().unwrap_or_default())
                    .ok();
                role.map(|role| {
                    (
                        session_arn(role, name),
                        format!("{}:{name}", role.entity.id),
                    )
                })
            }
            _ if arn == format!("arn:aws:sts::{ACCOUNT_ID}:federated-user/{name}") => {
                return ResolvedPrincipal::FederatedUser;
            }
            _ => None,
        };
        match arn_and_id {
            Some((actual_arn, id)) if actual_arn == arn => ResolvedPrincipal::Id(id),
            Some((actual_arn, _)) => ResolvedPrincipal::Missing(format!(
                "{arn} does not exist; did you mean {actual_arn}?"
            )),
            None => ResolvedPrincipal::Missing(format!("{arn} does not exist")),
        }
    }

    /// Returns the current ARN of the principal that has `unique_id`, or `None` if that principal
    /// was deleted. `stored_arn` is the ARN that the principal had when the policy was stored.
    fn current_arn(&self, stored_arn: &str, unique_id: &str) -> Option<String> {
        if matches!(self.resolve_principal(stored_arn), ResolvedPrincipal::Id(current_id) if current_id == unique_id)
        {
            return Some(stored_arn.to_owned());
        }
        // Only users can be renamed, so roles need not be searched.
        self.users()
            .find(|user| user.entity.id == unique_id)
            .map(Document::arn)
    }

    fn is_known_canonical_id(&self, canonical_id: &str) -> bool {
        let has_canonical_id = |user: &super::User| user.owner.as_deref() == Some(canonical_id);
        self.root_identities.contains_key(canonical_id)
            || self
                .user_for_key(canonical_id)
                .is_some_and(has_canonical_id)
            || self.users().any(has_canonical_id)
    }

    /// Returns the reason why `principal` cannot match any requester, or `None` if it can match
    /// one.
    fn unmatchable_reason(&self, principal: &PolicyPrincipal) -> Option<String> {
        match principal {
            PolicyPrincipal::Wildcard | PolicyPrincipal::Account => None,
            PolicyPrincipal::Arn(arn) => match self.resolve_principal(arn) {
                ResolvedPrincipal::Id(_) | ResolvedPrincipal::FederatedUser => None,
                ResolvedPrincipal::OtherAccount => Some(format!(
                    "{arn} belongs to an account other than this cluster's"
                )),
                ResolvedPrincipal::Missing(reason) => Some(reason),
            },
            PolicyPrincipal::BoundToId { arn, id } => self
                .current_arn(arn, id)
                .is_none()
                .then(|| format!("{arn} was deleted")),
            PolicyPrincipal::CanonicalUser(id) => (!self.is_known_canonical_id(id))
                .then(|| format!("no user has the canonical id {id}")),
            PolicyPrincipal::Federated(name) => {
                let provider_exists = self
                    .providers()
                    .any(|provider| provider.name == **name || provider.arn() == **name);
                (!provider_exists).then(|| format!("the identity provider {name} does not exist"))
            }
            PolicyPrincipal::Service(name) => (**name != *principal::LOG_DELIVERY_SERVICE)
                .then(|| format!("the service principal {name} is not supported")),
            PolicyPrincipal::OtherAccount(account_id) => Some(format!(
                "account {account_id} is not this cluster's account"
            )),
        }
    }

    /// Resolves a new policy's principals to their unique ids, which the caller stores with the
    /// policy.
    ///
    /// Fails if the policy names an unknown canonical id. Also fails if it names an ARN in this
    /// account that does not exactly match an existing user or role.
    pub fn bind_principals(&self, policy: &Policy) -> Result<PrincipalIds, PolicyError> {
        let mut ids_by_arn = PrincipalIds::new();
        for principal in policy.principals() {
            match principal {
                PolicyPrincipal::Arn(arn) => match self.resolve_principal(arn) {
                    ResolvedPrincipal::Id(id) => drop(ids_by_arn.insert(arn.to_string(), id)),
                    ResolvedPrincipal::Missing(reason) => {
                        return Err(invalid_principal_error(&reason));
                    }
                    ResolvedPrincipal::FederatedUser | ResolvedPrincipal::OtherAccount => {}
                },
                PolicyPrincipal::CanonicalUser(_) => self
                    .unmatchable_reason(principal)
                    .map_or(Ok(()), |reason| Err(invalid_principal_error(&reason)))?,
                _ => {}
            }
        }
        Ok(ids_by_arn)
    }

    /// Like [`Self::bind_principals`], but also rejects principals of other accounts. S3 rejects a
    /// bucket policy that names a nonexistent account, and the cluster has only one account.
    pub fn bind_bucket_policy_principals(
        &self,
        policy: &Policy,
    ) -> Result<PrincipalIds, PolicyError> {
        let mut arn_or_account_principals = policy.principals().filter(|principal| {
            matches!(
                principal,
                PolicyPrincipal::Arn(_) | PolicyPrincipal::OtherAccount(_)
            )
        });
        match arn_or_account_principals.find_map(|principal| self.unmatchable_reason(principal)) {
            Some(reason) => Err(invalid_principal_error(&reason)),
            None => self.bind_principals(policy),
        }
    }

    /// Renders a stored policy for clients. A renamed user is shown with its new ARN, and a deleted
    /// principal with its unique id.
    ///
    /// Showing the old ARNs would be unsafe. Another principal may have taken the old name, and
    /// would gain access if a client wrote the policy back.
    pub fn render_with_current_principals(
        &self,
        policy_text: &str,
        ids_by_arn: &PrincipalIds,
    ) -> String {
        let current_arns = ids_by_arn.iter().map(|(arn, id)| {
            (
                arn.clone(),
                self.current_arn(arn, id).unwrap_or_else(|| id.clone()),
            )
        });
        let replacements_by_arn: PrincipalIds = current_arns
            .filter(|(old_arn, replacement)| old_arn != replacement)
            .collect();
        let policy_json = if replacements_by_arn.is_empty() {
            None
        } else {
            serde_json::from_str::<Value>(policy_text).ok()
        };
        let Some(mut policy_json) = policy_json else {
            return policy_text.to_owned();
        };
        for statement in policy_json
            .get_mut("Statement")
            .map(one_or_many_as_slice)
            .unwrap_or_default()
        {
            for json_pointer in ["/Principal/AWS", "/NotPrincipal/AWS"] {
                for principal_value in statement
                    .pointer_mut(json_pointer)
                    .map(one_or_many_as_slice)
                    .unwrap_or_default()
                {
                    if let Some(replacement) = principal_value
                        .as_str()
                        .and_then(|old_arn| replacements_by_arn.get(old_arn))
                    {
                        *principal_value = Value::String(replacement.clone());
                    }
                }
            }
        }
        policy_json.to_string()
    }

    /// Returns a lint finding for each of the policy's statements that has no effect. If
    /// `parse_result` is an error, returns a single finding for the whole policy.
    pub fn lint_policy(&self, parse_result: Result<Policy, PolicyError>) -> Vec<LintFinding> {
        match parse_result {
            Ok(policy) => policy.lint(|principal| self.unmatchable_reason(principal)),
            Err(error) => {
                let problem = format!("the policy cannot be parsed: {error}");
                vec![LintFinding {
                    statement_label: "every statement".to_owned(),
                    is_deny: true,
                    problem,
                }]
            }
        }
    }

    /// Lints all inline policies, customer managed policies and trust policies. Each finding is
    /// paired with a description of its policy.
    pub fn lint_all_policies(&self) -> Vec<(String, LintFinding)> {
        let mut findings = Vec::new();
        let mut add_findings = |policy_description: String, parse_result| {
            findings.extend(
                self.lint_policy(parse_result)
                    .into_iter()
                    .map(|finding| (policy_description.clone(), finding)),
            );
        };
        let user_policy_sets = self.users().map(|user| ("user", user.name(), &user.rights));
        let group_policy_sets = self
            .groups()
            .map(|group| ("group", group.name(), &group.rights));
        let role_policy_sets = self.roles().map(|role| ("role", role.name(), &role.rights));
        for (
            holder_type,
            holder_name,
            PolicySet {
                inline: inline_policies,
                ..
            },
        ) in user_policy_sets
            .chain(group_policy_sets)
            .chain(role_policy_sets)
        {
            for (policy_name, text) in inline_policies {
                add_findings(
                    format!("policy {policy_name} of {holder_type} {holder_name}"),
                    Policy::parse_identity(text),
                );
            }
        }
        for policy in self.customer_policies() {
            add_findings(
                format!("managed policy {}", policy.name()),
                Policy::parse_identity(policy.default_version_text()),
            );
        }
        for role in self.roles() {
            add_findings(
                format!("trust policy of role {}", role.name()),
                role.parse_trust_policy(),
            );
        }
        findings
    }
}

impl Role {
    /// Parses the trust policy, and binds its principals to the unique ids in `trust_ids`.
    pub fn parse_trust_policy(&self) -> Result<Policy, PolicyError> {
        Ok(Policy::parse_trust(&self.trust)?.with_principal_ids(&self.trust_ids))
    }
}

pub(super) fn session_arn(role: &Role, session_name: &str) -> String {
    format!(
        "arn:aws:sts::{ACCOUNT_ID}:assumed-role/{}/{session_name}",
        role.entity.name
    )
}

fn invalid_principal_error(reason: &str) -> PolicyError {
    PolicyError(format!("Invalid principal in policy: {reason}"))
}

fn one_or_many_as_slice(value: &mut Value) -> &mut [Value] {
    match value {
        Value::Array(values) => values,
        value => std::slice::from_mut(value),
    }
}

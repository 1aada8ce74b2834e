//! Finds policy statements that are valid but can never apply. This matters most for a `Deny`
//! statement, which then gives no protection.

use super::Policy;
use super::bucket::matches_known_s3_action;
use super::condition::Condition;
use super::error::{ParseError, PolicyError};
use super::principals::PolicyPrincipal;
use super::statement::Statement;
use crate::condition_keys::{
    KeyAvailability, availability_of_key, is_identity_provider_key, with_dependent_actions,
};

/// A reason why a statement, or one of its principals or conditions, has no effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LintFinding {
    /// Identifies the statement by its `Sid`, as in `statement "ReadOnly"`. A statement without a
    /// `Sid` is identified by its position, as in `statement 2`.
    pub statement_label: String,
    /// Whether the statement's effect is `Deny`.
    pub is_deny: bool,
    /// Why the statement has no effect.
    pub problem: String,
}

impl Policy {
    /// Rejects conditions that S3 would reject in a new bucket policy. This check is not applied to
    /// policies that are already stored.
    pub fn check_bucket_conditions(&self) -> Result<(), PolicyError> {
        for statement in &self.statements {
            for condition in &statement.conditions {
                let condition_key = &condition.key;
                let message = match availability_of_key(condition_key) {
                    None => format!("Policy has an invalid condition key: {condition_key}"),
                    Some(KeyAvailability::BucketTag) => {
                        format!(
                            "Policy has an invalid condition key: {condition_key}. Conditions on bucket \
                             tags are not supported"
                        )
                    }
                    Some(KeyAvailability::OnlyActions(_))
                        if !statement.is_allow && is_never_satisfied(statement, condition) =>
                    {
                        format!(
                            "Conditions do not apply to combination of actions and resources in \
                             statement: {condition_key}"
                        )
                    }
                    Some(_) => continue,
                };
                return Err(ParseError::new(message)
                    .prepend_location(&statement.label)
                    .into());
            }
        }
        Ok(())
    }

    /// Returns one finding for each reason why a statement has no effect.
    ///
    /// `unmatchable_reason` is called for each listed principal. It returns why no requester can
    /// match that principal, or `None` if one can.
    pub(crate) fn lint(
        &self,
        unmatchable_reason: impl Fn(&PolicyPrincipal) -> Option<String>,
    ) -> Vec<LintFinding> {
        let mut findings = Vec::new();
        for statement in &self.statements {
            let principals = statement
                .principals
                .iter()
                .filter(|element| !element.is_negated)
                .flat_map(|element| &element.entries);
            let unsatisfiable_conditions = statement
                .conditions
                .iter()
                .filter(|condition| is_never_satisfied(statement, condition));
            let condition_problems = unsatisfiable_conditions.map(|condition| {
                format!(
                    "the condition key {} is never present in requests for the statement's actions",
                    condition.key
                )
            });
            let action_problem = (has_only_s3_actions(statement)
                && !statement
                    .actions
                    .entries
                    .iter()
                    .any(matches_known_s3_action))
            .then(|| "none of the statement's actions exist".to_owned());
            findings.extend(
                principals
                    .filter_map(&unmatchable_reason)
                    .chain(condition_problems)
                    .chain(action_problem)
                    .map(|problem| LintFinding {
                        statement_label: statement.label.to_string(),
                        is_deny: !statement.is_allow,
                        problem,
                    }),
            );
        }
        findings
    }
}

/// Whether the statement uses `Action` (not `NotAction`), and all of its actions start with `s3:`.
fn has_only_s3_actions(statement: &Statement) -> bool {
    let actions = &statement.actions;
    !actions.is_negated
        && actions
            .entries
            .iter()
            .all(|action_pattern| action_pattern.literal_prefix().starts_with("s3:"))
}

/// Whether the condition can never be true, because its key is absent from every request that the
/// statement covers.
fn is_never_satisfied(statement: &Statement, condition: &Condition) -> bool {
    let condition_key = &*condition.key;
    let is_bucket_policy = statement.principals.is_some() && statement.resources.is_some();
    let covers_only_s3 = is_bucket_policy || has_only_s3_actions(statement);
    let is_key_always_absent = match availability_of_key(condition_key) {
        Some(KeyAvailability::AnyAction) => false,
        Some(KeyAvailability::OnlyActions(actions)) => {
            !with_dependent_actions(actions).any(|action| statement.covers_action(action))
        }
        Some(KeyAvailability::UnsupportedFeature) => true,
        // S3 requests never supply the condition keys for bucket tags. However, IAM and STS
        // requests supply `aws:ResourceTag/` keys, for the tags of a user or role.
        Some(KeyAvailability::BucketTag) => covers_only_s3 || condition_key.starts_with("s3:"),
        // This is not an S3 condition key, but IAM, STS or an identity provider may supply it.
        None => {
            covers_only_s3
                || !(is_identity_provider_key(condition_key)
                    || condition_key.starts_with("iam:")
                    || condition_key.starts_with("sts:"))
        }
    };
    is_key_always_absent && !condition.holds_if_key_is_missing()
}

//! Finds statements that parse but can never apply. A `Deny` of that kind protects nothing.

use super::Policy;
use super::bucket::is_s3_action;
use super::condition::Condition;
use super::error::{ParseError, PolicyError};
use super::principals::PolicyPrincipal;
use super::statement::Statement;
use crate::condition_keys::{Availability, availability, is_provider_key, with_dependent_actions};

/// A statement that has no effect, either at all or for one of its principals.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// `statement "ReadOnly"`, or its position if it has no `Sid`: `statement 2`.
    pub statement: String,
    /// Whether the statement's effect is `Deny`.
    pub is_deny: bool,
    /// Why the statement has no effect.
    pub problem: String,
}

impl Policy {
    /// Rejects the conditions that S3 rejects in a new bucket policy. Policies that are already
    /// stored are not checked.
    pub fn check_bucket_conditions(&self) -> Result<(), PolicyError> {
        for statement in &self.statements {
            for condition in &statement.conditions {
                let key = &condition.key;
                let message = match availability(key) {
                    None => format!("Policy has an invalid condition key: {key}"),
                    Some(Availability::BucketTag) => {
                        format!(
                            "Policy has an invalid condition key: {key}. Conditions on bucket \
                             tags are not supported"
                        )
                    }
                    Some(Availability::Actions(_))
                        if !statement.is_allow && is_never_satisfied(statement, condition) =>
                    {
                        format!(
                            "Conditions do not apply to combination of actions and resources in \
                             statement: {key}"
                        )
                    }
                    Some(_) => continue,
                };
                return Err(ParseError::new(message)
                    .with_location(&statement.label)
                    .into());
            }
        }
        Ok(())
    }

    /// Returns the ineffective statements. `unmatchable_reason` explains why a principal can match
    /// no requester, or returns `None` if it can match.
    pub(crate) fn findings(
        &self,
        unmatchable_reason: impl Fn(&PolicyPrincipal) -> Option<String>,
    ) -> Vec<Finding> {
        let mut findings = Vec::new();
        for statement in &self.statements {
            let principals = statement
                .principals
                .iter()
                .filter(|principal| !principal.is_negated)
                .flat_map(|principal| &principal.list);
            let dead_conditions = statement
                .conditions
                .iter()
                .filter(|condition| is_never_satisfied(statement, condition));
            let condition_problems = dead_conditions.map(|condition| {
                format!(
                    "requests for its actions never have the condition key {}",
                    condition.key
                )
            });
            let action_problem = (is_s3_only(statement)
                && !statement.actions.list.iter().any(is_s3_action))
            .then(|| "none of its actions exist".to_owned());
            findings.extend(
                principals
                    .filter_map(&unmatchable_reason)
                    .chain(condition_problems)
                    .chain(action_problem)
                    .map(|problem| Finding {
                        statement: statement.label.to_string(),
                        is_deny: !statement.is_allow,
                        problem,
                    }),
            );
        }
        findings
    }
}

/// Whether a statement is only evaluated for S3 requests.
fn is_s3_only(statement: &Statement) -> bool {
    let actions = &statement.actions;
    !actions.is_negated
        && actions
            .list
            .iter()
            .all(|action| action.literal_prefix().starts_with("s3:"))
}

/// Whether the condition can never hold, because the requests that the statement covers never
/// supply its key.
fn is_never_satisfied(statement: &Statement, condition: &Condition) -> bool {
    let key = &*condition.key;
    let is_bucket_policy = statement.principals.is_some() && statement.resources.is_some();
    let is_s3_only = is_bucket_policy || is_s3_only(statement);
    let is_absent = match availability(key) {
        Some(Availability::General) => false,
        Some(Availability::Actions(actions)) => {
            !with_dependent_actions(actions).any(|action| statement.covers_action(action))
        }
        Some(Availability::Absent) => true,
        // IAM and STS supply the tags of users and roles.
        Some(Availability::BucketTag) => is_s3_only || key.starts_with("s3:"),
        // IAM, STS and identity providers have keys of their own.
        None => {
            is_s3_only
                || !(is_provider_key(key) || key.starts_with("iam:") || key.starts_with("sts:"))
        }
    };
    is_absent && !condition.holds_without_key()
}

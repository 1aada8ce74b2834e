//! Decides whether a bucket policy is public. S3 calls a policy public if it grants access that is
//! not limited to specific principals or networks.

use super::arn::ArnPattern;
use super::condition::{Condition, Operator};
use super::pattern::Pattern;
use super::principals::PolicyPrincipal;
use super::statement::Statement;
use crate::{ConditionContext, Principal, Request};

/// Condition keys that make a statement non-public when they are compared with fixed values. The
/// requester cannot choose the value of any of these keys.
///
/// AWS also lists the KMS key id. It is omitted here, because the requester chooses that id in a
/// header.
const RESTRICTING_KEYS: [&str; 12] = [
    "aws:principalorgid",
    "aws:principalarn",
    "aws:principalaccount",
    "aws:username",
    "aws:userid",
    "aws:sourcearn",
    "aws:sourcevpc",
    "aws:sourcevpce",
    "aws:sourceowner",
    "aws:sourceaccount",
    "s3:dataaccesspointarn",
    "s3:dataaccesspointaccount",
];

/// Whether a statement grants public access.
pub(super) fn is_public(statement: &Statement) -> bool {
    let has_public_principal = statement.principals.as_ref().is_some_and(|principals| {
        principals.is_negated
            || principals.entries.iter().any(|principal| {
                matches!(
                    principal,
                    PolicyPrincipal::Wildcard | PolicyPrincipal::Federated(_)
                )
            })
    });
    statement.is_allow
        && has_public_principal
        && !statement.conditions.iter().any(makes_statement_non_public)
}

fn makes_statement_non_public(condition: &Condition) -> bool {
    // A condition does not restrict access if an anonymous request satisfies it. That can happen,
    // because even anonymous requests have values for some keys. For example, their `aws:userid` is
    // `anonymous`.
    let principal = Principal::anonymous();
    let context = ConditionContext::default();
    let anonymous_request = Request {
        principal: &principal,
        action: "",
        resource: "",
        context: &context,
    };
    if !condition.requires_listed_value() || condition.holds(&anonymous_request, true) {
        return false;
    }
    match &condition.operator {
        Operator::Ip(networks) => {
            &*condition.key == "aws:sourceip"
                && !networks.iter().any(super::values::Network::is_public)
        }
        Operator::String(patterns) | Operator::StringIgnoreCase(patterns) => {
            RESTRICTING_KEYS.contains(&&*condition.key) && patterns.iter().all(Pattern::is_literal)
        }
        Operator::Arn(arn_patterns) => {
            RESTRICTING_KEYS.contains(&&*condition.key)
                && arn_patterns.iter().all(ArnPattern::is_literal)
        }
        _ => false,
    }
}

//! Extracts the buckets and key prefixes that a policy names. A user who is not allowed to list all
//! buckets or keys can start browsing from these prefixes.

use super::Policy;
use super::arn::ArnPattern;
use crate::request::Request;

impl Policy {
    /// Returns the resource ARNs of the `Allow` statements, each truncated at its first wildcard.
    /// Policy variables are replaced with the request's values. Access to these prefixes may still
    /// be denied: principals, actions, conditions and `Deny` statements are not considered.
    pub fn resource_prefixes(&self, request: &Request<'_>) -> Vec<String> {
        let allow_statements = self
            .statements
            .iter()
            .filter(|statement| statement.is_allow);
        allow_statements
            .filter_map(|statement| statement.resources.as_ref())
            .filter(|resources| !resources.is_negated)
            .flat_map(|resources| &resources.entries)
            .filter_map(|arn_pattern| match arn_pattern {
                ArnPattern::SinglePattern(pattern) => Some(pattern.resolved_prefix(request)),
                ArnPattern::All | ArnPattern::PerPart(_) => None,
            })
            .collect()
    }
}

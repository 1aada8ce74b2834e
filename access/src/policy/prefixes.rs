//! The places that a policy names, from which a user who may not list everything can start to
//! browse.

use super::Policy;
use super::arn::Arn;
use crate::request::Request;

impl Policy {
    /// Returns the resources of the `Allow` statements, each up to its first wildcard, with the
    /// request's values for variables. They are only candidates: principals, actions, conditions
    /// and `Deny` statements are not considered.
    pub fn resource_prefixes(&self, request: &Request<'_>) -> Vec<String> {
        let statements = self
            .statements
            .iter()
            .filter(|statement| statement.is_allow);
        statements
            .filter_map(|statement| statement.resources.as_ref())
            .filter(|resources| !resources.is_negated)
            .flat_map(|resources| &resources.list)
            .filter_map(|arn| match arn {
                Arn::SinglePattern(pattern) => Some(pattern.resolved_prefix(request)),
                Arn::All | Arn::PerPart(_) => None,
            })
            .collect()
    }
}

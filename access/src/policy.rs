//! Parsing and matching of policy documents.

mod arn;
mod bigrams;
mod bucket;
mod check;
mod condition;
mod error;
mod json;
pub mod limits;
mod pattern;
mod prefixes;
mod principals;
mod public;
mod statement;
mod values;

pub(crate) use bigrams::PreparedRequest;
pub use check::LintFinding;
pub use condition::COPY_SOURCE_KEY;
pub use error::PolicyError;
pub(crate) use principals::PolicyPrincipal;
pub use principals::PrincipalMatch;
pub use values::Network;

use error::ParseError;
use json::Json;
use statement::{PolicyKind, Statement};
use std::collections::BTreeMap;

/// Maps the ARN of each user, role or role session in a policy to that principal's unique id. The
/// ids are recorded when the policy is stored.
pub type PrincipalIds = BTreeMap<String, String>;

/// A parsed policy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Policy {
    /// The first `deny_count` statements are the `Deny` statements, and the rest are the `Allow`
    /// statements.
    statements: Box<[Statement]>,
    deny_count: usize,
    is_public: bool,
}

/// A policy with a name that says where it is attached. An authorization decision quotes this name
/// to explain its outcome.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamedPolicy {
    /// For example, `policy ReadOnlyAccess of the group analysts`.
    pub name: String,
    pub policy: Policy,
}

impl Policy {
    pub fn parse_identity(text: &str) -> Result<Self, PolicyError> {
        Self::parse(text, PolicyKind::Identity)
    }

    /// Parses a resource policy, which is a bucket policy or a role's trust policy. Tries to parse
    /// `text` as a trust policy first. That succeeds only if all actions are STS actions.
    pub fn parse_resource(text: &str) -> Result<Self, PolicyError> {
        Self::parse_trust(text).or_else(|_| Self::parse(text, PolicyKind::Resource))
    }

    /// Parses a role's trust policy.
    pub fn parse_trust(text: &str) -> Result<Self, PolicyError> {
        Self::parse(text, PolicyKind::Trust)
    }

    /// Parses a policy for the bucket `bucket_name`, with S3's additional checks on bucket
    /// policies.
    pub fn parse_bucket(text: &str, bucket_name: &str) -> Result<Self, PolicyError> {
        let policy = Self::parse(text, PolicyKind::Resource)?;
        for statement in &policy.statements {
            bucket::check_statement(statement, bucket_name)
                .map_err(|error| error.prepend_location(&statement.label))?;
        }
        Ok(policy)
    }

    fn parse(text: &str, kind: PolicyKind) -> Result<Self, PolicyError> {
        limits::check_document_size(text)?;
        let json = Json::parse(text)?;
        let Json::Object(elements) = &json else {
            let message = match kind {
                PolicyKind::Resource => {
                    "Policies must be valid JSON and the first byte must be '{'"
                }
                PolicyKind::Identity | PolicyKind::Trust => "Syntax errors in policy.",
            };
            return Err(PolicyError(message.to_owned()));
        };
        let mut supports_variables = false;
        let mut statement_element = None;
        for (element_name, value) in elements {
            match (element_name.as_str(), value) {
                ("Version", Json::String(version)) if version == "2012-10-17" => {
                    supports_variables = true;
                }
                ("Version", Json::String(version)) if version == "2008-10-17" => {}
                ("Version", _) => {
                    let message = "Policy document must be version 2012-10-17 or greater.";
                    return Err(PolicyError(message.to_owned()));
                }
                ("Id", Json::String(_)) if kind != PolicyKind::Identity => {}
                ("Statement", value) => statement_element = Some(value),
                (name, _) => return Err(PolicyError(format!("Unknown field {name}"))),
            }
        }
        let statements_json = match statement_element {
            Some(Json::List(list)) => &list[..],
            Some(statement) => std::slice::from_ref(statement),
            None => return Err(PolicyError("Missing required field Statement".to_owned())),
        };
        Ok(Self::from_statements(
            statements_json,
            kind,
            supports_variables,
        )?)
    }

    fn from_statements(
        statements_json: &[Json],
        kind: PolicyKind,
        supports_variables: bool,
    ) -> Result<Self, ParseError> {
        if statements_json.is_empty() {
            return Err(ParseError::new("Statement is empty!"));
        }
        let mut parsed_statements: Vec<Statement> = Vec::with_capacity(statements_json.len());
        for (statement_number, statement_json) in (1..).zip(statements_json) {
            let add_location = |error: ParseError| {
                error.prepend_location(format_args!("Statement[{statement_number}]"))
            };
            let statement =
                Statement::parse(statement_json, statement_number, kind, supports_variables)
                    .map_err(add_location)?;
            if statement.sid.is_some()
                && parsed_statements
                    .iter()
                    .any(|earlier_statement| earlier_statement.sid == statement.sid)
            {
                return Err(add_location(ParseError::new(
                    "Statement IDs (SID) in a single policy must be unique.",
                )));
            }
            parsed_statements.push(statement);
        }
        parsed_statements.sort_by_key(|statement| statement.is_allow);
        let deny_count = parsed_statements
            .iter()
            .filter(|statement| !statement.is_allow)
            .count();
        let is_public = parsed_statements.iter().any(public::is_public);
        Ok(Self {
            statements: parsed_statements.into(),
            deny_count,
            is_public,
        })
    }

    /// Binds each ARN in `ids_by_arn` to its unique id. The policy then matches that principal by
    /// id instead of by ARN.
    #[must_use]
    pub fn with_principal_ids(mut self, ids_by_arn: &PrincipalIds) -> Self {
        let principal_elements = self
            .statements
            .iter_mut()
            .filter_map(|statement| statement.principals.as_mut());
        for principal in principal_elements.flat_map(|element| element.entries.iter_mut()) {
            if let PolicyPrincipal::Arn(arn) = principal
                && let Some(id) = ids_by_arn.get(&**arn)
            {
                *principal = PolicyPrincipal::BoundToId {
                    arn: arn.clone(),
                    id: id.as_str().into(),
                };
            }
        }
        self
    }

    /// Whether a `Deny` statement matches the user by `user_arn` rather than by unique id (see
    /// `with_principal_ids`). Such a statement would stop applying if the user were renamed.
    pub fn has_unbound_deny(&self, user_arn: &str) -> bool {
        let principal_elements = self.statements[..self.deny_count]
            .iter()
            .filter_map(|statement| statement.principals.as_ref());
        let mut principals = principal_elements
            .filter(|element| !element.is_negated)
            .flat_map(|element| &element.entries);
        principals
            .any(|principal| matches!(principal, PolicyPrincipal::Arn(principal_arn) if **principal_arn == *user_arn))
    }

    /// The entries of all `Principal` and `NotPrincipal` elements.
    pub(crate) fn principals(&self) -> impl Iterator<Item = &PolicyPrincipal> {
        self.statements
            .iter()
            .filter_map(|statement| statement.principals.as_ref())
            .flat_map(|element| &element.entries)
    }

    /// Whether the policy is public, as S3 defines it for `GetBucketPolicyStatus` and Block Public
    /// Access.
    pub fn is_public(&self) -> bool {
        self.is_public
    }

    /// Returns `(label, is_allow)` for each statement that matches the request and its principal.
    pub(crate) fn matching_statements<'a>(
        &'a self,
        prepared_request: &PreparedRequest<'_>,
    ) -> impl Iterator<Item = (&'a str, bool)> {
        let is_applicable = move |statement: &&Statement| {
            statement.applies_ignoring_principal(prepared_request)
                && statement
                    .principal_match(&prepared_request.request)
                    .is_some()
        };
        self.statements
            .iter()
            .filter(is_applicable)
            .map(|statement| (&*statement.label, statement.is_allow))
    }

    /// Returns the label of the first statement that denies the request.
    pub(crate) fn find_deny<'a>(
        &'a self,
        prepared_request: &PreparedRequest<'_>,
    ) -> Option<&'a str> {
        let mut deny_statements = self.statements[..self.deny_count].iter();
        let matching_statement = deny_statements.find(|statement| {
            statement.applies_ignoring_principal(prepared_request)
                && statement
                    .principal_match(&prepared_request.request)
                    .is_some()
        });
        matching_statement.map(|statement| &*statement.label)
    }

    /// Among the `Allow` statements that match the request, finds the one that names the requester
    /// most specifically. Returns the kind of match and the statement's label.
    pub(crate) fn find_allow<'a>(
        &'a self,
        prepared_request: &PreparedRequest<'_>,
    ) -> Option<(PrincipalMatch, &'a str)> {
        let mut best_match: Option<(PrincipalMatch, &str)> = None;
        for statement in &self.statements[self.deny_count..] {
            if !statement.applies_ignoring_principal(prepared_request) {
                continue;
            }
            let principal_match = statement.principal_match(&prepared_request.request);
            if let Some(principal_match) = principal_match.filter(|principal_match| {
                best_match
                    .is_none_or(|(best_principal_match, _)| *principal_match > best_principal_match)
            }) {
                best_match = Some((principal_match, &statement.label));
                if principal_match == PrincipalMatch::Direct {
                    break;
                }
            }
        }
        best_match
    }
}

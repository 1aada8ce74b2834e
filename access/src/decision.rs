//! The decision, as Amazon's policy evaluation logic has it for one account.

use crate::policy::{PreparedRequest, PrincipalMatch};
use crate::session::UNAUTHORIZED_NAME;
use crate::{NamedPolicy, PrincipalKind, Request};
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

/// What the actions on roles begin with, in lower case.
const TRUST_ACTIONS: [&str; 3] = ["sts:assumerole", "sts:tagsession", "sts:setsourceidentity"];

/// All that has a say in it.
#[derive(Clone, Copy, Debug, Default)]
pub struct ApplicablePolicies<'a> {
    /// The policies of the user and its groups, or of the role.
    pub identity: &'a [Arc<NamedPolicy>],
    /// What those can allow at most.
    pub boundary: Option<&'a NamedPolicy>,
    /// What a session can do at most: one of them has to allow it.
    pub session: &'a [Arc<NamedPolicy>],
    /// The policy of the bucket, or who may assume the role.
    pub resource: Option<&'a NamedPolicy>,
    /// The resource belongs to who asks.
    pub is_owner: bool,
    /// A list of grants names who asks, or everybody.
    pub acl_grant: Option<&'a str>,
    /// Policies of the resource that let everybody in do not count for others than its owner's cluster.
    pub restricts_public: bool,
}

/// Whether it may be done, and why.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Decision {
    /// It may.
    pub is_allowed: bool,
    /// Which statement or rule said so.
    pub reason: String,
}

impl Decision {
    fn allowed(reason: impl Into<String>) -> Self {
        Self { is_allowed: true, reason: reason.into() }
    }

    fn denied(reason: impl Into<String>) -> Self {
        Self { is_allowed: false, reason: reason.into() }
    }
}

impl fmt::Display for Decision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", if self.is_allowed { "allowed" } else { "denied" }, self.reason)
    }
}

/// Decides.
///
/// What any policy denies is denied. Else the resource's policy may allow it directly; else something has to allow it, and so do the boundary and
/// a policy of the session, where there are any. Root may do everything, so that it cannot be locked out; its sessions are limited by their
/// policies. A federated user may only do what its issuer may, unless the resource's policy names it; what is denied to the issuer is denied to it.
pub fn decide(policies: &ApplicablePolicies<'_>, request: &Request<'_>) -> Decision {
    let is_root = request.principal.kind == PrincipalKind::Root;
    if is_root && policies.session.is_empty() {
        return Decision::allowed("root has full access");
    }
    let decision = with_prepared_request(request, |query| evaluate(policies, is_root, query));
    let issuer = request.principal.issuer.as_deref().filter(|issuer| issuer.kind != PrincipalKind::Root);
    let Some(issuer) = issuer.filter(|_| decision.is_allowed) else { return decision };
    // The issuer chooses the session's name, which changes `aws:username`, `aws:userid` and `aws:PrincipalArn`.
    let is_named = request.context.get(UNAUTHORIZED_NAME).is_none()
        && with_prepared_request(request, |query| {
            matches!(policies.resource_allow(query), Some((PrincipalMatch::Direct, _)))
        });
    let policies = ApplicablePolicies { session: &[], ..*policies };
    let issuer_decision = with_prepared_request(&Request { principal: issuer, ..*request }, |query| {
        if is_named { policies.explicit_deny(query) } else { Some(evaluate(&policies, false, query)) }
    });
    match issuer_decision.filter(|issuer_decision| !issuer_decision.is_allowed) {
        Some(denial) => Decision::denied(format!("{}, for its issuer {}", denial.reason, issuer.arn)),
        None => decision,
    }
}

/// A statement that has a say in a decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MatchedStatement<'a> {
    /// What its policy is called.
    pub policy: &'a str,
    /// `statement "ReadOnly"`, or by its place: `statement 2`.
    pub statement: &'a str,
    /// Whether it allows the request.
    pub allows: bool,
}

/// The statements of some policies that are about a request.
pub fn matching_statements<'a>(
    policies: impl IntoIterator<Item = &'a NamedPolicy>,
    request: &Request<'_>,
) -> Vec<MatchedStatement<'a>> {
    let matches_in = |named: &'a NamedPolicy, query: &PreparedRequest<'_>| {
        let matching = named.policy.matching(query);
        let matched =
            matching.map(|(statement, allows)| MatchedStatement { policy: &named.name, statement, allows });
        matched.collect::<Vec<_>>()
    };
    with_prepared_request(request, |query| {
        policies.into_iter().flat_map(|named| matches_in(named, query)).collect()
    })
}

/// A request as policies are held against it.
fn with_prepared_request<T>(request: &Request<'_>, evaluate_fn: impl FnOnce(&PreparedRequest<'_>) -> T) -> T {
    let mut buffer = [0; 64];
    let action = to_lowercase(request.action, &mut buffer);
    // What has no name is all of it.
    let resource = match request.resource {
        "*" if action.starts_with("s3:") => "arn:aws:s3:::*",
        resource => resource,
    };
    evaluate_fn(&PreparedRequest::new(Request { action: &action, resource, ..*request }))
}

fn evaluate(policies: &ApplicablePolicies<'_>, is_root: bool, query: &PreparedRequest<'_>) -> Decision {
    if !is_root && let Some(denial) = policies.explicit_deny(query) {
        return denial;
    }
    if is_root && let Some(denial) = policies.session.iter().find_map(|policy| denial(policy, query)) {
        return denial;
    }
    let base = if is_root { Ok("root has full access".into()) } else { policies.find_allow(query) };
    match base {
        Err(decision) => decision,
        Ok(reason) => policies.check_limits(query).unwrap_or(Decision { is_allowed: true, reason }),
    }
}

/// Without memory of its own, where the action is one that there is.
fn to_lowercase<'a>(action: &str, buffer: &'a mut [u8; 64]) -> Cow<'a, str> {
    let Some(copy) = buffer.get_mut(..action.len()) else { return action.to_ascii_lowercase().into() };
    copy.copy_from_slice(action.as_bytes());
    copy.make_ascii_lowercase();
    String::from_utf8_lossy(copy)
}

/// A statement and its policy, as reasons tell it.
#[derive(Clone, Copy)]
struct StatementRef<'a>(&'a str, &'a str);

impl fmt::Display for StatementRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(statement, policy) = self;
        write!(f, "{statement} of {policy}")
    }
}

fn denial(policy: &NamedPolicy, query: &PreparedRequest<'_>) -> Option<Decision> {
    let statement = policy.policy.find_deny(query)?;
    Some(Decision::denied(StatementRef(statement, &policy.name).to_string()))
}

fn find_allowing<'a>(
    policy: &'a NamedPolicy,
    query: &PreparedRequest<'_>,
) -> Option<(PrincipalMatch, StatementRef<'a>)> {
    let (principal_match, statement) = policy.policy.find_allow(query)?;
    Some((principal_match, StatementRef(statement, &policy.name)))
}

impl ApplicablePolicies<'_> {
    /// An explicit denial, wherever it stands.
    fn explicit_deny(&self, query: &PreparedRequest<'_>) -> Option<Decision> {
        let identity = self.identity.iter().chain(self.session).map(|policy| &**policy);
        self.resource
            .into_iter()
            .chain(self.boundary)
            .chain(identity)
            .find_map(|policy| denial(policy, query))
    }

    /// What allows it, if boundary and session do too; or the decision, if that is made.
    fn find_allow(&self, query: &PreparedRequest<'_>) -> Result<String, Decision> {
        // Who may assume a role is for the role to say: the policies of who asks do not suffice.
        // `sts:TagSession` also applies to federated users, which have no trust policy.
        let is_trust = TRUST_ACTIONS.iter().any(|action| query.request.action.starts_with(action))
            && !query.request.resource.starts_with("arn:aws:sts::");
        let by_resource = self.resource_allow(query);
        match by_resource {
            Some((PrincipalMatch::Direct | PrincipalMatch::Wildcard, source))
                if self.names_session(query) =>
            {
                return Err(Decision::allowed(source.to_string()));
            }
            Some((PrincipalMatch::Direct | PrincipalMatch::Wildcard | PrincipalMatch::Role, source)) => {
                return Ok(source.to_string());
            }
            None if is_trust => return Err(Decision::denied("the role's trust policy does not allow it")),
            _ => {}
        }
        if query.request.principal.issuer.as_ref().is_some_and(|issuer| issuer.kind == PrincipalKind::Root) {
            return Ok("root issued the session".to_owned());
        }
        if self.is_owner && !is_trust {
            return Ok("the bucket owner has full access".to_owned());
        }
        if let Some(source) = self.identity.iter().find_map(|policy| find_allowing(policy, query)) {
            return Ok(source.1.to_string());
        }
        match (self.acl_grant, by_resource) {
            (Some(grant), _) if !is_trust => Ok(grant.to_owned()),
            (_, Some((_, source))) => Err(Decision::denied(format!(
                "no policy allows it: {source} delegates to the requester's identity policies"
            ))),
            _ => Err(Decision::denied("no policy allows it")),
        }
    }

    /// What the resource's policy allows, if it counts for who asks.
    fn resource_allow(&self, query: &PreparedRequest<'_>) -> Option<(PrincipalMatch, StatementRef<'_>)> {
        let policy = self.resource?;
        let is_restricted = self.restricts_public && !query.request.principal.is_in_account();
        if is_restricted && policy.policy.is_public() { None } else { find_allowing(policy, query) }
    }

    /// Whether a policy that names who asks names this very session, and not the user that it is of.
    fn names_session(&self, query: &PreparedRequest<'_>) -> bool {
        let kind = query.request.principal.kind;
        self.session.is_empty() || matches!(kind, PrincipalKind::AssumedRole | PrincipalKind::FederatedUser)
    }

    /// What does not allow it, of those that have to.
    fn check_limits(&self, query: &PreparedRequest<'_>) -> Option<Decision> {
        let allows = |policy: &NamedPolicy| policy.policy.find_allow(query).is_some();
        if let Some(boundary) = self.boundary.filter(|boundary| !allows(boundary)) {
            return Some(Decision::denied(format!(
                "the permissions boundary ({}) does not allow it",
                boundary.name
            )));
        }
        let session = self.session.first().filter(|_| !self.session.iter().any(|policy| allows(policy)))?;
        Some(Decision::denied(format!("{} does not allow it", session.name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ACCOUNT, Context, Policy, Principal};

    fn user(name: &str) -> Principal {
        Principal {
            kind: PrincipalKind::User,
            arn: format!("arn:aws:iam::{ACCOUNT}:user/{name}"),
            role: None,
            issuer: None,
            id: format!("AIDA{name}"),
            name: Some(name.to_owned()),
            canonical_id: Some(name.to_owned()),
        }
    }

    fn named(name: &str, policy: Result<Policy, crate::PolicyError>) -> Arc<NamedPolicy> {
        Arc::new(NamedPolicy { name: name.to_owned(), policy: policy.unwrap() })
    }

    fn identity(statement: &str) -> Arc<NamedPolicy> {
        let text = format!(r#"{{"Version": "2012-10-17", "Statement": [{statement}]}}"#);
        named("policy P of the user alice", Policy::parse_identity(&text))
    }

    fn bucket(statement: &str) -> Arc<NamedPolicy> {
        let text = format!(r#"{{"Version": "2012-10-17", "Statement": [{statement}]}}"#);
        named("the bucket policy", Policy::parse_bucket(&text, "data"))
    }

    fn get(policies: &ApplicablePolicies<'_>, principal: &Principal) -> Decision {
        let (context, resource) = (Context::default(), "arn:aws:s3:::data/a");
        decide(policies, &Request { principal, action: "s3:GetObject", resource, context: &context })
    }

    #[test]
    fn reasons_name_the_statement() {
        let read = r#"{"Sid": "ReadOnly", "Effect": "Allow", "Action": "s3:Get*", "Resource": "*"}"#;
        let policies = [identity(read)];
        let decision =
            get(&ApplicablePolicies { identity: &policies, ..ApplicablePolicies::default() }, &user("alice"));
        assert_eq!(decision.to_string(), r#"allowed: statement "ReadOnly" of policy P of the user alice"#);
        let deny =
            r#"{"Effect": "Deny", "Principal": "*", "Action": "s3:*", "Resource": "arn:aws:s3:::data/*"}"#;
        let policy = bucket(deny);
        let policies = ApplicablePolicies {
            identity: &policies,
            resource: Some(&policy),
            is_owner: true,
            ..ApplicablePolicies::default()
        };
        assert_eq!(get(&policies, &user("alice")).to_string(), "denied: statement 1 of the bucket policy");
        let root = Principal { kind: PrincipalKind::Root, ..user("root") };
        assert!(get(&policies, &root).is_allowed);
        assert_eq!(
            get(&ApplicablePolicies::default(), &user("alice")).to_string(),
            "denied: no policy allows it"
        );
    }
}

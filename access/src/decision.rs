//! The decision, as Amazon's policy evaluation logic has it for one account.

use crate::policy::{Naming, Question};
use crate::session::UNAUTHORIZED_NAME;
use crate::{Named, PrincipalKind, Request};
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

/// What the actions on roles begin with, in lower case.
const OF_TRUST: [&str; 3] = ["sts:assumerole", "sts:tagsession", "sts:setsourceidentity"];

/// All that has a say in it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rules<'a> {
    /// The policies of the user and its groups, or of the role.
    pub identity: &'a [Arc<Named>],
    /// What those can allow at most.
    pub boundary: Option<&'a Named>,
    /// What a session can do at most: one of them has to allow it.
    pub session: &'a [Arc<Named>],
    /// The policy of the bucket, or who may assume the role.
    pub resource: Option<&'a Named>,
    /// The resource belongs to who asks.
    pub owns: bool,
    /// A list of grants names who asks, or everybody.
    pub granted: Option<&'a str>,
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
pub fn decide(rules: &Rules<'_>, request: &Request<'_>) -> Decision {
    let is_root = request.principal.kind == PrincipalKind::Root;
    if is_root && rules.session.is_empty() {
        return Decision::allowed("root may do everything");
    }
    let decision = asked(request, |question| decided(rules, is_root, question));
    let issuer = request.principal.issuer.as_deref().filter(|issuer| issuer.kind != PrincipalKind::Root);
    let Some(issuer) = issuer.filter(|_| decision.is_allowed) else { return decision };
    // The issuer chooses the session's name, which changes `aws:username`, `aws:userid` and `aws:PrincipalArn`.
    let is_named = request.context.get(UNAUTHORIZED_NAME).is_none()
        && asked(request, |question| matches!(rules.by_resource(question), Some((Naming::Directly, _))));
    let rules = Rules { session: &[], ..*rules };
    let of_issuer = asked(&Request { principal: issuer, ..*request }, |question| {
        if is_named { rules.denial(question) } else { Some(decided(&rules, false, question)) }
    });
    match of_issuer.filter(|of_issuer| !of_issuer.is_allowed) {
        Some(denial) => Decision::denied(format!("{}, for its issuer {}", denial.reason, issuer.arn)),
        None => decision,
    }
}

/// A statement that has a say in a decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Matched<'a> {
    /// What its policy is called.
    pub policy: &'a str,
    /// `statement "ReadOnly"`, or by its place: `statement 2`.
    pub statement: &'a str,
    /// Whether it allows the request.
    pub allows: bool,
}

/// The statements of some policies that are about a request.
pub fn matching<'a>(
    policies: impl IntoIterator<Item = &'a Named>,
    request: &Request<'_>,
) -> Vec<Matched<'a>> {
    let of = |named: &'a Named, question: &Question<'_>| {
        let matching = named.policy.matching(question);
        let matched = matching.map(|(statement, allows)| Matched { policy: &named.name, statement, allows });
        matched.collect::<Vec<_>>()
    };
    asked(request, |question| policies.into_iter().flat_map(|named| of(named, question)).collect())
}

/// A request as policies are held against it.
fn asked<T>(request: &Request<'_>, answer: impl FnOnce(&Question<'_>) -> T) -> T {
    let mut buffer = [0; 64];
    let action = lowered(request.action, &mut buffer);
    // What has no name is all of it.
    let resource = match request.resource {
        "*" if action.starts_with("s3:") => "arn:aws:s3:::*",
        resource => resource,
    };
    answer(&Question::new(Request { action: &action, resource, ..*request }))
}

fn decided(rules: &Rules<'_>, is_root: bool, question: &Question<'_>) -> Decision {
    if !is_root && let Some(denial) = rules.denial(question) {
        return denial;
    }
    if is_root && let Some(denial) = rules.session.iter().find_map(|policy| denial(policy, question)) {
        return denial;
    }
    let base = if is_root { Ok("root may do everything".into()) } else { rules.base(question) };
    match base {
        Err(decision) => decision,
        Ok(reason) => rules.limit(question).unwrap_or(Decision { is_allowed: true, reason }),
    }
}

/// Without memory of its own, where the action is one that there is.
fn lowered<'a>(action: &str, buffer: &'a mut [u8; 64]) -> Cow<'a, str> {
    let Some(copy) = buffer.get_mut(..action.len()) else { return action.to_ascii_lowercase().into() };
    copy.copy_from_slice(action.as_bytes());
    copy.make_ascii_lowercase();
    String::from_utf8_lossy(copy)
}

/// A statement and its policy, as reasons tell it.
#[derive(Clone, Copy)]
struct Of<'a>(&'a str, &'a str);

impl fmt::Display for Of<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(statement, policy) = self;
        write!(f, "{statement} of {policy}")
    }
}

fn denial(policy: &Named, question: &Question<'_>) -> Option<Decision> {
    let statement = policy.policy.denies(question)?;
    Some(Decision::denied(Of(statement, &policy.name).to_string()))
}

fn allowing<'a>(policy: &'a Named, question: &Question<'_>) -> Option<(Naming, Of<'a>)> {
    let (naming, statement) = policy.policy.allows(question)?;
    Some((naming, Of(statement, &policy.name)))
}

impl Rules<'_> {
    /// An explicit denial, wherever it stands.
    fn denial(&self, question: &Question<'_>) -> Option<Decision> {
        let identity = self.identity.iter().chain(self.session).map(|policy| &**policy);
        self.resource
            .into_iter()
            .chain(self.boundary)
            .chain(identity)
            .find_map(|policy| denial(policy, question))
    }

    /// What allows it, if boundary and session do too; or the decision, if that is made.
    fn base(&self, question: &Question<'_>) -> Result<String, Decision> {
        // Who may assume a role is for the role to say: the policies of who asks do not suffice.
        // `sts:TagSession` also applies to federated users, which have no trust policy.
        let is_trust = OF_TRUST.iter().any(|action| question.request.action.starts_with(action))
            && !question.request.resource.starts_with("arn:aws:sts::");
        let by_resource = self.by_resource(question);
        match by_resource {
            Some((Naming::Directly | Naming::Everybody, by)) if self.names_session(question) => {
                return Err(Decision::allowed(by.to_string()));
            }
            Some((Naming::Directly | Naming::Everybody | Naming::Role, by)) => return Ok(by.to_string()),
            None if is_trust => return Err(Decision::denied("the role's trust policy does not allow it")),
            _ => {}
        }
        if question.request.principal.issuer.as_ref().is_some_and(|issuer| issuer.kind == PrincipalKind::Root)
        {
            return Ok("root issued the session".to_owned());
        }
        if self.owns && !is_trust {
            return Ok("the bucket's owner may do everything in it".to_owned());
        }
        if let Some(by) = self.identity.iter().find_map(|policy| allowing(policy, question)) {
            return Ok(by.1.to_string());
        }
        match (self.granted, by_resource) {
            (Some(grant), _) if !is_trust => Ok(grant.to_owned()),
            (_, Some((_, by))) => Err(Decision::denied(format!(
                "nothing allows it: {by} leaves it to the policies of who asks"
            ))),
            _ => Err(Decision::denied("nothing allows it")),
        }
    }

    /// What the resource's policy allows, if it counts for who asks.
    fn by_resource(&self, question: &Question<'_>) -> Option<(Naming, Of<'_>)> {
        let policy = self.resource?;
        let is_closed = self.restricts_public && !question.request.principal.is_of_the_account();
        if is_closed && policy.policy.is_public() { None } else { allowing(policy, question) }
    }

    /// Whether a policy that names who asks names this very session, and not the user that it is of.
    fn names_session(&self, question: &Question<'_>) -> bool {
        let kind = question.request.principal.kind;
        self.session.is_empty() || matches!(kind, PrincipalKind::AssumedRole | PrincipalKind::FederatedUser)
    }

    /// What does not allow it, of those that have to.
    fn limit(&self, question: &Question<'_>) -> Option<Decision> {
        let allows = |policy: &Named| policy.policy.allows(question).is_some();
        if let Some(boundary) = self.boundary.filter(|boundary| !allows(boundary)) {
            return Some(Decision::denied(format!("the boundary, {}, does not allow it", boundary.name)));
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

    fn named(name: &str, policy: Result<Policy, crate::PolicyError>) -> Arc<Named> {
        Arc::new(Named { name: name.to_owned(), policy: policy.unwrap() })
    }

    fn identity(statement: &str) -> Arc<Named> {
        let text = format!(r#"{{"Version": "2012-10-17", "Statement": [{statement}]}}"#);
        named("policy P of the user alice", Policy::of_identity(&text))
    }

    fn bucket(statement: &str) -> Arc<Named> {
        let text = format!(r#"{{"Version": "2012-10-17", "Statement": [{statement}]}}"#);
        named("the bucket policy", Policy::of_bucket(&text, "data"))
    }

    fn get(rules: &Rules<'_>, principal: &Principal) -> Decision {
        let (context, resource) = (Context::default(), "arn:aws:s3:::data/a");
        decide(rules, &Request { principal, action: "s3:GetObject", resource, context: &context })
    }

    #[test]
    fn reasons_name_the_statement() {
        let read = r#"{"Sid": "ReadOnly", "Effect": "Allow", "Action": "s3:Get*", "Resource": "*"}"#;
        let rules = [identity(read)];
        let decision = get(&Rules { identity: &rules, ..Rules::default() }, &user("alice"));
        assert_eq!(decision.to_string(), r#"allowed: statement "ReadOnly" of policy P of the user alice"#);
        let deny =
            r#"{"Effect": "Deny", "Principal": "*", "Action": "s3:*", "Resource": "arn:aws:s3:::data/*"}"#;
        let policy = bucket(deny);
        let rules = Rules { identity: &rules, resource: Some(&policy), owns: true, ..Rules::default() };
        assert_eq!(get(&rules, &user("alice")).to_string(), "denied: statement 1 of the bucket policy");
        let root = Principal { kind: PrincipalKind::Root, ..user("root") };
        assert!(get(&rules, &root).is_allowed);
        assert_eq!(get(&Rules::default(), &user("alice")).to_string(), "denied: nothing allows it");
    }
}

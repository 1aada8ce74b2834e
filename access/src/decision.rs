//! Authorization decisions, following Amazon's policy evaluation logic for a single account.

use crate::policy::{PreparedRequest, PrincipalMatch};
use crate::session::UNAUTHORIZED_NAME_KEY;
use crate::{NamedPolicy, PrincipalKind, Request};
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

/// Lower-case prefixes of the actions that a role's trust policy governs.
const TRUST_ACTION_PREFIXES: [&str; 3] =
    ["sts:assumerole", "sts:tagsession", "sts:setsourceidentity"];

/// The policies and grants that apply to a request.
#[derive(Clone, Copy, Debug, Default)]
pub struct ApplicablePolicies<'a> {
    /// The policies of the user and its groups, or of the role.
    pub identity_policies: &'a [Arc<NamedPolicy>],
    /// Limits what the identity policies can allow.
    pub permissions_boundary: Option<&'a NamedPolicy>,
    /// Policies that were passed when the temporary credentials were requested. If there are any,
    /// at least one of them must allow the request.
    pub session_policies: &'a [Arc<NamedPolicy>],
    /// The bucket policy, or the role's trust policy.
    pub resource_policy: Option<&'a NamedPolicy>,
    /// Whether the requester owns the bucket. If so, the request needs no allow from a policy.
    pub is_bucket_owner: bool,
    /// Description of the ACL grant that allows the request, if any.
    pub acl_allow_reason: Option<&'a str>,
    /// The `RestrictPublicBuckets` setting. If it is set, a public resource policy grants no access
    /// to principals outside the account.
    pub restrict_public_buckets: bool,
}

/// The result of authorizing a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Decision {
    pub is_allowed: bool,
    /// The statement or rule that determined the result.
    pub reason: String,
}

impl Decision {
    fn allowed(reason: impl Into<String>) -> Self {
        Self {
            is_allowed: true,
            reason: reason.into(),
        }
    }

    fn denied(reason: impl Into<String>) -> Self {
        Self {
            is_allowed: false,
            reason: reason.into(),
        }
    }
}

impl fmt::Display for Decision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}: {}",
            if self.is_allowed { "allowed" } else { "denied" },
            self.reason
        )
    }
}

/// Authorizes a request.
///
/// The rules apply in this order:
///
/// 1. An explicit deny in any policy denies the request.
/// 2. Otherwise, the resource policy may allow the request directly.
/// 3. Otherwise, an identity policy, bucket ownership or an ACL must allow the request. The
///    permissions boundary and a session policy, if present, must also allow it.
///
/// The root user has full access, so that no policy can lock it out. Its sessions are still limited
/// by their session policies.
///
/// A federated user is a temporary identity that a user (its *issuer*) creates with
/// `GetFederationToken`. It is limited to the issuer's permissions, unless the resource policy
/// names it directly. An explicit deny for the issuer always applies to the federated user too.
pub fn authorize_request(policies: &ApplicablePolicies<'_>, request: &Request<'_>) -> Decision {
    let is_root = request.principal.kind == PrincipalKind::Root;
    if is_root && policies.session_policies.is_empty() {
        return Decision::allowed("root has full access");
    }
    let decision = with_prepared_request(request, |prepared_request| {
        evaluate_policies(policies, is_root, prepared_request)
    });
    let issuer = request
        .principal
        .issuer
        .as_deref()
        .filter(|issuer| issuer.kind != PrincipalKind::Root);
    let Some(issuer) = issuer.filter(|_| decision.is_allowed) else {
        return decision;
    };
    // The issuer chooses the federated user's name, and that name determines `aws:username`,
    // `aws:userid` and `aws:PrincipalArn`. The issuer could thus gain access by picking a name that
    // matches a policy. To prevent that, also evaluate the request as if the issuer had sent it.
    let resource_policy_names_federated_user = request.context.get(UNAUTHORIZED_NAME_KEY).is_none()
        && with_prepared_request(request, |prepared_request| {
            matches!(
                policies.find_resource_policy_allow(prepared_request),
                Some((PrincipalMatch::Direct, _))
            )
        });
    let issuer_policies = ApplicablePolicies {
        session_policies: &[],
        ..*policies
    };
    let issuer_decision = with_prepared_request(
        &Request {
            principal: issuer,
            ..*request
        },
        |prepared_request| {
            if resource_policy_names_federated_user {
                issuer_policies.find_explicit_deny(prepared_request)
            } else {
                Some(evaluate_policies(&issuer_policies, false, prepared_request))
            }
        },
    );
    match issuer_decision.filter(|issuer_decision| !issuer_decision.is_allowed) {
        Some(denial) => Decision::denied(format!(
            "{} (evaluated for {}, who requested the federation token)",
            denial.reason, issuer.arn
        )),
        None => decision,
    }
}

/// A policy statement that matches a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MatchedStatement<'a> {
    pub policy_name: &'a str,
    /// Identifies the statement by its `Sid`, as in `statement "ReadOnly"`. Without a `Sid`, gives
    /// the position, as in `statement 2`.
    pub statement_label: &'a str,
    /// Whether the statement's effect is `Allow`.
    pub is_allow: bool,
}

/// Returns the statements of `policies` that match the request.
pub fn matching_statements<'a>(
    policies: impl IntoIterator<Item = &'a NamedPolicy>,
    request: &Request<'_>,
) -> Vec<MatchedStatement<'a>> {
    let find_matches_in_policy =
        |named_policy: &'a NamedPolicy, prepared_request: &PreparedRequest<'_>| {
            let statements = named_policy.policy.matching_statements(prepared_request);
            let matches = statements.map(|(statement_label, is_allow)| MatchedStatement {
                policy_name: &named_policy.name,
                statement_label,
                is_allow,
            });
            matches.collect::<Vec<_>>()
        };
    with_prepared_request(request, |prepared_request| {
        policies
            .into_iter()
            .flat_map(|named_policy| find_matches_in_policy(named_policy, prepared_request))
            .collect()
    })
}

/// Normalizes the request for matching and passes it to `callback`.
fn with_prepared_request<T>(
    request: &Request<'_>,
    callback: impl FnOnce(&PreparedRequest<'_>) -> T,
) -> T {
    let mut lowercase_buffer = [0; 64];
    let action = lowercase_action(request.action, &mut lowercase_buffer);
    // For an S3 action, the resource `*` stands for all buckets.
    let resource = match request.resource {
        "*" if action.starts_with("s3:") => "arn:aws:s3:::*",
        resource => resource,
    };
    callback(&PreparedRequest::new(Request {
        action: &action,
        resource,
        ..*request
    }))
}

fn evaluate_policies(
    policies: &ApplicablePolicies<'_>,
    is_root: bool,
    prepared_request: &PreparedRequest<'_>,
) -> Decision {
    if !is_root && let Some(denial) = policies.find_explicit_deny(prepared_request) {
        return denial;
    }
    if is_root
        && let Some(denial) = policies
            .session_policies
            .iter()
            .find_map(|policy| find_explicit_deny_in(policy, prepared_request))
    {
        return denial;
    }
    let provisional_allow = if is_root {
        Ok("root has full access".into())
    } else {
        policies.find_provisional_allow(prepared_request)
    };
    match provisional_allow {
        Err(final_decision) => final_decision,
        Ok(reason) => policies
            .find_boundary_or_session_denial(prepared_request)
            .unwrap_or(Decision {
                is_allowed: true,
                reason,
            }),
    }
}

/// Returns `action` in lower case. Does not allocate if the action fits in `buffer`, as all known
/// actions do.
fn lowercase_action<'a>(action: &str, buffer: &'a mut [u8; 64]) -> Cow<'a, str> {
    let Some(action_bytes) = buffer.get_mut(..action.len()) else {
        return action.to_ascii_lowercase().into();
    };
    action_bytes.copy_from_slice(action.as_bytes());
    action_bytes.make_ascii_lowercase();
    String::from_utf8_lossy(action_bytes)
}

/// A statement's label and its policy's name, formatted for use in [`Decision::reason`].
#[derive(Clone, Copy)]
struct StatementDescription<'a>(&'a str, &'a str);

impl fmt::Display for StatementDescription<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(statement_label, policy_name) = self;
        write!(f, "{statement_label} of {policy_name}")
    }
}

fn find_explicit_deny_in(
    named_policy: &NamedPolicy,
    prepared_request: &PreparedRequest<'_>,
) -> Option<Decision> {
    let statement_label = named_policy.policy.find_deny(prepared_request)?;
    Some(Decision::denied(
        StatementDescription(statement_label, &named_policy.name).to_string(),
    ))
}

fn find_allowing_statement<'a>(
    named_policy: &'a NamedPolicy,
    prepared_request: &PreparedRequest<'_>,
) -> Option<(PrincipalMatch, StatementDescription<'a>)> {
    let (principal_match, statement_label) = named_policy.policy.find_allow(prepared_request)?;
    Some((
        principal_match,
        StatementDescription(statement_label, &named_policy.name),
    ))
}

impl ApplicablePolicies<'_> {
    /// Returns the first explicit deny in any of the policies.
    fn find_explicit_deny(&self, prepared_request: &PreparedRequest<'_>) -> Option<Decision> {
        let identity_and_session_policies = self
            .identity_policies
            .iter()
            .chain(self.session_policies)
            .map(|policy| &**policy);
        self.resource_policy
            .into_iter()
            .chain(self.permissions_boundary)
            .chain(identity_and_session_policies)
            .find_map(|policy| find_explicit_deny_in(policy, prepared_request))
    }

    /// Looks for a policy or grant that allows the request.
    ///
    /// `Ok` holds the reason for a provisional allow: the caller must still check the permissions
    /// boundary and the session policies. `Err` is not a failure. It holds a final decision, either
    /// allow or deny, that needs no further checks.
    fn find_provisional_allow(
        &self,
        prepared_request: &PreparedRequest<'_>,
    ) -> Result<String, Decision> {
        // Assuming a role requires an allow in the role's trust policy. The requester's own
        // policies are not enough.
        //
        // `sts:TagSession` on a federated user is exempt, because a federated user has no trust
        // policy. In that case the resource ARN starts with `arn:aws:sts::`.
        let needs_trust_policy = TRUST_ACTION_PREFIXES
            .iter()
            .any(|action_prefix| prepared_request.request.action.starts_with(action_prefix))
            && !prepared_request
                .request
                .resource
                .starts_with("arn:aws:sts::");
        let resource_policy_allow = self.find_resource_policy_allow(prepared_request);
        match resource_policy_allow {
            Some((PrincipalMatch::Direct | PrincipalMatch::Wildcard, statement))
                if self.resource_allow_is_final(prepared_request) =>
            {
                return Err(Decision::allowed(statement.to_string()));
            }
            Some((
                PrincipalMatch::Direct | PrincipalMatch::Wildcard | PrincipalMatch::RoleOrIssuer,
                statement,
            )) => {
                return Ok(statement.to_string());
            }
            None if needs_trust_policy => {
                return Err(Decision::denied(
                    "the role's trust policy does not allow the request",
                ));
            }
            _ => {}
        }
        if prepared_request
            .request
            .principal
            .issuer
            .as_ref()
            .is_some_and(|issuer| issuer.kind == PrincipalKind::Root)
        {
            return Ok("root issued the session".to_owned());
        }
        if self.is_bucket_owner && !needs_trust_policy {
            return Ok("the bucket owner has full access".to_owned());
        }
        if let Some((_, statement)) = self
            .identity_policies
            .iter()
            .find_map(|policy| find_allowing_statement(policy, prepared_request))
        {
            return Ok(statement.to_string());
        }
        match (self.acl_allow_reason, resource_policy_allow) {
            (Some(acl_reason), _) if !needs_trust_policy => Ok(acl_reason.to_owned()),
            (_, Some((_, statement))) => Err(Decision::denied(format!(
                "no policy allows the request: {statement} only delegates to the requester's \
                 identity policies, and none of them allows it"
            ))),
            _ => Err(Decision::denied("no policy allows the request")),
        }
    }

    /// Returns the statement of the resource policy that allows the request. Returns `None` if
    /// there is none, or if `restrict_public_buckets` disables the policy for this requester.
    fn find_resource_policy_allow(
        &self,
        prepared_request: &PreparedRequest<'_>,
    ) -> Option<(PrincipalMatch, StatementDescription<'_>)> {
        let policy = self.resource_policy?;
        let is_restricted =
            self.restrict_public_buckets && !prepared_request.request.principal.is_in_account();
        if is_restricted && policy.policy.is_public() {
            None
        } else {
            find_allowing_statement(policy, prepared_request)
        }
    }

    /// Whether an allow in the resource policy is final, so that the permissions boundary and the
    /// session policies are not checked. It is final for role sessions, federated users, and
    /// requesters without session policies.
    ///
    /// Call this only for a statement whose principal is the requester itself or `*`.
    fn resource_allow_is_final(&self, prepared_request: &PreparedRequest<'_>) -> bool {
        let principal_kind = prepared_request.request.principal.kind;
        self.session_policies.is_empty()
            || matches!(
                principal_kind,
                PrincipalKind::AssumedRole | PrincipalKind::FederatedUser
            )
    }

    /// Returns a denial if the permissions boundary or the session policies do not allow the
    /// request.
    fn find_boundary_or_session_denial(
        &self,
        prepared_request: &PreparedRequest<'_>,
    ) -> Option<Decision> {
        let is_allowed_by =
            |policy: &NamedPolicy| policy.policy.find_allow(prepared_request).is_some();
        if let Some(boundary) = self
            .permissions_boundary
            .filter(|boundary| !is_allowed_by(boundary))
        {
            return Some(Decision::denied(format!(
                "the permissions boundary ({}) does not allow the request",
                boundary.name
            )));
        }
        let first_session_policy = self.session_policies.first().filter(|_| {
            !self
                .session_policies
                .iter()
                .any(|policy| is_allowed_by(policy))
        })?;
        Some(Decision::denied(format!(
            "{} does not allow the request",
            first_session_policy.name
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ACCOUNT_ID, ConditionContext, Policy, Principal};

    fn user_principal(name: &str) -> Principal {
        Principal {
            kind: PrincipalKind::User,
            arn: format!("arn:aws:iam::{ACCOUNT_ID}:user/{name}"),
            role_arn: None,
            issuer: None,
            id: format!("AIDA{name}"),
            user_name: Some(name.to_owned()),
            canonical_id: Some(name.to_owned()),
        }
    }

    fn named_policy(
        name: &str,
        parse_result: Result<Policy, crate::PolicyError>,
    ) -> Arc<NamedPolicy> {
        Arc::new(NamedPolicy {
            name: name.to_owned(),
            policy: parse_result.unwrap(),
        })
    }

    fn identity_policy(statement_json: &str) -> Arc<NamedPolicy> {
        let policy_json =
            format!(r#"{{"Version": "2012-10-17", "Statement": [{statement_json}]}}"#);
        named_policy(
            "policy P of the user alice",
            Policy::parse_identity(&policy_json),
        )
    }

    fn bucket_policy(statement_json: &str) -> Arc<NamedPolicy> {
        let policy_json =
            format!(r#"{{"Version": "2012-10-17", "Statement": [{statement_json}]}}"#);
        named_policy(
            "the bucket policy",
            Policy::parse_bucket(&policy_json, "data"),
        )
    }

    fn decide_get_object(policies: &ApplicablePolicies<'_>, principal: &Principal) -> Decision {
        let context = ConditionContext::default();
        let resource = "arn:aws:s3:::data/a";
        authorize_request(
            policies,
            &Request {
                principal,
                action: "s3:GetObject",
                resource,
                context: &context,
            },
        )
    }

    #[test]
    fn decision_reason_names_the_deciding_statement() {
        let read_statement =
            r#"{"Sid": "ReadOnly", "Effect": "Allow", "Action": "s3:Get*", "Resource": "*"}"#;
        let identity_policies = [identity_policy(read_statement)];
        let decision = decide_get_object(
            &ApplicablePolicies {
                identity_policies: &identity_policies,
                ..ApplicablePolicies::default()
            },
            &user_principal("alice"),
        );
        assert_eq!(
            decision.to_string(),
            r#"allowed: statement "ReadOnly" of policy P of the user alice"#
        );
        let deny_statement = r#"{"Effect": "Deny", "Principal": "*", "Action": "s3:*", "Resource": "arn:aws:s3:::data/*"}"#;
        let denying_bucket_policy = bucket_policy(deny_statement);
        let policies = ApplicablePolicies {
            identity_policies: &identity_policies,
            resource_policy: Some(&denying_bucket_policy),
            is_bucket_owner: true,
            ..ApplicablePolicies::default()
        };
        assert_eq!(
            decide_get_object(&policies, &user_principal("alice")).to_string(),
            "denied: statement 1 of the bucket policy"
        );
        let root = Principal {
            kind: PrincipalKind::Root,
            ..user_principal("root")
        };
        assert!(decide_get_object(&policies, &root).is_allowed);
        assert_eq!(
            decide_get_object(&ApplicablePolicies::default(), &user_principal("alice")).to_string(),
            "denied: no policy allows the request"
        );
    }
}

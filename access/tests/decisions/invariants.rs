//! Property tests of authorization over generated policies, principals and sessions. As in a
//! gateway, each caller's identity is resolved through a [`Directory`] of IAM users and roles.

use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tenfour_access::session::SessionSubject;
use tenfour_access::{
    ApplicablePolicies, ConditionContext, Credential, Directory, Identity, NamedPolicy, Policy,
    Principal, Request, Session, authorize_request,
};

const USER_ARN: &str = "arn:aws:iam::000000000000:user/alice";
const ROLE_ARN: &str = "arn:aws:iam::000000000000:role/reader";
const FEDERATED_USER_ARN: &str = "arn:aws:sts::000000000000:federated-user/guest";
const ROLE_SESSION_ARN: &str = "arn:aws:sts::000000000000:assumed-role/reader/job";
const KMS_KEY_ID_CONDITION_KEY: &str = "s3:x-amz-server-side-encryption-aws-kms-key-id";

/// A set of policies and one request. The user `alice` and the role `reader` both get the same
/// identity policy and permissions boundary.
#[derive(Clone, Debug)]
struct AuthorizationCase {
    identity_statements: Vec<Value>,
    boundary_statements: Vec<Value>,
    session_statements: Vec<Value>,
    bucket_statements: Vec<Value>,
    /// Whether the bucket policy matches its principals by unique id instead of by ARN.
    binds_principal_ids: bool,
    user_owns_bucket: bool,
    action: &'static str,
    resource: &'static str,
    header_condition_keys: Vec<(&'static str, &'static str)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Caller {
    Anonymous,
    User,
    UserSession,
    FederatedUser,
    FederatedUserIssuedByRoot,
    /// A role session without a session policy.
    RoleSession,
    RoleWithSessionPolicy,
}

fn policy_text(statements: &[Value]) -> Option<String> {
    (!statements.is_empty())
        .then(|| json!({"Version": "2012-10-17", "Statement": statements}).to_string())
}

impl AuthorizationCase {
    fn build_directory(&self) -> Directory {
        let inline_policies: BTreeMap<_, _> = policy_text(&self.identity_statements)
            .map(|text| ("p", text))
            .into_iter()
            .collect();
        let boundary_arn = policy_text(&self.boundary_statements)
            .map(|_| "arn:aws:iam::000000000000:policy/limit");
        let user_or_role_document = |name: &str, id: &str, access_keys: Value| {
            json!({
                "entity": {"name": name, "id": id, "tags": {"team": "red"}},
                "rights": {"inline": inline_policies}, "boundary": boundary_arn, "keys": access_keys, "owner": "KEY",
            })
        };
        let boundary_policy = json!({"entity": {"name": "limit"}, "default": 1, "versions": {"1": {"text": policy_text(&self.boundary_statements).unwrap_or_default()}}});
        let documents = [
            (
                "user/alice",
                user_or_role_document("alice", "AIDA1", json!({"KEY": 0})),
            ),
            (
                "role/reader",
                user_or_role_document("reader", "AROA1", json!({})),
            ),
            ("policy/limit", boundary_policy),
        ];
        let documents: std::collections::BTreeMap<_, _> = documents
            .into_iter()
            .map(|(document_key, json)| (document_key.to_owned(), json.to_string()))
            .collect();
        let credential = |access_key, is_root| Credential {
            access_key,
            display_name: "alice",
            is_enabled: true,
            is_root,
        };
        Directory::load(
            [credential("KEY", false), credential("ROOT", true)].into_iter(),
            &documents,
        )
    }

    fn resolve_identity(&self, directory: &Directory, caller: Caller) -> Identity {
        let federated_subject = |issuer_access_key: &str| SessionSubject::Federated {
            access_key: issuer_access_key.into(),
            secret_digest: String::new(),
            name: "guest".into(),
        };
        let role_subject = SessionSubject::Role {
            role: "reader".into(),
            id: "AROA1".into(),
            name: "job".into(),
        };
        let (subject, session_policy) = match caller {
            Caller::Anonymous => {
                let principal = Principal::anonymous();
                return Identity {
                    principal,
                    identity_policies: Vec::new(),
                    permissions_boundary: None,
                    session_policies: Vec::new(),
                    canonical_id: None,
                };
            }
            Caller::User => return (*directory.identity_for_key("KEY").unwrap()).clone(),
            Caller::UserSession => (
                SessionSubject::User {
                    access_key: "KEY".into(),
                    secret_digest: String::new(),
                },
                None,
            ),
            Caller::FederatedUser => (
                federated_subject("KEY"),
                policy_text(&self.session_statements),
            ),
            Caller::FederatedUserIssuedByRoot => (
                federated_subject("ROOT"),
                policy_text(&self.session_statements),
            ),
            Caller::RoleSession => (role_subject, None),
            Caller::RoleWithSessionPolicy => (role_subject, policy_text(&self.session_statements)),
        };
        let session_policies = session_policy.into_iter().collect();
        let session = Session {
            access_key: "ASIA".into(),
            subject,
            policies: session_policies,
            context: Vec::new(),
            issued_s: 0,
            expires_s: 1,
        };
        (*directory.identity_for_session(&session).unwrap()).clone()
    }

    /// Whether the caller may make this case's request, with `RestrictPublicBuckets` enabled.
    fn allows(&self, caller: Caller) -> bool {
        let directory = self.build_directory();
        let identity = self.resolve_identity(&directory, caller);
        let bucket_policy = policy_text(&self.bucket_statements).map(|text| {
            let policy = Policy::parse_resource(&text).unwrap();
            let principal_ids = if self.binds_principal_ids {
                directory.bind_principals(&policy).unwrap()
            } else {
                BTreeMap::new()
            };
            NamedPolicy {
                name: "the bucket policy".to_owned(),
                policy: policy.with_principal_ids(&principal_ids),
            }
        });
        let mut context = ConditionContext::default();
        context.add("aws:SourceIp", "203.0.113.7");
        for (key, value) in &self.header_condition_keys {
            context.add(key, *value);
        }
        for (name, value) in directory
            .principal_tags(&identity.principal)
            .into_iter()
            .flatten()
        {
            context.add(&format!("aws:PrincipalTag/{name}"), value.clone());
        }
        let applicable_policies = ApplicablePolicies {
            identity_policies: &identity.identity_policies,
            permissions_boundary: identity.permissions_boundary.as_deref(),
            session_policies: &identity.session_policies,
            resource_policy: bucket_policy.as_ref(),
            is_bucket_owner: self.user_owns_bucket
                && identity.canonical_id.as_deref() == Some("KEY"),
            acl_allow_reason: None,
            restrict_public_buckets: true,
        };
        let request = Request {
            principal: &identity.principal,
            action: self.action,
            resource: self.resource,
            context: &context,
        };
        authorize_request(&applicable_policies, &request).is_allowed
    }

    /// Returns a copy of the case whose bucket policy has no `Allow` statement for any of
    /// `principal_names`.
    fn without_grants_to(&self, principal_names: &[&str]) -> Self {
        let mut case = self.clone();
        let is_for_listed_principal = |statement: &Value| {
            principal_names
                .iter()
                .any(|name| statement["Principal"]["AWS"] == *name)
        };
        case.bucket_statements.retain(|statement| {
            statement["Effect"] == "Deny" || !is_for_listed_principal(statement)
        });
        case
    }
}

fn arb_condition() -> impl Strategy<Value = Value> {
    let key_value_pairs = vec![
        ("aws:username", "alice"),
        ("aws:userid", "AIDA1"),
        ("aws:userid", "anonymous"),
        ("aws:userid", "000000000000:guest"),
        ("aws:PrincipalArn", USER_ARN),
        ("aws:PrincipalArn", FEDERATED_USER_ARN),
        ("aws:PrincipalAccount", "anonymous"),
        ("aws:PrincipalAccount", "000000000000"),
        ("aws:PrincipalType", "User"),
        ("aws:PrincipalTag/team", "red"),
        ("aws:SourceVpce", "vpce-1"),
        ("aws:Referer", "a"),
        (KMS_KEY_ID_CONDITION_KEY, "a"),
    ];
    let operators = vec![
        "StringEquals",
        "StringLike",
        "StringNotEquals",
        "StringEqualsIfExists",
        "ForAllValues:StringEquals",
        "ForAnyValue:StringEquals",
    ];
    let string_condition = (select(operators), select(key_value_pairs))
        .prop_map(|(operator, (key, value))| json!({operator: {key: value}}));
    // Of these networks, only 10.0.0.0/8 is narrow enough to make a policy non-public. The caller's
    // address must lie outside it. Otherwise a non-public policy could allow an anonymous request
    // while public access is blocked.
    let address_condition = (
        select(vec!["IpAddress", "NotIpAddress"]),
        select(vec!["0.0.0.0/0", "128.0.0.0/1", "10.0.0.0/8"]),
    )
        .prop_map(|(operator, network)| json!({operator: {"aws:SourceIp": network}}));
    prop_oneof![4 => Just(json!({})), 5 => string_condition, 1 => address_condition]
}

fn arb_statement(deny_probability: f64, has_principal: bool) -> impl Strategy<Value = Value> {
    let aws_principals = [
        "*",
        "*",
        "000000000000",
        USER_ARN,
        ROLE_ARN,
        FEDERATED_USER_ARN,
        ROLE_SESSION_ARN,
    ]
    .map(|name| json!({"AWS": name}));
    let principals = [&aws_principals[..], &[json!({"CanonicalUser": "KEY"})]].concat();
    let actions = select(vec!["s3:*", "s3:*", "s3:GetObject", "s3:PutObject"]);
    let resources = select(vec![
        "arn:aws:s3:::data/*",
        "arn:aws:s3:::data/*",
        "arn:aws:s3:::data/${aws:username}/*",
    ]);
    (
        prop::bool::weighted(deny_probability),
        prop::bool::weighted(0.2),
        select(principals),
        actions,
        resources,
        arb_condition(),
    )
        .prop_map(move |(is_deny, uses_not_principal, principal, action, resource, condition)| {
            let effect = if is_deny { "Deny" } else { "Allow" };
            let mut statement =
                json!({"Effect": effect, "Action": action, "Resource": resource, "Condition": condition});
            if has_principal {
                statement[if is_deny && uses_not_principal { "NotPrincipal" } else { "Principal" }] = principal;
            }
            statement
        })
}

prop_compose! {
    fn case()(
        identity in prop::collection::vec(arb_statement(0.2, false), 0..3),
        boundary in prop::collection::vec(arb_statement(0.2, false), 0..2),
        session in prop::collection::vec(arb_statement(0.2, false), 0..3),
        bucket in prop::collection::vec(arb_statement(0.25, true), 0..4),
        binds_principal_ids in any::<bool>(),
        user_owns_bucket in prop::bool::weighted(0.2),
        action in select(vec!["s3:GetObject", "s3:PutObject"]),
        resource in select(vec!["arn:aws:s3:::data/alice/a", "arn:aws:s3:::data/b"]),
        headers in prop::sample::subsequence(vec![("aws:Referer", "a"), (KMS_KEY_ID_CONDITION_KEY, "a")], 0..=2),
    ) -> AuthorizationCase {
        AuthorizationCase { identity_statements: identity, boundary_statements: boundary, session_statements: session, bucket_statements: bucket, binds_principal_ids, user_owns_bucket, action, resource, header_condition_keys: headers }
    }
}

fn arb_caller() -> impl Strategy<Value = Caller> {
    use Caller::{
        Anonymous, FederatedUser, FederatedUserIssuedByRoot, RoleSession, RoleWithSessionPolicy,
        User, UserSession,
    };
    select(vec![
        Anonymous,
        User,
        UserSession,
        FederatedUser,
        FederatedUserIssuedByRoot,
        RoleSession,
        RoleWithSessionPolicy,
    ])
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

    /// There is one exception. If a bucket policy grants access to a federated user's own ARN, the
    /// federated user can have more rights than the user who created it. The test removes such
    /// grants.
    #[test]
    fn a_session_never_has_more_rights_than_its_user_or_role(case in case()) {
        prop_assert_eq!(case.allows(Caller::UserSession), case.allows(Caller::User));
        prop_assert!(!case.allows(Caller::RoleWithSessionPolicy) || case.allows(Caller::RoleSession));
        let case = case.without_grants_to(&[FEDERATED_USER_ARN]);
        prop_assert!(!case.allows(Caller::FederatedUser) || case.allows(Caller::User));
    }

    #[test]
    fn grants_to_a_user_or_role_do_not_bypass_the_session_policy(case in case()) {
        let mut case = case.without_grants_to(&["*", FEDERATED_USER_ARN, ROLE_SESSION_ARN]);
        case.session_statements = vec![json!({"Effect": "Allow", "Action": "s3:*", "Resource": "arn:aws:s3:::data/shared/*"})];
        for caller in [Caller::FederatedUser, Caller::FederatedUserIssuedByRoot, Caller::RoleWithSessionPolicy] {
            prop_assert!(!case.allows(caller), "{:?}", caller);
        }
    }

    #[test]
    fn an_unsigned_request_never_succeeds_while_public_access_is_blocked(case in case()) {
        prop_assert!(!case.allows(Caller::Anonymous));
    }

    #[test]
    fn adding_a_deny_never_allows_anything(
        case in case(), caller in arb_caller(), policy_index in 0..4, identity_deny in arb_statement(1.0, false), bucket_deny in arb_statement(1.0, true),
    ) {
        let mut stricter_case = case.clone();
        match policy_index {
            0 => stricter_case.identity_statements.push(identity_deny),
            1 => stricter_case.boundary_statements.push(identity_deny),
            2 => stricter_case.session_statements.push(identity_deny),
            _ => stricter_case.bucket_statements.push(bucket_deny),
        }
        prop_assert!(!stricter_case.allows(caller) || case.allows(caller));
    }

    #[test]
    fn deny_for_federated_user_applies_regardless_of_issuer(mut case in case()) {
        case.bucket_statements.push(json!({"Effect": "Deny", "Principal": {"AWS": FEDERATED_USER_ARN}, "Action": "s3:*", "Resource": "*"}));
        prop_assert!(!case.allows(Caller::FederatedUser) && !case.allows(Caller::FederatedUserIssuedByRoot));
    }
}

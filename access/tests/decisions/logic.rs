//! Tests of decisions that involve several policies.

use crate::scenario::{Scenario, context, role_session_principal, root, user};
use tenfour_access::{Policy, Principal};

const ALLOW_GET: &str = r#"{"Effect": "Allow", "Action": "s3:GetObject", "Resource": "*"}"#;
const ALLOW_PUT: &str = r#"{"Effect": "Allow", "Action": "s3:PutObject", "Resource": "*"}"#;
const DENY_ALL: &str = r#"{"Effect": "Deny", "Action": "s3:*", "Resource": "*"}"#;

/// Builds a bucket policy statement. `principal_element` includes the JSON field name, as in
/// `"Principal": "*"` or `"NotPrincipal": {...}`.
fn bucket_statement(effect: &str, principal_element: &str) -> String {
    format!(
        r#"{{"Effect": "{effect}", {principal_element}, "Action": "s3:GetObject", "Resource": "arn:aws:s3:::data/*"}}"#
    )
}

fn bucket_allow_statement(principal_json: &str) -> String {
    bucket_statement("Allow", &format!(r#""Principal": {principal_json}"#))
}

/// See the section `policy-eval-denyallow` of
/// <https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_evaluation-logic.html>.
#[test]
fn explicit_deny_always_wins() {
    let alice = user("alice");
    let public_allow_statement = bucket_allow_statement(r#""*""#);
    let no_policies = Scenario::default();
    let denying_bucket_policy = format!(
        "{public_allow_statement}, {}",
        bucket_statement("Deny", r#""Principal": "*""#)
    );
    let allowing_scenario = Scenario {
        identity_policy: ALLOW_GET,
        resource_policy: &public_allow_statement,
        is_bucket_owner: true,
        has_acl_grant: true,
        ..no_policies
    };
    assert!(allowing_scenario.can_get_object(&alice));
    let allow_and_deny = format!("{ALLOW_GET}, {DENY_ALL}");
    for scenario in [
        Scenario {
            identity_policy: &allow_and_deny,
            ..allowing_scenario
        },
        Scenario {
            boundary_policy: &allow_and_deny,
            ..allowing_scenario
        },
        Scenario {
            session_policies: &[ALLOW_GET, &allow_and_deny],
            ..allowing_scenario
        },
        Scenario {
            resource_policy: &denying_bucket_policy,
            ..allowing_scenario
        },
    ] {
        assert!(!scenario.can_get_object(&alice));
        assert!(
            scenario.can_get_object(&root()) == scenario.session_policies.is_empty(),
            "root must be allowed unless a session policy denies the request"
        );
    }
    assert!(
        !no_policies.can_get_object(&alice),
        "by default, all requests are implicitly denied"
    );
    assert!(
        no_policies.can_get_object(&root()),
        "root must be allowed even without policies"
    );
}

/// According to AWS's documentation of policy evaluation logic, permissions are the intersection of
/// the identity policies, the permissions boundary and the session policies.
///
/// If there are several session policies, only one of them needs to allow the request. Amazon
/// Cognito relies on this rule. It gives guests two session policies, one of which only allows
/// sending metrics.
#[test]
fn boundaries_and_session_policies_restrict_access() {
    let no_policies = Scenario::default();
    for (scenario, expected_allowed) in [
        (
            Scenario {
                identity_policy: ALLOW_GET,
                ..no_policies
            },
            true,
        ),
        (
            Scenario {
                identity_policy: ALLOW_PUT,
                ..no_policies
            },
            false,
        ),
        (
            Scenario {
                boundary_policy: ALLOW_GET,
                ..no_policies
            },
            false,
        ),
        (
            Scenario {
                session_policies: &[ALLOW_GET],
                ..no_policies
            },
            false,
        ),
        (
            Scenario {
                identity_policy: ALLOW_GET,
                boundary_policy: ALLOW_GET,
                session_policies: &[ALLOW_GET, ALLOW_GET],
                ..no_policies
            },
            true,
        ),
        (
            Scenario {
                identity_policy: ALLOW_GET,
                boundary_policy: ALLOW_PUT,
                ..no_policies
            },
            false,
        ),
        (
            Scenario {
                identity_policy: ALLOW_GET,
                session_policies: &[ALLOW_GET, ALLOW_PUT],
                ..no_policies
            },
            true,
        ),
        (
            Scenario {
                identity_policy: ALLOW_GET,
                session_policies: &[ALLOW_PUT, ALLOW_GET],
                ..no_policies
            },
            true,
        ),
        (
            Scenario {
                identity_policy: ALLOW_GET,
                session_policies: &[ALLOW_PUT, ALLOW_PUT],
                ..no_policies
            },
            false,
        ),
        (
            Scenario {
                is_bucket_owner: true,
                ..no_policies
            },
            true,
        ),
        (
            Scenario {
                is_bucket_owner: true,
                session_policies: &[ALLOW_PUT],
                ..no_policies
            },
            false,
        ),
        (
            Scenario {
                is_bucket_owner: true,
                boundary_policy: ALLOW_PUT,
                ..no_policies
            },
            false,
        ),
        (
            Scenario {
                has_acl_grant: true,
                ..no_policies
            },
            true,
        ),
        (
            Scenario {
                has_acl_grant: true,
                session_policies: &[ALLOW_PUT],
                ..no_policies
            },
            false,
        ),
    ] {
        assert_eq!(
            scenario.can_get_object(&user("alice")),
            expected_allowed,
            "identity policy: {}, boundary: {}, session policies: {:?}",
            scenario.identity_policy,
            scenario.boundary_policy,
            scenario.session_policies
        );
    }
    assert!(
        !Scenario {
            session_policies: &[ALLOW_PUT],
            ..no_policies
        }
        .can_get_object(&root()),
        "session policies must also limit root's sessions"
    );
    assert!(
        Scenario {
            session_policies: &[ALLOW_GET],
            ..no_policies
        }
        .can_get_object(&root())
    );
}

/// A grant in a bucket policy may bypass the permissions boundary and the session policies,
/// depending on which principal it names. See "Resource-based policies" in AWS's documentation of
/// policy evaluation logic.
#[test]
fn bucket_policy_applies_to_named_principals() {
    let alice = user("alice");
    let bob = user("bob");
    let role_session = role_session_principal();
    let anonymous = Principal::anonymous();
    let account_id = "000000000000";
    // Each case has a `Principal` value, followed by the expected decisions for alice, bob, the
    // role session and an anonymous requester.
    let cases = [
        (r#""*""#.to_owned(), [true, true, true, true]),
        (r#"{"AWS": "*"}"#.to_owned(), [true, true, true, true]),
        (
            format!(r#"{{"AWS": "arn:aws:iam::{account_id}:user/alice"}}"#),
            [true, false, false, false],
        ),
        (
            format!(
                r#"{{"AWS": ["arn:aws:iam::{account_id}:user/bob", "arn:aws:iam::{account_id}:role/reader"]}}"#
            ),
            [false, true, true, false],
        ),
        (
            format!(r#"{{"AWS": "arn:aws:sts::{account_id}:assumed-role/reader/job"}}"#),
            [false, false, true, false],
        ),
        (
            format!(r#"{{"AWS": "arn:aws:sts::{account_id}:assumed-role/reader/other"}}"#),
            [false; 4],
        ),
        (
            r#"{"CanonicalUser": "key-bob"}"#.to_owned(),
            [false, true, false, false],
        ),
        (
            r#"{"AWS": "arn:aws:iam::111122223333:user/alice"}"#.to_owned(),
            [false; 4],
        ),
        (
            r#"{"Service": "cloudtrail.amazonaws.com"}"#.to_owned(),
            [false; 4],
        ),
        // Naming the account leaves the decision to each requester's identity policies.
        (format!(r#"{{"AWS": "{account_id}"}}"#), [false; 4]),
        (
            format!(r#"{{"AWS": "arn:aws:iam::{account_id}:root"}}"#),
            [false; 4],
        ),
    ];
    for (principal_json, expected_allowed) in cases {
        let policy = bucket_allow_statement(&principal_json);
        let scenario = Scenario {
            resource_policy: &policy,
            ..Scenario::default()
        };
        let actual_allowed = [&alice, &bob, &role_session, &anonymous]
            .map(|requester| scenario.can_get_object(requester));
        assert_eq!(actual_allowed, expected_allowed, "{principal_json}");
    }
    let denials_by_boundary_and_session = |principal_json: &str, requester: &Principal| {
        let policy = bucket_allow_statement(principal_json);
        let allowed_with_boundary = Scenario {
            resource_policy: &policy,
            boundary_policy: ALLOW_PUT,
            ..Scenario::default()
        }
        .can_get_object(requester);
        let allowed_with_session_policy = Scenario {
            resource_policy: &policy,
            session_policies: &[ALLOW_PUT],
            ..Scenario::default()
        }
        .can_get_object(requester);
        (!allowed_with_boundary, !allowed_with_session_policy)
    };
    let role_principal_json = format!(r#"{{"AWS": "arn:aws:iam::{account_id}:role/reader"}}"#);
    assert_eq!(
        denials_by_boundary_and_session(&role_principal_json, &role_session),
        (true, true),
        "a grant to a role must be limited by both the boundary and the session policy"
    );
    let session_principal_json =
        format!(r#"{{"AWS": "arn:aws:sts::{account_id}:assumed-role/reader/job"}}"#);
    assert_eq!(
        denials_by_boundary_and_session(&session_principal_json, &role_session),
        (false, false),
        "a grant to a role session must be limited by neither the boundary nor the session policy"
    );
    let user_principal_json = format!(r#"{{"AWS": "arn:aws:iam::{account_id}:user/alice"}}"#);
    assert_eq!(
        denials_by_boundary_and_session(&user_principal_json, &alice),
        (false, true),
        "a grant to a user must be limited by the session policy but not by the boundary"
    );
}

#[test]
fn deny_for_account_applies_to_all_principals_of_the_account() {
    let policy = bucket_statement("Deny", r#""Principal": {"AWS": "000000000000"}"#);
    let scenario = Scenario {
        resource_policy: &policy,
        identity_policy: ALLOW_GET,
        has_acl_grant: true,
        ..Scenario::default()
    };
    assert!(
        !scenario.can_get_object(&user("alice"))
            && !scenario.can_get_object(&role_session_principal())
            && scenario.can_get_object(&Principal::anonymous())
    );
}

/// <https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_elements_notprincipal.html>
#[test]
fn not_principal_denies_everyone_else() {
    let is_allowed = |not_principal_json: &str, requester: &Principal| {
        let policy = bucket_statement(
            "Deny",
            &format!(r#""NotPrincipal": {{"AWS": {not_principal_json}}}"#),
        );
        Scenario {
            resource_policy: &policy,
            identity_policy: ALLOW_GET,
            ..Scenario::default()
        }
        .can_get_object(requester)
    };
    let bob_and_account =
        r#"["arn:aws:iam::000000000000:user/bob", "arn:aws:iam::000000000000:root"]"#;
    assert!(
        is_allowed(bob_and_account, &user("bob")) && !is_allowed(bob_and_account, &user("alice"))
    );
    let role_and_session = r#"["arn:aws:sts::000000000000:assumed-role/reader/job", "arn:aws:iam::000000000000:role/reader", "arn:aws:iam::000000000000:root"]"#;
    assert!(
        is_allowed(role_and_session, &role_session_principal())
            && !is_allowed(role_and_session, &user("bob"))
    );
    let role_without_session =
        r#"["arn:aws:iam::000000000000:role/reader", "arn:aws:iam::000000000000:root"]"#;
    assert!(
        !is_allowed(role_without_session, &role_session_principal()),
        "a session must be named by its own ARN to be exempt"
    );
    assert!(
        is_allowed(r#""000000000000""#, &user("bob")),
        "naming only the account must exempt all its principals"
    );
    assert!(!is_allowed(r#""111122223333""#, &user("bob")));
}

#[test]
fn tagging_a_federated_user_needs_no_trust_policy() {
    let is_allowed = |identity_statements: &str, resource: &str| {
        let scenario = Scenario {
            identity_policy: identity_statements,
            ..Scenario::default()
        };
        scenario
            .decide(&user("alice"), "sts:TagSession", resource, &context(&[]))
            .is_allowed
    };
    let allow_tag_session = r#"{"Effect": "Allow", "Action": "sts:TagSession", "Resource": "*"}"#;
    let federated_user_arn = "arn:aws:sts::000000000000:federated-user/guest";
    assert!(is_allowed(allow_tag_session, federated_user_arn));
    assert!(!is_allowed("", federated_user_arn));
    assert!(!is_allowed(
        allow_tag_session,
        "arn:aws:iam::000000000000:role/reader"
    ));
}

/// From AWS's documentation: "IAM role trust policies … must explicitly allow access for
/// principals."
#[test]
fn assuming_a_role_requires_an_allow_in_its_trust_policy() {
    let allow_assume_role = r#"{"Effect": "Allow", "Action": "sts:AssumeRole", "Resource": "*"}"#;
    let build_trust_statement = |principal_json: &str| {
        format!(
            r#"{{"Effect": "Allow", "Principal": {principal_json}, "Action": "sts:AssumeRole"}}"#
        )
    };
    let is_allowed = |identity_statements: &str, trust_statement: &str, requester: &Principal| {
        let scenario = Scenario {
            identity_policy: identity_statements,
            resource_policy: trust_statement,
            is_bucket_owner: true,
            has_acl_grant: true,
            ..Scenario::default()
        };
        scenario
            .decide(
                requester,
                "sts:AssumeRole",
                "arn:aws:iam::000000000000:role/reader",
                &context(&[]),
            )
            .is_allowed
    };
    let alice = user("alice");
    assert!(
        !is_allowed(allow_assume_role, "", &alice)
            && !is_allowed(
                allow_assume_role,
                &build_trust_statement(r#"{"AWS": "arn:aws:iam::000000000000:user/bob"}"#),
                &alice
            )
    );
    assert!(is_allowed(
        "",
        &build_trust_statement(r#"{"AWS": "arn:aws:iam::000000000000:user/alice"}"#),
        &alice
    ));
    let account_trust_statement = build_trust_statement(r#"{"AWS": "000000000000"}"#);
    assert!(
        is_allowed(allow_assume_role, &account_trust_statement, &alice)
            && !is_allowed("", &account_trust_statement, &alice),
        "naming the account must delegate to identity policies"
    );
    let provider_arn = "arn:aws:iam::000000000000:oidc-provider/id.example.com/realm";
    let web_identity = Principal::web_identity(provider_arn, "system:serviceaccount:jobs:train");
    for provider_name_or_arn in [provider_arn, "id.example.com/realm"] {
        assert!(is_allowed(
            "",
            &build_trust_statement(&format!(r#"{{"Federated": "{provider_name_or_arn}"}}"#)),
            &web_identity
        ));
    }
    assert!(
        !is_allowed("", &account_trust_statement, &web_identity)
            && !is_allowed(
                "",
                &build_trust_statement(r#"{"Federated": "id.example.com"}"#),
                &web_identity
            )
    );
}

/// <https://docs.aws.amazon.com/AmazonS3/latest/userguide/access-control-block-public-access.html#access-control-block-public-access-policy-status>
#[test]
fn public_status_matches_s3() {
    let allow_statement = |principal_json: &str, condition_json: &str| {
        format!(
            r#"{{"Principal": {principal_json}, "Resource": "arn:aws:s3:::data/*", "Action": "s3:PutObject", "Effect": "Allow", "Condition": {condition_json}}}"#
        )
    };
    let cases = [
        (r#"{"Federated": "graph.facebook.com"}"#, "{}", true),
        (r#""*""#, "{}", true),
        (
            r#"{"AWS": "arn:aws:iam::000000000000:user/a"}"#,
            "{}",
            false,
        ),
        (
            r#""*""#,
            r#"{"StringLike": {"aws:SourceVpc": "vpc-*"}}"#,
            true,
        ),
        (
            r#""*""#,
            r#"{"StringEquals": {"aws:SourceVpc": "vpc-91237329"}}"#,
            false,
        ),
        (
            r#""*""#,
            r#"{"StringEquals": {"aws:SourceVpc": "${aws:PrincipalTag/vpc}"}}"#,
            true,
        ),
        (
            r#""*""#,
            r#"{"StringNotEquals": {"aws:SourceVpc": "vpc-91237329"}}"#,
            true,
        ),
        (
            r#""*""#,
            r#"{"StringEqualsIfExists": {"aws:SourceVpc": "vpc-91237329"}}"#,
            true,
        ),
        (
            r#""*""#,
            r#"{"ForAllValues:StringEquals": {"aws:SourceVpc": "vpc-91237329"}}"#,
            true,
        ),
        (
            r#""*""#,
            r#"{"IpAddress": {"aws:SourceIp": "0.0.0.0/1"}}"#,
            true,
        ),
        (
            r#""*""#,
            r#"{"IpAddress": {"aws:SourceIp": ["10.0.0.0/8", "2001:db8::/32"]}}"#,
            false,
        ),
        (
            r#""*""#,
            r#"{"IpAddress": {"aws:SourceIp": "2001::/16"}}"#,
            true,
        ),
        (r#""*""#, r#"{"StringEquals": {"s3:prefix": "a"}}"#, true),
    ];
    for (principal_json, condition_json, expected_public) in cases {
        let policy_json =
            crate::scenario::policy_document(&allow_statement(principal_json, condition_json));
        let policy = Policy::parse_bucket(&policy_json, "data").unwrap();
        assert_eq!(
            policy.is_public(),
            expected_public,
            "{principal_json} {condition_json}"
        );
    }
    let deny_policy =
        crate::scenario::policy_document(&bucket_statement("Deny", r#""Principal": "*""#));
    assert!(
        !Policy::parse_bucket(&deny_policy, "data")
            .unwrap()
            .is_public()
    );
}

/// The expected decisions come from AWS's documentation of Block Public Access. With
/// `RestrictPublicBuckets`, a public policy still grants access to the account's own users. A
/// non-public policy is not affected.
#[test]
fn restrict_public_buckets_denies_anonymous_access_under_a_public_policy() {
    let public_statement = bucket_allow_statement(r#""*""#);
    let restricted_scenario = Scenario {
        resource_policy: &public_statement,
        restrict_public_buckets: true,
        ..Scenario::default()
    };
    assert!(
        restricted_scenario.can_get_object(&user("alice"))
            && !restricted_scenario.can_get_object(&Principal::anonymous())
    );
    let network_statement = bucket_allow_statement(r#""*""#).replace(
        "\"Resource\"",
        r#""Condition": {"IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}, "Resource""#,
    );
    let network_scenario = Scenario {
        resource_policy: &network_statement,
        ..restricted_scenario
    };
    let request_context = context(&[("aws:SourceIp", "10.1.2.3")]);
    assert!(
        network_scenario
            .decide(
                &Principal::anonymous(),
                "s3:GetObject",
                "arn:aws:s3:::data/a",
                &request_context
            )
            .is_allowed
    );
}

#[test]
fn actions_ignore_case_and_star_resource_means_all_buckets() {
    let list_statement =
        r#"{"Effect": "Allow", "Action": "S3:listallmybuckets", "Resource": "arn:aws:s3:::*"}"#;
    let scenario = Scenario {
        identity_policy: list_statement,
        ..Scenario::default()
    };
    let is_allowed = |action: &str, resource: &str| {
        scenario
            .decide(&user("alice"), action, resource, &context(&[]))
            .is_allowed
    };
    assert!(
        is_allowed("s3:ListAllMyBuckets", "*")
            && is_allowed("s3:ListAllMyBuckets", "arn:aws:s3:::*")
    );
    assert!(
        !is_allowed("s3:ListBuckets", "*")
            && !is_allowed("iam:ListUsers", "*")
            && !is_allowed(&"s3:x".repeat(100), "*")
    );
    let negated_statement = r#"{"Effect": "Allow", "NotAction": ["iam:*", "sts:*"], "NotResource": "arn:aws:s3:::secret/*"}"#;
    let scenario = Scenario {
        identity_policy: negated_statement,
        ..Scenario::default()
    };
    let is_allowed = |action, resource| {
        scenario
            .decide(&user("alice"), action, resource, &context(&[]))
            .is_allowed
    };
    assert!(
        is_allowed("s3:GetObject", "arn:aws:s3:::data/a")
            && !is_allowed("s3:GetObject", "arn:aws:s3:::secret/a")
    );
    assert!(!is_allowed("iam:GetUser", "*"));
}

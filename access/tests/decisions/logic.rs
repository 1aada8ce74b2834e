//! What is decided when several policies have a say.

use crate::scene::{Scene, context, root, session, user};
use tenfour_access::{Policy, Principal};

const GET: &str = r#"{"Effect": "Allow", "Action": "s3:GetObject", "Resource": "*"}"#;
const PUT: &str = r#"{"Effect": "Allow", "Action": "s3:PutObject", "Resource": "*"}"#;
const DENY: &str = r#"{"Effect": "Deny", "Action": "s3:*", "Resource": "*"}"#;

/// A statement of the bucket's policy for this principal.
fn bucket(effect: &str, principal: &str) -> String {
    format!(
        r#"{{"Effect": "{effect}", {principal}, "Action": "s3:GetObject", "Resource": "arn:aws:s3:::data/*"}}"#
    )
}

fn allow(principal: &str) -> String {
    bucket("Allow", &format!(r#""Principal": {principal}"#))
}

/// <https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_evaluation-logic.html>, `policy-eval-denyallow`.
#[test]
fn an_explicit_deny_wins_wherever_it_stands() {
    let (alice, everybody, none) = (user("alice"), allow(r#""*""#), Scene::default());
    let denied_bucket = format!("{everybody}, {}", bucket("Deny", r#""Principal": "*""#));
    let allowed = Scene { identity: GET, bucket: &everybody, owns: true, granted: true, ..none };
    assert!(allowed.get(&alice));
    let both = format!("{GET}, {DENY}");
    for scene in [
        Scene { identity: &both, ..allowed },
        Scene { boundary: &both, ..allowed },
        Scene { session: &[GET, &both], ..allowed },
        Scene { bucket: &denied_bucket, ..allowed },
    ] {
        assert!(!scene.get(&alice));
        assert!(
            scene.get(&root()) == scene.session.is_empty(),
            "root cannot be locked out, but its sessions are limited"
        );
    }
    assert!(!none.get(&alice), "by default, all requests are implicitly denied");
    assert!(none.get(&root()), "with the exception of the root user");
}

/// The same page: the intersection of identity-based policies, boundary and session policies. Of the latter one is enough:
/// Amazon Cognito gives its guests two, of which one allows them nothing but to send metrics.
#[test]
fn boundaries_and_sessions_limit() {
    let none = Scene::default();
    for (scene, expected) in [
        (Scene { identity: GET, ..none }, true),
        (Scene { identity: PUT, ..none }, false),
        (Scene { boundary: GET, ..none }, false),
        (Scene { session: &[GET], ..none }, false),
        (Scene { identity: GET, boundary: GET, session: &[GET, GET], ..none }, true),
        (Scene { identity: GET, boundary: PUT, ..none }, false),
        (Scene { identity: GET, session: &[GET, PUT], ..none }, true),
        (Scene { identity: GET, session: &[PUT, GET], ..none }, true),
        (Scene { identity: GET, session: &[PUT, PUT], ..none }, false),
        (Scene { owns: true, ..none }, true),
        (Scene { owns: true, session: &[PUT], ..none }, false),
        (Scene { owns: true, boundary: PUT, ..none }, false),
        (Scene { granted: true, ..none }, true),
        (Scene { granted: true, session: &[PUT], ..none }, false),
    ] {
        assert_eq!(
            scene.get(&user("alice")),
            expected,
            "{} {} {:?}",
            scene.identity,
            scene.boundary,
            scene.session
        );
    }
    assert!(!Scene { session: &[PUT], ..none }.get(&root()), "what root gave away is limited too");
    assert!(Scene { session: &[GET], ..none }.get(&root()));
}

/// The same page, "Resource-based policies": whom the policy names decides whether boundary and session limit it.
#[test]
fn a_bucket_policy_reaches_whom_it_names() {
    let (alice, bob, job, nobody) = (user("alice"), user("bob"), session(), Principal::anonymous());
    let account = "000000000000";
    // The principal; whether it lets in alice, bob, the role's session, somebody without credentials.
    let cases = [
        (r#""*""#.to_owned(), [true, true, true, true]),
        (r#"{"AWS": "*"}"#.to_owned(), [true, true, true, true]),
        (format!(r#"{{"AWS": "arn:aws:iam::{account}:user/alice"}}"#), [true, false, false, false]),
        (
            format!(
                r#"{{"AWS": ["arn:aws:iam::{account}:user/bob", "arn:aws:iam::{account}:role/reader"]}}"#
            ),
            [false, true, true, false],
        ),
        (
            format!(r#"{{"AWS": "arn:aws:sts::{account}:assumed-role/reader/job"}}"#),
            [false, false, true, false],
        ),
        (format!(r#"{{"AWS": "arn:aws:sts::{account}:assumed-role/reader/other"}}"#), [false; 4]),
        (r#"{"CanonicalUser": "key-bob"}"#.to_owned(), [false, true, false, false]),
        (r#"{"AWS": "arn:aws:iam::111122223333:user/alice"}"#.to_owned(), [false; 4]),
        (r#"{"Service": "cloudtrail.amazonaws.com"}"#.to_owned(), [false; 4]),
        // It leaves it to the account's own policies.
        (format!(r#"{{"AWS": "{account}"}}"#), [false; 4]),
        (format!(r#"{{"AWS": "arn:aws:iam::{account}:root"}}"#), [false; 4]),
    ];
    for (principal, expected) in cases {
        let policy = allow(&principal);
        let scene = Scene { bucket: &policy, ..Scene::default() };
        let reached = [&alice, &bob, &job, &nobody].map(|who| scene.get(who));
        assert_eq!(reached, expected, "{principal}");
    }
    let limited = |principal: &str, who: &Principal| {
        let policy = allow(principal);
        let by_boundary = Scene { bucket: &policy, boundary: PUT, ..Scene::default() }.get(who);
        let by_session = Scene { bucket: &policy, session: &[PUT], ..Scene::default() }.get(who);
        (!by_boundary, !by_session)
    };
    let role = format!(r#"{{"AWS": "arn:aws:iam::{account}:role/reader"}}"#);
    assert_eq!(limited(&role, &job), (true, true), "IAM role");
    let named = format!(r#"{{"AWS": "arn:aws:sts::{account}:assumed-role/reader/job"}}"#);
    assert_eq!(limited(&named, &job), (false, false), "IAM role session");
    let named = format!(r#"{{"AWS": "arn:aws:iam::{account}:user/alice"}}"#);
    assert_eq!(limited(&named, &alice), (false, true), "IAM user; federated user sessions");
}

#[test]
fn a_deny_for_the_account_is_for_all_in_it() {
    let policy = bucket("Deny", r#""Principal": {"AWS": "000000000000"}"#);
    let scene = Scene { bucket: &policy, identity: GET, granted: true, ..Scene::default() };
    assert!(!scene.get(&user("alice")) && !scene.get(&session()) && scene.get(&Principal::anonymous()));
}

/// <https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_elements_notprincipal.html>
#[test]
fn not_principal_denies_all_but_those() {
    let may = |names: &str, who: &Principal| {
        let policy = bucket("Deny", &format!(r#""NotPrincipal": {{"AWS": {names}}}"#));
        Scene { bucket: &policy, identity: GET, ..Scene::default() }.get(who)
    };
    let with_account = r#"["arn:aws:iam::000000000000:user/bob", "arn:aws:iam::000000000000:root"]"#;
    assert!(may(with_account, &user("bob")) && !may(with_account, &user("alice")));
    let role = r#"["arn:aws:sts::000000000000:assumed-role/reader/job", "arn:aws:iam::000000000000:role/reader", "arn:aws:iam::000000000000:root"]"#;
    assert!(may(role, &session()) && !may(role, &user("bob")));
    let alone = r#"["arn:aws:iam::000000000000:role/reader", "arn:aws:iam::000000000000:root"]"#;
    assert!(!may(alone, &session()), "a session has to be named itself");
    assert!(may(r#""000000000000""#, &user("bob")), "an account alone is all that are in it");
    assert!(!may(r#""111122223333""#, &user("bob")));
}

#[test]
fn tagging_a_federated_user_needs_no_trust_policy() {
    let may = |identity: &str, resource: &str| {
        let scene = Scene { identity, ..Scene::default() };
        scene.decide(&user("alice"), "sts:TagSession", resource, &context(&[])).is_allowed
    };
    let allow = r#"{"Effect": "Allow", "Action": "sts:TagSession", "Resource": "*"}"#;
    let guest = "arn:aws:sts::000000000000:federated-user/guest";
    assert!(may(allow, guest));
    assert!(!may("", guest));
    assert!(!may(allow, "arn:aws:iam::000000000000:role/reader"));
}

/// "IAM role trust policies … must explicitly allow access for principals."
#[test]
fn only_its_trust_policy_opens_a_role() {
    let assume = r#"{"Effect": "Allow", "Action": "sts:AssumeRole", "Resource": "*"}"#;
    let trust = |principal: &str| {
        format!(r#"{{"Effect": "Allow", "Principal": {principal}, "Action": "sts:AssumeRole"}}"#)
    };
    let may = |identity: &str, trust: &str, who: &Principal| {
        let scene = Scene { identity, bucket: trust, owns: true, granted: true, ..Scene::default() };
        scene.decide(who, "sts:AssumeRole", "arn:aws:iam::000000000000:role/reader", &context(&[])).is_allowed
    };
    let alice = user("alice");
    assert!(
        !may(assume, "", &alice)
            && !may(assume, &trust(r#"{"AWS": "arn:aws:iam::000000000000:user/bob"}"#), &alice)
    );
    assert!(may("", &trust(r#"{"AWS": "arn:aws:iam::000000000000:user/alice"}"#), &alice));
    let account = trust(r#"{"AWS": "000000000000"}"#);
    assert!(may(assume, &account, &alice) && !may("", &account, &alice), "an account delegates");
    let provider = "arn:aws:iam::000000000000:oidc-provider/id.example.com/realm";
    let token = Principal::federated(provider, "system:serviceaccount:jobs:train");
    for named in [provider, "id.example.com/realm"] {
        assert!(may("", &trust(&format!(r#"{{"Federated": "{named}"}}"#)), &token));
    }
    assert!(!may("", &account, &token) && !may("", &trust(r#"{"Federated": "id.example.com"}"#), &token));
}

/// <https://docs.aws.amazon.com/AmazonS3/latest/userguide/access-control-block-public-access.html#access-control-block-public-access-policy-status>
#[test]
fn public_is_what_s3_calls_public() {
    let statement = |principal: &str, condition: &str| {
        format!(
            r#"{{"Principal": {principal}, "Resource": "arn:aws:s3:::data/*", "Action": "s3:PutObject", "Effect": "Allow", "Condition": {condition}}}"#
        )
    };
    let cases = [
        (r#"{"Federated": "graph.facebook.com"}"#, "{}", true),
        (r#""*""#, "{}", true),
        (r#"{"AWS": "arn:aws:iam::000000000000:user/a"}"#, "{}", false),
        (r#""*""#, r#"{"StringLike": {"aws:SourceVpc": "vpc-*"}}"#, true),
        (r#""*""#, r#"{"StringEquals": {"aws:SourceVpc": "vpc-91237329"}}"#, false),
        (r#""*""#, r#"{"StringEquals": {"aws:SourceVpc": "${aws:PrincipalTag/vpc}"}}"#, true),
        (r#""*""#, r#"{"StringNotEquals": {"aws:SourceVpc": "vpc-91237329"}}"#, true),
        (r#""*""#, r#"{"StringEqualsIfExists": {"aws:SourceVpc": "vpc-91237329"}}"#, true),
        (r#""*""#, r#"{"ForAllValues:StringEquals": {"aws:SourceVpc": "vpc-91237329"}}"#, true),
        (r#""*""#, r#"{"IpAddress": {"aws:SourceIp": "0.0.0.0/1"}}"#, true),
        (r#""*""#, r#"{"IpAddress": {"aws:SourceIp": ["10.0.0.0/8", "2001:db8::/32"]}}"#, false),
        (r#""*""#, r#"{"IpAddress": {"aws:SourceIp": "2001::/16"}}"#, true),
        (r#""*""#, r#"{"StringEquals": {"s3:prefix": "a"}}"#, true),
    ];
    for (principal, condition, expected) in cases {
        let text = crate::scene::document(&statement(principal, condition));
        let policy = Policy::of_bucket(&text, "data").unwrap();
        assert_eq!(policy.is_public(), expected, "{principal} {condition}");
    }
    let deny = crate::scene::document(&bucket("Deny", r#""Principal": "*""#));
    assert!(!Policy::of_bucket(&deny, "data").unwrap().is_public());
}

/// The same page, `RestrictPublicBuckets`: users of the account keep what a public policy gives them, and one that is not public stays in effect.
#[test]
fn a_restricted_bucket_is_closed_to_strangers() {
    let public = allow(r#""*""#);
    let restricted = Scene { bucket: &public, restricts_public: true, ..Scene::default() };
    assert!(restricted.get(&user("alice")) && !restricted.get(&Principal::anonymous()));
    let network = allow(r#""*""#)
        .replace("\"Resource\"", r#""Condition": {"IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}, "Resource""#);
    let fixed = Scene { bucket: &network, ..restricted };
    let keys = context(&[("aws:SourceIp", "10.1.2.3")]);
    assert!(fixed.decide(&Principal::anonymous(), "s3:GetObject", "arn:aws:s3:::data/a", &keys).is_allowed);
}

#[test]
fn actions_have_no_case_and_what_has_no_name_is_all() {
    let list = r#"{"Effect": "Allow", "Action": "S3:listallmybuckets", "Resource": "arn:aws:s3:::*"}"#;
    let scene = Scene { identity: list, ..Scene::default() };
    let may = |action: &str, resource: &str| {
        scene.decide(&user("alice"), action, resource, &context(&[])).is_allowed
    };
    assert!(may("s3:ListAllMyBuckets", "*") && may("s3:ListAllMyBuckets", "arn:aws:s3:::*"));
    assert!(!may("s3:ListBuckets", "*") && !may("iam:ListUsers", "*") && !may(&"s3:x".repeat(100), "*"));
    let others =
        r#"{"Effect": "Allow", "NotAction": ["iam:*", "sts:*"], "NotResource": "arn:aws:s3:::secret/*"}"#;
    let scene = Scene { identity: others, ..Scene::default() };
    let may = |action, resource| scene.decide(&user("alice"), action, resource, &context(&[])).is_allowed;
    assert!(may("s3:GetObject", "arn:aws:s3:::data/a") && !may("s3:GetObject", "arn:aws:s3:::secret/a"));
    assert!(!may("iam:GetUser", "*"));
}

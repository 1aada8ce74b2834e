//! Benchmarks policy evaluation against ten identity policies and one bucket policy. Each policy
//! has ten statements.
//!
//! `cargo bench -p tenfour-access` prints the time, in nanoseconds, to make one authorization
//! decision and to build one request context.

use std::hint::black_box;
use std::sync::Arc;
use std::time::Instant;
use tenfour_access::{
    ApplicablePolicies, ConditionContext, NamedPolicy, Policy, Principal, PrincipalKind, Request,
    authorize_request,
};

const ITERATIONS_PER_RUN: u32 = 200_000;

fn main() {
    let principal = Principal {
        kind: PrincipalKind::User,
        arn: "arn:aws:iam::000000000000:user/alice".to_owned(),
        role_arn: None,
        issuer: None,
        id: "AIDAALICE".to_owned(),
        user_name: Some("alice".to_owned()),
        canonical_id: None,
    };
    let plain_policies = build_policies(
        r#""Resource": "arn:aws:s3:::bucket-N/*""#,
        r#""Resource": "arn:aws:s3:::data/*""#,
    );
    let conditional_policies = build_policies(
        r#""Resource": "arn:aws:s3:::*/home/${aws:username}/N/*", "Condition": {"IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}"#,
        r#""Resource": "arn:aws:s3:::data/*", "Condition": {"StringLike": {"aws:UserAgent": "*Boto*"}, "Bool": {"aws:SecureTransport": "true"}}"#,
    );
    // Here every statement's `Resource` matches the user's home prefix, so the evaluator must check
    // the conditions of all statements.
    let home_dir_policies = build_policies(
        r#""Resource": "arn:aws:s3:::*/home/${aws:username}/*", "Condition": {"StringEquals": {"s3:ExistingObjectTag/set": "N"}}"#,
        r#""Resource": "arn:aws:s3:::data/home/${aws:username}/*""#,
    );
    let context = build_context();
    for (label, policies) in [
        ("ten policies of ten statements", &plain_policies),
        ("with variables and conditions", &conditional_policies),
        ("differing only in conditions", &home_dir_policies),
    ] {
        let (bucket_policy, identity_policies) = policies.split_last().expect("policies");
        let applicable_policies = ApplicablePolicies {
            identity_policies,
            resource_policy: Some(bucket_policy),
            ..ApplicablePolicies::default()
        };
        for (expected_outcome, resource_arn) in [
            (
                "allowed",
                "arn:aws:s3:::data/home/alice/set/part-00017.parquet",
            ),
            ("denied", "arn:aws:s3:::other/part-00017.parquet"),
        ] {
            let request = Request {
                principal: &principal,
                action: "s3:GetObject",
                resource: resource_arn,
                context: &context,
            };
            assert_eq!(
                authorize_request(&applicable_policies, &request).is_allowed,
                expected_outcome == "allowed"
            );
            print_best_time(&format!("{label}, {expected_outcome}"), || {
                authorize_request(&applicable_policies, &request).is_allowed
            });
        }
    }
    print_best_time("building a request context", || {
        build_context() == ConditionContext::default()
    });
}

/// Builds ten identity policies and one bucket policy, with ten statements each. The bucket policy
/// comes last.
///
/// Only one statement allows a benchmarked request: the last statement of the last identity policy.
/// It uses the JSON fields in `allowing_fields`. All other statements use `filler_fields`, with the
/// placeholder `N` replaced by the policy and statement numbers.
fn build_policies(filler_fields: &str, allowing_fields: &str) -> Vec<Arc<NamedPolicy>> {
    let build_statement = |policy_number: usize, statement_number: usize| {
        let resource_fields = if (policy_number, statement_number) == (9, 9) {
            allowing_fields.to_owned()
        } else {
            filler_fields.replace('N', &format!("{policy_number}{statement_number}"))
        };
        let effect = if statement_number.is_multiple_of(5) {
            "Deny"
        } else {
            "Allow"
        };
        let principal_field = if policy_number == 10 {
            r#""Principal": "*","#
        } else {
            ""
        };
        format!(
            r#"{{"Sid": "S{statement_number}", "Effect": "{effect}", {principal_field} "Action": ["s3:Get*", "s3:PutObject"], {resource_fields}}}"#
        )
    };
    let build_policy = |policy_number: usize| {
        let statements: Vec<String> = (0..10)
            .map(|statement_number| build_statement(policy_number, statement_number))
            .collect();
        let policy_json = format!(
            r#"{{"Version": "2012-10-17", "Statement": [{}]}}"#,
            statements.join(",")
        );
        let parse_policy = if policy_number == 10 {
            Policy::parse_resource
        } else {
            Policy::parse_identity
        };
        Arc::new(NamedPolicy {
            name: format!("policy {policy_number} of the user alice"),
            policy: parse_policy(&policy_json).expect("valid policy"),
        })
    };
    (0..=10).map(build_policy).collect()
}

fn build_context() -> ConditionContext {
    let mut context = ConditionContext::default();
    for (key, value) in [
        ("aws:SourceIp", "10.1.2.3"),
        ("aws:SecureTransport", "true"),
        ("aws:CurrentTime", "2026-01-01T00:00:00Z"),
        ("aws:EpochTime", "1767225600"),
        (
            "aws:UserAgent",
            "Boto3/1.42.4 md/Botocore#1.42.4 ua/2.1 os/linux#6.8 md/arch#x86_64 lang/python#3.12",
        ),
        ("aws:Referer", "https://example.com/"),
        ("s3:authType", "REST-HEADER"),
        ("s3:signatureversion", "AWS4-HMAC-SHA256"),
        ("s3:signatureAge", "12"),
        ("s3:TlsVersion", "1.3"),
    ] {
        context.add(key, value);
    }
    context
}

fn print_best_time(label: &str, mut operation: impl FnMut() -> bool) {
    let mut best_ns = f64::MAX;
    for _ in 0..5 {
        let start_time = Instant::now();
        for _ in 0..ITERATIONS_PER_RUN {
            black_box(operation());
        }
        best_ns =
            best_ns.min(start_time.elapsed().as_secs_f64() * 1e9 / f64::from(ITERATIONS_PER_RUN));
    }
    println!("{best_ns:>8.0} ns  {label}");
}

//! Tests of import planning. The end-to-end tests in `cli/tests/cli/import_iam.rs` compare the
//! imported rights with those in a real MinIO.

use super::*;
use serde_json::Value;
use std::sync::Arc;
use tenfour_access::{ApplicablePolicies, ConditionContext, Request, authorize_request};
use tenfour_metadata_client::api::{Config, User};
use tenfour_ops::requester::iam_directory;

/// 2027-01-15, in seconds since the Unix epoch.
const NOW_S: u64 = 1_800_000_000;

fn policy_allowing(action: &str) -> Value {
    json!({ "Version": "2012-10-17", "Statement": [{ "Effect": "Allow", "Action": [action], "Resource": ["arn:aws:s3:::*"] }] })
}

fn minio_user_json() -> Value {
    json!({ "secretKey": "secret12", "status": "enabled" })
}

fn service_account_json(parent_name: &str) -> Value {
    json!({ "parent": parent_name, "secretKey": "secret12", "status": "on", "expiration": "1970-01-01T00:00:00Z" })
}

/// Returns an export in which the user `alice` has read access through her group, and owns the
/// service account `job`.
fn sample_export() -> Value {
    json!({
        "policies": { "read": policy_allowing("s3:GetObject") },
        "users": { "alice": minio_user_json() },
        "groups": { "staff": { "status": "enabled", "members": ["alice"] } },
        "group_mappings": { "staff": { "policy": "read" } },
        "service_accounts": { "job": service_account_json("alice") },
    })
}

/// Plans the import of `export_json`, applies it to `config`, and returns the result for each
/// entry.
fn plan_and_apply(export_json: &Value, config: &mut Config) -> Vec<EntryReport> {
    let export = serde_json::from_value(export_json.clone()).unwrap();
    let ImportPlan { entries, steps } = plan::plan_import(&export, None, config, NOW_S);
    for batch in merge_into_batches(steps) {
        apply_identity_change(batch, config);
        let directory = iam_directory(config);
        assert!(directory.users().all(|user| user.owner.is_none()));
    }
    entries
}

fn apply_identity_change(change: IdentityChange, config: &mut Config) {
    let mut users = config.users.clone();
    let mut identities = (*config.identities).clone();
    users.extend(
        change
            .put_users
            .into_iter()
            .map(|user| (user.access_key.clone(), user)),
    );
    for (key, text) in change.documents {
        identities.documents.insert_or_remove(key, text);
    }
    *config = Config {
        users,
        identities: Arc::new(identities),
        ..Config::default()
    };
}

fn names_with_outcome(entries: &[EntryReport], outcome: EntryOutcome) -> Vec<&str> {
    let matching_entries = entries.iter().filter(|entry| entry.outcome == outcome);
    matching_entries.map(|entry| entry.name.as_str()).collect()
}

fn may_read(config: &Config, access_key: &str, current_time: &str) -> bool {
    let identity = iam_directory(config).identity_for_key(access_key).unwrap();
    let policies = ApplicablePolicies {
        identity_policies: &identity.identity_policies,
        permissions_boundary: identity.permissions_boundary.as_deref(),
        ..ApplicablePolicies::default()
    };
    let mut context = ConditionContext::default();
    context.add("aws:CurrentTime", current_time);
    let request = Request {
        principal: &identity.principal,
        action: "s3:GetObject",
        resource: "arn:aws:s3:::data/a",
        context: &context,
    };
    authorize_request(&policies, &request).is_allowed
}

#[test]
fn repeated_import_adds_only_what_is_new() {
    let mut export = sample_export();
    let mut config = Config::default();
    let entries = plan_and_apply(&export, &mut config);
    assert_eq!(
        names_with_outcome(&entries, EntryOutcome::Created),
        ["read", "staff", "alice", "job"]
    );
    export["service_accounts"]["new-job"] = service_account_json("alice");
    let entries = plan_and_apply(&export, &mut config);
    assert_eq!(
        names_with_outcome(&entries, EntryOutcome::Created),
        ["new-job"]
    );
    assert_eq!(
        names_with_outcome(&entries, EntryOutcome::Unchanged).len(),
        4
    );
    assert_eq!(iam_directory(&config).user("alice").unwrap().keys.len(), 3);
}

#[test]
fn conflicting_entities_are_unchanged_and_their_dependents_are_skipped() {
    let mut config = Config::default();
    plan_and_apply(&sample_export(), &mut config);
    let config_before = config.clone();
    for (json_pointer, value, expected_skipped_names) in [
        (
            "/policies/read",
            policy_allowing("s3:*"),
            &["read", "staff", "alice", "job"][..],
        ),
        (
            "/groups/staff/status",
            json!("disabled"),
            &["staff", "alice", "job"],
        ),
        ("/groups/staff/members", json!([]), &["alice", "job"]),
        (
            "/users/alice/secretKey",
            json!("another secret"),
            &["alice", "job"],
        ),
        ("/service_accounts/job/status", json!("off"), &["job"]),
    ] {
        let mut export = sample_export();
        *export.pointer_mut(json_pointer).unwrap() = value;
        assert_eq!(
            names_with_outcome(&plan_and_apply(&export, &mut config), EntryOutcome::Skipped),
            expected_skipped_names
        );
        assert_eq!(config, config_before, "{json_pointer}");
    }
}

#[test]
fn existing_users_and_keys_are_not_taken_over() {
    let root = User {
        access_key: "admin".to_owned(),
        secret_key: "secret12".to_owned(),
        display_name: "root".to_owned(),
        enabled: true,
        root: true,
    };
    let keyless_user = json!({ "entity": { "name": "bob" } }).to_string();
    let change = IdentityChange {
        documents: vec![("user/bob".to_owned(), Some(keyless_user))],
        put_users: vec![root],
        ..IdentityChange::default()
    };
    let mut config = Config::default();
    apply_identity_change(change, &mut config);
    let entries = plan_and_apply(
        &json!({ "users": { "admin": minio_user_json(), "bob": minio_user_json() } }),
        &mut config,
    );
    assert_eq!(
        names_with_outcome(&entries, EntryOutcome::Skipped),
        ["admin", "bob"]
    );
}

#[test]
fn service_account_expires() {
    let mut export = sample_export();
    let mut config = Config::default();
    export["service_accounts"]["job"]["expiration"] = json!("2027-06-01T02:00:00+02:00");
    plan_and_apply(&export, &mut config);
    assert!(may_read(&config, "job", "2027-05-31T23:59:59Z"));
    assert!(!may_read(&config, "job", "2027-06-01T00:00:00Z"));
    assert!(may_read(&config, "alice", "2027-06-01T00:00:00Z"));
}

#[test]
fn invalid_or_unsupported_service_accounts_are_skipped() {
    for (field, value) in [
        ("expiration", json!("2020-01-01T00:00:00Z")),
        ("expiration", json!("soon")),
        ("parent", json!("minioadmin")),
        ("secretKey", json!("short")),
        ("claims", json!({ "sa-policy": "embedded-policy" })),
        ("claims", json!({ "ldapUser": "alice" })),
        ("groups", json!(["cn=staff,dc=example"])),
        (
            "sessionPolicy",
            json!({ "Statement": [{ "Effect": "Maybe" }] }),
        ),
    ] {
        let mut export = sample_export();
        let mut config = Config::default();
        export["service_accounts"]["job"][field] = value;
        assert_eq!(
            names_with_outcome(&plan_and_apply(&export, &mut config), EntryOutcome::Skipped),
            ["job"],
            "{field}"
        );
        assert!(!config.users.contains_key("job"));
    }
}

#[test]
fn external_identities_and_unusable_keys_are_listed() {
    let export = json!({
        "users": { "a b": minio_user_json(), "jörg": minio_user_json() },
        "group_mappings": { "cn=staff": { "policy": "readwrite" } },
        "external_mappings": { "uid=carol": { "policy": "readonly" } },
    });
    let entries = plan_and_apply(&export, &mut Config::default());
    assert_eq!(
        names_with_outcome(&entries, EntryOutcome::Skipped),
        ["a b", "jörg", "cn=staff", "uid=carol"]
    );
}

#[test]
fn large_export_is_committed_in_bounded_batches() {
    let mut export = sample_export();
    for number in 0..2000 {
        export["users"][format!("user-{number}")] = minio_user_json();
    }
    let parsed_export = serde_json::from_value(export.clone()).unwrap();
    let batches = merge_into_batches(
        plan::plan_import(&parsed_export, None, &Config::default(), NOW_S).steps,
    );
    assert!((2..10).contains(&batches.len()), "{}", batches.len());

    // If an import is interrupted after its first batch, the next import completes it.
    let mut config = Config::default();
    apply_identity_change(batches[0].clone(), &mut config);
    let entries = plan_and_apply(&export, &mut config);
    assert!(names_with_outcome(&entries, EntryOutcome::Skipped).is_empty());
    assert_eq!(config.users.len(), 2002);
}

#[test]
fn allow_is_left_out_if_minio_evaluates_its_condition_differently() {
    for (action, operator, key, value, is_kept) in [
        (
            "s3:GetObject",
            "StringLike",
            "aws:Referer",
            "https://a/*",
            true,
        ),
        ("s3:GetObject", "StringNotLike", "aws:UserAgent", "*", false),
        (
            "s3:GetObject",
            "StringEqualsIfExists",
            "aws:Referer",
            "a",
            false,
        ),
        ("s3:GetObject", "Null", "s3:versionid", "true", false),
        (
            "s3:PutObject",
            "NumericLessThan",
            "s3:signatureAge",
            "9",
            false,
        ),
        (
            "s3:PutObject",
            "StringEquals",
            "s3:RequestObjectTag/a",
            "b",
            true,
        ),
        (
            "s3:*",
            "StringNotEquals",
            "s3:RequestObjectTag/a",
            "b",
            false,
        ),
    ] {
        let mut minio_policy = policy_allowing(action);
        minio_policy["Statement"][0]["Condition"] = json!({ operator: { key: [value] } });
        let translation = policy::translate(&minio_policy, "aws:username").unwrap();
        assert_eq!(
            translation.text.contains("Allow"),
            is_kept,
            "{operator} {key}"
        );
        assert_eq!(translation.notes.is_empty(), is_kept, "{operator} {key}");
    }
}

//! Scans all stored policies for statements that can never apply, or that would stop applying if a
//! principal were renamed.

use crate::requester::{StoredPolicy, iam_directory};
use tenfour_access::policy::LintFinding;
use tenfour_access::{Policy, PolicyError};
use tenfour_metadata_client::api::Config;

/// Returns the problems found in all bucket, inline, managed and trust policies. Each problem is
/// paired with a label that identifies its policy.
pub fn lint_stored_policies(config: &Config) -> Vec<(String, LintFinding)> {
    let directory = iam_directory(config);
    let mut policy_findings = Vec::new();
    for bucket in config.buckets.values() {
        let settings = config.bucket_settings(bucket.id);
        let Some(stored_policy) = StoredPolicy::from_settings(&settings) else {
            continue;
        };
        let policy_label = format!("policy of bucket {}", bucket.name);
        policy_findings.extend(
            directory
                .lint_policy(stored_policy.parse())
                .into_iter()
                .map(|finding| (policy_label.clone(), finding)),
        );
    }
    policy_findings.extend(directory.lint_all_policies());
    policy_findings
}

/// Finds a bucket policy or trust policy that has an unbound `Deny` for `principal_arn`. Returns a
/// label that identifies the policy.
///
/// A `Deny` is unbound if it identifies the principal only by name, not by unique id. It would stop
/// applying if the principal were renamed.
pub fn find_unbound_deny(config: &Config, principal_arn: &str) -> Option<String> {
    let has_unbound_deny = |policy: Result<Policy, PolicyError>| {
        policy.is_ok_and(|policy| policy.has_unbound_deny(principal_arn))
    };
    let bucket_with_deny = config.buckets.values().find(|bucket| {
        let settings = config.bucket_settings(bucket.id);
        StoredPolicy::from_settings(&settings).is_some_and(|stored_policy| {
            stored_policy.principal_ids.is_empty() && has_unbound_deny(stored_policy.parse())
        })
    });
    bucket_with_deny
        .map(|bucket| format!("policy of bucket {}", bucket.name))
        .or_else(|| {
            let directory = iam_directory(config);
            let role = directory.roles().find(|role| {
                role.trust_ids.is_empty() && has_unbound_deny(role.parse_trust_policy())
            })?;
            Some(format!("trust policy of role {}", role.entity.name))
        })
}

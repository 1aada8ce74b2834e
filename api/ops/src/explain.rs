//! Simulates a request to explain whether a user may perform an action, and which policy statement
//! decides the outcome. Uses the same code path as real requests.

use crate::requester::{RequestContext, Requester, Verdict, iam_directory};
use crate::transfer::{AccessError, Authorize as _};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use tenfour_access::{ApplicablePolicies, Request, authorize_request};
use tenfour_metadata_client::api::{Config, User};
use tenfour_types::{Attributes, BucketName};
use thiserror::Error;

const SOURCE_IP_KEY: &str = "aws:SourceIp";
/// Condition keys that a query cannot override.
const RESERVED_CONDITION_KEYS: [&str; 2] = ["aws:CurrentTime", "aws:EpochTime"];
/// Maximum number of distinct action names that `intern_action` keeps. A limit is needed because
/// their memory is never freed. Only a few hundred real actions exist.
const INTERNED_ACTIONS_MAX: usize = 2000;
/// Maximum length of an action name, in bytes.
const ACTION_BYTES_MAX: usize = 128;

/// The request to simulate.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ExplainQuery {
    /// A user name or an access key id.
    pub user_or_access_key: String,
    /// The IAM action, such as `s3:GetObject`.
    pub action: String,
    /// The resource's ARN, such as `arn:aws:s3:::bucket/key`, or `*` if the action has no specific
    /// resource.
    pub resource_arn: String,
    /// The request's condition keys. `aws:SourceIp` defaults to 127.0.0.1. `aws:CurrentTime` and
    /// `aws:EpochTime` cannot be set, because the current time is always used.
    pub condition_keys: Vec<(String, String)>,
}

/// Why a query cannot be evaluated.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("{0}")]
pub struct ExplainError(String);

fn invalid_query_error(message: impl Into<String>) -> ExplainError {
    ExplainError(message.into())
}

/// Rejects malformed and reserved condition keys.
pub fn validate_condition_key(key: &str) -> Result<(), ExplainError> {
    if RESERVED_CONDITION_KEYS
        .iter()
        .any(|reserved_key| reserved_key.eq_ignore_ascii_case(key))
    {
        return Err(invalid_query_error(
            "the request time cannot be overridden; policies are always evaluated at the current \
             time",
        ));
    }
    if key.contains(':') {
        return Ok(());
    }
    Err(invalid_query_error(format!(
        "expected a condition key and a value, such as {SOURCE_IP_KEY}=10.0.0.1"
    )))
}

/// Evaluates the query against a snapshot of the cluster configuration.
pub fn explain(config: &Config, query: &ExplainQuery) -> Result<Verdict, ExplainError> {
    query
        .condition_keys
        .iter()
        .try_for_each(|(key, _)| validate_condition_key(key))?;
    let key_record = find_enabled_access_key(config, &query.user_or_access_key)?;
    let requester = Requester::new(&key_record.access_key, &key_record.secret_key);
    let (source_ip_entries, other_condition_keys): (Vec<_>, Vec<_>) = query
        .condition_keys
        .iter()
        .cloned()
        .partition(|(key, _)| key.eq_ignore_ascii_case(SOURCE_IP_KEY));
    let source_ip = match source_ip_entries.last() {
        Some((_, source_ip)) => source_ip.parse().map_err(|_| {
            invalid_query_error(format!(
                "invalid IP address {source_ip} for the condition key aws:SourceIp"
            ))
        })?,
        None => IpAddr::V4(Ipv4Addr::LOCALHOST),
    };
    let request_context = RequestContext::new(Some(source_ip), "explain");
    let requester = requester.with_request_context(Some(&request_context));
    if !query.action.to_ascii_lowercase().starts_with("s3:") {
        let requester = requester.with_condition_keys(other_condition_keys);
        return explain_non_s3_action(config, &requester, query);
    }
    let result = match query
        .resource_arn
        .strip_prefix("arn:aws:s3:::")
        .filter(|path| *path != "*")
    {
        Some(path) => {
            let (bucket_name, object_key) = path
                .split_once('/')
                .map_or((path, None), |(bucket, key)| (bucket, Some(key)));
            let bucket_name = BucketName::new(bucket_name).map_err(|error| {
                invalid_query_error(format!("invalid bucket name {bucket_name}: {error}"))
            })?;
            let action = intern_action(&query.action).ok_or_else(|| {
                invalid_query_error(format!("invalid action name {}", query.action))
            })?;
            let access_request = requester
                .access_request(bucket_name, None)
                .for_actions(&[action], object_key)
                .with_condition_keys(other_condition_keys);
            access_request
                .with_object_attributes(Some(Attributes::default()))
                .check(config)
                .map(drop)
        }
        None => requester
            .with_condition_keys(other_condition_keys)
            .authorize_account_action(config, &query.action, &query.resource_arn)
            .map(drop),
    };
    match (request_context.first_verdict(), result) {
        (Some(verdict), _) => Ok(verdict),
        (None, Err(AccessError::NoSuchBucket)) => Err(invalid_query_error(format!(
            "the bucket of the resource {} does not exist",
            query.resource_arn
        ))),
        (None, _) => Err(invalid_query_error(format!(
            "all requests of user {} are denied, because the user's policies cannot be parsed",
            query.user_or_access_key
        ))),
    }
}

/// Interns an action name, because authorization needs a `&'static str`. The memory of each
/// distinct name is leaked once. Returns `None` if the name is too long or too many names have been
/// interned.
fn intern_action(action: &str) -> Option<&'static str> {
    static INTERNED_ACTIONS: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let mut interned_actions = INTERNED_ACTIONS.lock();
    if let Some(interned_action) = interned_actions.get(action) {
        return Some(interned_action);
    }
    if interned_actions.len() >= INTERNED_ACTIONS_MAX || action.len() > ACTION_BYTES_MAX {
        return None;
    }
    let interned_action: &'static str = action.to_owned().leak();
    interned_actions.insert(interned_action);
    Some(interned_action)
}

/// Evaluates a non-S3 action, such as `iam:CreateUser`. Only the user's own policies apply.
fn explain_non_s3_action(
    config: &Config,
    requester: &Requester,
    query: &ExplainQuery,
) -> Result<Verdict, ExplainError> {
    let identity = requester.identity(config);
    let identity = identity.map_err(|_| {
        invalid_query_error(format!(
            "the policies of user {} cannot be parsed",
            query.user_or_access_key
        ))
    })?;
    let condition_context = requester.condition_context(config, &identity);
    let policies = ApplicablePolicies {
        identity_policies: &identity.identity_policies,
        permissions_boundary: identity.permissions_boundary.as_deref(),
        session_policies: &identity.session_policies,
        ..ApplicablePolicies::default()
    };
    let action = query.action.as_str();
    let resource = query.resource_arn.as_str();
    let principal = &identity.principal;
    let decision = authorize_request(
        &policies,
        &Request {
            principal,
            action,
            resource,
            context: &condition_context,
        },
    );
    let principal_arn = principal.arn.clone();
    Ok(Verdict {
        principal_arn,
        action: action.to_owned(),
        resource_arn: resource.to_owned(),
        decision,
    })
}

/// Returns the record of an enabled access key, given either the key's id or a user name. For a
/// user name, returns that user's first enabled key.
fn find_enabled_access_key<'a>(
    config: &'a Config,
    user_or_access_key: &str,
) -> Result<&'a User, ExplainError> {
    let is_enabled = |key_record: &&User| key_record.enabled;
    if let Some(key_record) = config.users.get(user_or_access_key) {
        let enabled_key_record = Some(key_record).filter(is_enabled);
        return enabled_key_record.ok_or_else(|| {
            invalid_query_error(format!("the access key {user_or_access_key} is disabled"))
        });
    }
    let directory = iam_directory(config);
    let Ok(user) = directory.user(user_or_access_key) else {
        return Err(invalid_query_error(format!(
            "no user has the name or access key {user_or_access_key}"
        )));
    };
    let mut key_records = directory
        .user_keys(user)
        .filter_map(|key| config.users.get(key.access_key));
    key_records.find(is_enabled).ok_or_else(|| {
        invalid_query_error(format!(
            "user {user_or_access_key} has no enabled access key, and so cannot make requests"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_is_allowed_and_unknown_users_are_reported() {
        let mut config = Config::default();
        let root = User {
            access_key: "ROOT".into(),
            secret_key: "secret".into(),
            display_name: "the administrator".into(),
            enabled: true,
            root: true,
        };
        config.users.insert("ROOT".into(), root);
        let make_query = |user_or_access_key: &str, action: &str| ExplainQuery {
            user_or_access_key: user_or_access_key.to_owned(),
            action: action.to_owned(),
            resource_arn: "*".to_owned(),
            condition_keys: Vec::new(),
        };
        let verdict = explain(&config, &make_query("ROOT", "tenfour:GetCluster")).unwrap();
        assert!(verdict.decision.is_allowed && verdict.action == "tenfour:GetCluster");
        let error = explain(&config, &make_query("carol", "s3:GetObject")).unwrap_err();
        assert_eq!(
            error.to_string(),
            "no user has the name or access key carol"
        );
        let query_with_time = ExplainQuery {
            condition_keys: vec![("aws:CurrentTime".into(), "x".into())],
            ..make_query("ROOT", "s3:GetObject")
        };
        assert_eq!(
            explain(&config, &query_with_time).unwrap_err().to_string(),
            "the request time cannot be overridden; policies are always evaluated at the current \
             time"
        );
    }

    #[test]
    fn action_names_are_interned_and_bounded() {
        let first = intern_action("s3:GetObject").unwrap();
        let second = intern_action("s3:GetObject").unwrap();
        assert!(std::ptr::eq(first, second));
        assert_eq!(intern_action(&"x".repeat(ACTION_BYTES_MAX + 1)), None);
    }
}

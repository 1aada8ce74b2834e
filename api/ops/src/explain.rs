//! Whether a user may do something, and which statement says so. It is decided where requests are.

use crate::requester::{RequestContext, Requester, Verdict, directory};
use crate::transfer::{AccessError, Authorise as _};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use tenfour_access::{ApplicablePolicies, Context, Request, decide};
use tenfour_metadata_client::api::{Config, User};
use tenfour_types::{Attributes, BucketName};
use thiserror::Error;

/// The condition key that says where a request comes from.
const SOURCE_IP: &str = "aws:SourceIp";
/// Said by the gateway alone.
const RESERVED_KEYS: [&str; 2] = ["aws:CurrentTime", "aws:EpochTime"];
/// So many names of actions are remembered: there are some hundred.
const ACTIONS_MAX: usize = 2000;
/// Longest name of an action.
const ACTION_BYTES_MAX: usize = 128;

/// What is asked.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ExplainQuery {
    /// The user's name, or an access key.
    pub user: String,
    /// What it wants to do, such as `s3:GetObject`.
    pub action: String,
    /// To what, such as `arn:aws:s3:::bucket/key`; `*` for what has no name.
    pub resource: String,
    /// What conditions ask about the request. The time is now, and the address 127.0.0.1 unless it is given.
    pub context: Vec<(String, String)>,
}

/// Why there is no decision.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("{0}")]
pub struct ExplainError(String);

fn explain_error(text: impl Into<String>) -> ExplainError {
    ExplainError(text.into())
}

/// Refuses what is no condition key, or is none that can be chosen.
pub fn check_key(key: &str) -> Result<(), ExplainError> {
    if RESERVED_KEYS.iter().any(|reserved| reserved.eq_ignore_ascii_case(key)) {
        return Err(explain_error("the time cannot be set; the current time is always used"));
    }
    if key.contains(':') {
        return Ok(());
    }
    Err(explain_error(format!("expected a condition key and a value, such as {SOURCE_IP}=10.0.0.1")))
}

/// Decides, by one version of users and buckets.
pub fn explain(config: &Config, query: &ExplainQuery) -> Result<Verdict, ExplainError> {
    query.context.iter().try_for_each(|(key, _)| check_key(key))?;
    let user = credentials(config, &query.user)?;
    let requester = Requester::new(&user.access_key, &user.secret_key);
    if !query.action.to_ascii_lowercase().starts_with("s3:") {
        return explain_without_bucket(config, &requester, query);
    }
    let (addresses, facts): (Vec<_>, Vec<_>) =
        query.context.iter().cloned().partition(|(key, _)| key.eq_ignore_ascii_case(SOURCE_IP));
    let address = match addresses.last() {
        Some((_, address)) => {
            address.parse().map_err(|_| explain_error(format!("invalid IP address {address}")))?
        }
        None => IpAddr::V4(Ipv4Addr::LOCALHOST),
    };
    let request_context = RequestContext::new(Some(address), "explain");
    let requester = requester.with_request_context(Some(&request_context));
    let result = match query.resource.strip_prefix("arn:aws:s3:::").filter(|path| *path != "*") {
        Some(path) => {
            let (bucket, key) =
                path.split_once('/').map_or((path, None), |(bucket, key)| (bucket, Some(key)));
            let bucket = BucketName::new(bucket)
                .map_err(|error| explain_error(format!("invalid bucket name {bucket}: {error}")))?;
            let action = intern_action(&query.action)
                .ok_or_else(|| explain_error(format!("invalid action name {}", query.action)))?;
            let access =
                requester.access_request(bucket, None).for_actions(&[action], key).with_condition_keys(facts);
            access.with_object(Some(Attributes::default())).check(config).map(drop)
        }
        None => requester.authorise(config, &query.action, &query.resource).map(drop),
    };
    match (request_context.verdict(), result) {
        (Some(verdict), _) => Ok(verdict),
        (None, Err(AccessError::NoSuchBucket)) => {
            Err(explain_error(format!("no such bucket: {}", query.resource)))
        }
        (None, _) => {
            Err(explain_error(format!("{} is denied everything: its policies cannot be parsed", query.user)))
        }
    }
}

/// The name of an action for as long as the process lives, as the decision wants it: each is kept once, and no more than there can be.
fn intern_action(action: &str) -> Option<&'static str> {
    static INTERNED: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let mut known = INTERNED.lock();
    if let Some(known) = known.get(action) {
        return Some(known);
    }
    if known.len() >= ACTIONS_MAX || action.len() > ACTION_BYTES_MAX {
        return None;
    }
    let interned: &'static str = action.to_owned().leak();
    known.insert(interned);
    Some(interned)
}

/// What belongs to no bucket, such as the actions of IAM: policies alone say who may do it.
fn explain_without_bucket(
    config: &Config,
    requester: &Requester,
    query: &ExplainQuery,
) -> Result<Verdict, ExplainError> {
    let identity = requester.identity(config);
    let identity =
        identity.map_err(|_| explain_error(format!("the policies of {} cannot be parsed", query.user)))?;
    let mut context = Context::default();
    query.context.iter().for_each(|(key, value)| context.add(key, value.clone()));
    let rules = ApplicablePolicies {
        identity: &identity.policies,
        boundary: identity.boundary.as_deref(),
        session: &identity.session,
        ..ApplicablePolicies::default()
    };
    let (action, resource) = (query.action.as_str(), query.resource.as_str());
    let principal = &identity.principal;
    let decision = decide(&rules, &Request { principal, action, resource, context: &context });
    let principal = principal.arn.clone();
    Ok(Verdict { principal, action: action.to_owned(), resource: resource.to_owned(), decision })
}

/// What the user signs with: this access key, or one of the user of this name.
fn credentials<'a>(config: &'a Config, name: &str) -> Result<&'a User, ExplainError> {
    let is_enabled = |user: &&User| user.enabled;
    if let Some(user) = config.users.get(name) {
        let enabled = Some(user).filter(is_enabled);
        return enabled.ok_or_else(|| explain_error(format!("the access key {name} is disabled")));
    }
    let directory = directory(config);
    let Ok(user) = directory.user(name) else {
        return Err(explain_error(format!("no user has the name or access key {name}")));
    };
    let mut keys = directory.keys_of(user).filter_map(|key| config.users.get(key.access_key));
    keys.find(is_enabled)
        .ok_or_else(|| explain_error(format!("{name} has no enabled access key, so it cannot make requests")))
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
        let query = |user: &str, action: &str| ExplainQuery {
            user: user.to_owned(),
            action: action.to_owned(),
            resource: "*".to_owned(),
            context: Vec::new(),
        };
        let verdict = explain(&config, &query("ROOT", "tenfour:GetCluster")).unwrap();
        assert!(verdict.decision.is_allowed && verdict.action == "tenfour:GetCluster");
        let error = explain(&config, &query("carol", "s3:GetObject")).unwrap_err();
        assert_eq!(error.to_string(), "no user has the name or access key carol");
        let timed = ExplainQuery {
            context: vec![("aws:CurrentTime".into(), "x".into())],
            ..query("ROOT", "s3:GetObject")
        };
        assert_eq!(
            explain(&config, &timed).unwrap_err().to_string(),
            "the time cannot be set; the current time is always used"
        );
    }

    #[test]
    fn action_names_are_interned_and_bounded() {
        let (first, second) =
            (intern_action("s3:GetObject").unwrap(), intern_action("s3:GetObject").unwrap());
        assert!(std::ptr::eq(first, second));
        assert_eq!(intern_action(&"x".repeat(ACTION_BYTES_MAX + 1)), None);
    }
}

//! Whether a user may do something, and which statement says so. It is decided where requests are.

use crate::requester::{Arrival, Requester, Verdict, directory};
use crate::transfer::{AccessError, Authorise as _};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use tenfour_access::{Context, Request, Rules, decide};
use tenfour_metadata_client::api::{Config, User};
use tenfour_types::{Attributes, BucketName};
use thiserror::Error;

/// The condition key that says where a request comes from.
const SOURCE_IP: &str = "aws:SourceIp";
/// Said by the gateway alone.
const SAID: [&str; 2] = ["aws:CurrentTime", "aws:EpochTime"];
/// So many names of actions are remembered: there are some hundred.
const ACTIONS_MAX: usize = 2000;
/// Longest name of an action.
const ACTION_BYTES_MAX: usize = 128;

/// What is asked.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Asked {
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

fn because(text: impl Into<String>) -> ExplainError {
    ExplainError(text.into())
}

/// Refuses what is no condition key, or is none that can be chosen.
pub fn check_key(key: &str) -> Result<(), ExplainError> {
    if SAID.iter().any(|said| said.eq_ignore_ascii_case(key)) {
        return Err(because("the time is now"));
    }
    if key.contains(':') {
        return Ok(());
    }
    Err(because(format!("a condition key and its value are wanted, such as {SOURCE_IP}=10.0.0.1")))
}

/// Decides, by one version of users and buckets.
pub fn explain(config: &Config, asked: &Asked) -> Result<Verdict, ExplainError> {
    asked.context.iter().try_for_each(|(key, _)| check_key(key))?;
    let user = credentials(config, &asked.user)?;
    let requester = Requester::new(&user.access_key, &user.secret_key);
    if !asked.action.to_ascii_lowercase().starts_with("s3:") {
        return elsewhere(config, &requester, asked);
    }
    let (addresses, facts): (Vec<_>, Vec<_>) =
        asked.context.iter().cloned().partition(|(key, _)| key.eq_ignore_ascii_case(SOURCE_IP));
    let address = match addresses.last() {
        Some((_, address)) => address.parse().map_err(|_| because(format!("{address} is no address")))?,
        None => IpAddr::V4(Ipv4Addr::LOCALHOST),
    };
    let arrival = Arrival::new(Some(address), "explain");
    let requester = requester.by(Some(&arrival));
    let result = match asked.resource.strip_prefix("arn:aws:s3:::").filter(|path| *path != "*") {
        Some(path) => {
            let (bucket, key) =
                path.split_once('/').map_or((path, None), |(bucket, key)| (bucket, Some(key)));
            let bucket = BucketName::new(bucket)
                .map_err(|error| because(format!("{bucket} is no name of a bucket: {error}")))?;
            let action = lasting(&asked.action)
                .ok_or_else(|| because(format!("{} is no name of an action", asked.action)))?;
            let wants = requester.wants(bucket, None).asking(&[action], key).knowing(facts);
            wants.seeing(Some(Attributes::default())).check(config).map(drop)
        }
        None => requester.may(config, &asked.action, &asked.resource).map(drop),
    };
    match (arrival.verdict(), result) {
        (Some(verdict), _) => Ok(verdict),
        (None, Err(AccessError::NoSuchBucket)) => {
            Err(because(format!("there is no such bucket: {}", asked.resource)))
        }
        (None, _) => {
            Err(because(format!("{} may do nothing at all: its policies cannot be read", asked.user)))
        }
    }
}

/// The name of an action for as long as the process lives, as the decision wants it: each is kept once, and no more than there can be.
fn lasting(action: &str) -> Option<&'static str> {
    static KNOWN: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let mut known = KNOWN.lock();
    if let Some(known) = known.get(action) {
        return Some(known);
    }
    if known.len() >= ACTIONS_MAX || action.len() > ACTION_BYTES_MAX {
        return None;
    }
    let lasting: &'static str = action.to_owned().leak();
    known.insert(lasting);
    Some(lasting)
}

/// What belongs to no bucket, such as the actions of IAM: policies alone say who may do it.
fn elsewhere(config: &Config, requester: &Requester, asked: &Asked) -> Result<Verdict, ExplainError> {
    let identity = requester.identity(config);
    let identity = identity.map_err(|_| because(format!("the policies of {} cannot be read", asked.user)))?;
    let mut context = Context::default();
    asked.context.iter().for_each(|(key, value)| context.add(key, value.clone()));
    let rules = Rules {
        identity: &identity.policies,
        boundary: identity.boundary.as_deref(),
        session: &identity.session,
        ..Rules::default()
    };
    let (action, resource) = (asked.action.as_str(), asked.resource.as_str());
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
        return enabled.ok_or_else(|| because(format!("the access key {name} is disabled")));
    }
    let directory = directory(config);
    let Ok(user) = directory.user(name) else {
        return Err(because(format!("no user has the name or access key {name}")));
    };
    let mut keys = directory.keys_of(user).filter_map(|key| config.users.get(key.access_key));
    keys.find(is_enabled)
        .ok_or_else(|| because(format!("{name} has no access key that is enabled, so it can do nothing")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_may_and_strangers_are_named() {
        let mut config = Config::default();
        let root = User {
            access_key: "ROOT".into(),
            secret_key: "secret".into(),
            display_name: "the administrator".into(),
            enabled: true,
            root: true,
        };
        config.users.insert("ROOT".into(), root);
        let asked = |user: &str, action: &str| Asked {
            user: user.to_owned(),
            action: action.to_owned(),
            resource: "*".to_owned(),
            context: Vec::new(),
        };
        let verdict = explain(&config, &asked("ROOT", "tenfour:GetCluster")).unwrap();
        assert!(verdict.decision.is_allowed && verdict.action == "tenfour:GetCluster");
        let error = explain(&config, &asked("carol", "s3:GetObject")).unwrap_err();
        assert_eq!(error.to_string(), "no user has the name or access key carol");
        let timed =
            Asked { context: vec![("aws:CurrentTime".into(), "x".into())], ..asked("ROOT", "s3:GetObject") };
        assert_eq!(explain(&config, &timed).unwrap_err().to_string(), "the time is now");
    }

    #[test]
    fn names_of_actions_are_kept_once_and_are_no_novels() {
        let (first, again) = (lasting("s3:GetObject").unwrap(), lasting("s3:GetObject").unwrap());
        assert!(std::ptr::eq(first, again));
        assert_eq!(lasting(&"x".repeat(ACTION_BYTES_MAX + 1)), None);
    }
}

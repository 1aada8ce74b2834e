//! Looks up a user by name or by access key.

use anyhow::{Result, bail};
use std::collections::BTreeSet;
use tenfour_metadata_client::api::Config;
use tenfour_ops::requester::iam_directory;

/// If `name_or_key` is an access key, returns that key. Otherwise returns the keys of the user with
/// that name.
///
/// A deleted key is kept (retired) if buckets record it as their owner's id. A retired key is
/// returned only if the user has no other keys.
fn resolve_access_keys(config: &Config, name_or_key: &str) -> Result<Vec<String>> {
    if config.users.contains_key(name_or_key) {
        return Ok(vec![name_or_key.to_owned()]);
    }
    let directory = iam_directory(config);
    let user_name_of_key = |key: &str| {
        directory
            .user_for_key(key)
            .map(|user| user.entity.name.as_str())
    };
    let matching_credentials = config.users.values().filter(|credentials| {
        credentials.display_name == name_or_key
            || user_name_of_key(&credentials.access_key) == Some(name_or_key)
    });
    let matching_access_keys: Vec<String> = matching_credentials
        .map(|credentials| credentials.access_key.clone())
        .collect();
    match matching_access_keys
        .iter()
        .map(|key| user_name_of_key(key))
        .collect::<BTreeSet<_>>()
        .len()
    {
        0 if directory
            .user(name_or_key)
            .is_ok_and(|user| directory.user_keys(user).next().is_none()) =>
        {
            bail!("the user {name_or_key} has no access key")
        }
        0 if name_or_key == "*" => {
            bail!("`*` stands for anonymous requests, which take only a weight or a ceiling")
        }
        0 => {
            bail!("no user has the access key or name {name_or_key}: see `tenfour admin user list`")
        }
        1 => {}
        _ => bail!(
            "several users are named {name_or_key}: specify one of their access keys instead: {}",
            matching_access_keys.join(", ")
        ),
    }
    let is_retired = |key: &String| {
        directory
            .user_for_key(key)
            .is_some_and(|user| user.is_retired_key(key))
    };
    let (retired_keys, current_keys): (Vec<_>, Vec<_>) =
        matching_access_keys.into_iter().partition(is_retired);
    Ok(if current_keys.is_empty() {
        retired_keys
    } else {
        current_keys
    })
}

/// Returns one of a user's access keys, for a command that affects the whole user.
pub(super) fn any_access_key(config: &Config, name_or_key: &str) -> Result<String> {
    Ok(resolve_access_keys(config, name_or_key)?.swap_remove(0))
}

/// Returns the access key for a command that affects a single key. Fails if `name_or_key` names a
/// user with several keys.
pub(super) fn single_access_key(config: &Config, name_or_key: &str) -> Result<String> {
    match &resolve_access_keys(config, name_or_key)?[..] {
        [key] => Ok(key.clone()),
        keys => bail!(
            "{name_or_key} has several access keys: specify one of {}",
            keys.join(", ")
        ),
    }
}

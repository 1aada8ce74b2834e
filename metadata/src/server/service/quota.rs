//! Size limit for the cluster configuration. The limit applies only while the cluster's feature
//! level is below 4. At those levels, all buckets and users are sent in a single message. If the
//! configuration exceeded the maximum message size, even requests to remove buckets or users would
//! fail.
//!
//! The leader checks the limit before it proposes a command, so the check need not be deterministic
//! across replicas. The limit is below the maximum message size, to leave headroom for commands in
//! flight.

use crate::server::ReplicaCore;
use tenfour_metadata_client::api::cluster::{BucketChange, BucketSettings, IdentityChange};
use tenfour_metadata_client::api::{ClusterCommand, Config, User};
use tenfour_types::level::CONFIG_ENTRIES_LEVEL;
use tenfour_types::limits::CONFIG_BYTES_MAX;

/// Allowance for the encoded numeric fields and string length prefixes of one bucket or user.
const FIXED_FIELDS_BYTES: usize = 24;

/// Returns whether `command` would make the configuration exceed the limit.
pub(in crate::server) fn would_exceed_config_size_limit(
    core: &ReplicaCore,
    command: &ClusterCommand,
) -> bool {
    let may_grow_config = matches!(
        command,
        ClusterCommand::CreateBucket { .. }
            | ClusterCommand::PutUser { .. }
            | ClusterCommand::CreateBucketWithSettings { .. }
            | ClusterCommand::ChangeIdentities { .. }
            | ClusterCommand::ChangeBucket {
                change: BucketChange::Document { text: Some(_), .. },
                ..
            }
    );
    may_grow_config
        && core.is_leader(0)
        && core.cluster_state.local_view().is_ok_and(|view| {
            view.overview.feature_level < CONFIG_ENTRIES_LEVEL
                && !fits_within_limit(&view.config, command)
        })
}

/// Returns whether the configuration stays within the limit after `command`. A command that does
/// not grow the configuration is always allowed, so that retries succeed and users can still be
/// disabled.
fn fits_within_limit(config: &Config, command: &ClusterCommand) -> bool {
    let mut added_bytes = 0;
    let (new_bucket_name, new_user) = match command {
        ClusterCommand::CreateBucket { name, .. } if !config.buckets.contains_key(name) => {
            (Some(name), None)
        }
        ClusterCommand::CreateBucketWithSettings { name, settings, .. }
            if !config.buckets.contains_key(name) =>
        {
            added_bytes = settings_bytes(settings);
            (Some(name), None)
        }
        ClusterCommand::ChangeBucket {
            bucket,
            change:
                BucketChange::Document {
                    name: document_name,
                    text: Some(text),
                },
        } => {
            let existing_text = config
                .settings
                .get(bucket)
                .and_then(|settings| settings.documents.get(document_name));
            added_bytes = text
                .len()
                .saturating_sub(existing_text.map_or(0, String::len));
            if added_bytes == 0 {
                return true;
            }
            (None, None)
        }
        ClusterCommand::ChangeIdentities { change } => {
            let document_sizes = change
                .documents
                .iter()
                .filter_map(|(name, text)| Some(name.len() + text.as_ref()?.len()));
            let new_bytes = document_sizes.sum::<usize>()
                + change.put_users.iter().map(user_bytes).sum::<usize>();
            added_bytes = new_bytes.saturating_sub(replaced_bytes(config, change));
            if added_bytes == 0 {
                return true;
            }
            (None, None)
        }
        ClusterCommand::PutUser { user }
            if existing_user_bytes(config, user) < user_bytes(user) =>
        {
            (None, Some(user))
        }
        _ => return true,
    };
    let users = config.users.values().chain(new_user);
    // Assume that every bucket is owned by the user with the longest access key, since any user may
    // inherit a bucket when its owner is removed.
    let max_owner_key_bytes = users
        .clone()
        .map(|user| user.access_key.len())
        .max()
        .unwrap_or(0);
    let bucket_names = config.buckets.keys().chain(new_bucket_name);
    let total_bucket_bytes: usize = bucket_names
        .map(|name| 2 * name.as_str().len() + max_owner_key_bytes + FIXED_FIELDS_BYTES)
        .sum();
    let total_settings_bytes: usize = config
        .settings
        .values()
        .map(|settings| settings_bytes(settings))
        .sum();
    let identity_documents = config.identities.documents.iter();
    let identity_bytes: usize = identity_documents
        .map(|(name, text)| name.len() + text.len() + 8)
        .sum();
    let total_bytes = total_bucket_bytes
        + total_settings_bytes
        + identity_bytes
        + added_bytes
        + users.map(user_bytes).sum::<usize>();
    total_bytes <= CONFIG_BYTES_MAX
}

fn settings_bytes(settings: &BucketSettings) -> usize {
    let documents = settings.documents.iter();
    FIXED_FIELDS_BYTES
        + documents
            .map(|(name, text)| name.len() + text.len() + 8)
            .sum::<usize>()
}

/// Returns the size of the entries that `change` replaces or removes.
fn replaced_bytes(config: &Config, change: &IdentityChange) -> usize {
    let existing_document_bytes = |name: &String| {
        config
            .identities
            .documents
            .get(name)
            .map(|text| name.len() + text.len())
    };
    let document_sizes = change
        .documents
        .iter()
        .filter_map(|(name, _)| existing_document_bytes(name));
    let removed_user_sizes = change
        .removed_access_keys
        .iter()
        .filter_map(|access_key| config.users.get(access_key))
        .map(user_bytes);
    let replaced_user_sizes = change
        .put_users
        .iter()
        .map(|user| existing_user_bytes(config, user));
    document_sizes
        .chain(removed_user_sizes)
        .chain(replaced_user_sizes)
        .sum()
}

fn existing_user_bytes(config: &Config, user: &User) -> usize {
    config.users.get(&user.access_key).map_or(0, user_bytes)
}

fn user_bytes(user: &User) -> usize {
    2 * user.access_key.len() + user.secret_key.len() + user.display_name.len() + FIXED_FIELDS_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_metadata_client::api::cluster::{Bucket, BucketState, Identities};
    use tenfour_types::limits::{ACCESS_KEY_BYTES_MAX, MESSAGE_BYTES_MAX};
    use tenfour_types::{BucketId, BucketName};

    fn user(access_key: &str, display_name: &str) -> User {
        let access_key = access_key.to_owned();
        let display_name = display_name.to_owned();
        User {
            access_key,
            display_name,
            secret_key: "secret".to_owned(),
            enabled: true,
            root: false,
        }
    }

    fn create_bucket_command(name: &BucketName) -> ClusterCommand {
        ClusterCommand::CreateBucket {
            name: name.clone(),
            owner_access_key: "a".to_owned(),
            created_ms: u64::MAX,
        }
    }

    #[test]
    fn config_at_size_limit_fits_in_a_message_and_allows_non_growing_commands() {
        let longest_access_key = "h".repeat(ACCESS_KEY_BYTES_MAX);
        let mut config = Config::default();
        for initial_user in [user("a", "short"), user(&longest_access_key, "long")] {
            config
                .users
                .insert(initial_user.access_key.clone(), initial_user);
        }
        let bucket_name = |number| BucketName::new(&format!("bucket-{number}")).unwrap();
        let mut bucket_count = 0;
        // Check only once per 100 buckets, since the check takes time linear in the configuration's
        // size.
        while bucket_count % 100 != 0
            || fits_within_limit(&config, &create_bucket_command(&bucket_name(bucket_count)))
        {
            let id = BucketId(bucket_count);
            let name = bucket_name(bucket_count);
            let owner = longest_access_key.clone();
            let bucket = Bucket {
                id,
                name: name.clone(),
                owner,
                created_ms: u64::MAX,
                state: BucketState::Closing,
            };
            config.buckets.insert(name, bucket);
            bucket_count += 1;
        }
        let encoded_bytes = postcard::to_stdvec(&config).unwrap().len();
        assert!(
            (CONFIG_BYTES_MAX * 9 / 10..MESSAGE_BYTES_MAX * 4 / 5).contains(&encoded_bytes),
            "{encoded_bytes}"
        );

        let put_user_command = |user| ClusterCommand::PutUser { user };
        assert!(
            fits_within_limit(&config, &create_bucket_command(&bucket_name(0))),
            "a retry always fits"
        );
        assert!(fits_within_limit(
            &config,
            &put_user_command(User {
                enabled: false,
                ..user("a", "short")
            })
        ));
        let long_display_name = "long".repeat(100);
        assert!(!fits_within_limit(
            &config,
            &put_user_command(user("a", &long_display_name))
        ));
        assert!(!fits_within_limit(
            &config,
            &put_user_command(user("b", &long_display_name))
        ));
    }
    #[test]
    fn config_at_size_limit_allows_shrinking_but_not_growing_identity_documents() {
        let large_document = |name: &str| (name.to_owned(), Some("x".repeat(CONFIG_BYTES_MAX / 2)));
        let documents = [large_document("user/a"), large_document("user/b")]
            .into_iter()
            .filter_map(|(name, text)| Some((name, text?)));
        let identities = Arc::new(Identities {
            revision: 1,
            documents: documents.collect(),
        });
        let config = Config {
            identities,
            ..Config::default()
        };
        let change_command = |text: Option<String>| {
            let documents = vec![("user/a".to_owned(), text)];
            ClusterCommand::ChangeIdentities {
                change: IdentityChange {
                    documents,
                    ..IdentityChange::default()
                },
            }
        };
        assert!(fits_within_limit(
            &config,
            &change_command(Some("x".repeat(CONFIG_BYTES_MAX / 2)))
        ));
        assert!(fits_within_limit(
            &config,
            &change_command(Some("short".to_owned()))
        ));
        assert!(fits_within_limit(&config, &change_command(None)));
        assert!(!fits_within_limit(
            &config,
            &change_command(Some("x".repeat(CONFIG_BYTES_MAX / 2 + 1)))
        ));
    }
}

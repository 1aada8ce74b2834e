//! Reports on the cluster's encryption keys, and on gateways that cannot use them. The keys are
//! stored in the metadata service, each wrapped (encrypted) by a master key that only the gateways
//! have.

use super::counters::Counters;
use tenfour_kms::key_id_from_name;
use tenfour_kms::keyring::{DEFAULT_KEY_ID, KeyState, Keyring, KeyringKey};
use tenfour_kms::master::MasterKeys;
use tenfour_metadata_client::api::{Bucket, Config};
use tenfour_ops::encryption::bucket_default::DefaultEncryptionRule;

/// Returns the names of the buckets whose default encryption uses the key `key_id`.
pub fn buckets_using_key(config: &Config, key_id: &str) -> Vec<String> {
    let uses_key = |bucket: &&Bucket| {
        let rule = DefaultEncryptionRule::from_settings(&config.bucket_settings(bucket.id));
        rule.is_some_and(|rule| {
            rule.key_id
                .as_deref()
                .map_or(DEFAULT_KEY_ID, key_id_from_name)
                == key_id
        })
    };
    config
        .buckets
        .values()
        .filter(uses_key)
        .map(|bucket| bucket.name.to_string())
        .collect()
}

/// Returns the lines about encryption keys for `tenfour status`: a summary of the keys, if there
/// are any, and warnings about gateways with a missing or wrong master key. `gateway_totals` holds
/// the counters summed over all gateways.
pub fn key_status_lines(config: &Config, gateway_totals: Option<&Counters>) -> Vec<String> {
    let keyring = Keyring::from_config(config);
    let key_count = keyring.keys().count();
    let pending_deletion_count = keyring.keys().filter(is_pending_deletion).count();
    let mut lines = Vec::new();
    if key_count > 0 {
        let master_key_ids_text = keyring
            .master_key_names()
            .into_iter()
            .collect::<Vec<_>>()
            .join(" and ");
        let pending_deletion_text = if pending_deletion_count > 0 {
            format!("; {pending_deletion_count} pending deletion")
        } else {
            String::new()
        };
        lines.push(format!(
            "encryption keys: {key_count}, wrapped by the master key {master_key_ids_text}{pending_deletion_text}"
        ));
    }
    let counter_value = |name: &str| {
        gateway_totals
            .and_then(|counters| counters.get(name))
            .copied()
            .unwrap_or(0)
    };
    for (counter_name, problem) in [
        ("master_key_missing", "no master key"),
        ("master_key_wrong", "the wrong master key"),
    ] {
        let gateway_count = counter_value(counter_name);
        if gateway_count > 0 {
            lines.push(format!(
                "gateways with {problem}: {gateway_count}; these gateways reject requests that \
                 need the cluster's encryption keys"
            ));
        }
    }
    lines
}

/// Describes the encryption keys restored from a backup, and the master keys that wrap them. If
/// `available_master_keys` is given, also reports whether a required master key is missing. Returns
/// `None` if there are no encryption keys.
pub fn describe_restored_keys(
    config: &Config,
    available_master_keys: Option<&MasterKeys>,
) -> Option<String> {
    let keyring = Keyring::from_config(config);
    let key_count = keyring.keys().count();
    let master_key_ids = keyring.master_key_names();
    let missing_master_key_count = available_master_keys.map(|master_keys| {
        master_key_ids
            .iter()
            .filter(|master_key_id| master_keys.find(master_key_id).is_none())
            .count()
    });
    let master_key_ids_text = master_key_ids
        .iter()
        .copied()
        .collect::<Vec<_>>()
        .join(" and ");
    let text = match (key_count, missing_master_key_count) {
        (0, _) => return None,
        (_, Some(0)) => {
            format!("restored {key_count} encryption keys; the master key can unwrap them")
        }
        (_, None) => format!(
            "restored {key_count} encryption keys, wrapped by the master key \
             {master_key_ids_text}: gateways need that master key to read the objects \
             encrypted with these keys"
        ),
        (_, Some(_)) => format!(
            "restored {key_count} encryption keys, but THE MASTER KEY {master_key_ids_text} IS MISSING. That master key is needed to \
             unwrap them: install your copy of it before you start the cluster. Without it, \
             objects encrypted with these keys can never be read; other objects are unaffected"
        ),
    };
    Some(text)
}

fn is_pending_deletion(key: &&KeyringKey) -> bool {
    key.state == KeyState::PendingDeletion
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::cluster::Identities;

    #[test]
    fn gateways_without_usable_master_key_are_reported() {
        let key_json =
            "{\"id\":\"a\",\"state\":\"pending-deletion\",\"versions\":[{\"master\":\"0a1b\"}]}";
        let mut identities = Identities::default();
        identities
            .documents
            .insert("key/a".to_owned(), key_json.to_owned());
        let config = Config {
            identities: identities.into(),
            ..Config::default()
        };
        let make_counters = |name: &str| Counters::from([(name.to_owned(), 2)]);
        assert!(key_status_lines(&Config::default(), Some(&make_counters("puts"))).is_empty());
        let expected = "encryption keys: 1, wrapped by the master key 0a1b; 1 pending deletion";
        assert_eq!(key_status_lines(&config, None), [expected]);
        let lines = key_status_lines(&config, Some(&make_counters("master_key_wrong")));
        assert!(
            lines[1].starts_with("gateways with the wrong master key: 2;"),
            "{lines:?}"
        );
        assert_eq!(
            Keyring::from_config(&config).metadata_json()[0]["state"],
            "pending-deletion"
        );
    }
}

//! The keys that objects are encrypted by, and gateways that cannot use them.

use super::counters::Counters;
use tenfour_kms::id_of;
use tenfour_kms::keyring::{DEFAULT_KEY, KeyState, Keyring, RingKey};
use tenfour_kms::master::MasterKeys;
use tenfour_metadata_client::api::{Bucket, Config};
use tenfour_ops::encryption::by_default::Rule;

/// The buckets whose objects are encrypted by this key unless a request says otherwise.
pub fn buckets_of(config: &Config, id: &str) -> Vec<String> {
    let is_its = |bucket: &&Bucket| {
        let rule = Rule::of(&config.settings_of(bucket.id));
        rule.is_some_and(|rule| rule.key_id.as_deref().map_or(DEFAULT_KEY, id_of) == id)
    };
    config.buckets.values().filter(is_its).map(|bucket| bucket.name.to_string()).collect()
}

/// Lines of `tenfour status`: nothing where nothing is encrypted, and nobody could not.
pub fn in_words(config: &Config, counters: Option<&Counters>) -> Vec<String> {
    let ring = Keyring::of(config);
    let (all, doomed) = (ring.keys().count(), ring.keys().filter(is_doomed).count());
    let mut lines = Vec::new();
    if all > 0 {
        let masters = ring.masters().into_iter().collect::<Vec<_>>().join(" and ");
        let doomed = if doomed > 0 { format!("; {doomed} about to be deleted") } else { String::new() };
        lines.push(format!("encryption keys: {all}, sealed by the master key {masters}{doomed}"));
    }
    let count = |name: &str| counters.and_then(|counters| counters.get(name)).copied().unwrap_or(0);
    for (name, what) in [("master_key_missing", "no master key"), ("master_key_wrong", "another master key")]
    {
        let gateways = count(name);
        if gateways > 0 {
            lines.push(format!(
                "gateways with {what}: {gateways}; they refuse what needs the cluster's encryption keys"
            ));
        }
    }
    lines
}

/// What is said of the keys that a backup brought back: by which master key they are sealed, and whether it is at hand.
pub fn restored_in_words(config: &Config, at_hand: Option<&MasterKeys>) -> Option<String> {
    let ring = Keyring::of(config);
    let count = ring.keys().count();
    let masters = ring.masters();
    let missing = at_hand.map(|keys| masters.iter().filter(|name| keys.find(name).is_none()).count());
    let needed = masters.iter().copied().collect::<Vec<_>>().join(" and ");
    let said = match (count, missing) {
        (0, _) => return None,
        (_, Some(0)) => format!("{count} encryption keys are back, and the master key opens them"),
        (_, None) => format!(
            "{count} encryption keys are back, sealed by the master key {needed}: without it, gateways cannot read what is encrypted by them"
        ),
        (_, Some(_)) => format!(
            "{count} encryption keys are back, but THE MASTER KEY {needed} IS MISSING, which seals them: put your copy of it in its place before you start \
             the cluster. Without it, what is encrypted by them can never be read again; all else can"
        ),
    };
    Some(said)
}

fn is_doomed(key: &&RingKey) -> bool {
    key.state == KeyState::PendingDeletion
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::cluster::Identities;

    #[test]
    fn gateways_that_cannot_use_the_keys_are_told_of() {
        let key = "{\"id\":\"a\",\"state\":\"pending-deletion\",\"versions\":[{\"master\":\"0a1b\"}]}";
        let mut identities = Identities::default();
        identities.documents.insert("key/a".to_owned(), key.to_owned());
        let config = Config { identities: identities.into(), ..Config::default() };
        let counters = |name: &str| Counters::from([(name.to_owned(), 2)]);
        assert!(in_words(&Config::default(), Some(&counters("puts"))).is_empty());
        let fine = "encryption keys: 1, sealed by the master key 0a1b; 1 about to be deleted";
        assert_eq!(in_words(&config, None), [fine]);
        let told = in_words(&config, Some(&counters("master_key_wrong")));
        assert!(told[1].starts_with("gateways with another master key: 2;"), "{told:?}");
        assert_eq!(Keyring::of(&config).as_json()[0]["state"], "pending-deletion");
    }
}

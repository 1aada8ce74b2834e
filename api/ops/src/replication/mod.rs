//! Bucket replication: stores the configuration, and selects the changes to replicate. The metadata
//! service queues the selected changes, and the `tenfour-remote` crate sends them to the
//! destination. The [`replica`] module is the receiving side.
//!
//! A *remote* is another S3 store for which the operator has configured credentials. A *replica* is
//! the copy of an object version at the destination.

pub mod replica;

use crate::now_ms;
use crate::rejection::Rejection;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::{BucketChange, BucketSettings};
pub use tenfour_metadata_client::api::index::replication::DOCUMENT_NAME;
use tenfour_metadata_client::api::index::replication::{
    ExistingVersionScan, ReplicationStatus, RuleFilter,
};
use tenfour_metadata_client::api::{Bucket, IndexCommand, Precondition};
use tenfour_types::level::{CAUTIOUS_REPLICATION_LEVEL, REMOTE_STORES_LEVEL};
use tenfour_types::{Attributes, Level, Versioning};

/// IAM action that allows replicating to a bucket on a remote, using the remote's configured
/// credentials.
pub const USE_REMOTE_ACTION: &str = "tenfour:UseRemote";

/// The destination of replication: a bucket on a remote.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReplicationDestination {
    pub remote: String,
    pub bucket: String,
}

impl ReplicationDestination {
    /// Returns the ARN that a policy must name as the resource of [`USE_REMOTE_ACTION`].
    pub fn arn(&self) -> String {
        format!("arn:aws:tenfour:::remote/{self}")
    }
}

impl std::fmt::Display for ReplicationDestination {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}/{}", self.remote, self.bucket)
    }
}

/// Validates a destination before a replication configuration is stored.
#[async_trait::async_trait]
pub trait DestinationValidator: Send + Sync {
    /// Fails unless `destination` exists, has versioning enabled, and can receive replicas of
    /// `source_bucket`.
    async fn check(
        &self,
        source_bucket: &Bucket,
        destination: &ReplicationDestination,
    ) -> Result<(), Rejection>;
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Rule {
    /// A disabled rule queues no new versions. Versions that are already queued are still
    /// replicated.
    pub is_disabled: bool,
    pub filter: RuleFilter,
    /// The storage class of replicas; `None` keeps each version's own storage class.
    pub storage_class: Option<String>,
    /// The KMS key with which the destination encrypts replicas of SSE-KMS versions. `None` selects
    /// the destination's default key.
    pub kms_key_id: Option<String>,
}

/// A bucket's replication configuration, as stored in its settings.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReplicationConfig {
    /// Flattened, because other code reads `remote` from the top level of the JSON to find the
    /// buckets that use a remote.
    #[serde(flatten)]
    pub destination: ReplicationDestination,
    /// Highest priority first.
    pub rules: Vec<Rule>,
    /// The XML document that GetBucketReplication returns.
    pub xml: String,
    /// Identifies the background scan that queues the bucket's existing versions for replication.
    /// Changing the id starts a new scan.
    ///
    /// Do not rename this JSON field: the `tenfour-report` crate also reads it.
    scan_id: u64,
    /// Set when an operator requests a resync, which queues existing versions again. Every rule
    /// then also selects versions that are older than the rule.
    is_resync: bool,
    /// The ARNs of the restricted keys with which whoever stored this configuration may decrypt.
    /// `None` allows all: for root, and for a configuration that was stored by release d580d240.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_restricted_keys: Option<Vec<String>>,
}

impl ReplicationConfig {
    /// Creates a configuration that replaces `previous_config`. Existing versions are scanned again
    /// only if the filters or the destination have changed.
    pub fn new(
        destination: ReplicationDestination,
        rules: Vec<Rule>,
        xml: String,
        previous_config: Option<&Self>,
    ) -> Self {
        let has_same_selection = |previous_config: &&Self| {
            let previous_filters = enabled_rules(&previous_config.rules).map(|rule| &rule.filter);
            previous_config.destination == destination
                && previous_filters.eq(enabled_rules(&rules).map(|rule| &rule.filter))
        };
        let (scan_id, is_resync) = match previous_config.filter(has_same_selection) {
            Some(previous_config) => (previous_config.scan_id, previous_config.is_resync),
            None => (new_scan_id(), false),
        };
        Self {
            destination,
            rules,
            xml,
            scan_id,
            is_resync,
            allowed_restricted_keys: None,
        }
    }

    /// Returns a bucket's replication configuration, if it has one. The parsed value is cached in
    /// `settings`.
    pub fn from_settings(settings: &BucketSettings) -> Option<Arc<Self>> {
        let config_json = settings.documents.get(DOCUMENT_NAME)?;
        // Parsing cannot fail, because only `to_bucket_change` writes this document.
        let parse_config = || serde_json::from_str::<Self>(config_json).unwrap_or_default();
        Some(settings.parsed_cache.get_or_init(parse_config))
    }

    pub fn to_bucket_change(&self) -> BucketChange {
        BucketChange::Document {
            name: DOCUMENT_NAME.to_owned(),
            text: Some(serde_json::to_string(self).unwrap_or_default()),
        }
    }

    /// Returns a configuration with a new scan id. The new scan queues every version that a rule
    /// selects, including versions written before the rule existed.
    pub fn with_resync(&self) -> Self {
        Self {
            scan_id: new_scan_id(),
            is_resync: true,
            ..self.clone()
        }
    }

    pub fn scan_id(&self) -> u64 {
        self.scan_id
    }

    pub fn is_resync(&self) -> bool {
        self.is_resync
    }

    pub fn existing_version_scan(&self) -> ExistingVersionScan {
        let to_filter = |rule: &Rule| RuleFilter {
            includes_existing: rule.filter.includes_existing || self.is_resync,
            ..rule.filter.clone()
        };
        ExistingVersionScan {
            id: self.scan_id,
            filters: enabled_rules(&self.rules).map(to_filter).collect(),
            // Only a resync queues the replicas that this bucket has received. Otherwise, reversing
            // the direction of replication would send them back to their source. That would restore
            // versions that had been deleted there.
            includes_replicas: self.is_resync,
        }
    }

    /// Returns the first enabled rule whose prefix and tags match the version. Returns `None` if no
    /// rule matches, or if the matching rule excludes this kind of version (for example, delete
    /// markers).
    pub fn rule_for(&self, key: &str, attributes: &Attributes) -> Option<&Rule> {
        enabled_rules(&self.rules)
            .find(|rule| rule.filter.matches(key, attributes))
            .filter(|rule| rule.filter.includes_version_kind(attributes))
    }

    /// Whether `key` starts with the prefix of any rule, including disabled rules.
    pub fn key_matches_any_prefix(&self, key: &str) -> bool {
        let mut rules = self.rules.iter();
        rules.any(|rule| key.starts_with(&rule.filter.prefix))
    }

    pub fn has_enabled_rule(&self) -> bool {
        enabled_rules(&self.rules).next().is_some()
    }
}

fn enabled_rules(rules: &[Rule]) -> impl Iterator<Item = &Rule> {
    rules.iter().filter(|rule| !rule.is_disabled)
}

fn new_scan_id() -> u64 {
    rand::random::<u64>().max(1)
}

/// Applies the bucket's replication rules to a command that may add a version. If a rule selects
/// the new version, marks it as pending replication. Also sets the `sequence` in the new version's
/// id to the current time. The `sequence` orders a key's versions.
///
/// The metadata service rejects the command if `settings` are stale. A new rule therefore cannot
/// miss a version.
pub fn apply_replication_rules(
    mut command: IndexCommand,
    settings: &BucketSettings,
    feature_level: Level,
) -> IndexCommand {
    // Skip only buckets whose versioning is off, not suspended. After concurrent settings updates,
    // a bucket can have both suspended versioning and a replication configuration.
    if settings.versioning == Versioning::Off || feature_level < REMOTE_STORES_LEVEL {
        return command;
    }
    let (key, new_version, manifest) = match &mut command {
        // Only lifecycle rules request a delete marker with a `Version` precondition. As in S3, it
        // is not replicated. It keeps the default `sequence`, directly above the expired version,
        // so that it does not hide what clients have written at another site meanwhile.
        IndexCommand::DeleteVersion { conditions, .. }
            if matches!(conditions.precondition, Precondition::Version(_)) =>
        {
            return command;
        }
        IndexCommand::PutVersion {
            key,
            new_version,
            manifest,
            ..
        }
        | IndexCommand::CompleteVersionedUpload {
            key,
            new_version,
            manifest,
            ..
        } => (key, new_version, Some(manifest)),
        IndexCommand::DeleteVersion {
            key,
            version: None,
            marker_params,
            ..
        } => (key, marker_params, None),
        IndexCommand::ChangeAttributes {
            bucket,
            key,
            version,
            change,
            notification,
        } if feature_level >= CAUTIOUS_REPLICATION_LEVEL
            && settings.documents.contains_key(DOCUMENT_NAME) =>
        {
            return IndexCommand::ChangeReplicatedAttributes {
                bucket: *bucket,
                key: key.clone(),
                version: *version,
                change: change.clone(),
                notification: notification.take(),
            };
        }
        // This version was either imported from another store or received as a replica. Queue an
        // imported version as if a client had written it. Do not queue a replica. Only replicas
        // already have a replication status.
        IndexCommand::InsertCopiedVersion {
            key,
            manifest,
            attributes,
            ..
        } => {
            if ReplicationStatus::from_headers(&manifest.headers).is_some() {
                if feature_level >= CAUTIOUS_REPLICATION_LEVEL {
                    attributes.replaced_ms = now_ms();
                }
            } else if let Some(replication_config) = ReplicationConfig::from_settings(settings)
                && replication_config
                    .rule_for(key.as_str(), attributes)
                    .is_some()
            {
                ReplicationStatus::Pending.write_to(&mut manifest.headers);
            }
            return command;
        }
        _ => return command,
    };
    // Use the time as `sequence`, instead of the default Raft log index. A replica keeps its
    // original's version id, so `sequence` values from two clusters are compared to decide which
    // version is current. Log indexes of different clusters are not comparable. After a failover,
    // an old replicated version could then hide a newer write.
    new_version.attributes.id.sequence = now_ms();
    let Some(replication_config) = ReplicationConfig::from_settings(settings) else {
        return command;
    };
    new_version.attributes.is_marker = manifest.is_none();
    if replication_config
        .rule_for(key.as_str(), &new_version.attributes)
        .is_none()
    {
        return command;
    }
    if let Some(manifest) = manifest {
        ReplicationStatus::Pending.write_to(&mut manifest.headers);
    }
    match command {
        IndexCommand::DeleteVersion {
            bucket,
            key,
            conditions,
            marker_params,
            deleted_ms,
            ..
        } => IndexCommand::AddReplicatedMarker {
            bucket,
            key,
            conditions,
            marker_params,
            deleted_ms,
        },
        command => command,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::index::{DeleteConditions, NewVersion};
    use tenfour_types::{BucketId, CommandId, LeaseId, ObjectKey};

    fn make_rule(prefix: &str, includes_delete_markers: bool) -> Rule {
        let filter = RuleFilter {
            prefix: prefix.to_owned(),
            includes_markers: includes_delete_markers,
            ..RuleFilter::default()
        };
        Rule {
            filter,
            ..Rule::default()
        }
    }

    fn make_config(
        rules: Vec<Rule>,
        previous_config: Option<&ReplicationConfig>,
    ) -> ReplicationConfig {
        ReplicationConfig::new(
            ReplicationDestination::default(),
            rules,
            String::new(),
            previous_config,
        )
    }

    #[test]
    fn delete_marker_is_queued_if_first_matching_rule_includes_it() {
        let config = make_config(
            vec![make_rule("a/keep/", false), make_rule("a/", true)],
            None,
        );
        let config_json = serde_json::to_string(&config).unwrap();
        let is_queued_with = |versioning, key: &str, precondition| {
            let settings = BucketSettings {
                versioning,
                documents: [(DOCUMENT_NAME.to_owned(), config_json.clone())].into(),
                ..BucketSettings::default()
            };
            let command = IndexCommand::DeleteVersion {
                bucket: BucketId(1),
                key: ObjectKey::new(key).unwrap(),
                version: None,
                conditions: DeleteConditions {
                    precondition,
                    ..DeleteConditions::default()
                },
                marker_params: NewVersion::default(),
                deleted_ms: 1,
                bypass_governance: false,
            };
            let command = apply_replication_rules(command, &settings, Level::NEWEST);
            matches!(command, IndexCommand::AddReplicatedMarker { .. })
        };
        let is_queued =
            |key: &str, precondition| is_queued_with(Versioning::Enabled, key, precondition);
        assert!(is_queued_with(
            Versioning::Suspended,
            "a/1",
            Precondition::None
        ));
        assert!(is_queued("a/1", Precondition::None));
        assert!(!is_queued("a/keep/1", Precondition::None));
        assert!(!is_queued("b", Precondition::None));
        let lifecycle_precondition = Precondition::Version(CommandId {
            lease: LeaseId(1),
            sequence: 1,
        });
        assert!(!is_queued("a/1", lifecycle_precondition));
    }

    #[test]
    fn disabled_rule_selects_no_versions_but_its_prefix_still_matches() {
        let disabled_rule = Rule {
            is_disabled: true,
            ..make_rule("a/", true)
        };
        let config = make_config(vec![disabled_rule], None);
        assert_eq!(config.rule_for("a/1", &Attributes::default()), None);
        assert!(config.existing_version_scan().filters.is_empty() && !config.has_enabled_rule());
        assert!(config.key_matches_any_prefix("a/1") && !config.key_matches_any_prefix("b/1"));
    }

    #[test]
    fn only_changed_filters_or_a_resync_start_a_new_scan() {
        let first_config = make_config(vec![make_rule("a/", true)], None);
        let config_with_prefix =
            |prefix| make_config(vec![make_rule(prefix, true)], Some(&first_config));
        assert_eq!(config_with_prefix("a/").scan_id(), first_config.scan_id());
        assert_ne!(config_with_prefix("b/").scan_id(), first_config.scan_id());
        let resync_scan = first_config.with_resync().existing_version_scan();
        assert_ne!(resync_scan.id, first_config.scan_id());
        assert!(
            resync_scan.filters[0].includes_existing
                && !first_config.existing_version_scan().filters[0].includes_existing
        );
    }
}

//! Handlers for a bucket's replication configuration. In this file, a replica is the copy of an
//! object that replication writes to the destination bucket.

use super::operations::{Operations, extract_access_request};
use super::settings::{malformed_xml, parse_document, serialize_document};
use crate::errors::{
    HandlerResult, Rejection, custom_rejection, invalid_argument, invalid_request,
};
use hyper::http::Extensions;
use s3s::dto::{
    self, DeleteBucketReplicationInput, DeleteBucketReplicationOutput, GetBucketReplicationInput,
    GetBucketReplicationOutput, PutBucketReplicationInput, PutBucketReplicationOutput,
    ReplicationConfiguration, ReplicationRule,
};
use s3s::{S3Request, S3Response};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use tenfour_metadata_client::api::index::replication::RuleFilter;
use tenfour_ops::replication::replica::ReplicaIdentity;
use tenfour_ops::replication::{
    DOCUMENT_NAME, ReplicationConfig, ReplicationDestination, Rule, USE_REMOTE_ACTION,
};
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::{OpError, attributes, buckets};
use tenfour_types::level::REMOTE_STORES_LEVEL;
use tenfour_types::limits::KEY_BYTES_MAX;
use tenfour_types::{BucketName, Versioning};

/// Maximum number of rules per bucket. Every write to the bucket is matched against all its rules.
const RULES_MAX: usize = 100;
/// Maximum length of a rule id, in characters.
const RULE_ID_CHARS_MAX: usize = 255;

impl Operations {
    /// If the request is a replication write from another cluster, returns the identity of the
    /// source version. Otherwise returns `None`. Rejects a replication write if the bucket does not
    /// accept replicas.
    pub(super) async fn checked_replica_identity(
        &self,
        extensions: &Extensions,
        access_request: &AccessRequest,
        key: &str,
    ) -> Result<Option<ReplicaIdentity>, Rejection> {
        let replica_identity = extensions.get::<ReplicaIdentity>().cloned();
        if let Some(replica_identity) = &replica_identity {
            ReplicaIdentity::check_bucket_accepts_replicas(&*self.backend, access_request).await?;
            let key = super::translate::parse_key(key)?;
            replica_identity
                .check_destroys_no_version(&*self.backend, access_request, &key)
                .await?;
        }
        Ok(replica_identity)
    }

    pub(super) async fn on_get_bucket_replication(
        &self,
        request: S3Request<GetBucketReplicationInput>,
    ) -> HandlerResult<GetBucketReplicationOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let settings = buckets::authorized_settings(&*self.backend, &access_request).await?;
        let replication_config = ReplicationConfig::from_settings(&settings).ok_or_else(|| {
            let message = "The replication configuration was not found";
            custom_rejection("ReplicationConfigurationNotFoundError", 404, message)
        })?;
        Ok(S3Response::new(GetBucketReplicationOutput {
            replication_configuration: Some(parse_document(&replication_config.xml)?),
        }))
    }

    pub(super) async fn on_put_bucket_replication(
        &self,
        request: S3Request<PutBucketReplicationInput>,
    ) -> HandlerResult<PutBucketReplicationOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        self.set_replication(&access_request, request.input.replication_configuration)
            .await?;
        Ok(S3Response::new(PutBucketReplicationOutput::default()))
    }

    async fn set_replication(
        &self,
        access_request: &AccessRequest,
        mut configuration: ReplicationConfiguration,
    ) -> Result<(), Rejection> {
        let feature_level = self.backend.feature_level();
        if feature_level < REMOTE_STORES_LEVEL {
            return Err(OpError::InsufficientFeatureLevel(format!(
                "Replication requires feature level {REMOTE_STORES_LEVEL}, but the cluster is at level \
                 {feature_level}. Retry after the upgrade."
            ))
            .into());
        }
        let (destination, rules) = parse_configuration(&mut configuration)?;
        let bucket = buckets::authorized_bucket(&*self.backend, access_request).await?;
        let cluster_config = self.backend.config();
        let settings = cluster_config.bucket_settings(bucket.id);
        if settings.versioning != Versioning::Enabled {
            return Err(invalid_request(
                "Versioning must be 'Enabled' on the bucket to apply a replication configuration",
            ));
        }
        let requester = access_request.requester();
        let destination_arn = destination.arn();
        if requester
            .authorize_key_or_remote_use(&cluster_config, USE_REMOTE_ACTION, &destination_arn)
            .is_err()
        {
            let message = format!(
                "Replicating to {destination} requires permission for {USE_REMOTE_ACTION} on {destination_arn}."
            );
            return Err(Rejection::new("AccessDenied", message));
        }
        let Some(destination_checker) = self.backend.replication_destination_validator() else {
            let message = "Replication is not enabled on this gateway.";
            return Err(Rejection::new("NotImplemented", message));
        };
        destination_checker.check(&bucket, &destination).await?;
        let previous_replication_config = ReplicationConfig::from_settings(&settings);
        let xml = serialize_document(&configuration)?;
        let mut new_replication_config = ReplicationConfig::new(
            destination,
            rules,
            xml,
            previous_replication_config.as_deref(),
        );
        if !requester.is_root(&cluster_config) {
            let mut key_arns = self.backend.keys().restricted_key_arns(&cluster_config);
            let requester = requester.unaudited();
            key_arns.retain(|key_arn| {
                requester
                    .authorize_key_or_remote_use(&cluster_config, "kms:Decrypt", key_arn)
                    .is_ok()
            });
            new_replication_config.allowed_restricted_keys = Some(key_arns);
        }
        Ok(buckets::change_settings(
            &*self.backend,
            access_request,
            new_replication_config.to_bucket_change(),
        )
        .await?)
    }

    pub(super) async fn on_delete_bucket_replication(
        &self,
        request: S3Request<DeleteBucketReplicationInput>,
    ) -> HandlerResult<DeleteBucketReplicationOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        self.remove_setting(&access_request, DOCUMENT_NAME).await?;
        Ok(S3Response::new(DeleteBucketReplicationOutput::default()))
    }
}

/// Validates a configuration, and assigns an id to each rule that has none. Returns the destination
/// and the rules, highest priority first.
fn parse_configuration(
    configuration: &mut ReplicationConfiguration,
) -> Result<(ReplicationDestination, Vec<Rule>), Rejection> {
    let bucket_arn = match &configuration.rules[..] {
        [first_rule, other_rules @ ..] if other_rules.len() < RULES_MAX => {
            first_rule.destination.bucket.clone()
        }
        _ => {
            return Err(invalid_request(format!(
                "A replication configuration must have 1 to {RULES_MAX} rules."
            )));
        }
    };
    let mut seen_ids = BTreeSet::new();
    let mut seen_priorities = BTreeSet::new();
    let mut rules = Vec::new();
    for rule_dto in &mut configuration.rules {
        let id = rule_dto.id.take().filter(|id| !id.is_empty());
        let id = id.unwrap_or_else(|| hex::encode(rand::random::<[u8; 16]>()));
        if id.chars().count() > RULE_ID_CHARS_MAX || !seen_ids.insert(id.clone()) {
            return Err(invalid_argument(format!(
                "Rule IDs must be unique, and at most {RULE_ID_CHARS_MAX} characters long."
            )));
        }
        rule_dto.id = Some(id);
        if rule_dto
            .priority
            .is_some_and(|priority| !seen_priorities.insert(priority))
        {
            return Err(invalid_request("Found duplicate priority."));
        }
        if rule_dto.destination.bucket != bucket_arn {
            return Err(not_supported_error(
                "Replication to more than one destination",
                "give all rules the same destination bucket",
            ));
        }
        rules.push((rule_dto.priority, parse_rule(rule_dto)?));
    }
    rules.sort_by_key(|(priority, _)| Reverse(*priority));
    let destination = parse_destination(&configuration.role, &bucket_arn)?;
    Ok((
        destination,
        rules.into_iter().map(|(_, rule)| rule).collect(),
    ))
}

/// Parses the replication destination.
///
/// `role` holds the name of a remote, which is another S3 store that an operator has registered.
/// The name may be wrapped in an IAM role ARN, because tools such as Terraform require that form.
fn parse_destination(role: &str, bucket_arn: &str) -> Result<ReplicationDestination, Rejection> {
    let account_and_role_name = role
        .strip_prefix("arn:aws:iam::")
        .and_then(|rest| rest.split_once(":role/"));
    let remote_name = account_and_role_name.map_or(role, |(_, name)| name);
    if remote_name.is_empty() || remote_name.contains([':', '/']) {
        return Err(invalid_argument(
            "The Role must name a remote that an operator has added, as NAME or as \
             arn:aws:iam::ACCOUNT:role/NAME.",
        ));
    }
    let bucket_name = bucket_arn
        .strip_prefix("arn:aws:s3:::")
        .filter(|name| BucketName::new(name).is_ok())
        .ok_or_else(|| invalid_argument("The destination Bucket must be arn:aws:s3:::NAME."))?;
    Ok(ReplicationDestination {
        remote: remote_name.to_owned(),
        bucket: bucket_name.to_owned(),
    })
}

fn parse_rule(rule_dto: &ReplicationRule) -> Result<Rule, Rejection> {
    reject_unsupported_options(rule_dto)?;
    let (prefix, tags) = parse_prefix_and_tags(rule_dto)?;
    let delete_marker_status = rule_dto
        .delete_marker_replication
        .as_ref()
        .and_then(|delete_marker_replication| delete_marker_replication.status.as_ref());
    let replicates_delete_markers = match delete_marker_status {
        Some(status) => parse_is_enabled(status.as_str())?,
        // A rule without a `Filter` uses S3's original (V1) schema, in which delete markers are
        // replicated.
        None => rule_dto.filter.is_none(),
    };
    if replicates_delete_markers && !tags.is_empty() {
        return Err(invalid_request(
            "Delete marker replication is not supported if any Tag filter is specified.",
        ));
    }
    let kms_criterion = rule_dto
        .source_selection_criteria
        .as_ref()
        .and_then(|criteria| criteria.sse_kms_encrypted_objects.as_ref());
    let existing_object_replication = rule_dto.existing_object_replication.as_ref();
    let filter = RuleFilter {
        prefix,
        tags,
        includes_markers: replicates_delete_markers,
        includes_kms: kms_criterion
            .map_or(Ok(true), |kms| parse_is_enabled(kms.status.as_str()))?,
        includes_existing: existing_object_replication.map_or(Ok(false), |existing_objects| {
            parse_is_enabled(existing_objects.status.as_str())
        })?,
    };
    let destination = &rule_dto.destination;
    let storage_class = destination.storage_class.as_ref();
    let encryption = destination.encryption_configuration.as_ref();
    let rule = Rule {
        is_disabled: !parse_is_enabled(rule_dto.status.as_str())?,
        filter,
        storage_class: storage_class.map(|class| class.as_str().to_owned()),
        kms_key_id: encryption.and_then(|encryption| encryption.replica_kms_key_id.clone()),
    };
    // The storage class and the KMS key id are sent to the destination as header values.
    let mut header_values = rule.storage_class.iter().chain(&rule.kms_key_id);
    if header_values
        .any(|text| text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()))
    {
        return Err(invalid_argument(
            "StorageClass and ReplicaKmsKeyID must be printable ASCII without spaces.",
        ));
    }
    Ok(rule)
}

fn parse_prefix_and_tags(
    rule_dto: &ReplicationRule,
) -> Result<(String, Vec<(String, String)>), Rejection> {
    let (prefix, tags): (_, &[dto::Tag]) = match &rule_dto.filter {
        None => (rule_dto.prefix.as_ref(), &[]),
        Some(_) if rule_dto.prefix.is_some() => {
            return Err(malformed_xml(
                "a rule cannot have both a Prefix and a Filter",
            ));
        }
        Some(filter) => match (&filter.and, &filter.prefix, &filter.tag) {
            (Some(and), None, None) => {
                (and.prefix.as_ref(), and.tags.as_deref().unwrap_or_default())
            }
            (None, prefix, None) => (prefix.as_ref(), &[]),
            (None, None, Some(tag)) => (None, std::slice::from_ref(tag)),
            _ => {
                return Err(malformed_xml(
                    "a Filter must have only one of Prefix, Tag and And",
                ));
            }
        },
    };
    let prefix = prefix.cloned().unwrap_or_default();
    if prefix.len() > KEY_BYTES_MAX {
        return Err(invalid_argument(format!(
            "A rule's prefix cannot be longer than {KEY_BYTES_MAX} bytes."
        )));
    }
    let to_pair = |tag: &dto::Tag| {
        let key = tag.key.clone();
        let value = tag.value.clone();
        (key.unwrap_or_default(), value.unwrap_or_default())
    };
    let tags: Vec<_> = tags.iter().map(to_pair).collect();
    attributes::check_tags(&tags, attributes::OBJECT_TAGS_MAX)?;
    Ok((prefix, tags))
}

fn reject_unsupported_options(rule_dto: &ReplicationRule) -> Result<(), Rejection> {
    let destination = &rule_dto.destination;
    let criteria = rule_dto.source_selection_criteria.as_ref();
    if let Some(modifications) =
        criteria.and_then(|criteria| criteria.replica_modifications.as_ref())
        && parse_is_enabled(modifications.status.as_str())?
    {
        return Err(not_supported_error(
            "ReplicaModifications (two-way replication)",
            "replicate in one direction",
        ));
    }
    if let Some(time_control) = &destination.replication_time
        && parse_is_enabled(time_control.status.as_str())?
    {
        return Err(not_supported_error(
            "Replication Time Control",
            "set an alert on tenfour_replication_oldest_pending_seconds instead",
        ));
    }
    if let Some(metrics) = &destination.metrics {
        // Metrics are always collected, so the status is validated and otherwise ignored.
        parse_is_enabled(metrics.status.as_str())?;
        if metrics.event_threshold.is_some() {
            return Err(not_supported_error(
                "EventThreshold",
                "remove it from Metrics",
            ));
        }
    }
    if destination.account.is_some() || destination.access_control_translation.is_some() {
        return Err(not_supported_error(
            "Changing the owner of replicas",
            "remove Account and AccessControlTranslation; replicas are written with the remote's credentials",
        ));
    }
    Ok(())
}

fn not_supported_error(feature: &str, advice: &str) -> Rejection {
    Rejection::new(
        "NotImplemented",
        format!("{feature} is not supported: {advice}."),
    )
}

fn parse_is_enabled(status: &str) -> Result<bool, Rejection> {
    match status {
        "Enabled" => Ok(true),
        "Disabled" => Ok(false),
        _ => Err(malformed_xml("a Status must be Enabled or Disabled")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DESTINATION_XML: &str = "<Destination><Bucket>arn:aws:s3:::copy</Bucket></Destination>";

    fn parse_configuration_xml(
        role: &str,
        rule_bodies: &[&str],
    ) -> Result<(ReplicationDestination, Vec<Rule>), Rejection> {
        let to_rule_xml = |rule_body: &&str| {
            let has_destination = rule_body.contains("<Destination>");
            let destination = if has_destination { "" } else { DESTINATION_XML };
            format!("<Rule><Status>Enabled</Status>{rule_body}{destination}</Rule>")
        };
        let rules_xml: String = rule_bodies.iter().map(to_rule_xml).collect();
        let xml = format!(
            "<ReplicationConfiguration><Role>{role}</Role>{rules_xml}</ReplicationConfiguration>"
        );
        parse_configuration(&mut parse_document(&xml).unwrap())
    }

    #[test]
    fn rules_are_ordered_by_priority() {
        let (destination, rules) = parse_configuration_xml(
            "arn:aws:iam::123456789012:role/west",
            &[
                "<Priority>1</Priority><Prefix>old/</Prefix>",
                "<Priority>2</Priority><Filter><And><Prefix>new/</Prefix>\
                 <Tag><Key>a</Key><Value>1</Value></Tag></And></Filter>",
            ],
        )
        .unwrap();
        assert_eq!(destination.to_string(), "west/copy");
        let summarize_filter = |Rule { filter, .. }: &Rule| {
            (
                filter.prefix.clone(),
                filter.tags.len(),
                filter.includes_markers,
            )
        };
        assert_eq!(
            rules.iter().map(summarize_filter).collect::<Vec<_>>(),
            [("new/".to_owned(), 1, false), ("old/".to_owned(), 0, true)]
        );
    }

    #[test]
    fn invalid_and_unsupported_rules_are_rejected() {
        let cases: [(&[&str], &str); 9] = [
            (&["<ID>a</ID>", "<ID>a</ID>"], "InvalidArgument"),
            (&["<Priority>1</Priority>"; 2], "InvalidRequest"),
            (&[""; RULES_MAX + 1], "InvalidRequest"),
            (&["<Prefix>a</Prefix><Filter></Filter>"], "MalformedXML"),
            (
                &["<Filter><Tag><Key>a</Key><Value>1</Value></Tag></Filter>\
                   <DeleteMarkerReplication><Status>Enabled</Status></DeleteMarkerReplication>"],
                "InvalidRequest",
            ),
            (
                &["<Destination><Bucket>http://host/b</Bucket></Destination>"],
                "InvalidArgument",
            ),
            (
                &[
                    "",
                    "<Destination><Bucket>arn:aws:s3:::other</Bucket></Destination>",
                ],
                "NotImplemented",
            ),
            (
                &[
                    "<Destination><Bucket>arn:aws:s3:::copy</Bucket><Account>1</Account></Destination>",
                ],
                "NotImplemented",
            ),
            (
                &[
                    "<SourceSelectionCriteria><ReplicaModifications><Status>Enabled</Status>\
                   </ReplicaModifications></SourceSelectionCriteria>",
                ],
                "NotImplemented",
            ),
        ];
        for (rule_bodies, expected_code) in cases {
            assert_eq!(
                parse_configuration_xml("west", rule_bodies)
                    .unwrap_err()
                    .code(),
                expected_code,
                "{rule_bodies:?}"
            );
        }
        let url_as_role_result = parse_configuration_xml("http://host:9000", &[""]);
        assert_eq!(url_as_role_result.unwrap_err().code(), "InvalidArgument");
    }
}

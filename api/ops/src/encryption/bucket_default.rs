//! A bucket's default encryption, which applies when a request specifies none.

use serde::{Deserialize, Serialize};
use tenfour_kms::EncryptionRequest;
use tenfour_metadata_client::api::Config;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_types::{BucketName, Level};

/// Name of the document in a bucket's settings that holds the default encryption rule.
pub const DOCUMENT_NAME: &str = "encryption";

/// The lowest cluster feature level at which all gateways enforce
/// [`DefaultEncryptionRule::blocks_customer_keys`]. A cluster at a lower level may still run
/// gateways of an older release, which ignore it.
pub const BLOCKED_ENCRYPTION_TYPES_LEVEL: Level = Level(4);

/// A bucket's default encryption rule. `DefaultEncryptionRule::default()` means SSE-S3.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DefaultEncryptionRule {
    /// Whether the default is SSE-KMS rather than SSE-S3.
    pub is_kms: bool,
    /// The SSE-KMS key id; `None` for the cluster's default key.
    pub key_id: Option<String>,
    /// S3's `BucketKeyEnabled` setting.
    pub bucket_key: bool,
    /// Whether writes with a customer-provided key (SSE-C) are denied. `None` if the bucket's
    /// encryption configuration has no `BlockedEncryptionTypes` element.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocks_customer_keys: Option<bool>,
}

/// The cached result of parsing the rule that is stored in the bucket's settings.
struct ParsedRule(Option<DefaultEncryptionRule>);

impl DefaultEncryptionRule {
    /// Returns a bucket's rule, or `None` if it has none. A rule that cannot be parsed is treated
    /// as SSE-S3, so that nothing is stored unencrypted.
    pub fn from_settings(settings: &BucketSettings) -> Option<Self> {
        let rule_json = settings.documents.get(DOCUMENT_NAME)?;
        let parse = || ParsedRule(Some(serde_json::from_str(rule_json).unwrap_or_default()));
        settings.parsed_cache.get_or_init(parse).0.clone()
    }

    /// Like `from_settings`, but looks up the bucket by name.
    pub fn for_bucket(config: &Config, bucket_name: &BucketName) -> Option<Self> {
        Self::from_settings(&config.bucket_settings(config.buckets.get(bucket_name)?.id))
    }

    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Returns the encryption to apply to a request that specifies none.
    pub fn to_request(&self) -> EncryptionRequest {
        match self.clone() {
            Self { is_kms: false, .. } => EncryptionRequest::S3,
            Self {
                key_id,
                bucket_key: is_bucket_key_enabled,
                ..
            } => EncryptionRequest::SseKms {
                key_id,
                encryption_context: None,
                is_bucket_key_enabled,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_default_round_trips() {
        let rule_from_document = |rule_json: &str| {
            let documents = [(DOCUMENT_NAME.to_owned(), rule_json.to_owned())]
                .into_iter()
                .collect();
            DefaultEncryptionRule::from_settings(&BucketSettings {
                documents,
                ..BucketSettings::default()
            })
        };
        let rule = DefaultEncryptionRule {
            is_kms: true,
            key_id: Some("k".into()),
            bucket_key: true,
            ..DefaultEncryptionRule::default()
        };
        assert_eq!(rule_from_document(&rule.to_json()), Some(rule));
        assert_eq!(
            rule_from_document("odd"),
            Some(DefaultEncryptionRule::default())
        );
        assert_eq!(
            DefaultEncryptionRule::from_settings(&BucketSettings::default()),
            None
        );
        assert!(matches!(
            DefaultEncryptionRule::default().to_request(),
            EncryptionRequest::S3
        ));
    }
}

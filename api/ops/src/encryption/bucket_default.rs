//! How a bucket's objects are encrypted when their requests say nothing of it.

use serde::{Deserialize, Serialize};
use tenfour_kms::EncryptionRequest;
use tenfour_metadata_client::api::Config;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_types::{BucketName, Level};

/// The document of a bucket that says so.
pub const DOCUMENT: &str = "encryption";

/// From this level on, every gateway enforces [`Rule::blocks_customer_keys`].
pub const BLOCKED_TYPES_LEVEL: Level = Level(4);

/// The default of a bucket; by itself SSE-S3.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rule {
    /// SSE-KMS instead of SSE-S3.
    pub is_kms: bool,
    /// The key of SSE-KMS; `None` for the default one.
    pub key_id: Option<String>,
    /// As clients set it and are told it.
    pub bucket_key: bool,
    /// Whether writes with SSE-C are denied; `None` if the configuration has no `BlockedEncryptionTypes`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocks_customer_keys: Option<bool>,
}

/// What a bucket's document says.
struct ParsedRule(Option<Rule>);

impl Rule {
    /// That of a bucket. One that cannot be read leaves nothing unencrypted.
    pub fn from_settings(settings: &BucketSettings) -> Option<Self> {
        let text = settings.documents.get(DOCUMENT)?;
        let read = || ParsedRule(Some(serde_json::from_str(text).unwrap_or_default()));
        settings.memo.get_or_init(read).0.clone()
    }

    /// The same, by the bucket's name.
    pub fn for_bucket(config: &Config, bucket: &BucketName) -> Option<Self> {
        Self::from_settings(&config.settings_of(config.buckets.get(bucket)?.id))
    }

    /// As a bucket keeps it.
    pub fn to_text(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// What a request would say for it.
    pub fn to_request(&self) -> EncryptionRequest {
        match self.clone() {
            Self { is_kms: false, .. } => EncryptionRequest::S3,
            Self { key_id, bucket_key, .. } => EncryptionRequest::Kms { key_id, context: None, bucket_key },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_default_round_trips() {
        let with = |text: &str| {
            let documents = [(DOCUMENT.to_owned(), text.to_owned())].into_iter().collect();
            Rule::from_settings(&BucketSettings { documents, ..BucketSettings::default() })
        };
        let rule = Rule { is_kms: true, key_id: Some("k".into()), bucket_key: true, ..Rule::default() };
        assert_eq!(with(&rule.to_text()), Some(rule));
        assert_eq!(with("odd"), Some(Rule::default()));
        assert_eq!(Rule::from_settings(&BucketSettings::default()), None);
        assert!(matches!(Rule::default().to_request(), EncryptionRequest::S3));
    }
}

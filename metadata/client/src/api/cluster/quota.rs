//! Quotas of buckets and users. A quota is stored as a short text document, such as `bytes=5
//! objects=7`.

use super::{BucketSettings, Identities};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Name of the quota document in a bucket's settings. A user's quota is stored among the IAM
/// documents, under the name `quota/ACCESS-KEY`.
const QUOTA_DOCUMENT_NAME: &str = "quota";

/// Limits on a bucket, or on everything that a user owns. `None` means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Quota {
    /// Maximum logical bytes, as uploaded by clients before erasure coding.
    pub max_bytes: Option<u64>,
    /// Maximum number of objects. Each version counts as one object.
    pub max_objects: Option<u64>,
    /// Maximum number of buckets. Applies to users only.
    pub max_buckets: Option<u64>,
}

impl Quota {
    pub const BUCKET_DOCUMENT_NAME: &str = QUOTA_DOCUMENT_NAME;

    pub fn user_document_name(access_key: &str) -> String {
        format!("{QUOTA_DOCUMENT_NAME}/{access_key}")
    }

    pub fn from_settings(settings: &BucketSettings) -> Self {
        settings
            .documents
            .get(Self::BUCKET_DOCUMENT_NAME)
            .map(|text| Self::parse(text))
            .unwrap_or_default()
    }

    /// Returns the access key and quota of every user that has a quota.
    pub fn user_quotas(identities: &Identities) -> impl Iterator<Item = (&str, Self)> {
        let documents = identities.documents.range(Self::user_document_name("")..);
        documents.map_while(|(name, text)| {
            Some((
                name.strip_prefix(QUOTA_DOCUMENT_NAME)?.strip_prefix('/')?,
                Self::parse(text),
            ))
        })
    }

    /// Parses the `Display` format, such as `bytes=5 objects=7`.
    pub fn parse(text: &str) -> Self {
        let mut quota = Self::default();
        for (name, value) in text
            .split_whitespace()
            .filter_map(|assignment| assignment.split_once('='))
        {
            let value = value.parse().ok();
            match name {
                "bytes" => quota.max_bytes = value,
                "objects" => quota.max_objects = value,
                "buckets" => quota.max_buckets = value,
                _ => {}
            }
        }
        quota
    }

    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }
}

impl fmt::Display for Quota {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limits = [
            ("bytes", self.max_bytes),
            ("objects", self.max_objects),
            ("buckets", self.max_buckets),
        ];
        let formatted_limits = limits
            .iter()
            .filter_map(|(name, limit)| Some(format!("{name}={}", (*limit)?)));
        out.write_str(&formatted_limits.collect::<Vec<_>>().join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_documents_round_trip() {
        let quotas = [
            Quota::default(),
            Quota {
                max_bytes: Some(u64::MAX),
                ..Quota::default()
            },
            Quota {
                max_bytes: Some(0),
                max_objects: Some(7),
                max_buckets: Some(2),
            },
        ];
        for quota in quotas {
            assert_eq!(Quota::parse(&quota.to_string()), quota);
        }
        assert_eq!(
            Quota::parse("objects=7 parts=9 bytes"),
            Quota {
                max_objects: Some(7),
                ..Quota::default()
            }
        );

        let mut identities = Identities::default();
        for (name, text) in [
            ("policy/a", ""),
            ("quota/A", "buckets=1"),
            ("quota/b/c", "bytes=2"),
            ("role/quota", ""),
        ] {
            identities
                .documents
                .insert(name.to_owned(), text.to_owned());
        }
        let user_quotas: Vec<_> = Quota::user_quotas(&identities)
            .map(|(access_key, quota)| (access_key, quota.to_string()))
            .collect();
        assert_eq!(
            user_quotas,
            [("A", "buckets=1".to_owned()), ("b/c", "bytes=2".to_owned())]
        );
    }
}

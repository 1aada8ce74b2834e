//! The default ownership and public access settings of new buckets. An operator can override S3's
//! defaults for the whole cluster.

use crate::acl_request::Ownership;
use serde::{Deserialize, Serialize};

/// Name of the JSON document that holds the defaults. It is stored alongside the cluster's IAM
/// documents.
pub const DOCUMENT_NAME: &str = "defaults";

/// Default settings of a new bucket. Settings in the CreateBucket request override them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct BucketDefaults {
    /// Determines who owns objects, and whether ACLs are enabled.
    pub object_ownership: Ownership,
    /// Whether new buckets have all Block Public Access settings enabled.
    pub public_access_block: bool,
}

impl Default for BucketDefaults {
    fn default() -> Self {
        Self {
            object_ownership: Ownership::default(),
            public_access_block: true,
        }
    }
}

impl BucketDefaults {
    /// Parses the stored document. If it is missing or unparsable, returns S3's own defaults: ACLs
    /// disabled and public access blocked.
    pub fn from_document(document_text: Option<&String>) -> Self {
        document_text
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default()
    }

    pub fn to_document(&self) -> String {
        // Serializing an enum variant and a boolean cannot fail.
        serde_json::to_string(self).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_match_s3_unless_overridden() {
        let permissive_defaults = BucketDefaults {
            object_ownership: Ownership::ObjectWriter,
            public_access_block: false,
        };
        assert_eq!(
            BucketDefaults::from_document(Some(&permissive_defaults.to_document())),
            permissive_defaults
        );
        let defaults = BucketDefaults::default();
        assert!(
            defaults.public_access_block
                && defaults.object_ownership == Ownership::BucketOwnerEnforced
        );
        for document_text in [
            None,
            Some("{}"),
            Some("[1]"),
            Some(r#"{"object_ownership":"Anybody"}"#),
        ] {
            assert_eq!(
                BucketDefaults::from_document(document_text.map(str::to_owned).as_ref()),
                defaults,
                "{document_text:?}"
            );
        }
    }
}

//! What new buckets begin with, where their cluster has it otherwise than S3.

use crate::acl_request::Ownership;
use serde::{Deserialize, Serialize};

/// The name of the document among IAM's.
pub const DOCUMENT_NAME: &str = "defaults";

/// What new buckets begin with, when the request that makes one does not say.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct BucketDefaults {
    /// To whom their objects belong, and whether they have access control lists.
    pub object_ownership: Ownership,
    /// Whether they have a public access block, with all that it can block.
    pub public_access_block: bool,
}

impl Default for BucketDefaults {
    fn default() -> Self {
        Self { object_ownership: Ownership::default(), public_access_block: true }
    }
}

impl BucketDefaults {
    /// From the document. What cannot be read opens nothing.
    pub fn from_document(document: Option<&String>) -> Self {
        document.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// As a document.
    pub fn to_text(&self) -> String {
        // Names and a truth always become JSON.
        serde_json::to_string(self).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_match_s3_unless_overridden() {
        let open = BucketDefaults { object_ownership: Ownership::ObjectWriter, public_access_block: false };
        assert_eq!(BucketDefaults::from_document(Some(&open.to_text())), open);
        let defaults = BucketDefaults::default();
        assert!(defaults.public_access_block && defaults.object_ownership == Ownership::BucketOwnerEnforced);
        for text in [None, Some("{}"), Some("[1]"), Some(r#"{"object_ownership":"Anybody"}"#)] {
            assert_eq!(BucketDefaults::from_document(text.map(str::to_owned).as_ref()), defaults, "{text:?}");
        }
    }
}

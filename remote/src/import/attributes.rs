//! Updates the tags and Object Lock settings of imported versions. An import copies a bucket from
//! another S3 store (the source), where these attributes may change after a version has been
//! copied.

use super::copy::{SourceObject, validated_headers};
use super::history::SourceVersion;
use super::{Import, ImportError};
use tenfour_metadata_client::api::IndexCommand;
use tenfour_metadata_client::api::index::AttributeChange;
use tenfour_ops::OpError;
use tenfour_ops::transfer::AuthorizedBucket;
use tenfour_types::{Attributes, ObjectKey};

impl Import {
    /// Copies the source's current tags and Object Lock settings to an imported version. Does
    /// nothing if a client has changed them locally.
    pub(super) async fn update_attributes(
        &self,
        key: &ObjectKey,
        source_version: SourceVersion,
    ) -> Result<(), ImportError> {
        let local_attributes = match self
            .find_local_version(key, source_version.id.to_ref())
            .await?
        {
            Some(local_version) if local_version.attributes.id.foreign_id.is_some() => {
                local_version.attributes
            }
            _ => return Ok(()),
        };
        let client = self.source_client().await?;
        let source_object = SourceObject {
            import: self,
            client: &client,
            key,
            version: source_version,
        };
        let head = source_object.fetch_head_and_tags().await?;
        if first_differing_attribute(&head.attributes, &local_attributes).is_none() {
            return Ok(());
        }
        validated_headers(&head)?;
        let build_command = |bucket: &AuthorizedBucket, _| IndexCommand::ChangeAttributes {
            bucket: bucket.id,
            key: key.clone(),
            version: Some(source_version.id.to_ref()),
            change: AttributeChange::Imported {
                tags: head.attributes.tags.clone(),
                retention: head.attributes.retention,
                legal_hold: head.attributes.legal_hold,
            },
            notification: None,
        };
        match self.backend.commit(self, key, &build_command).await {
            Ok(_) | Err(OpError::PreconditionFailed) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Compares legal hold, retention and tags, in that order, and returns the name of the first that
/// differs.
pub(super) fn first_differing_attribute(
    source_attributes: &Attributes,
    local_attributes: &Attributes,
) -> Option<&'static str> {
    // Compare retention dates in whole seconds, because some S3 stores do not keep milliseconds.
    let retention_in_seconds = |attributes: &Attributes| {
        attributes
            .retention
            .map(|retention| (retention.mode, retention.until_ms / 1000))
    };
    let has_same_tags = source_attributes.tags.len() == local_attributes.tags.len()
        && source_attributes
            .tags
            .iter()
            .all(|tag| local_attributes.tags.contains(tag));
    if source_attributes.legal_hold != local_attributes.legal_hold {
        Some("legal hold")
    } else if retention_in_seconds(source_attributes) != retention_in_seconds(local_attributes) {
        Some("retention")
    } else {
        (!has_same_tags).then_some("tags")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::{Retention, RetentionMode};

    #[test]
    fn attributes_are_compared_regardless_of_tag_order_and_milliseconds() {
        let make_attributes = |tag_keys: [&str; 2], until_ms, legal_hold| Attributes {
            tags: tag_keys
                .map(|name| (name.to_owned(), String::new()))
                .to_vec(),
            retention: Some(Retention {
                mode: RetentionMode::Compliance,
                until_ms,
            }),
            legal_hold,
            ..Attributes::default()
        };
        let local_attributes = make_attributes(["a", "b"], 1000, false);
        for (source_attributes, expected) in [
            (make_attributes(["b", "a"], 1999, false), None),
            (make_attributes(["a", "c"], 1000, false), Some("tags")),
            (make_attributes(["a", "b"], 2000, false), Some("retention")),
            (make_attributes(["a", "b"], 1000, true), Some("legal hold")),
        ] {
            assert_eq!(
                first_differing_attribute(&source_attributes, &local_attributes),
                expected
            );
        }
    }
}

//! Updates the tags and Object Lock settings of imported versions. This is needed if they changed
//! at the import's source bucket after the version was copied.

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
        version: SourceVersion,
    ) -> Result<(), ImportError> {
        let local_attributes = match self.find_local_version(key, version.id.to_ref()).await? {
            Some(view) if view.attributes.id.foreign_id.is_some() => view.attributes,
            _ => return Ok(()),
        };
        let client = self.client().await?;
        let source_object = SourceObject {
            import: self,
            client: &client,
            key,
            version,
        };
        let head = source_object.fetch_head_and_tags().await?;
        if first_differing_attribute(&head.attributes, &local_attributes).is_none() {
            return Ok(());
        }
        validated_headers(&head)?;
        let build_command = |bucket: &AuthorizedBucket, _| IndexCommand::ChangeAttributes {
            bucket: bucket.id,
            key: key.clone(),
            version: Some(version.id.to_ref()),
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
    source: &Attributes,
    local: &Attributes,
) -> Option<&'static str> {
    // Some stores keep only whole seconds.
    let retention_in_seconds = |attributes: &Attributes| {
        attributes
            .retention
            .map(|retention| (retention.mode, retention.until_ms / 1000))
    };
    let has_same_tags = source.tags.len() == local.tags.len()
        && source.tags.iter().all(|tag| local.tags.contains(tag));
    if source.legal_hold != local.legal_hold {
        Some("legal hold")
    } else if retention_in_seconds(source) != retention_in_seconds(local) {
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
        let attributes = |names: [&str; 2], until_ms, legal_hold| Attributes {
            tags: names.map(|name| (name.to_owned(), String::new())).to_vec(),
            retention: Some(Retention {
                mode: RetentionMode::Compliance,
                until_ms,
            }),
            legal_hold,
            ..Attributes::default()
        };
        let local = attributes(["a", "b"], 1000, false);
        for (source, expected) in [
            (attributes(["b", "a"], 1999, false), None),
            (attributes(["a", "c"], 1000, false), Some("tags")),
            (attributes(["a", "b"], 2000, false), Some("retention")),
            (attributes(["a", "b"], 1000, true), Some("legal hold")),
        ] {
            assert_eq!(first_differing_attribute(&source, &local), expected);
        }
    }
}

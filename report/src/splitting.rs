//! Reports the sizes of the metadata Raft groups, and any group split in progress. A split moves
//! half of a parent group's object keys to a new child group.

use crate::ReportError;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::cluster::{Split, SplitPhase, SplitStatus};
use tenfour_metadata_client::api::index::USAGE_BUCKETS_MAX;
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::{BucketId, MetaGroupId};

/// Returns the split in progress, if any, and the object count above which a group is split
/// automatically. Returns defaults if the cluster's feature level does not support splits.
pub async fn fetch_split_status(metadata: &Metadata) -> Result<SplitStatus, ReportError> {
    match metadata.cluster_query(queries::Splits).await {
        Ok(split_status) => Ok(split_status),
        Err(MetadataError::FeatureLevelTooLow { .. }) => Ok(SplitStatus::default()),
        Err(error) => Err(error.into()),
    }
}

/// Returns the line for `tenfour status`, if a split is in progress.
pub fn to_text(split_status: &SplitStatus) -> Option<String> {
    let Split {
        parent,
        child,
        phase,
        replicas_with_copy,
    } = split_status.current_split.as_ref()?;
    let progress_text = match phase {
        SplitPhase::Copying => format!(
            "{} replicas have copied its tables",
            replicas_with_copy.len()
        ),
        SplitPhase::Bootstrapping => {
            format!("the new metadata group {child} owns half of the keys and is starting")
        }
        SplitPhase::Trimming => {
            format!(
                "the new metadata group {child} owns half of the keys; both groups are deleting \
                 the rows they no longer own"
            )
        }
    };
    Some(format!(
        "metadata group {parent} is being split: {progress_text}"
    ))
}

/// Returns the split in progress and the split threshold as JSON.
pub fn as_json(split_status: &SplitStatus) -> Value {
    let split_json = split_status.current_split.as_ref().map(|split| {
        let phase_name = match split.phase {
            SplitPhase::Copying => "copying",
            SplitPhase::Bootstrapping => "founding",
            SplitPhase::Trimming => "trimming",
        };
        json!({ "parent": split.parent.0, "child": split.child.0, "phase": phase_name, "copied": split.replicas_with_copy })
    });
    json!({ "current": split_json, "objects_max": split_status.objects_max })
}

/// Returns each metadata group's object count. Returns an empty map while any group is still
/// counting its existing objects for the first time.
pub async fn fetch_object_counts(
    metadata: &Metadata,
) -> Result<BTreeMap<MetaGroupId, u64>, ReportError> {
    let config = metadata.refresh_config().await?;
    let bucket_ids: Vec<BucketId> = config.buckets.values().map(|bucket| bucket.id).collect();
    let mut object_counts: BTreeMap<MetaGroupId, u64> = metadata
        .index_groups()
        .into_iter()
        .map(|group| (group, 0))
        .collect();
    for bucket_id_batch in bucket_ids.chunks(USAGE_BUCKETS_MAX) {
        for (group, response) in metadata
            .query_all_groups(&queries::Usage {
                buckets: bucket_id_batch.to_vec(),
            })
            .await?
        {
            let Some(bucket_usages) = response.response else {
                return Ok(BTreeMap::new());
            };
            *object_counts.entry(group).or_default() += bucket_usages
                .iter()
                .map(|bucket_usage| bucket_usage.used.objects)
                .sum::<u64>();
        }
    }
    Ok(object_counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_is_reported_while_in_progress() {
        assert_eq!(to_text(&SplitStatus::default()), None);
        let parent = MetaGroupId(2);
        let child = MetaGroupId(3);
        let replicas_with_copy = [1, 3].into();
        let current_split = Some(Split {
            parent,
            child,
            phase: SplitPhase::Copying,
            replicas_with_copy,
        });
        let split_status = SplitStatus {
            current_split,
            objects_max: Some(5),
        };
        assert_eq!(
            to_text(&split_status).unwrap(),
            format!("metadata group {parent} is being split: 2 replicas have copied its tables")
        );
        let expected_split_json =
            json!({ "parent": 2, "child": 3, "phase": "copying", "copied": [1, 3] });
        assert_eq!(
            as_json(&split_status),
            json!({ "current": expected_split_json, "objects_max": 5 })
        );
    }
}

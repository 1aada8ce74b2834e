//! How the metadata is divided into groups, and the one that is being split.

use crate::ReportError;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::cluster::{Split, SplitPhase, Splits};
use tenfour_metadata_client::api::index::USAGE_MAX;
use tenfour_metadata_client::api::{ClusterAnswer, ClusterQuery, IndexAnswer, IndexQuery};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::{BucketId, MetaGroupId};

/// Which group is split, and when one is: none until the whole cluster has the level that can.
pub async fn of(metadata: &Metadata) -> Result<Splits, ReportError> {
    match metadata.cluster_query(ClusterQuery::Splits).await {
        Ok(ClusterAnswer::Splits(splits)) => Ok(splits),
        Ok(_) | Err(MetadataError::Level { .. }) => Ok(Splits::default()),
        Err(error) => Err(error.into()),
    }
}

/// A line of `tenfour status` while one is split.
pub fn in_words(splits: &Splits) -> Option<String> {
    let Split { parent, child, phase, copied } = splits.current.as_ref()?;
    let how_far = match phase {
        SplitPhase::Copying => format!("{} replicas have a copy", copied.len()),
        SplitPhase::Founding => format!("{child} has half of its keys, and begins"),
        SplitPhase::Trimming => format!("{child} has half of its keys; each removes the other's rows"),
    };
    Some(format!("metadata group {parent} is being split: {how_far}"))
}

/// For programs.
pub fn as_json(splits: &Splits) -> Value {
    let current = splits.current.as_ref().map(|split| {
        let phase = match split.phase {
            SplitPhase::Copying => "copying",
            SplitPhase::Founding => "founding",
            SplitPhase::Trimming => "trimming",
        };
        json!({ "parent": split.parent.0, "child": split.child.0, "phase": phase, "copied": split.copied })
    });
    json!({ "current": current, "objects_max": splits.objects_max })
}

/// How many objects each group has; nothing as long as they are being counted.
pub async fn objects(metadata: &Metadata) -> Result<BTreeMap<MetaGroupId, u64>, ReportError> {
    let config = metadata.refresh_config().await?;
    let buckets: Vec<BucketId> = config.buckets.values().map(|bucket| bucket.id).collect();
    let mut objects: BTreeMap<MetaGroupId, u64> =
        metadata.index_groups().into_iter().map(|group| (group, 0)).collect();
    for some in buckets.chunks(USAGE_MAX) {
        for (group, answer) in metadata.query_all(&IndexQuery::Usage { buckets: some.to_vec() }).await? {
            let IndexAnswer::Usage(Some(usage)) = answer.answer else { return Ok(BTreeMap::new()) };
            *objects.entry(group).or_default() += usage.iter().map(|usage| usage.used.objects).sum::<u64>();
        }
    }
    Ok(objects)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_split_is_told_while_it_lasts() {
        assert_eq!(in_words(&Splits::default()), None);
        let (parent, child, copied) = (MetaGroupId(2), MetaGroupId(3), [1, 3].into());
        let current = Some(Split { parent, child, phase: SplitPhase::Copying, copied });
        let splits = Splits { current, objects_max: Some(5) };
        assert_eq!(
            in_words(&splits).unwrap(),
            format!("metadata group {parent} is being split: 2 replicas have a copy")
        );
        let told = json!({ "parent": 2, "child": 3, "phase": "copying", "copied": [1, 3] });
        assert_eq!(as_json(&splits), json!({ "current": told, "objects_max": 5 }));
    }
}

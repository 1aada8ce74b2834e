//! Reports which metadata replicas host each metadata Raft group, and whether a group is moving
//! between replicas.

use crate::ReportError;
use serde_json::{Value, json};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::{GroupLocations, GroupMove};

/// Returns the replicas that host each metadata group, or `None` if every replica hosts all groups.
pub async fn fetch_group_locations(
    metadata: &Metadata,
) -> Result<Option<GroupLocations>, ReportError> {
    Ok(metadata.group_locations().await?)
}

/// Formats a line of `tenfour status` while a group is moving.
pub fn to_text(locations: Option<&GroupLocations>) -> Option<String> {
    let GroupMove {
        group,
        source_replica: source_replica_id,
        destination_replica: destination_replica_id,
        is_cancelled,
    } = locations?.current_move.as_ref()?;
    Some(if *is_cancelled {
        format!(
            "the move of metadata group {group} was cancelled: removing replica {destination_replica_id} from it"
        )
    } else {
        format!(
            "metadata group {group} is moving from replica {source_replica_id} to replica {destination_replica_id}"
        )
    })
}

pub fn as_json(locations: Option<&GroupLocations>) -> Value {
    let current_move = locations.and_then(|locations| locations.current_move.as_ref());
    current_move.map_or(Value::Null, |current_move| {
        json!({ "group": current_move.group.0, "from": current_move.source_replica, "to": current_move.destination_replica, "given_up": current_move.is_cancelled })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::MetaGroupId;

    #[test]
    fn move_is_reported_while_in_progress() {
        assert_eq!((to_text(None), as_json(None)), (None, Value::Null));
        let locations_with_move = |is_cancelled| {
            let current_move = GroupMove {
                group: MetaGroupId(2),
                source_replica: 1,
                destination_replica: 4,
                is_cancelled,
            };
            GroupLocations {
                current_move: Some(current_move),
                ..GroupLocations::default()
            }
        };
        let text = to_text(Some(&locations_with_move(false))).unwrap();
        assert_eq!(
            text,
            "metadata group mg2 is moving from replica 1 to replica 4"
        );
        let text = to_text(Some(&locations_with_move(true))).unwrap();
        assert_eq!(
            text,
            "the move of metadata group mg2 was cancelled: removing replica 4 from it"
        );
        let expected_json = json!({ "group": 2, "from": 1, "to": 4, "given_up": false });
        assert_eq!(as_json(Some(&locations_with_move(false))), expected_json);
    }
}

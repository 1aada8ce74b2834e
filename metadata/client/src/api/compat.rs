//! Encodes messages for processes that run at an earlier cluster feature level (protocol version).
//! The encoding omits the fields that later levels appended.
//!
//! Only messages to processes at level 1 need this. The postcard format is not self-describing, and
//! those processes reject trailing bytes. Processes at later levels use `Frame::decode_extensible`,
//! which accepts messages with or without the appended fields. The tests pin the exact bytes of the
//! level 1 messages.

use crate::api::ClusterResponse;
use crate::api::cluster::{ClusterStatus, Heartbeat, HeartbeatResponse};
use serde::{Serialize, Serializer};
use tenfour_types::Level;

/// Serializes a value in the format of the given level.
pub struct AtLevel<'a, T>(pub Level, pub &'a T);

impl Serialize for AtLevel<'_, Heartbeat> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Heartbeat {
            node,
            epoch,
            poisoned_disks,
            repair,
            ..
        } = self.1;
        match self.0 {
            Level::FIRST => (node, epoch, poisoned_disks, repair).serialize(serializer),
            _ => self.1.serialize(serializer),
        }
    }
}

impl Serialize for AtLevel<'_, HeartbeatResponse> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Level::FIRST => self.1.epoch.serialize(serializer),
            _ => self.1.serialize(serializer),
        }
    }
}

impl Serialize for AtLevel<'_, ClusterResponse> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match (self.0, self.1) {
            (Level::FIRST, ClusterResponse::Status(status)) => {
                let ClusterStatus {
                    cluster,
                    map,
                    leases,
                    fences_pending,
                    node_silence_ms,
                    suspected_nodes,
                    repair,
                    ..
                } = status;
                let level_1_fields = (
                    cluster,
                    map,
                    leases,
                    fences_pending,
                    node_silence_ms,
                    suspected_nodes,
                    repair,
                );
                serializer.serialize_newtype_variant("ClusterAnswer", 2, "Status", &level_1_fields)
            }
            (_, response) => response.serialize(serializer),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::cluster::{GcProgress, RepairProgress, ScrubProgress};
    use crate::net::{Frame, FrameKind};
    use bytes::Bytes;
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use tenfour_placement::ClusterMap;
    use tenfour_types::{ClusterId, DiskId, Epoch, LeaseId, MetaGroupId, NodeId};

    const REPAIR_PROGRESS: RepairProgress = RepairProgress {
        shards_left: 1,
        shards_rebuilt: 2,
        bytes_rebuilt: 3,
        bytes_read: 4,
        bytes_per_second: 5,
    };
    /// Node 7, epoch 300, disk 3 poisoned, and `REPAIR_PROGRESS`.
    const LEVEL_1_HEARTBEAT_BYTES: &[u8] = &[7, 0xac, 2, 1, 3, 1, 2, 3, 4, 5];
    /// Epoch 300.
    const LEVEL_1_HEARTBEAT_RESPONSE_BYTES: &[u8] = &[0xac, 2];
    /// The encoded fields, in order:
    /// - the `Status` variant tag and the cluster id;
    /// - an empty map at epoch 300;
    /// - a lease and its holder;
    /// - a metadata group that has not yet committed the latest configuration change;
    /// - the time since a node's last heartbeat;
    /// - a node whose heartbeat is overdue;
    /// - `REPAIR_PROGRESS`.
    const LEVEL_1_STATUS_BYTES: &[u8] = &[
        2, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 0xac, 2, 0, 0, 0, 1, 1, 2, b'g', b'w',
        1, 1, 1, 7, 30, 1, 7, 1, 7, 1, 2, 3, 4, 5,
    ];

    fn decode_body<T: serde::de::DeserializeOwned>(bytes: &'static [u8]) -> Option<T> {
        Frame {
            request_id: 1,
            kind: FrameKind::Success,
            group_id: 0,
            body: Bytes::from_static(bytes),
        }
        .decode_extensible()
    }

    fn encode_at_level<'a, T>(level: Level, value: &'a T) -> Vec<u8>
    where
        AtLevel<'a, T>: Serialize,
    {
        postcard::to_stdvec(&AtLevel(level, value)).unwrap()
    }

    #[test]
    fn level_one_encoding_is_compatible_both_ways() {
        let node = NodeId(7);
        let epoch = Epoch(300);
        let level_1_heartbeat = Heartbeat {
            node,
            epoch,
            poisoned_disks: vec![DiskId(3)],
            repair: REPAIR_PROGRESS,
            ..Heartbeat::default()
        };
        assert_eq!(
            decode_body(LEVEL_1_HEARTBEAT_BYTES),
            Some(level_1_heartbeat.clone())
        );
        let gc_progress = GcProgress {
            rounds: 8,
            ..GcProgress::default()
        };
        let scrub_progress = ScrubProgress {
            completed_request: 9,
            ..ScrubProgress::default()
        };
        let heartbeat = Heartbeat {
            gc: gc_progress,
            scrub: scrub_progress,
            ..level_1_heartbeat
        };
        assert_eq!(
            encode_at_level(Level::FIRST, &heartbeat),
            LEVEL_1_HEARTBEAT_BYTES
        );
        assert_eq!(
            encode_at_level(Level::NEWEST, &heartbeat),
            postcard::to_stdvec(&heartbeat).unwrap()
        );

        assert_eq!(
            decode_body(LEVEL_1_HEARTBEAT_RESPONSE_BYTES),
            Some(HeartbeatResponse {
                epoch,
                latest_scrub_request: 0
            })
        );
        assert_eq!(
            encode_at_level(
                Level::FIRST,
                &HeartbeatResponse {
                    epoch,
                    latest_scrub_request: 6
                }
            ),
            LEVEL_1_HEARTBEAT_RESPONSE_BYTES
        );

        let level_1_status = ClusterStatus {
            cluster: ClusterId([9; 16]),
            map: Arc::new(ClusterMap {
                epoch,
                ..ClusterMap::default()
            }),
            leases: vec![(LeaseId(1), "gw".to_owned())],
            fences_pending: vec![MetaGroupId(1)],
            node_silence_ms: BTreeMap::from([(node, 30)]),
            suspected_nodes: vec![node],
            repair: BTreeMap::from([(node, REPAIR_PROGRESS)]),
            ..ClusterStatus::default()
        };
        assert_eq!(
            decode_body(LEVEL_1_STATUS_BYTES),
            Some(ClusterResponse::Status(level_1_status.clone()))
        );
        let status = ClusterStatus {
            gc: BTreeMap::from([(node, gc_progress)]),
            scrub: BTreeMap::from([(node, scrub_progress)]),
            holder_silence_ms: BTreeMap::from([(LeaseId(1), 5)]),
            ..level_1_status
        };
        assert_eq!(
            encode_at_level(Level::FIRST, &ClusterResponse::Status(status)),
            LEVEL_1_STATUS_BYTES
        );
    }
}

//! Fuzz targets for the metadata state machine's commands and rows. The unit tests also run the
//! targets on the inputs in `fuzz/corpus`.
//!
//! If applying a command panics or corrupts a table, every replica stops at that log entry, even
//! after a restart. The state machine must therefore produce a reply for any sequence of commands
//! that a client can send.
//!
//! Each fuzz target takes arbitrary bytes, panics if an invariant is violated, and returns whether
//! any of the input could be decoded.

use super::rows::{
    self, BucketClosedState, CompletedUploadRow, CompletedVersionRow, GroupHead, LeaseRow,
    ManifestHead, PartHead, ReleaseQueueRow, ReplacedVersionRow, UploadRow, VersionRow,
};
use super::{
    apply_cluster_command, apply_object_group_command, cluster_config, cluster_map,
    cluster_overview, init_object_group_tables, is_stripe_index_consistent, is_usage_consistent,
    keys, pending_fences, query_object_group,
};
use crate::table::{MemoryTable, Overlay};
use serde::{Serialize, de::DeserializeOwned};
use tenfour_metadata_client::api::cluster::ClusterCommand;
use tenfour_metadata_client::api::index::{
    Event, Fence, IndexCommand, IndexQuery, IndexReply, Part,
};
use tenfour_metadata_client::api::{ClusterEnvelope, Envelope, User};
use tenfour_types::{CommandId, ConfigVersion, LeaseId, Manifest, MetaGroupId, StripeRow};

const OBJECT_GROUP_ID: MetaGroupId = MetaGroupId(1);
/// Maximum number of steps per input. A step is one command or query. The limit allows a realistic
/// scenario, yet keeps each input fast.
const STEPS_MAX: usize = 48;
/// Longest row key that every table backend accepts.
const ROW_KEY_BYTES_MAX: usize = u16::MAX as usize;
/// The first byte of each step selects a query (`QUERY_TAG`) or a command (`COMMAND_TAG`).
const QUERY_TAG: u8 = 0;
const COMMAND_TAG: u8 = 1;
/// Limits on the size of the fuzzed cluster. Above them, computing a cluster map is too slow for
/// millions of fuzzing runs.
const PLACEMENT_GROUPS_MAX: u32 = 8;
const OBJECT_GROUPS_MAX: u16 = 4;
const NODES_OR_DISKS_MAX: usize = 24;

/// Runs a sequence of commands and queries against a metadata group that stores objects. The group
/// accepts a client's commands only under a lease, which is a gateway's session. It therefore
/// starts with leases 1 and 2 granted.
pub fn index_commands(mut bytes: &[u8]) -> bool {
    let mut object_group = InMemoryObjectGroup::new();
    for (fence_number, lease_id) in [(1, LeaseId(1)), (2, LeaseId(2))] {
        object_group.apply_fence(fence_number, Fence::LeaseGranted(lease_id));
    }
    let mut decoded_step_count = 0;
    while let Some((step_tag, rest)) = bytes
        .split_first()
        .filter(|_| decoded_step_count < STEPS_MAX)
    {
        let remaining_bytes = match *step_tag {
            QUERY_TAG => decode_next::<IndexQuery>(rest).map(|(query, rest)| {
                let response =
                    query_object_group(&object_group.table, object_group.log_index, &query);
                assert!(response.is_ok(), "{query:?} returned {response:?}");
                rest
            }),
            COMMAND_TAG => decode_next::<Envelope<IndexCommand>>(rest).map(|(envelope, rest)| {
                object_group.apply_and_check_retry(&envelope);
                rest
            }),
            _ => None,
        };
        let Some(rest) = remaining_bytes else { break };
        (bytes, decoded_step_count) = (rest, decoded_step_count + 1);
    }
    assert!(
        is_stripe_index_consistent(&object_group.table).is_ok_and(|is_consistent| is_consistent)
    );
    assert!(is_usage_consistent(&object_group.table).is_ok_and(|is_consistent| is_consistent));
    decoded_step_count > 0
}

/// Runs a sequence of commands against the cluster configuration group (group 0). These commands
/// create fences, which are numbered changes that group 0 forwards to the other groups. The fences
/// are applied to group 1.
pub fn cluster_commands(mut bytes: &[u8]) -> bool {
    let mut cluster_table = MemoryTable::default();
    let mut object_group = InMemoryObjectGroup::new();
    let mut decoded_step_count = 0;
    while let Some((ClusterEnvelope { id, command }, rest)) =
        decode_next(bytes).filter(|_| decoded_step_count < STEPS_MAX)
    {
        (bytes, decoded_step_count) = (rest, decoded_step_count + 1);
        if is_too_slow_to_fuzz(&command, &cluster_table) {
            continue;
        }
        let result = apply_cluster_command(&mut cluster_table, id, &command);
        let Ok(outcome) = result else {
            panic!("{command:?} corrupted the table: {result:?}")
        };
        if id.is_some() {
            let retry_result = apply_cluster_command(&mut cluster_table, id, &command);
            assert!(
                retry_result.is_ok_and(|repeated_outcome| repeated_outcome == outcome),
                "{command:?} got a different reply when repeated"
            );
        }
        apply_pending_fences(&mut cluster_table, &mut object_group);
    }
    assert!(cluster_overview(&cluster_table).is_ok() && cluster_config(&cluster_table).is_ok());
    decoded_step_count > 0
}

fn decode_next<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, &[u8])> {
    postcard::take_from_bytes(bytes).ok()
}

fn is_too_slow_to_fuzz(command: &ClusterCommand, cluster_table: &MemoryTable) -> bool {
    match command {
        ClusterCommand::BuildPlacementGroups { count } => {
            count.is_none_or(|count| count > PLACEMENT_GROUPS_MAX)
        }
        ClusterCommand::Bootstrap {
            metadata_group_count: object_group_count,
            ..
        } => *object_group_count > OBJECT_GROUPS_MAX,
        ClusterCommand::RegisterNode { disks, .. } => {
            let map = cluster_map(cluster_table).unwrap_or_default();
            map.nodes.len() > NODES_OR_DISKS_MAX
                || map.disks.len() + disks.len() > NODES_OR_DISKS_MAX
        }
        _ => false,
    }
}

/// Applies group 1's pending fences to its tables, as the leader of group 0 does.
fn apply_pending_fences(cluster_table: &mut MemoryTable, object_group: &mut InMemoryObjectGroup) {
    let fences = pending_fences(cluster_table, OBJECT_GROUP_ID, usize::MAX).unwrap_or_default();
    let Some(last_fence_number) = fences.last().map(|(number, _)| *number) else {
        return;
    };
    for (fence_number, fence) in fences {
        object_group.apply_fence(fence_number, fence);
    }
    let fence_done_command = ClusterCommand::FenceDone {
        group: OBJECT_GROUP_ID,
        fence_number: last_fence_number,
    };
    assert!(
        apply_cluster_command(cluster_table, None, &fence_done_command)
            .is_ok_and(|outcome| outcome.reply.is_ok())
    );
}

/// Metadata group 1, in memory.
struct InMemoryObjectGroup {
    table: MemoryTable,
    log_index: u64,
}

impl InMemoryObjectGroup {
    fn new() -> Self {
        let mut table = MemoryTable::default();
        assert!(init_object_group_tables(&mut table, OBJECT_GROUP_ID).is_ok());
        Self {
            table,
            log_index: 0,
        }
    }

    /// Applies a fence from group 0, which must never be rejected.
    fn apply_fence(&mut self, fence_number: u64, fence: Fence) {
        let id = CommandId {
            lease: LeaseId(0),
            sequence: 0,
        };
        let command = IndexCommand::Fence {
            fence_number,
            fence,
        };
        let reply = self
            .apply_command(&Envelope {
                id,
                config_version: ConfigVersion(0),
                command,
            })
            .0;
        assert!(
            reply.is_ok(),
            "fence {fence_number} was rejected: {reply:?}"
        );
    }

    /// Applies a command. Then retries it, if it succeeded and its kind is deduplicated by command
    /// id. The retry must return the same reply and write no rows.
    fn apply_and_check_retry(&mut self, envelope: &Envelope<IndexCommand>) {
        let (first_reply, _) = self.apply_command(envelope);
        let is_deduplicated = !matches!(
            envelope.command,
            IndexCommand::Fence { .. }
                | IndexCommand::AdvanceWatermark { .. }
                | IndexCommand::BuildStripeIndex { .. }
                | IndexCommand::CountUsage { .. }
                | IndexCommand::TrimCache { .. }
                | IndexCommand::CountShapes { .. }
                | IndexCommand::ChangeReplicationQueue { .. }
                | IndexCommand::ClearImport { .. }
                | IndexCommand::RecordImportProgress { .. }
                | IndexCommand::CountUsageMovingToChild { .. }
                | IndexCommand::TrimAfterSplit { .. }
        );
        if is_deduplicated && first_reply.is_ok() {
            assert_eq!(
                self.apply_command(envelope),
                (first_reply, 0),
                "retrying {envelope:?} changed the reply or wrote rows"
            );
        }
    }

    /// Applies a command as the next log entry. Returns the reply and the number of rows written.
    fn apply_command(&mut self, envelope: &Envelope<IndexCommand>) -> (IndexReply, usize) {
        self.log_index += 1;
        let mut overlay = Overlay::new(&self.table);
        let reply = apply_object_group_command(&mut overlay, self.log_index, envelope);
        let Ok(reply) = reply else {
            panic!("{envelope:?} corrupted the table: {reply:?}")
        };
        let changes = overlay.into_changes();
        let is_valid_key = |key: &[u8]| (1..=ROW_KEY_BYTES_MAX).contains(&key.len());
        assert!(
            changes.iter().all(|(_, key, _)| is_valid_key(key)),
            "{envelope:?} wrote a row key that is empty or too long"
        );
        let written_row_count = changes.len();
        self.table.apply(changes);
        (reply, written_row_count)
    }
}

/// Checks that table rows and keys survive decoding and re-encoding. The first byte of the input
/// selects the type of row or key.
pub fn rows(bytes: &[u8]) -> bool {
    let checks_by_type: [fn(&[u8]) -> bool; 18] = [
        check_round_trip::<GroupHead>,
        check_round_trip::<LeaseRow>,
        check_round_trip::<BucketClosedState>,
        check_round_trip::<UploadRow>,
        check_round_trip::<CompletedUploadRow>,
        check_round_trip::<ReplacedVersionRow>,
        check_round_trip::<ReleaseQueueRow>,
        |bytes| {
            check_round_trip::<Manifest>(bytes)
                && rows::decode_leading_fields::<ManifestHead>(bytes).is_ok()
        },
        |bytes| {
            check_round_trip::<Part>(bytes)
                && rows::decode_leading_fields::<PartHead>(bytes).is_ok()
        },
        check_round_trip::<StripeRow>,
        check_round_trip::<User>,
        check_slot_move_key,
        check_upload_key,
        check_command_key,
        check_version_row,
        check_round_trip::<CompletedVersionRow>,
        check_round_trip::<Event>,
        check_noncurrent_key,
    ];
    let Some((type_selector, body)) = bytes.split_first() else {
        return false;
    };
    checks_by_type
        .get(usize::from(*type_selector))
        .is_some_and(|check| check(body))
}

fn check_round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> bool {
    let Ok(row) = rows::decode::<T>(bytes) else {
        return false;
    };
    let encode = |row: &T| rows::encode(row).unwrap_or_default();
    let encoded = encode(&row);
    assert!((1..=bytes.len()).contains(&encoded.len()));
    assert_eq!(
        rows::decode::<T>(&encoded).map(|row| encode(&row)).ok(),
        Some(encoded)
    );
    true
}

fn check_slot_move_key(key: &[u8]) -> bool {
    keys::parse_placement_slot_move(key).is_some_and(|(epoch, placement_group_id, shard_index)| {
        assert!(key.starts_with(&keys::placement_slot_moves(
            epoch,
            Some(placement_group_id),
            Some(shard_index)
        )));
        true
    })
}

fn check_upload_key(key: &[u8]) -> bool {
    let parsed_key = keys::parse_upload(key).zip(key.first_chunk::<9>());
    parsed_key.is_some_and(|((object_key, upload_id), [tag, bucket_id_bytes @ ..])| {
        let bucket_id = tenfour_types::BucketId(u64::from_be_bytes(*bucket_id_bytes));
        let encoded_key = keys::upload(*tag, bucket_id, &object_key, upload_id);
        assert_eq!(
            keys::parse_upload(&encoded_key),
            Some((object_key, upload_id))
        );
        true
    })
}

/// Checks that a version row round-trips. Unlike `check_round_trip`, this does not check the
/// encoded length. A row that was stored with fewer attribute fields may grow when re-encoded.
fn check_version_row(bytes: &[u8]) -> bool {
    let Ok(row) = VersionRow::decode(bytes) else {
        return false;
    };
    let encoded = row.encode().unwrap_or_default();
    assert_eq!(VersionRow::decode(&encoded).ok().as_ref(), Some(&row));
    let decoded_head = VersionRow::decode_head(bytes).ok();
    assert_eq!(
        decoded_head,
        Some((row.attributes, ManifestHead::from_manifest(&row.manifest)))
    );
    true
}

fn check_noncurrent_key(key: &[u8]) -> bool {
    let parsed_key = keys::parse_noncurrent(key).zip(key.first_chunk::<8>());
    parsed_key.is_some_and(|(object_key, bucket_id_bytes)| {
        let bucket_id = tenfour_types::BucketId(u64::from_be_bytes(*bucket_id_bytes));
        let encoded_key =
            keys::noncurrent_version(bucket_id, &object_key, tenfour_types::VersionId::default());
        assert_eq!(keys::parse_noncurrent(&encoded_key), Some(object_key));
        true
    })
}

fn check_command_key(key: &[u8]) -> bool {
    keys::parse_command_id(key).is_some_and(|command_id| {
        assert_eq!(keys::encode_command_id(command_id), key);
        true
    })
}

#[cfg(test)]
mod tests {
    use super::super::keys::upload_tag;
    use super::super::tests::{
        BUCKET, MIB, complete_upload_command, create_upload_command, delete_command, envelope,
        etag, id, key, manifest, put_command, put_envelope, put_part_command, stripe_with_extent,
    };
    use super::*;
    use crate::fuzz::replay::replay;
    use tenfour_metadata_client::api::cluster::RebalanceRate;
    use tenfour_metadata_client::api::cluster::StateMark;
    use tenfour_metadata_client::api::cluster::{
        BucketChange, BucketSettings, IdentityChange, ObjectLock, Quota,
    };
    use tenfour_metadata_client::api::index::{
        AttributeChange, DeleteConditions, EventKind, EventNotification, ListVersionsRequest,
        NewVersion,
    };
    use tenfour_metadata_client::api::index::{
        DisplacedShard, ListRequest, Precondition, QuotaShare, SlotMove, StripeSelector, Watermark,
    };
    use tenfour_placement::NodeState;
    use tenfour_types::{
        Attributes, Body, BucketId, BucketName, ClusterId, DiskId, ETag, Epoch, Headers, Level,
        NodeId, PlacementGroupId, Retention, RetentionMode, ShardIndex, StripeId, UploadId,
        VersionId, VersionRef, Versioning,
    };

    /// Returns the parameters for a new object version in a versioned bucket, with an event
    /// notification.
    fn new_version_params(attributes: Attributes, event_kind: EventKind) -> NewVersion {
        let [
            user,
            client_address,
            request_id,
            bucket_name,
            bucket_owner,
            rule_id,
            target_name,
        ] = ["root", "::1", "R1", "b", "root", "all", "queue"].map(str::to_owned);
        let notification = Some(EventNotification {
            kind: event_kind,
            user,
            client_address,
            request_id,
            timestamp_ms: 9,
            bucket_name,
            bucket_owner,
            rule_id,
            target_name,
        });
        NewVersion {
            versioning: Versioning::Enabled,
            nonce: 1 << 40,
            attributes,
            notification,
            has_default_retention: true,
        }
    }

    /// Builds a seed input that contains the commands that change object versions, and all queries
    /// that read versions.
    fn versions_seed() -> Vec<u8> {
        let locked_attributes = Attributes {
            tags: vec![("a".into(), "b".into())],
            retention: Some(Retention {
                mode: RetentionMode::Governance,
                until_ms: 50,
            }),
            ..Attributes::default()
        };
        let put_version_step = |sequence, attributes: Attributes, versioning| {
            let put_object =
                put_command(id(1, sequence), "k", 5, etag(sequence), Precondition::None);
            let IndexCommand::PutObject {
                bucket,
                key,
                precondition,
                manifest,
                stripes,
            } = put_object
            else {
                unreachable!()
            };
            let version_params = NewVersion {
                versioning,
                ..new_version_params(attributes, EventKind::Put)
            };
            command_step(
                sequence,
                IndexCommand::PutVersion {
                    bucket,
                    key,
                    precondition,
                    manifest,
                    stripes,
                    new_version: version_params,
                },
            )
        };
        let delete_step = |sequence, version: Option<VersionRef>, bypass_governance| {
            let marker_params = new_version_params(Attributes::default(), EventKind::Deleted);
            let conditions = DeleteConditions {
                size: version.map(|_| 5),
                ..DeleteConditions::default()
            };
            let bucket = BUCKET;
            let key = key("k");
            let deleted_ms = 7;
            let delete_version = IndexCommand::DeleteVersion {
                bucket,
                key,
                version,
                conditions,
                marker_params,
                deleted_ms,
                bypass_governance,
            };
            command_step(sequence, delete_version)
        };
        let change_attributes_step = |sequence, change| {
            let bucket = BUCKET;
            let key = key("k");
            let version = Some(VersionRef::Null);
            let notification = None;
            command_step(
                sequence,
                IndexCommand::ChangeAttributes {
                    bucket,
                    key,
                    version,
                    change,
                    notification,
                },
            )
        };
        // `first_version_id` is the version that the first `PutVersion` creates, at log index 5.
        // Entries 1 and 2 grant the leases. Entries 3 and 4 are the `PutObject` and its retry.
        let first_version_id = VersionId::new(5, 1 << 40);
        let bucket = BUCKET;
        let versions_request = |bucket, delimiter: Option<&str>, start_after| {
            let delimiter = delimiter.map(str::to_owned);
            ListVersionsRequest {
                bucket,
                prefix: String::new(),
                delimiter,
                after: start_after,
                limit: 2,
                with_tags: true,
            }
        };
        let bucket_id_with_flag_bit = BucketId(BUCKET.0 | 1 << 62);
        let list_request = ListRequest {
            bucket: bucket_id_with_flag_bit,
            prefix: String::new(),
            delimiter: None,
            after: None,
            limit: 9,
        };
        concat_steps(&[
            put_step(1, "k", 5),
            put_version_step(2, locked_attributes, Versioning::Enabled),
            put_version_step(3, Attributes::default(), Versioning::Enabled),
            delete_step(4, None, false),
            command_step(
                0,
                IndexCommand::Fence {
                    fence_number: 3,
                    fence: Fence::Time(40),
                },
            ),
            delete_step(5, Some(VersionRef::Id(first_version_id)), false),
            change_attributes_step(6, AttributeChange::Tags(vec![("c".into(), "d".into())])),
            change_attributes_step(7, AttributeChange::LegalHold(true)),
            change_attributes_step(
                8,
                AttributeChange::Retention {
                    retention: None,
                    bypass_governance: true,
                },
            ),
            put_version_step(9, Attributes::default(), Versioning::Suspended),
            query_step(&IndexQuery::Versions(versions_request(bucket, None, None))),
            query_step(&IndexQuery::Versions(versions_request(
                bucket,
                Some("/"),
                Some(("k".into(), Some(VersionRef::Id(first_version_id)))),
            ))),
            query_step(&IndexQuery::Versions(versions_request(
                bucket_id_with_flag_bit,
                None,
                Some(("j".into(), Some(VersionRef::Null))),
            ))),
            query_step(&IndexQuery::List(list_request)),
            query_step(&IndexQuery::Version {
                bucket,
                key: key("k"),
                version: Some(VersionRef::Null),
                range: Some((0, 9)),
                part_position: None,
            }),
            query_step(&IndexQuery::Version {
                bucket,
                key: key("k"),
                version: None,
                range: None,
                part_position: Some(1),
            }),
            query_step(&IndexQuery::VersionSegments {
                bucket,
                key: key("k"),
                version_command_id: id(1, 2),
                version_id: first_version_id,
                range: (0, 9),
            }),
            query_step(&IndexQuery::Time),
            query_step(&IndexQuery::Events {
                notification_target: "queue".into(),
                limit: 3,
            }),
            delete_step(10, Some(VersionRef::Id(first_version_id)), true),
            command_step(
                11,
                IndexCommand::RemoveEvents {
                    notification_target: "queue".into(),
                    below_event_number: 3,
                    error: "away".into(),
                    dropped_event_numbers: vec![1],
                },
            ),
            query_step(&IndexQuery::IsEmpty { bucket }),
        ])
    }

    /// Builds a seed input in which a multipart upload completes in a versioned bucket.
    fn completed_version_seed() -> Vec<u8> {
        let upload_id = UploadId(id(1, 1));
        let complete_step = |sequence| {
            let parts = [(1, id(1, 2), 5 * MIB), (7, id(1, 3), 1)];
            let complete_upload =
                complete_upload_command(id(1, sequence), "big", upload_id, &parts);
            let IndexCommand::CompleteUpload {
                bucket,
                key,
                upload,
                precondition,
                manifest,
            } = complete_upload
            else {
                unreachable!()
            };
            let version_params = new_version_params(Attributes::default(), EventKind::Complete);
            command_step(
                sequence,
                IndexCommand::CompleteVersionedUpload {
                    bucket,
                    key,
                    upload,
                    precondition,
                    manifest,
                    new_version: version_params,
                },
            )
        };
        concat_steps(&[
            command_step(1, create_upload_command("big")),
            command_step(2, put_part_command(id(1, 2), "big", upload_id, 1, 5 * MIB)),
            command_step(3, put_part_command(id(1, 3), "big", upload_id, 7, 1)),
            complete_step(4),
            complete_step(5),
        ])
    }

    fn concat_steps(steps: &[Vec<u8>]) -> Vec<u8> {
        steps.concat()
    }

    fn command_step(sequence: u64, command: IndexCommand) -> Vec<u8> {
        postcard::to_extend(&envelope(id(1, sequence), command), vec![COMMAND_TAG]).unwrap()
    }

    fn query_step(query: &IndexQuery) -> Vec<u8> {
        postcard::to_extend(query, vec![QUERY_TAG]).unwrap()
    }

    fn put_step(sequence: u64, key_name: &str, size: u64) -> Vec<u8> {
        postcard::to_extend(
            &put_envelope(id(1, sequence), key_name, size, etag(sequence)),
            vec![COMMAND_TAG],
        )
        .unwrap()
    }

    #[test]
    fn object_metadata_group_handles_any_input() {
        let list_request = ListRequest {
            bucket: BUCKET,
            prefix: "a".into(),
            delimiter: Some("/".into()),
            after: Some("a/1".into()),
            limit: 5,
        };
        let object_query = IndexQuery::Object {
            bucket: BUCKET,
            key: key("a/b"),
            range: Some((3, u64::MAX)),
        };
        let version_command_id = id(1, 1);
        let range = (0, 1);
        let segments_query = IndexQuery::Segments {
            bucket: BUCKET,
            key: key("a/b"),
            version_command_id,
            range,
        };
        let objects_seed = concat_steps(&[
            put_step(1, "a/b", 5),
            put_step(2, "a/b", MIB),
            query_step(&object_query),
            query_step(&segments_query),
            query_step(&IndexQuery::List(list_request)),
            command_step(3, delete_command("a/b")),
            query_step(&IndexQuery::IsEmpty { bucket: BUCKET }),
            query_step(&IndexQuery::Stripes {
                after: None,
                limit: 9,
            }),
        ]);
        let upload = UploadId(id(1, 1));
        let parts = [(1, id(1, 2), 5 * MIB), (7, id(1, 3), 1)];
        let uploads_seed = concat_steps(&[
            command_step(1, create_upload_command("big")),
            command_step(2, put_part_command(id(1, 2), "big", upload, 1, 5 * MIB)),
            command_step(3, put_part_command(id(1, 3), "big", upload, 7, 1)),
            query_step(&IndexQuery::Parts {
                bucket: BUCKET,
                key: key("big"),
                upload,
                after_part_number: 0,
                limit: 5,
            }),
            query_step(&IndexQuery::Uploads {
                bucket: BUCKET,
                prefix: "b".into(),
                after: Some(("b".into(), None)),
                limit: 5,
            }),
            command_step(4, complete_upload_command(id(1, 4), "big", upload, &parts)),
            query_step(&IndexQuery::ObjectPart {
                bucket: BUCKET,
                key: key("big"),
                part_position: 2,
            }),
            command_step(5, create_upload_command("other")),
            command_step(
                6,
                put_part_command(id(1, 6), "other", UploadId(id(1, 5)), 1, 3),
            ),
            command_step(
                7,
                put_part_command(id(1, 7), "other", UploadId(id(1, 5)), 1, 4),
            ),
            command_step(
                8,
                IndexCommand::AbortUpload {
                    bucket: BUCKET,
                    key: key("other"),
                    upload: UploadId(id(1, 5)),
                },
            ),
        ]);
        let watermark = Watermark {
            commands_below: 3,
            stripes_below: 3,
            reads_below: 4,
        };
        let slot_move = SlotMove {
            placement_group: PlacementGroupId(0),
            shard_index: ShardIndex::new(3).unwrap(),
            source_disk: DiskId(4),
            destination_disk: DiskId(5),
        };
        let fence_step = |fence_number, fence| {
            command_step(
                0,
                IndexCommand::Fence {
                    fence_number,
                    fence,
                },
            )
        };
        let fences_seed = concat_steps(&[
            put_step(1, "k", 5),
            fence_step(
                3,
                Fence::Moves {
                    epoch: Epoch(2),
                    moves: vec![slot_move],
                },
            ),
            fence_step(4, Fence::Epoch(Epoch(2))),
            put_step(2, "k", 6),
            command_step(
                0,
                IndexCommand::AdvanceWatermark {
                    lease: LeaseId(1),
                    watermark,
                },
            ),
            fence_step(5, Fence::BucketClosed(BUCKET)),
            put_step(9, "k", 7),
            fence_step(6, Fence::BucketReopened(BUCKET)),
            fence_step(7, Fence::Config(ConfigVersion(1))),
            fence_step(8, Fence::LeaseEnded(LeaseId(1))),
            put_step(10, "k", 7),
            fence_step(9, Fence::BucketRemoved(BucketId(3))),
        ]);
        let displaced_shard = DisplacedShard {
            stripe: StripeId {
                meta_group: OBJECT_GROUP_ID,
                lease: LeaseId(1),
                counter: 1000,
            },
            shard_index: slot_move.shard_index,
            disk: slot_move.source_disk,
        };
        let clear_overrides_seed = concat_steps(&[
            fence_step(
                3,
                Fence::Moves {
                    epoch: Epoch(2),
                    moves: vec![slot_move],
                },
            ),
            fence_step(4, Fence::Epoch(Epoch(2))),
            put_step(1, "k", 5),
            query_step(&IndexQuery::StripesWithOverrides {
                after: None,
                limit: 9,
            }),
            command_step(
                0,
                IndexCommand::ClearOverrides {
                    epoch: Epoch(2),
                    shards: vec![displaced_shard],
                },
            ),
            query_step(&IndexQuery::StripesWithOverrides {
                after: None,
                limit: 9,
            }),
        ]);
        let spread_shards_seed = concat_steps(&[
            fence_step(
                3,
                Fence::Moves {
                    epoch: Epoch(2),
                    moves: vec![slot_move],
                },
            ),
            fence_step(4, Fence::Epoch(Epoch(2))),
            put_step(1, "k", 5),
            command_step(
                0,
                IndexCommand::SpreadShards {
                    shards: vec![(displaced_shard, DiskId(9))],
                },
            ),
            query_step(&IndexQuery::StripesWithOverrides {
                after: None,
                limit: 9,
            }),
        ]);
        let selectors = vec![
            StripeSelector::PlacementGroup(PlacementGroupId(0)),
            StripeSelector::OverridesOfSlot(PlacementGroupId(0), slot_move.shard_index),
        ];
        let stripe_listing_seed = concat_steps(&[
            fence_step(
                3,
                Fence::Moves {
                    epoch: Epoch(2),
                    moves: vec![slot_move],
                },
            ),
            fence_step(4, Fence::Epoch(Epoch(2))),
            put_step(1, "k", 5),
            command_step(0, IndexCommand::BuildStripeIndex { limit: 1 }),
            put_step(2, "l", 5),
            command_step(0, IndexCommand::BuildStripeIndex { limit: 9 }),
            query_step(&IndexQuery::StripesMatching {
                selectors,
                after: None,
                limit: 9,
            }),
            query_step(&IndexQuery::StripeIds {
                placement_groups: vec![PlacementGroupId(0)],
                after: None,
                up_to: None,
                limit: 1,
            }),
            command_step(3, delete_command("k")),
        ]);
        let stripe_states_seed = concat_steps(&[
            put_step(1, "k", 5),
            query_step(&IndexQuery::StripeStates {
                stripes: vec![
                    displaced_shard.stripe,
                    StripeId {
                        lease: LeaseId(9),
                        ..displaced_shard.stripe
                    },
                ],
            }),
        ]);
        let share = QuotaShare {
            max_objects: Some(2),
            max_bytes: Some(20),
        };
        let usage_seed = concat_steps(&[
            put_step(1, "k", 5),
            command_step(2, create_upload_command("u")),
            command_step(3, put_part_command(id(1, 3), "u", UploadId(id(1, 2)), 1, 3)),
            command_step(0, IndexCommand::CountUsage { limit: 1 }),
            put_step(4, "a", 9),
            command_step(0, IndexCommand::CountUsage { limit: 9 }),
            fence_step(
                3,
                Fence::QuotaShares {
                    bucket: BUCKET,
                    revision: 1,
                    shares: vec![(OBJECT_GROUP_ID, share)],
                },
            ),
            command_step(0, IndexCommand::CountUsage { limit: 9 }),
            query_step(&IndexQuery::Usage {
                buckets: vec![BUCKET, BucketId(9)],
            }),
            put_step(5, "b", 1),
            command_step(6, delete_command("k")),
        ]);
        let (stripe_row, new_extent) = stripe_with_extent(id(1, 2), 0, 5);
        let old_extents = vec![stripe_with_extent(id(1, 1), 0, 5).1];
        let repack_seed = concat_steps(&[
            put_step(1, "k", 5),
            query_step(&IndexQuery::Repackable {
                after: None,
                limit: 9,
                bytes_max: 9,
            }),
            command_step(
                2,
                IndexCommand::Repack {
                    bucket: BUCKET,
                    key: key("k"),
                    version: VersionRef::Null,
                    old_extents,
                    new_extents: vec![new_extent],
                    stripes: vec![stripe_row],
                },
            ),
        ]);
        // Regression test: a `Fence::KeySlotOwners` with too few key slots used to stop every
        // replica. A client can send any fence, so a malformed one must be rejected.
        let too_few_key_slots_seed = concat_steps(&[
            fence_step(3, Fence::KeySlotOwners(vec![OBJECT_GROUP_ID])),
            put_step(1, "k", 5),
        ]);
        let preconditions = [
            Precondition::Absent,
            Precondition::Present,
            Precondition::Match(vec![etag(1)]),
        ];
        let condition_steps: Vec<_> = (1..)
            .zip(preconditions)
            .map(|(sequence, precondition)| {
                command_step(
                    sequence,
                    put_command(id(1, sequence), "k", 1, etag(sequence), precondition),
                )
            })
            .collect();
        let seeds = [
            ("objects", objects_seed),
            ("uploads", uploads_seed),
            ("fences", fences_seed),
            ("home", clear_overrides_seed),
            ("spread", spread_shards_seed),
            ("listed", stripe_listing_seed),
            ("fates", stripe_states_seed),
            ("short-slots", too_few_key_slots_seed),
            ("conditions", concat_steps(&condition_steps)),
            ("versions", versions_seed()),
            ("completed-version", completed_version_seed()),
            ("usage", usage_seed),
            ("repacked", repack_seed),
        ];
        replay("metadata_index_commands", index_commands, &seeds);
    }

    #[test]
    fn cluster_group_handles_any_input_and_object_group_accepts_its_fences() {
        let mut sequence = 0;
        let mut encode_with_next_id = |command: ClusterCommand| {
            sequence += 1;
            postcard::to_stdvec(&ClusterEnvelope {
                id: Some(id(1 << 40, sequence)),
                command,
            })
            .unwrap()
        };
        let make_user = |name: &str| User {
            access_key: name.into(),
            secret_key: "secret".into(),
            display_name: name.into(),
            enabled: true,
            root: name == "root",
        };
        let bootstrap_command = ClusterCommand::Bootstrap {
            cluster: ClusterId([1; 16]),
            metadata_group_count: 2,
            root_user: Some(make_user("root")),
        };
        let register_node_command = |node_id: u32| ClusterCommand::RegisterNode {
            node: NodeId(node_id),
            endpoints: vec![format!("tcp:127.0.0.1:{node_id}")],
            rack: "r".into(),
            disks: vec![(DiskId(node_id), 10)],
        };
        let bucket_name = BucketName::new("photos").unwrap();
        let buckets_seed = concat_steps(&[
            encode_with_next_id(bootstrap_command.clone()),
            encode_with_next_id(ClusterCommand::CreateBucket {
                name: bucket_name,
                owner_access_key: "root".into(),
                created_ms: 5,
            }),
            encode_with_next_id(ClusterCommand::CloseBucket {
                bucket: BucketId(1),
            }),
            encode_with_next_id(ClusterCommand::FinishCloseBucket {
                bucket: BucketId(1),
                deletion_attempt: 1,
                is_empty: true,
            }),
            encode_with_next_id(ClusterCommand::PutUser {
                user: make_user("eve"),
            }),
            encode_with_next_id(ClusterCommand::RemoveUser {
                access_key: "eve".into(),
            }),
            encode_with_next_id(ClusterCommand::GrantLease {
                holder: "gateway".into(),
            }),
            encode_with_next_id(ClusterCommand::GrantLease {
                holder: "gateway".into(),
            }),
            encode_with_next_id(ClusterCommand::EndLease { lease: LeaseId(2) }),
            encode_with_next_id(ClusterCommand::FenceDone {
                group: MetaGroupId(2),
                fence_number: 3,
            }),
        ]);
        let nodes_seed = concat_steps(&[
            encode_with_next_id(bootstrap_command.clone()),
            encode_with_next_id(register_node_command(1)),
            encode_with_next_id(register_node_command(2)),
            encode_with_next_id(ClusterCommand::BuildPlacementGroups { count: Some(2) }),
            encode_with_next_id(register_node_command(3)),
            encode_with_next_id(ClusterCommand::PoisonDisk { disk: DiskId(1) }),
            encode_with_next_id(ClusterCommand::SetNodeState {
                node: NodeId(2),
                state: NodeState::Out,
            }),
            encode_with_next_id(ClusterCommand::SetNodeState {
                node: NodeId(3),
                state: NodeState::Down,
            }),
            encode_with_next_id(register_node_command(3)),
        ]);
        let replacement_disk_id = DiskId(1_000_000);
        let register_replacement = ClusterCommand::RegisterNode {
            node: NodeId(2),
            endpoints: vec!["tcp:127.0.0.1:2".into()],
            rack: "r".into(),
            disks: vec![(replacement_disk_id, 10)],
        };
        let repaired_slots =
            [0, 1]
                .map(PlacementGroupId)
                .into_iter()
                .flat_map(|placement_group_id| {
                    ShardIndex::all().map(move |shard_index| (placement_group_id, shard_index))
                });
        let [
            bootstrap_for_growth,
            bootstrap_for_settings,
            bootstrap_for_quotas,
        ] = [&bootstrap_command, &bootstrap_command, &bootstrap_command].map(Clone::clone);
        let repair_seed = concat_steps(&[
            encode_with_next_id(bootstrap_command),
            encode_with_next_id(register_node_command(1)),
            encode_with_next_id(register_node_command(2)),
            encode_with_next_id(ClusterCommand::BuildPlacementGroups { count: Some(2) }),
            encode_with_next_id(ClusterCommand::ReplaceDisk {
                node: NodeId(2),
                disk: DiskId(2),
            }),
            encode_with_next_id(register_replacement),
            encode_with_next_id(ClusterCommand::SlotsRepaired {
                disk: replacement_disk_id,
                epoch: Epoch(4),
                slots: repaired_slots.collect(),
            }),
        ]);
        let state_mark = StateMark {
            id: 1 << 100,
            adopts_all_shards: false,
        };
        let state_mark_seed = concat_steps(&[
            encode_with_next_id(ClusterCommand::SetStateMark {
                expected_mark_id: None,
                state_mark,
            }),
            encode_with_next_id(ClusterCommand::SetStateMark {
                expected_mark_id: Some(1 << 100),
                state_mark: StateMark {
                    adopts_all_shards: true,
                    ..state_mark
                },
            }),
        ]);
        let make_slot_move = |shard_index| SlotMove {
            placement_group: PlacementGroupId(0),
            shard_index: ShardIndex::new(shard_index).unwrap(),
            source_disk: DiskId(1),
            destination_disk: DiskId(3),
        };
        let moves = (0..14).map(make_slot_move).collect();
        let growth_seed = concat_steps(&[
            encode_with_next_id(bootstrap_for_growth),
            encode_with_next_id(ClusterCommand::RaiseLevel { level: Level(3) }),
            encode_with_next_id(register_node_command(1)),
            encode_with_next_id(register_node_command(2)),
            encode_with_next_id(ClusterCommand::BuildPlacementGroups { count: Some(1) }),
            encode_with_next_id(register_node_command(3)),
            encode_with_next_id(register_node_command(4)),
            encode_with_next_id(ClusterCommand::AdmitNodes {
                nodes: vec![NodeId(3)],
            }),
            encode_with_next_id(ClusterCommand::SetRebalanceRate {
                rate: RebalanceRate {
                    max_moving_slots: Some(9),
                    max_bytes_per_second: None,
                },
            }),
            encode_with_next_id(ClusterCommand::MoveSlots {
                epoch: Epoch(6),
                moves,
            }),
            encode_with_next_id(ClusterCommand::ReplaceNode {
                old_node: NodeId(2),
                new_node: NodeId(4),
            }),
            encode_with_next_id(ClusterCommand::DrainNode { node: NodeId(1) }),
            encode_with_next_id(ClusterCommand::CloseNodeToWrites { node: NodeId(2) }),
            encode_with_next_id(ClusterCommand::RemoveNode { node: NodeId(2) }),
        ]);
        let bucket_name = BucketName::new("vault").unwrap();
        let object_lock = ObjectLock::default();
        let settings = BucketSettings {
            versioning: Versioning::Enabled,
            ..BucketSettings::default()
        };
        let change_bucket_command = |change| ClusterCommand::ChangeBucket {
            bucket: BucketId(1),
            change,
        };
        let document_name = "lifecycle".to_owned();
        let text = Some("<rules/>".to_owned());
        let settings_seed = concat_steps(&[
            encode_with_next_id(bootstrap_for_settings),
            encode_with_next_id(ClusterCommand::CreateBucketWithSettings {
                name: bucket_name,
                owner_access_key: "root".into(),
                created_ms: 5,
                settings,
            }),
            encode_with_next_id(change_bucket_command(BucketChange::ObjectLock(object_lock))),
            encode_with_next_id(change_bucket_command(BucketChange::Versioning(
                Versioning::Suspended,
            ))),
            encode_with_next_id(change_bucket_command(BucketChange::Document {
                name: document_name.clone(),
                text,
            })),
            encode_with_next_id(ClusterCommand::SetTime { now_ms: 1 << 40 }),
            encode_with_next_id(change_bucket_command(BucketChange::Document {
                name: document_name,
                text: None,
            })),
            encode_with_next_id(ClusterCommand::CloseBucket {
                bucket: BucketId(1),
            }),
            encode_with_next_id(ClusterCommand::FinishCloseBucket {
                bucket: BucketId(1),
                deletion_attempt: 1,
                is_empty: true,
            }),
        ]);
        let quota_text = Some(
            Quota {
                max_buckets: Some(1),
                ..Quota::default()
            }
            .to_string(),
        );
        let documents = vec![(Quota::user_document_name("root"), quota_text)];
        let create_bucket_command = |name| {
            let name = BucketName::new(name).unwrap();
            ClusterCommand::CreateBucket {
                name,
                owner_access_key: "root".into(),
                created_ms: 5,
            }
        };
        let distribute_quota_command = |expected_revision| {
            let share = QuotaShare {
                max_objects: None,
                max_bytes: Some(7),
            };
            let bucket = BucketId(1);
            let expected_quota = Quota::default();
            ClusterCommand::DistributeQuota {
                bucket,
                expected_quota,
                expected_revision,
                shares: vec![(MetaGroupId(1), share)],
            }
        };
        let quotas_seed = concat_steps(&[
            encode_with_next_id(bootstrap_for_quotas),
            encode_with_next_id(ClusterCommand::ChangeIdentities {
                change: IdentityChange {
                    documents,
                    ..IdentityChange::default()
                },
            }),
            encode_with_next_id(create_bucket_command("one")),
            encode_with_next_id(create_bucket_command("two")),
            encode_with_next_id(distribute_quota_command(0)),
            encode_with_next_id(distribute_quota_command(0)),
            encode_with_next_id(distribute_quota_command(1)),
        ]);
        let seeds = [
            ("quotas", quotas_seed),
            ("settings", settings_seed),
            ("buckets", buckets_seed),
            ("nodes", nodes_seed),
            ("repair", repair_seed),
            ("found", state_mark_seed),
            ("growth", growth_seed),
        ];
        replay("metadata_cluster_commands", cluster_commands, &seeds);
    }

    #[test]
    fn rows_and_keys_round_trip() {
        fn encode_with_selector<T: Serialize>(selector_byte: u8, row: &T) -> Vec<u8> {
            [vec![selector_byte], rows::encode(row).unwrap()].concat()
        }
        let key_with_selector =
            |selector_byte: u8, key: Vec<u8>| [vec![selector_byte], key].concat();
        let manifest_version = id(70_000, 12);
        let manifest = manifest(
            manifest_version,
            5,
            ETag {
                parts: Some(2),
                ..etag(7)
            },
            Body::Chunks,
        );
        let IndexCommand::PutPart { part, stripes, .. } =
            put_part_command(manifest_version, "k", UploadId(manifest_version), 3, 9)
        else {
            unreachable!()
        };
        let replaced_row = ReplacedVersionRow {
            replaced_at_index: 5,
            bucket: BUCKET,
            key: "k".into(),
            manifest: manifest.clone(),
        };
        let released_parts = rows::ReleaseItem::Parts {
            upload_id: UploadId(manifest_version),
            part_numbers: vec![1, 300],
        };
        let lease_row = LeaseRow {
            ended_by_fence: Some(3),
            watermark: Watermark::default(),
            replies_pruned_below: 4,
        };
        let upload_row = UploadRow {
            created_ms: 5,
            checksum: None,
            headers: Headers::default(),
        };
        let completed_row = CompletedUploadRow {
            manifest_version,
            etag: etag(7),
        };
        let attributes = Attributes {
            id: VersionId::new(300, 1 << 40),
            tags: vec![("a".into(), "b".into())],
            retention: Some(Retention {
                mode: RetentionMode::Compliance,
                until_ms: 1 << 40,
            }),
            legal_hold: true,
            storage_class: Some("GLACIER".into()),
            ..Attributes::default()
        };
        let event = Event {
            number: 300,
            bucket: BUCKET,
            key: key("k"),
            version: attributes.id,
            size: 5,
            etag: Some(etag(7)),
            notification: new_version_params(Attributes::default(), EventKind::Put)
                .notification
                .unwrap(),
        };
        let version_row = VersionRow {
            attributes,
            manifest: manifest.clone(),
        };
        let seeds = [
            (
                "head",
                encode_with_selector(
                    0,
                    &GroupHead {
                        group_id: OBJECT_GROUP_ID,
                        release_floor: 300,
                        ..GroupHead::default()
                    },
                ),
            ),
            ("lease", encode_with_selector(1, &lease_row)),
            (
                "bucket-fence",
                encode_with_selector(2, &BucketClosedState::Removed),
            ),
            ("upload", encode_with_selector(3, &upload_row)),
            ("completed", encode_with_selector(4, &completed_row)),
            ("past", encode_with_selector(5, &replaced_row)),
            (
                "released",
                encode_with_selector(
                    6,
                    &ReleaseQueueRow {
                        item: released_parts,
                        freed_count: 1,
                    },
                ),
            ),
            ("manifest", encode_with_selector(7, &manifest)),
            ("part", encode_with_selector(8, &part)),
            ("stripe", encode_with_selector(9, &stripes[0])),
            (
                "move-key",
                key_with_selector(
                    11,
                    keys::placement_slot_moves(
                        Epoch(4),
                        Some(PlacementGroupId(5)),
                        ShardIndex::new(13),
                    ),
                ),
            ),
            (
                "upload-key",
                key_with_selector(
                    12,
                    keys::upload(upload_tag::OPEN, BUCKET, "a\0b", UploadId(manifest_version)),
                ),
            ),
            (
                "command-key",
                key_with_selector(13, keys::encode_command_id(manifest_version)),
            ),
            (
                "version",
                [vec![14], version_row.encode().unwrap()].concat(),
            ),
            (
                "plain-version",
                encode_with_selector(14, &version_row.manifest),
            ),
            (
                "completed-version",
                encode_with_selector(
                    15,
                    &CompletedVersionRow {
                        completed_upload: completed_row,
                        version_id: version_row.attributes.id,
                    },
                ),
            ),
            ("event", encode_with_selector(16, &event)),
            (
                "kept-key",
                key_with_selector(
                    17,
                    keys::noncurrent_version(BUCKET, "a\0b", version_row.attributes.id),
                ),
            ),
        ];
        replay("metadata_rows", rows, &seeds);
    }
}

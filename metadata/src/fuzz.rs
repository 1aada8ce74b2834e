//! Fuzz targets for input from peers and disks. Regular tests run them on the inputs in
//! `fuzz/corpus`. The state machine's fuzz targets are in `state/fuzz.rs`.
//!
//! Each function takes arbitrary bytes, panics if an invariant is violated, and returns whether the
//! input was valid. Random input almost never has a valid checksum, so targets for checksummed
//! formats also try the bytes with the checksum corrected.

pub use crate::state::fuzz::{cluster_commands, index_commands, rows};

use crate::raft::SnapshotBegin;
use crate::raft_types::{
    BatchBuilder, CommandBatch, Entry, Replica, StoredMembership, TypeConfig, Vote,
};
use crate::store::mark;
use crate::table::change_log::count_records_and_keys;
use crate::table::{MemoryStore, ScanControl, Space, Store, Table, read_increment, write_snapshot};
use bytes::BytesMut;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use serde::{Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::{
    ClusterEnvelope, ClusterQuery, ClusterReply, ClusterResponse, Envelope, IndexQuery, IndexReply,
    cluster::Heartbeat,
    index::{IndexCommand, VersionedIndexResponse},
};
use tenfour_metadata_client::backup::{Backup, SmallestChains};
use tenfour_metadata_client::client::ReplicaStatus;
use tenfour_metadata_client::integrity::journal::intact_prefix_bytes;
use tenfour_metadata_client::net::frame::take_frame;
use tenfour_metadata_client::net::{Frame, Hello, Role};
use tenfour_types::limits::MESSAGE_BYTES_MAX;
use tenfour_types::shard_service::DiskStatus;
use tenfour_types::{ClusterId, ConfigVersion, Epoch, Wire};

/// Fuzzes the frame parser. The first byte selects where the rest is split into two chunks. Checks
/// that the split does not change the parsed frames, and that each frame re-encodes to its original
/// bytes.
pub fn frames(bytes: &[u8]) -> bool {
    let Some((&split_offset, stream)) = bytes.split_first() else {
        return false;
    };
    let (unsplit_frames, consumed_bytes) = parse_in_two_chunks(stream, stream.len());
    let (split_frames, _) =
        parse_in_two_chunks(stream, usize::from(split_offset) % (stream.len() + 1));
    assert_eq!(unsplit_frames, split_frames, "split at {split_offset}");
    assert_eq!(
        unsplit_frames.concat(),
        stream.get(..consumed_bytes).unwrap_or_default()
    );
    !unsplit_frames.is_empty()
}

/// Parses a stream that arrives in two chunks. Returns the re-encoded frames and their total size.
fn parse_in_two_chunks(stream: &[u8], split_offset: usize) -> (Vec<Vec<u8>>, usize) {
    let mut encoded_frames = Vec::new();
    let mut buffer = BytesMut::new();
    let (first_chunk, second_chunk) = stream.split_at(split_offset);
    let mut chunks = [first_chunk, second_chunk].into_iter();
    loop {
        match take_frame(&mut buffer, MESSAGE_BYTES_MAX) {
            // The first invalid frame ends the stream.
            Err(_) => break,
            Ok(None) => match chunks.next() {
                Some(chunk) => buffer.extend_from_slice(chunk),
                None => break,
            },
            Ok(Some(Frame {
                request_id,
                kind,
                group_id,
                body,
            })) => {
                let mut encoded_frame = Vec::new();
                let write_body = |out: &mut Vec<u8>| {
                    out.extend_from_slice(&body);
                    Ok(())
                };
                assert!(
                    Frame::write_with(&mut encoded_frame, request_id, kind, group_id, write_body)
                        .is_ok()
                );
                encoded_frames.push(encoded_frame);
            }
        }
    }
    let consumed_bytes = encoded_frames.iter().map(Vec::len).sum();
    (encoded_frames, consumed_bytes)
}

/// Fuzzes the decoder of the hello, which is a peer's first handshake message.
pub fn hello(bytes: &[u8]) -> bool {
    let local_hello = Hello::new(ClusterId([9; 16]), Role::Client);
    let Ok(peer_hello) = local_hello.decode_and_check_peer(bytes) else {
        return false;
    };
    assert_eq!(
        local_hello
            .decode_and_check_peer(&peer_hello.to_bytes())
            .as_ref(),
        Ok(&peer_hello)
    );
    assert_eq!(
        (peer_hello.protocol_version, peer_hello.cluster),
        (local_hello.protocol_version, local_hello.cluster)
    );
    true
}

/// Fuzzes the decoders of frame bodies, stored Raft log records and Raft entry payloads. The first
/// byte selects the type to decode.
pub fn messages(bytes: &[u8]) -> bool {
    let checks: [fn(&[u8]) -> bool; 20] = [
        check_round_trip::<Envelope<IndexCommand>>,
        check_round_trip::<ClusterEnvelope>,
        check_round_trip::<IndexQuery>,
        check_round_trip::<ClusterQuery>,
        check_round_trip::<VersionedIndexResponse>,
        check_round_trip::<ClusterResponse>,
        check_round_trip::<IndexReply>,
        check_round_trip::<ClusterReply>,
        check_round_trip::<Heartbeat>,
        check_round_trip::<(Epoch, ConfigVersion)>,
        check_round_trip::<Option<(u64, String)>>,
        check_round_trip::<ReplicaStatus>,
        check_round_trip::<BTreeMap<u64, Replica>>,
        check_round_trip::<AppendEntriesRequest<TypeConfig>>,
        check_round_trip::<AppendEntriesResponse<u64>>,
        |bytes| check_round_trip::<VoteRequest<u64>>(bytes) | check_round_trip::<Vote>(bytes),
        check_round_trip::<VoteResponse<u64>>,
        check_round_trip::<SnapshotBegin>,
        |bytes| check_round_trip::<Entry>(bytes) | check_round_trip::<StoredMembership>(bytes),
        check_batch,
    ];
    let Some((type_selector, body)) = bytes.split_first() else {
        return false;
    };
    checks
        .get(usize::from(*type_selector))
        .is_some_and(|check| check(body))
}

/// Checks that a decoded value re-encodes to at most its original length, and that a second round
/// trip gives the same bytes.
fn check_round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> bool {
    let Ok((value, [])) = postcard::take_from_bytes::<T>(bytes) else {
        return false;
    };
    let type_name = std::any::type_name::<T>();
    let encode = |value: &T| {
        postcard::to_stdvec(value).unwrap_or_else(|error| panic!("{type_name}: {error}"))
    };
    let encoded = encode(&value);
    assert!(
        encoded.len() <= bytes.len(),
        "{type_name} re-encoded to more bytes than the input"
    );
    let reencoded = postcard::from_bytes(&encoded).map(|value| encode(&value));
    assert_eq!(reencoded.as_ref(), Ok(&encoded), "{type_name}");
    true
}

/// Checks that a batch (the commands in one Raft entry) is unchanged when it is rebuilt from its
/// encoded commands.
fn check_batch(bytes: &[u8]) -> bool {
    let Ok((batch, [])) = postcard::take_from_bytes::<CommandBatch>(bytes) else {
        return false;
    };
    let envelopes: Result<Vec<_>, _> = batch.envelopes().collect();
    let Ok(envelopes) = envelopes else {
        return false;
    };
    let mut builder = BatchBuilder::new();
    if envelopes.iter().all(|envelope| builder.try_push(envelope)) {
        assert_eq!(builder.build(), batch);
    }
    true
}

/// Fuzzes the decoder of durability marks. A mark records how much of a group's Raft log is
/// durable.
pub fn marks(bytes: &[u8]) -> bool {
    let check_block = |block: &[u8]| {
        mark::decode_block(block).is_some_and(|marks_by_group| {
            let encoded = postcard::to_stdvec(&marks_by_group).unwrap_or_default();
            assert_eq!(postcard::from_bytes(&encoded).as_ref(), Ok(&marks_by_group));
            true
        })
    };
    check_block(&mark::with_checksum(bytes)) | check_block(bytes)
}

/// Fuzzes `intact_prefix_bytes`, which finds where to truncate a torn journal (the write-ahead log
/// of the fjall storage engine). Checks that the truncation is idempotent.
pub fn journal(bytes: &[u8]) -> bool {
    let intact_prefix_len = |bytes: &[u8]| {
        intact_prefix_bytes(bytes)
            .ok()
            .and_then(|prefix_len| usize::try_from(prefix_len).ok())
    };
    let intact_len = intact_prefix_len(bytes).unwrap_or(usize::MAX);
    assert!(intact_len <= bytes.len());
    assert_eq!(
        intact_prefix_len(bytes.get(..intact_len).unwrap_or_default()),
        Some(intact_len)
    );
    intact_len > 0
}

/// Fuzzes snapshot installation. The input is tried twice: as a complete snapshot stream, and as a
/// chunk of rows inside a valid stream.
pub fn snapshot(bytes: &[u8]) -> bool {
    check_snapshot_install(&build_snapshot_stream(bytes)) | check_snapshot_install(bytes)
}

fn check_snapshot_install(stream: &[u8]) -> bool {
    let store = MemoryStore::new();
    let Ok(summary) = store.install(&mut &stream[..]) else {
        assert_eq!(
            count_rows(&store),
            0,
            "a rejected snapshot left rows behind"
        );
        return false;
    };
    assert_eq!(
        (summary.row_count, summary.stream_bytes),
        (count_rows(&store), snapshot_stream_len(stream))
    );
    let second_store = MemoryStore::new();
    let mut first_store_stream = Vec::new();
    let write_summary = store.read(|table| write_snapshot(table, &mut first_store_stream));
    let install_summary = second_store.install(&mut &first_store_stream[..]);
    assert!(
        install_summary
            .is_ok_and(|installed| write_summary.is_ok_and(|written| written == installed))
    );
    let mut second_store_stream = Vec::new();
    assert!(
        second_store
            .read(|table| write_snapshot(table, &mut second_store_stream))
            .is_ok()
    );
    assert_eq!(first_store_stream, second_store_stream);
    true
}

/// Fuzzes the formats of incremental backups. The first byte selects the change log (which records
/// changed keys), the rows of an incremental backup, or a backup catalogue.
pub fn increments(bytes: &[u8]) -> bool {
    let Some((&format_selector, bytes)) = bytes.split_first() else {
        return false;
    };
    match format_selector % 3 {
        0 => {
            let (record_count, key_count) = count_records_and_keys(bytes);
            assert!(
                key_count <= bytes.len(),
                "{record_count} records with {key_count} keys"
            );
            record_count > 0
        }
        1 => {
            let mut row_count = 0;
            let result = read_increment(&mut &*bytes, &mut |changes| {
                row_count += changes.len() as u64;
                Ok(())
            });
            assert!(
                result
                    .as_ref()
                    .is_ok_and(|summary| row_count <= summary.row_count)
                    || result.is_err()
            );
            result.is_ok()
        }
        _ => {
            let Ok(backup) = Backup::from_bytes(bytes) else {
                return false;
            };
            assert_eq!(Backup::from_bytes(&backup.to_bytes()).as_ref(), Ok(&backup));
            assert_eq!(
                SmallestChains::new([&backup])
                    .chain_to(backup.catalogue.number)
                    .is_ok(),
                backup.is_full()
            );
            true
        }
    }
}

/// Returns the length of a snapshot stream, ignoring trailing bytes.
fn snapshot_stream_len(stream: &[u8]) -> u64 {
    let mut offset = 16;
    loop {
        let chunk_len = stream
            .get(offset..offset + 4)
            .and_then(|length_field| length_field.try_into().ok())
            .map_or(0, u32::from_le_bytes);
        offset += if chunk_len == 0 {
            4 + 8 + 16
        } else {
            4 + chunk_len as usize + 16
        };
        if chunk_len == 0 {
            return offset as u64;
        }
    }
}

fn count_rows(store: &MemoryStore) -> u64 {
    let mut row_count = 0;
    let scan_result = store.read(|table: &dyn Table| {
        Space::ALL.into_iter().try_for_each(|space| {
            table.scan(space, &[], &mut |_, _| {
                row_count += 1;
                Ok(ScanControl::Continue)
            })
        })
    });
    assert!(scan_result.is_ok());
    row_count
}

/// Builds a valid snapshot stream around one arbitrary chunk of rows.
fn build_snapshot_stream(chunk: &[u8]) -> Vec<u8> {
    let mut hasher = blake3::Hasher::new();
    let mut out = Vec::new();
    let mut append = |out: &mut Vec<u8>, bytes: &[u8], should_append_checksum: bool| {
        hasher.update(bytes);
        out.extend_from_slice(bytes);
        if should_append_checksum {
            out.extend_from_slice(&hasher.finalize().as_bytes()[..16]);
        }
    };
    append(&mut out, b"10-4snap\x01\0\0\0\0\0\0\0", false);
    if !chunk.is_empty() {
        append(&mut out, &(chunk.len() as u32).to_le_bytes(), false);
        append(&mut out, chunk, true);
    }
    append(&mut out, &[0; 4], false);
    append(&mut out, &count_chunk_rows(chunk).to_le_bytes(), true);
    out
}

/// Counts the rows of a chunk, up to the first invalid length.
fn count_chunk_rows(mut chunk: &[u8]) -> u64 {
    let mut row_count = 0;
    while let Some((header, rest)) = chunk.split_first_chunk::<9>() {
        let [_, k0, k1, k2, k3, v0, v1, v2, v3] = *header;
        let row_len = u64::from(u32::from_le_bytes([k0, k1, k2, k3]))
            + u64::from(u32::from_le_bytes([v0, v1, v2, v3]));
        let Some(remaining) = usize::try_from(row_len)
            .ok()
            .and_then(|row_len| rest.get(row_len..))
        else {
            break;
        };
        (chunk, row_count) = (remaining, row_count + 1);
    }
    row_count
}

#[cfg(test)]
#[path = "../../fuzz/replay.rs"]
pub(crate) mod replay;

#[cfg(test)]
mod tests {
    use super::replay::replay;
    use super::*;
    use crate::table::{Changes, FjallStore, MemoryTable, TableMut, write_increment};
    use openraft::{EntryPayload, LeaderId, Membership};
    use std::sync::Arc;
    use tenfour_metadata_client::api::cluster::{
        BucketChange, BucketSettings, DefaultRetention, GcProgress, ObjectLock, OfflineDisk,
        RepairProgress, ScrubProgress, StateMark,
    };
    use tenfour_metadata_client::api::index::{
        DeleteConditions, Event, EventBacklog, EventKind, EventNotification, EventPage,
        IndexRejection, IndexResponse, IndexSuccess, ListPage, ListVersionsRequest, NewVersion,
        ObjectView, Precondition, VersionEntry, VersionListEntry, VersionPage,
    };
    use tenfour_metadata_client::api::{ClusterCommand, Config};
    use tenfour_metadata_client::backup::{Catalogue, GroupSnapshot};
    use tenfour_metadata_client::client::GroupStatus;
    use tenfour_metadata_client::net::FrameKind;
    use tenfour_types::metrics::DiskMetrics;
    use tenfour_types::{
        Attributes, Body, BucketId, CommandId, DiskId, ETag, Headers, LeaseId, Manifest,
        MetaGroupId, NodeId, ObjectKey, Retention, RetentionMode, VersionId, VersionRef,
        Versioning,
    };
    use xxhash_rust::xxh3::xxh3_64;

    type LogId = openraft::LogId<u64>;

    fn log_id(index: u64) -> LogId {
        LogId::new(LeaderId::new(4, 2), index)
    }

    fn sample_membership() -> StoredMembership {
        let make_replica = |replica_id: u64| {
            (
                replica_id,
                Replica {
                    address: format!("127.0.0.1:{}", 7100 + replica_id),
                    incarnation: u128::MAX,
                },
            )
        };
        let replicas: BTreeMap<u64, Replica> = (1..=3).map(make_replica).collect();
        let voter_ids = replicas.keys().copied().collect();
        StoredMembership::new(Some(log_id(1)), Membership::new(vec![voter_ids], replicas))
    }

    fn sample_envelope() -> Envelope<IndexCommand> {
        let command_id = CommandId {
            lease: LeaseId(70_000),
            sequence: 12,
        };
        let bucket = BucketId(3);
        let key = ObjectKey::new("photos/ä").unwrap();
        let command = IndexCommand::DeleteObject {
            bucket,
            key,
            precondition: Precondition::Version(command_id),
        };
        Envelope {
            id: command_id,
            config_version: ConfigVersion(300),
            command,
        }
    }

    fn batch_with_envelopes(envelope_count: usize) -> CommandBatch {
        let mut builder = BatchBuilder::new();
        for _ in 0..envelope_count {
            assert!(builder.try_push(&postcard::to_stdvec(&sample_envelope()).unwrap()));
        }
        builder.build()
    }

    #[test]
    fn frames_parse_identically_wherever_stream_is_split() {
        let mut stream = vec![20];
        Frame::write(&mut stream, 300, FrameKind::Commit, 1, &sample_envelope()).unwrap();
        Frame::write(&mut stream, u64::MAX, FrameKind::Busy, 0, &()).unwrap();
        let mut single_frame = vec![0];
        Frame::write(&mut single_frame, 1, FrameKind::Rejected, u16::MAX, &"why").unwrap();
        replay(
            "metadata_frames",
            frames,
            &[("two", stream), ("one", single_frame)],
        );
    }

    #[test]
    fn hello_corpus_passes() {
        let encode_hello = |role| Hello::new(ClusterId([9; 16]), role).to_bytes();
        let replica_role = Role::Replica {
            id: 3,
            incarnation: u128::MAX,
        };
        replay(
            "metadata_hello",
            hello,
            &[
                ("client", encode_hello(Role::Client)),
                ("replica", encode_hello(replica_role)),
            ],
        );
    }

    fn encode_with_selector<T: Serialize>(type_selector: u8, value: &T) -> Vec<u8> {
        postcard::to_extend(value, vec![type_selector]).unwrap()
    }

    /// Returns corpus seeds for the messages that involve S3 object versioning.
    fn version_message_seeds() -> Vec<(&'static str, Vec<u8>)> {
        let Envelope {
            id, config_version, ..
        } = sample_envelope();
        let bucket = BucketId(3);
        let key = ObjectKey::new("photos/ä").unwrap();
        let version = VersionId::new(300, 1 << 40);
        let retention = Some(Retention {
            mode: RetentionMode::Governance,
            until_ms: 1 << 40,
        });
        let attributes = Attributes {
            id: version,
            retention,
            legal_hold: true,
            ..Attributes::default()
        };
        let event_kind = EventKind::Deleted;
        let [
            user,
            client_address,
            request_id,
            bucket_name,
            bucket_owner,
            rule_id,
            target_name,
        ] = ["root", "::1", "R1", "photos", "root", "all", "queue"].map(str::to_owned);
        let notification = EventNotification {
            kind: event_kind,
            user,
            client_address,
            request_id,
            timestamp_ms: 300,
            bucket_name,
            bucket_owner,
            rule_id,
            target_name: target_name.clone(),
        };
        let marker_params = NewVersion {
            versioning: Versioning::Enabled,
            nonce: 1 << 40,
            attributes: attributes.clone(),
            notification: Some(notification.clone()),
            has_default_retention: true,
        };
        let precondition = Precondition::Match(vec![ETag {
            md5: [7; 16],
            parts: Some(3),
        }]);
        let conditions = DeleteConditions {
            precondition,
            modified_s: Some(300),
            size: Some(5),
            is_only_version: true,
            is_noncurrent: true,
            tags: Some(attributes.tags.clone()),
        };
        let command = IndexCommand::DeleteVersion {
            bucket,
            key: key.clone(),
            version: Some(VersionRef::Id(version)),
            conditions,
            marker_params,
            deleted_ms: 300,
            bypass_governance: true,
        };
        let backlog = EventBacklog {
            pending_count: 300,
            dropped_count: 1,
            delivered_below: 2,
            error: "away".to_owned(),
        };
        let start_after = Some(("photos/ä".to_owned(), Some(VersionRef::Null)));
        let prefix = "photos/".to_owned();
        let delimiter = Some("/".to_owned());
        let list_request = ListVersionsRequest {
            bucket,
            prefix,
            delimiter,
            after: start_after,
            limit: 300,
            with_tags: true,
        };
        let encode_response = |response| {
            encode_with_selector(
                4,
                &VersionedIndexResponse {
                    config_version,
                    applied_index: 300,
                    response,
                    grouping_version: config_version,
                },
            )
        };
        let manifest = Manifest {
            version: id,
            size: 0,
            etag: ETag {
                md5: [7; 16],
                parts: None,
            },
            modified_ms: 300,
            checksums: Vec::new(),
            headers: Headers::default(),
            body: Body::Omitted,
        };
        let entry = VersionListEntry::Version(VersionEntry {
            key: "photos/ä".to_owned(),
            is_latest: true,
            size: manifest.size,
            etag: manifest.etag,
            modified_ms: manifest.modified_ms,
            checksums: Vec::new(),
            command_id: id,
            attributes: attributes.clone(),
        });
        let entries = vec![
            entry,
            VersionListEntry::CommonPrefix("photos/2026/".to_owned()),
        ];
        let object_view = ObjectView {
            manifest,
            part_count: None,
            segments: Vec::new(),
            attributes,
        };
        let event = Event {
            number: 300,
            bucket,
            key,
            version,
            size: 5,
            etag: None,
            notification,
        };
        let deleted_reply: IndexReply = Ok(IndexSuccess::VersionDeleted {
            version_id: Some(version),
            is_delete_marker: true,
        });
        let object_lock_change = BucketChange::ObjectLock(ObjectLock {
            default_retention: Some(DefaultRetention {
                mode: RetentionMode::Compliance,
                period: 7,
                is_years: true,
            }),
        });
        let settings = BucketSettings {
            versioning: Versioning::Enabled,
            object_lock: Some(ObjectLock::default()),
            documents: [("cors".to_owned(), "<all/>".to_owned())].into(),
            ..BucketSettings::default()
        };
        let cluster_config = Config {
            settings: [(bucket, Arc::new(settings))].into(),
            ..Config::default()
        };
        vec![
            (
                "delete-version",
                encode_with_selector(
                    0,
                    &Envelope {
                        id,
                        config_version: ConfigVersion(300),
                        command,
                    },
                ),
            ),
            (
                "change-bucket",
                encode_with_selector(
                    1,
                    &ClusterEnvelope {
                        id: None,
                        command: ClusterCommand::ChangeBucket {
                            bucket,
                            change: object_lock_change,
                        },
                    },
                ),
            ),
            (
                "versions",
                encode_with_selector(2, &IndexQuery::Versions(list_request)),
            ),
            (
                "object-answer",
                encode_response(IndexResponse::Object(Some(object_view))),
            ),
            (
                "versions-answer",
                encode_response(IndexResponse::Versions(VersionPage {
                    entries,
                    has_more: true,
                })),
            ),
            (
                "events-answer",
                encode_response(IndexResponse::Events(EventPage {
                    events: vec![event],
                    backlogs: [(target_name, backlog)].into(),
                })),
            ),
            (
                "config",
                encode_with_selector(5, &ClusterResponse::Config(Arc::new(cluster_config))),
            ),
            ("version-deleted", encode_with_selector(6, &deleted_reply)),
        ]
    }

    #[test]
    fn message_corpus_passes() {
        let vote = Vote::new_committed(4, 2);
        let make_entry = |payload| Entry {
            log_id: log_id(9),
            payload,
        };
        let append_request = AppendEntriesRequest::<TypeConfig> {
            vote,
            prev_log_id: Some(log_id(8)),
            entries: vec![
                make_entry(EntryPayload::Normal(batch_with_envelopes(2))),
                make_entry(EntryPayload::Blank),
            ],
            leader_commit: Some(log_id(7)),
        };
        let group_status = GroupStatus {
            group: MetaGroupId(1),
            leader_id: Some(2),
            term: 4,
            voters: vec![1, 2, 3],
            learners: vec![4],
            last_log_index: 300,
            applied_index: 299,
            purged_index: 0,
        };
        let snapshot_meta = crate::raft_types::SnapshotMeta {
            last_log_id: Some(log_id(9)),
            last_membership: sample_membership(),
            snapshot_id: "9".into(),
        };
        let list_response = IndexResponse::List(ListPage {
            entries: Vec::new(),
            has_more: true,
        });
        let versioned_response = VersionedIndexResponse {
            config_version: ConfigVersion(3),
            applied_index: 300,
            response: list_response,
            grouping_version: ConfigVersion(2),
        };
        let register_command = tenfour_metadata_client::api::ClusterCommand::RegisterNode {
            node: NodeId(3),
            endpoints: vec!["tcp:127.0.0.1:7001".into()],
            rack: "r1".into(),
            disks: vec![(DiskId(7), 300)],
        };
        let repair_progress = RepairProgress {
            shards_left: 300,
            bytes_rebuilt: 1 << 33,
            ..RepairProgress::default()
        };
        let gc_progress = GcProgress {
            copies_tombstoned: 300,
            disks_suspended: 1,
            ..GcProgress::default()
        };
        let scrub_progress = ScrubProgress {
            disks_in_progress: 1,
            oldest_cycle_age_seconds: Some(300),
            ..ScrubProgress::default()
        };
        let node = NodeId(3);
        let epoch = Epoch(8);
        let poisoned_disks = vec![DiskId(7)];
        let disks = vec![DiskStatus {
            disk: DiskId(7),
            healthy: true,
            shards: 300,
            used_bytes: 1 << 33,
            capacity_bytes: 1 << 40,
            flushes: 5,
        }];
        let dir = "/mnt/7".to_owned();
        let reason = "it is being opened".to_owned();
        let offline_disks = vec![OfflineDisk {
            disk: DiskId(7),
            dir,
            is_opening: true,
            reason,
        }];
        let is_opening = true;
        let clock_ms = 1_767_225_600_000;
        let heartbeat = Heartbeat {
            node,
            epoch,
            poisoned_disks,
            repair: repair_progress,
            gc: gc_progress,
            scrub: scrub_progress,
            is_opening,
            disks,
            offline_disks,
            clock_ms,
            disk_metrics: vec![DiskMetrics {
                disk: DiskId(7),
                waiting: 300,
                ..DiskMetrics::default()
            }],
            ..Heartbeat::default()
        };
        let replicas: BTreeMap<u64, Replica> = [(
            1,
            Replica {
                address: "a:1".into(),
                incarnation: 5,
            },
        )]
        .into();
        let reply: IndexReply = Ok(IndexSuccess::Deleted { existed: true });
        let rejected_reply: IndexReply = Err(IndexRejection::Malformed("what".into()));
        let seeds = [
            ("envelope", encode_with_selector(0, &sample_envelope())),
            (
                "cluster-envelope",
                encode_with_selector(
                    1,
                    &ClusterEnvelope {
                        id: None,
                        command: register_command,
                    },
                ),
            ),
            (
                "query",
                encode_with_selector(
                    2,
                    &IndexQuery::IsEmpty {
                        bucket: BucketId(3),
                    },
                ),
            ),
            (
                "cluster-query",
                encode_with_selector(
                    3,
                    &ClusterQuery::Map {
                        known_epoch: Epoch(8),
                    },
                ),
            ),
            (
                "fates",
                encode_with_selector(
                    2,
                    &IndexQuery::StripeStates {
                        stripes: Vec::new(),
                    },
                ),
            ),
            (
                "founding",
                encode_with_selector(
                    5,
                    &ClusterResponse::StateMark(Some(StateMark {
                        id: 7 << 99,
                        adopts_all_shards: true,
                    })),
                ),
            ),
            (
                "cluster-query-since",
                encode_with_selector(
                    3,
                    &ClusterQuery::ConfigSince {
                        known_version: ConfigVersion(5),
                    },
                ),
            ),
            ("answer", encode_with_selector(4, &versioned_response)),
            (
                "cluster-answer",
                encode_with_selector(5, &ClusterResponse::Map(None)),
            ),
            (
                "cluster-answer-newest",
                encode_with_selector(5, &ClusterResponse::ConfigUpToDate),
            ),
            ("reply", encode_with_selector(6, &reply)),
            ("refusal", encode_with_selector(6, &rejected_reply)),
            (
                "cluster-reply",
                encode_with_selector(
                    7,
                    &ClusterReply::Ok(
                        tenfour_metadata_client::api::cluster::ClusterSuccess::Epoch(Epoch(9)),
                    ),
                ),
            ),
            ("heartbeat", encode_with_selector(8, &heartbeat)),
            (
                "watch",
                encode_with_selector(9, &(Epoch(8), ConfigVersion(3))),
            ),
            (
                "not-leader",
                encode_with_selector(10, &Some((2u64, "127.0.0.1:7102"))),
            ),
            (
                "status",
                encode_with_selector(
                    11,
                    &ReplicaStatus {
                        replica_id: 1,
                        groups: vec![group_status],
                    },
                ),
            ),
            ("plan", encode_with_selector(12, &replicas)),
            ("append", encode_with_selector(13, &append_request)),
            (
                "appended",
                encode_with_selector(
                    14,
                    &AppendEntriesResponse::<u64>::PartialSuccess(Some(log_id(9))),
                ),
            ),
            (
                "ask-vote",
                encode_with_selector(15, &VoteRequest::new(vote, Some(log_id(9)))),
            ),
            ("vote", encode_with_selector(15, &vote)),
            (
                "voted",
                encode_with_selector(16, &VoteResponse::new(vote, Some(log_id(9)), true)),
            ),
            (
                "snapshot",
                encode_with_selector(
                    17,
                    &SnapshotBegin {
                        vote,
                        meta: snapshot_meta,
                    },
                ),
            ),
            (
                "entry",
                encode_with_selector(
                    18,
                    &make_entry(EntryPayload::Membership(
                        sample_membership().membership().clone(),
                    )),
                ),
            ),
            ("membership", encode_with_selector(18, &sample_membership())),
            ("batch", encode_with_selector(19, &batch_with_envelopes(3))),
        ];
        let seeds: Vec<_> = seeds.into_iter().chain(version_message_seeds()).collect();
        replay("metadata_messages", messages, &seeds);
    }

    #[test]
    fn mark_corpus_passes() {
        let marks_by_group: BTreeMap<u16, mark::DurabilityMark> = [
            (
                0,
                mark::DurabilityMark {
                    vote: Some(Vote::new(4, 2)),
                    last_durable_index: Some(300),
                },
            ),
            (
                7,
                mark::DurabilityMark {
                    vote: None,
                    last_durable_index: None,
                },
            ),
        ]
        .into();
        let encoded_marks =
            mark::with_checksum(&postcard::to_extend(&marks_by_group, vec![0; 4]).unwrap());
        replay("metadata_marks", marks, &[("two-groups", encoded_marks)]);
    }

    #[test]
    fn journal_is_truncated_after_last_intact_batch() {
        let encode_batch = |items: &[Vec<u8>]| {
            let body = items.concat();
            let mut out = vec![1];
            out.extend_from_slice(&(items.len() as u32).to_le_bytes());
            out.extend_from_slice(&77u64.to_le_bytes());
            out.extend_from_slice(&body);
            out.push(3);
            out.extend_from_slice(&xxh3_64(&body).to_le_bytes());
            out.extend_from_slice(b"FJL\x03");
            out
        };
        let encode_item = |key: &[u8], value: &[u8]| {
            let mut out = vec![2, 0, 0];
            out.extend_from_slice(&5u64.to_le_bytes());
            out.extend_from_slice(&(key.len() as u16).to_le_bytes());
            out.extend_from_slice(&(value.len() as u32).to_le_bytes());
            out.extend_from_slice(&(value.len() as u32).to_le_bytes());
            out.extend_from_slice(key);
            out.extend_from_slice(value);
            out
        };
        let encode_clear_item = || [&[4][..], &5u64.to_le_bytes()].concat();
        let intact_batch = encode_batch(&[
            encode_item(b"key", b"value"),
            encode_clear_item(),
            encode_item(b"k", b""),
        ]);
        let torn_journal = [
            &intact_batch[..],
            &encode_batch(&[encode_item(b"key", b"value")])[..30],
            &[0; 40],
        ]
        .concat();
        let seeds = [
            ("empty-batch", encode_batch(&[])),
            ("batch", intact_batch.clone()),
            ("torn", torn_journal),
        ];
        replay("metadata_journal", journal, &seeds);
        assert!(!journal(&[0; 100]));
    }

    #[test]
    fn incremental_corpus_passes() {
        let dir = tempfile::tempdir().unwrap();
        let store = FjallStore::open(dir.path()).unwrap();
        let mut changes = Changes::default();
        changes.set(Space::Objects, b"photos/1".to_vec(), Some(b"one".to_vec()));
        changes.set(Space::Objects, b"photos/2".to_vec(), None);
        store.commit_entries(&(5..=6), changes).unwrap();
        let change_log_bytes = std::fs::read(dir.path().join("changed/0000000000000005")).unwrap();
        let changed_keys = store.changed_keys(4, 6).unwrap().unwrap();
        let mut stream = Vec::new();
        write_increment(&*store.freeze().unwrap(), &changed_keys, &mut stream).unwrap();
        let to_snapshot = |(group_id, applied_index)| GroupSnapshot {
            group: MetaGroupId(group_id),
            applied_index,
            first_chunk_number: 1,
            chunk_count: 2,
            bytes: 300,
        };
        let snapshots = [(0, 7), (1, 300)].map(to_snapshot).to_vec();
        let catalogue = Catalogue {
            cluster: ClusterId([9; 16]),
            number: 3,
            created_ms: 1 << 40,
            snapshots,
        };
        let incremental_backup = Backup {
            series_id: 7 << 99,
            parent_number: 2,
            base_log_indexes: vec![(MetaGroupId(1), 200)],
            ..Backup::from(catalogue.clone())
        };
        let prefix_with_selector =
            |format_selector: u8, bytes: Vec<u8>| [vec![format_selector], bytes].concat();
        let seeds = [
            ("notes", prefix_with_selector(0, change_log_bytes)),
            ("increment", prefix_with_selector(1, stream)),
            (
                "first-catalogue",
                prefix_with_selector(2, catalogue.to_bytes()),
            ),
            (
                "catalogue",
                prefix_with_selector(2, incremental_backup.to_bytes()),
            ),
        ];
        replay("metadata_increments", increments, &seeds);
    }

    #[test]
    fn snapshot_corpus_passes() {
        let mut table = MemoryTable::default();
        table.put(Space::State, b"a".to_vec(), b"one".to_vec());
        table.put(Space::Objects, b"b".to_vec(), Vec::new());
        table.put(Space::Objects, vec![0xff; 300], vec![7; 500]);
        let mut stream = Vec::new();
        write_snapshot(&table, &mut stream).unwrap();
        let mut empty_stream = Vec::new();
        write_snapshot(&MemoryTable::default(), &mut empty_stream).unwrap();
        assert_eq!(build_snapshot_stream(b""), empty_stream);
        let encoded_rows = [
            &[1, 1, 0, 0, 0, 3, 0, 0, 0][..],
            b"aone",
            &[3, 1, 0, 0, 0, 0, 0, 0, 0],
            b"b",
        ]
        .concat();
        replay(
            "metadata_snapshot",
            snapshot,
            &[
                ("three-rows", stream),
                ("empty", empty_stream),
                ("rows-alone", encoded_rows),
            ],
        );
    }
}

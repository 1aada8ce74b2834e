//! Property tests of the metadata state machine. They apply arbitrary, repeated and reordered
//! commands, and compare the results with a simple in-memory model.

use super::*;
use crate::state::{is_stripe_index_consistent, is_usage_consistent};
use proptest::prelude::*;
use std::collections::BTreeMap;
use tenfour_metadata_client::api::index::{IndexRejection, IndexSuccess};

const OBJECT_KEYS: [&str; 4] = ["a", "a/b", "b", "ü"];

#[derive(Clone, Debug)]
pub(super) enum Op {
    Put {
        lease_id: u64,
        key_index: usize,
        etag_seed: u64,
        precondition_choice: usize,
    },
    Delete {
        lease_id: u64,
        key_index: usize,
        etag_seed: u64,
        precondition_choice: usize,
    },
    CreateUpload {
        lease_id: u64,
        key_index: usize,
    },
    PutPart {
        lease_id: u64,
        upload_index_from_newest: usize,
        part_number: u32,
        bytes: u64,
    },
    CompleteUpload {
        lease_id: u64,
        upload_index_from_newest: usize,
        leading_parts_to_skip: usize,
    },
    AbortUpload {
        lease_id: u64,
        upload_index_from_newest: usize,
    },
    Repack {
        lease_id: u64,
        key_index: usize,
    },
    ResendCommand {
        command_index_from_newest: usize,
    },
    PublishWatermark {
        lease_id: u64,
        advances_command_watermark: bool,
        advances_read_watermark: bool,
    },
    EndLease2,
    CloseBucket,
    ReopenBucket,
    AdvanceConfigVersion,
    BackfillStripeIndex {
        limit: u32,
    },
    BackfillUsage {
        limit: u32,
    },
}

pub(super) fn ops_strategy(max_ops: usize) -> impl Strategy<Value = Vec<Op>> {
    let lease_id = 1..3u64;
    let key_index = 0..OBJECT_KEYS.len();
    let etag_seed = 0..3u64;
    let precondition_choice = 0..5usize;
    let upload_index = 0..4usize;
    let op = prop_oneof![
        8 => (lease_id.clone(), key_index.clone(), etag_seed.clone(), precondition_choice.clone())
            .prop_map(|(lease_id, key_index, etag_seed, precondition_choice)| Op::Put { lease_id, key_index, etag_seed, precondition_choice }),
        4 => (lease_id.clone(), key_index.clone(), etag_seed, precondition_choice)
            .prop_map(|(lease_id, key_index, etag_seed, precondition_choice)| Op::Delete { lease_id, key_index, etag_seed, precondition_choice }),
        2 => (lease_id.clone(), key_index.clone()).prop_map(|(lease_id, key_index)| Op::CreateUpload { lease_id, key_index }),
        2 => (lease_id.clone(), key_index).prop_map(|(lease_id, key_index)| Op::Repack { lease_id, key_index }),
        6 => (lease_id.clone(), upload_index.clone(), 1..4u32, prop_oneof![Just(3), Just(6 * MIB), Just(23 * MIB)])
            .prop_map(|(lease_id, upload_index, number, bytes)| Op::PutPart { lease_id, upload_index_from_newest: upload_index, part_number: number, bytes }),
        3 => (lease_id.clone(), upload_index.clone(), 0..3usize)
            .prop_map(|(lease_id, upload_index, skipped_parts)| Op::CompleteUpload { lease_id, upload_index_from_newest: upload_index, leading_parts_to_skip: skipped_parts }),
        1 => (lease_id.clone(), upload_index).prop_map(|(lease_id, upload_index)| Op::AbortUpload { lease_id, upload_index_from_newest: upload_index }),
        8 => (0..64usize).prop_map(|age| Op::ResendCommand { command_index_from_newest: age }),
        4 => (lease_id, any::<bool>(), any::<bool>())
            .prop_map(|(lease_id, advances_commands, advances_reads)| Op::PublishWatermark { lease_id, advances_command_watermark: advances_commands, advances_read_watermark: advances_reads }),
        2 => (1..4u32).prop_map(|limit| Op::BackfillStripeIndex { limit }),
        2 => (1..4u32).prop_map(|limit| Op::BackfillUsage { limit }),
        1 => prop_oneof![4 => Just(Op::CloseBucket), 8 => Just(Op::ReopenBucket), 4 => Just(Op::AdvanceConfigVersion), 1 => Just(Op::EndLease2)],
    ];
    prop::collection::vec(op, 1..max_ops)
}

type PartsByNumber = BTreeMap<u32, (CommandId, u64)>;

/// The simplest possible model of the client-visible behaviour.
#[derive(Default)]
struct Model {
    objects: BTreeMap<String, (CommandId, u64, ETag)>,
    uploads: BTreeMap<UploadId, (String, PartsByNumber)>,
    completed_uploads: BTreeMap<UploadId, (CommandId, ETag)>,
    replies: BTreeMap<CommandId, IndexReply>,
    command_watermarks: BTreeMap<u64, u64>,
    is_lease_2_ended: bool,
    is_bucket_closed: bool,
    config_version: u64,
}

impl Model {
    fn apply(&mut self, envelope: &Envelope<IndexCommand>) -> IndexReply {
        let lease_id = envelope.id.lease.0;
        if let Some(reply) = self.replies.get(&envelope.id) {
            return reply.clone();
        }
        if self.is_lease_2_ended && lease_id == 2 {
            return Err(IndexRejection::LeaseEnded);
        }
        if envelope.id.sequence < self.command_watermarks.get(&lease_id).copied().unwrap_or(0) {
            return Err(IndexRejection::BelowWatermark);
        }
        if envelope.config_version.0 < self.config_version {
            return Err(IndexRejection::StaleConfig {
                current: ConfigVersion(self.config_version),
            });
        }
        let reply = if self.is_bucket_closed {
            Err(IndexRejection::BucketClosed)
        } else {
            self.execute_command(envelope)
        };
        self.replies.insert(envelope.id, reply.clone());
        reply
    }

    fn execute_command(&mut self, envelope: &Envelope<IndexCommand>) -> IndexReply {
        match &envelope.command {
            IndexCommand::PutObject {
                key,
                precondition,
                manifest,
                ..
            } => {
                self.check_precondition(key, precondition)?;
                self.store_object(key, manifest);
                Ok(IndexSuccess::Done)
            }
            IndexCommand::DeleteObject {
                key, precondition, ..
            } => {
                self.check_precondition(key, precondition)?;
                Ok(IndexSuccess::Deleted {
                    existed: self.objects.remove(key.as_str()).is_some(),
                })
            }
            IndexCommand::CreateUpload { key, .. } => {
                self.uploads.insert(
                    UploadId(envelope.id),
                    (key.as_str().to_owned(), PartsByNumber::new()),
                );
                Ok(IndexSuccess::Done)
            }
            IndexCommand::PutPart { upload, part, .. } => {
                let (_, parts) = self
                    .uploads
                    .get_mut(upload)
                    .ok_or(IndexRejection::NoSuchUpload)?;
                parts.insert(part.number, (part.command_id, part.size));
                Ok(IndexSuccess::Done)
            }
            IndexCommand::AbortUpload { upload, .. } => {
                self.uploads
                    .remove(upload)
                    .ok_or(IndexRejection::NoSuchUpload)?;
                Ok(IndexSuccess::Done)
            }
            IndexCommand::CompleteUpload {
                key,
                upload,
                precondition,
                manifest,
                ..
            } => {
                if let Some(&(version_command_id, etag)) = self.completed_uploads.get(upload) {
                    return Ok(IndexSuccess::Completed {
                        version_command_id,
                        etag,
                    });
                }
                let (_, stored_parts) = self
                    .uploads
                    .get(upload)
                    .ok_or(IndexRejection::NoSuchUpload)?;
                let Body::Parts { parts, .. } = &manifest.body else {
                    panic!("the manifest of a CompleteUpload must have a `Body::Parts`")
                };
                if parts.is_empty() {
                    return Err(IndexRejection::Malformed(
                        "a completed object must consist of its upload's parts, and its version \
                         must be the command id"
                            .into(),
                    ));
                }
                for (position, part) in parts.iter().enumerate() {
                    if stored_parts.get(&part.number) != Some(&(part.version, part.bytes)) {
                        return Err(IndexRejection::InvalidPart(part.number));
                    }
                    if position + 1 < parts.len() && part.bytes < 5 * MIB {
                        return Err(IndexRejection::PartTooSmall(part.number));
                    }
                }
                self.check_precondition(key, precondition)?;
                self.uploads.remove(upload);
                self.completed_uploads
                    .insert(*upload, (manifest.version, manifest.etag));
                self.store_object(key, manifest);
                Ok(IndexSuccess::Completed {
                    version_command_id: manifest.version,
                    etag: manifest.etag,
                })
            }
            IndexCommand::Repack { key, .. } => {
                // Multipart objects are not repacked.
                let stored_object = self
                    .objects
                    .get(key.as_str())
                    .filter(|(_, _, etag)| etag.parts.is_none());
                stored_object
                    .map(|_| IndexSuccess::Done)
                    .ok_or(IndexRejection::PreconditionFailed)
            }
            IndexCommand::Fence { .. }
            | IndexCommand::AdvanceWatermark { .. }
            | IndexCommand::ClearOverrides { .. }
            | IndexCommand::SpreadShards { .. }
            | IndexCommand::BuildStripeIndex { .. }
            | IndexCommand::CountUsage { .. } => {
                panic!("the model handles only the commands that clients send")
            }
            other => panic!("unexpected command for an unversioned bucket: {other:?}"),
        }
    }

    fn store_object(&mut self, key: &ObjectKey, manifest: &Manifest) {
        self.objects.insert(
            key.as_str().to_owned(),
            (manifest.version, manifest.size, manifest.etag),
        );
    }

    fn check_precondition(
        &self,
        key: &ObjectKey,
        precondition: &Precondition,
    ) -> Result<(), IndexRejection> {
        let stored_object = self.objects.get(key.as_str());
        let (is_satisfied, requires_object) = match precondition {
            Precondition::None => (true, false),
            Precondition::Absent => (stored_object.is_none(), false),
            Precondition::Present => (stored_object.is_some(), true),
            Precondition::Match(etags) => (
                stored_object.is_some_and(|(_, _, stored_etag)| etags.contains(stored_etag)),
                true,
            ),
            Precondition::Version(version) => (
                stored_object.is_some_and(|(stored_version, _, _)| stored_version == version),
                false,
            ),
        };
        match (is_satisfied, stored_object) {
            (true, _) => Ok(()),
            (false, None) if requires_object => Err(IndexRejection::NoSuchKey),
            (false, _) => Err(IndexRejection::PreconditionFailed),
        }
    }
}

/// Rewrites a PUT of a one-byte object so that it shares its stripe with the PUTs that have nearby
/// sequence numbers. Other commands are returned unchanged.
pub(super) fn into_shared_stripe(command_id: CommandId, mut command: IndexCommand) -> IndexCommand {
    const OBJECTS_PER_STRIPE: u64 = 16;
    if let IndexCommand::PutObject {
        manifest, stripes, ..
    }
    | IndexCommand::PutVersion {
        manifest, stripes, ..
    } = &mut command
        && manifest.size == 1
    {
        // Derive the stripe id from the highest sequence number that shares the stripe. With a
        // lower id, the watermark could pass the stripe while later PUTs still need it. Their
        // commits would then be rejected.
        let last_command_id = CommandId {
            sequence: command_id.sequence / OBJECTS_PER_STRIPE * OBJECTS_PER_STRIPE
                + OBJECTS_PER_STRIPE
                - 1,
            ..command_id
        };
        let (row, extent) = stripe_with_extent(last_command_id, 999, OBJECTS_PER_STRIPE as u32);
        let extent = Extent {
            offset: (command_id.sequence % OBJECTS_PER_STRIPE) as u32,
            bytes: 1,
            ..extent
        };
        (*stripes, manifest.body) = (vec![row], Body::Extents(vec![extent]));
    }
    command
}

/// A replica, the model that it is compared with, and the commands sent so far.
struct ModelHarness {
    replica: Replica,
    model: Model,
    sent_commands: Vec<Envelope<IndexCommand>>,
    uploads: Vec<(UploadId, &'static str)>,
    last_sequence: u64,
}

impl ModelHarness {
    fn apply_op(&mut self, op: &Op) {
        match *op {
            Op::ResendCommand {
                command_index_from_newest,
            } => {
                if let Some(envelope) = self
                    .sent_commands
                    .len()
                    .checked_sub(1 + command_index_from_newest)
                    .and_then(|position| self.sent_commands.get(position))
                    .cloned()
                {
                    self.apply_and_compare(&envelope);
                }
            }
            Op::PublishWatermark {
                lease_id,
                advances_command_watermark,
                advances_read_watermark,
            } => self.publish_watermark(
                lease_id,
                advances_command_watermark,
                advances_read_watermark,
            ),
            Op::EndLease2 => {
                self.replica.apply_fence(Fence::LeaseEnded(LeaseId(2)));
                self.model.is_lease_2_ended = true;
            }
            Op::CloseBucket => {
                self.replica.apply_fence(Fence::BucketClosed(BUCKET));
                self.model.is_bucket_closed = true;
            }
            Op::ReopenBucket => {
                self.replica.apply_fence(Fence::BucketReopened(BUCKET));
                self.model.is_bucket_closed = false;
            }
            Op::AdvanceConfigVersion => {
                self.model.config_version += 1;
                self.replica
                    .apply_fence(Fence::Config(ConfigVersion(self.model.config_version)));
            }
            Op::BackfillStripeIndex { limit } => {
                self.replica
                    .run_command(id(0, 0), IndexCommand::BuildStripeIndex { limit })
                    .unwrap();
            }
            Op::BackfillUsage { limit } => self.replica.backfill_usage(limit),
            ref client_op => {
                if let Some((command_id, command)) = self.build_command(client_op) {
                    // Every seventh command uses the previous configuration version.
                    let version_lag = u64::from(command_id.sequence.is_multiple_of(7));
                    let config_version =
                        ConfigVersion(self.model.config_version.saturating_sub(version_lag));
                    let envelope = Envelope {
                        id: command_id,
                        config_version,
                        command,
                    };
                    self.sent_commands.push(envelope.clone());
                    self.apply_and_compare(&envelope);
                }
            }
        }
    }

    fn apply_and_compare(&mut self, envelope: &Envelope<IndexCommand>) {
        let reply = self.replica.apply_envelope(envelope);
        let expected_reply = self.model.apply(envelope);
        if reply != expected_reply {
            // The replies may differ in one case: a repeated `CompleteUpload`. The replica forgets
            // a completed upload once its object is gone and the object's data has been freed. The
            // model never forgets it.
            let is_completed_object_replaced = matches!(expected_reply, Ok(IndexSuccess::Completed { version_command_id: version, .. })
                if self.model.objects.values().all(|(stored_version, _, _)| *stored_version != version));
            assert!(
                is_completed_object_replaced && reply == Err(IndexRejection::NoSuchUpload),
                "{envelope:?}: got {reply:?}, expected {expected_reply:?}"
            );
            self.model.replies.insert(envelope.id, reply);
        }
    }

    fn publish_watermark(
        &mut self,
        lease_id: u64,
        advances_command_watermark: bool,
        advances_read_watermark: bool,
    ) {
        let commands_below = if advances_command_watermark {
            self.last_sequence.saturating_sub(5)
        } else {
            0
        };
        let reads_below = if advances_read_watermark {
            self.replica.applied_index
        } else {
            0
        };
        let reply = self
            .replica
            .publish_watermark(lease_id, commands_below, reads_below);
        assert_eq!(reply.is_err(), self.model.is_lease_2_ended && lease_id == 2);
        if reply.is_ok() {
            let model_watermark = self.model.command_watermarks.entry(lease_id).or_default();
            *model_watermark = (*model_watermark).max(commands_below);
            let model_watermark = *model_watermark;
            self.model
                .replies
                .retain(|id, _| id.lease.0 != lease_id || id.sequence >= model_watermark);
        }
    }

    fn build_command(&mut self, op: &Op) -> Option<(CommandId, IndexCommand)> {
        self.last_sequence += 1;
        let last_sequence = self.last_sequence;
        let build_precondition =
            |key_index: usize, etag_seed, precondition_choice| match precondition_choice {
                1 => Precondition::Absent,
                2 => Precondition::Present,
                3 => Precondition::Match(vec![etag(etag_seed)]),
                4 => Precondition::Version(
                    self.model
                        .objects
                        .get(OBJECT_KEYS[key_index])
                        .map_or(id(9, 9), |(version, _, _)| *version),
                ),
                _ => Precondition::None,
            };
        Some(match *op {
            Op::Put {
                lease_id,
                key_index,
                etag_seed,
                precondition_choice,
            } => {
                let size = [0, 1, 13 * MIB][last_sequence as usize % 3];
                let command_id = id(lease_id, last_sequence);
                let command = put_command(
                    command_id,
                    OBJECT_KEYS[key_index],
                    size,
                    etag(etag_seed),
                    build_precondition(key_index, etag_seed, precondition_choice),
                );
                (command_id, into_shared_stripe(command_id, command))
            }
            Op::Delete {
                lease_id,
                key_index,
                etag_seed,
                precondition_choice,
            } => {
                let precondition = build_precondition(key_index, etag_seed, precondition_choice);
                (
                    id(lease_id, last_sequence),
                    IndexCommand::DeleteObject {
                        bucket: BUCKET,
                        key: key(OBJECT_KEYS[key_index]),
                        precondition,
                    },
                )
            }
            Op::CreateUpload {
                lease_id,
                key_index,
            } => {
                let command_id = id(lease_id, last_sequence);
                self.uploads
                    .push((UploadId(command_id), OBJECT_KEYS[key_index]));
                (command_id, create_upload_command(OBJECT_KEYS[key_index]))
            }
            Op::PutPart {
                lease_id,
                upload_index_from_newest,
                part_number,
                bytes,
            } => {
                let (upload_id, key_name) = self.recent_upload(upload_index_from_newest)?;
                let command_id = id(lease_id, last_sequence);
                (
                    command_id,
                    put_part_command(command_id, key_name, upload_id, part_number, bytes),
                )
            }
            Op::CompleteUpload {
                lease_id,
                upload_index_from_newest,
                leading_parts_to_skip,
            } => {
                let (upload_id, key_name) = self.recent_upload(upload_index_from_newest)?;
                let stored_parts = self
                    .model
                    .uploads
                    .get(&upload_id)
                    .map(|(_, parts)| parts.clone())
                    .unwrap_or_default();
                let parts: Vec<_> = stored_parts
                    .into_iter()
                    .skip(leading_parts_to_skip)
                    .map(|(number, (version, bytes))| (number, version, bytes))
                    .collect();
                let command_id = id(lease_id, last_sequence);
                (
                    command_id,
                    complete_upload_command(command_id, key_name, upload_id, &parts),
                )
            }
            Op::AbortUpload {
                lease_id,
                upload_index_from_newest,
            } => {
                let (upload_id, key_name) = self.recent_upload(upload_index_from_newest)?;
                (
                    id(lease_id, last_sequence),
                    IndexCommand::AbortUpload {
                        bucket: BUCKET,
                        key: key(key_name),
                        upload: upload_id,
                    },
                )
            }
            Op::Repack {
                lease_id,
                key_index,
            } => {
                let command_id = id(lease_id, last_sequence);
                (
                    command_id,
                    repack_command(&self.replica, command_id, OBJECT_KEYS[key_index]),
                )
            }
            _ => return None,
        })
    }

    fn recent_upload(&self, index_from_newest: usize) -> Option<(UploadId, &'static str)> {
        self.uploads
            .len()
            .checked_sub(1 + index_from_newest)
            .and_then(|position| self.uploads.get(position))
            .copied()
    }

    fn assert_same_objects(&self) {
        for key_name in OBJECT_KEYS {
            let expected_version_and_size = self
                .model
                .objects
                .get(key_name)
                .map(|(version, size, _)| (*version, *size));
            assert_eq!(
                self.replica.object_version_and_size(key_name),
                expected_version_and_size,
                "{key_name}"
            );
        }
    }

    /// Frees the data of overwritten and deleted objects. Then checks that the stripes' live bytes
    /// and the bucket's usage match the model's objects and open uploads.
    fn free_and_check_usage(&mut self) {
        self.replica.drain_release_queue();
        self.assert_same_objects();
        let object_bytes: u64 = self.model.objects.values().map(|(_, size, _)| size).sum();
        let part_bytes: u64 = self
            .model
            .uploads
            .values()
            .flat_map(|(_, parts)| parts.values())
            .map(|(_, bytes)| bytes)
            .sum();
        assert!(is_stripe_index_consistent(&self.replica.table).unwrap());
        self.replica.backfill_usage(u32::MAX);
        let expected_usage = Usage {
            objects: self.model.objects.len() as u64,
            bytes: object_bytes + part_bytes,
        };
        assert_eq!(self.replica.usage(), Some(expected_usage));
        let live_bytes: u64 = self
            .replica
            .live_bytes_per_stripe()
            .iter()
            .map(|(_, bytes)| u64::from(*bytes))
            .sum();
        assert_eq!(live_bytes, object_bytes + part_bytes);
        assert_eq!(self.replica.row_count(Space::ReplacedVersions), 0);
        assert_eq!(
            self.replica.row_count(Space::Objects),
            self.model.objects.len()
        );
    }
}

/// Applies `ops` to a new replica, checking it against the model, and returns the replica.
pub(super) fn run_ops_against_model(ops: &[Op]) -> Replica {
    let replica = Replica::new();
    let model = Model::default();
    let mut harness = ModelHarness {
        replica,
        model,
        sent_commands: Vec::new(),
        uploads: Vec::new(),
        last_sequence: 0,
    };
    for op in ops {
        harness.apply_op(op);
        assert!(
            is_usage_consistent(&harness.replica.table).unwrap(),
            "after {op:?}"
        );
    }
    harness.assert_same_objects();
    harness.free_and_check_usage();
    harness.replica
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn state_machine_matches_model_and_is_deterministic(ops in ops_strategy(120)) {
        let first_replica = run_ops_against_model(&ops);
        let second_replica = run_ops_against_model(&ops);
        prop_assert!(first_replica.table == second_replica.table, "the same commands should produce the same rows");
    }
}

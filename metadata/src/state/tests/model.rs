//! Property tests that apply arbitrary, repeated and reordered commands, and compare the results
//! with a simple map-based model.

use super::*;
use crate::state::{is_stripe_index_consistent, is_usage_consistent};
use proptest::prelude::*;
use std::collections::BTreeMap;
use tenfour_metadata_client::api::index::{IndexDone, IndexRejection};

const NAMES: [&str; 4] = ["a", "a/b", "b", "ü"];

#[derive(Clone, Debug)]
pub(super) enum Op {
    Put {
        lease: u64,
        name: usize,
        tag: u64,
        precondition: usize,
    },
    Delete {
        lease: u64,
        name: usize,
        tag: u64,
        precondition: usize,
    },
    Create {
        lease: u64,
        name: usize,
    },
    Part {
        lease: u64,
        upload: usize,
        number: u32,
        bytes: u64,
    },
    Complete {
        lease: u64,
        upload: usize,
        skip: usize,
    },
    Abort {
        lease: u64,
        upload: usize,
    },
    Repack {
        lease: u64,
        name: usize,
    },
    Repeat {
        index: usize,
    },
    Watermark {
        lease: u64,
        commands: bool,
        reads: bool,
    },
    EndLease,
    Close,
    Reopen,
    Config,
    List {
        limit: u32,
    },
    Count {
        limit: u32,
    },
}

pub(super) fn ops(limit: usize) -> impl Strategy<Value = Vec<Op>> {
    let (lease, name, tag, precondition) = (1..3u64, 0..NAMES.len(), 0..3u64, 0..5usize);
    let upload = 0..4usize;
    let op = prop_oneof![
        8 => (lease.clone(), name.clone(), tag.clone(), precondition.clone())
            .prop_map(|(lease, name, tag, precondition)| Op::Put { lease, name, tag, precondition }),
        4 => (lease.clone(), name.clone(), tag, precondition)
            .prop_map(|(lease, name, tag, precondition)| Op::Delete { lease, name, tag, precondition }),
        2 => (lease.clone(), name.clone()).prop_map(|(lease, name)| Op::Create { lease, name }),
        2 => (lease.clone(), name).prop_map(|(lease, name)| Op::Repack { lease, name }),
        6 => (lease.clone(), upload.clone(), 1..4u32, prop_oneof![Just(3), Just(6 * MIB), Just(23 * MIB)])
            .prop_map(|(lease, upload, number, bytes)| Op::Part { lease, upload, number, bytes }),
        3 => (lease.clone(), upload.clone(), 0..3usize)
            .prop_map(|(lease, upload, skip)| Op::Complete { lease, upload, skip }),
        1 => (lease.clone(), upload).prop_map(|(lease, upload)| Op::Abort { lease, upload }),
        8 => (0..64usize).prop_map(|index| Op::Repeat { index }),
        4 => (lease, any::<bool>(), any::<bool>())
            .prop_map(|(lease, commands, reads)| Op::Watermark { lease, commands, reads }),
        2 => (1..4u32).prop_map(|limit| Op::List { limit }),
        2 => (1..4u32).prop_map(|limit| Op::Count { limit }),
        1 => prop_oneof![4 => Just(Op::Close), 8 => Just(Op::Reopen), 4 => Just(Op::Config), 1 => Just(Op::EndLease)],
    ];
    prop::collection::vec(op, 1..limit)
}

type Parts = BTreeMap<u32, (CommandId, u64)>;

/// The simplest possible model of the client-visible behaviour.
#[derive(Default)]
struct Model {
    objects: BTreeMap<String, (CommandId, u64, ETag)>,
    uploads: BTreeMap<UploadId, (String, Parts)>,
    completed: BTreeMap<UploadId, (CommandId, ETag)>,
    replies: BTreeMap<CommandId, IndexReply>,
    commands_below: BTreeMap<u64, u64>,
    is_lease_2_ended: bool,
    closed: bool,
    config: u64,
}

impl Model {
    fn apply(&mut self, envelope: &Envelope<IndexCommand>) -> IndexReply {
        let lease = envelope.id.lease.0;
        if let Some(reply) = self.replies.get(&envelope.id) {
            return reply.clone();
        }
        if self.is_lease_2_ended && lease == 2 {
            return Err(IndexRejection::LeaseEnded);
        }
        if envelope.id.sequence < self.commands_below.get(&lease).copied().unwrap_or(0) {
            return Err(IndexRejection::BelowWatermark);
        }
        if envelope.config.0 < self.config {
            return Err(IndexRejection::StaleConfig {
                current: ConfigVersion(self.config),
            });
        }
        let reply = if self.closed {
            Err(IndexRejection::BucketClosed)
        } else {
            self.run(envelope)
        };
        self.replies.insert(envelope.id, reply.clone());
        reply
    }

    fn run(&mut self, envelope: &Envelope<IndexCommand>) -> IndexReply {
        match &envelope.command {
            IndexCommand::PutObject {
                key,
                precondition,
                manifest,
                ..
            } => {
                self.check(key, precondition)?;
                self.put(key, manifest);
                Ok(IndexDone::Done)
            }
            IndexCommand::DeleteObject {
                key, precondition, ..
            } => {
                self.check(key, precondition)?;
                Ok(IndexDone::Deleted {
                    existed: self.objects.remove(key.as_str()).is_some(),
                })
            }
            IndexCommand::CreateUpload { key, .. } => {
                self.uploads.insert(
                    UploadId(envelope.id),
                    (key.as_str().to_owned(), Parts::new()),
                );
                Ok(IndexDone::Done)
            }
            IndexCommand::PutPart { upload, part, .. } => {
                let (_, parts) = self
                    .uploads
                    .get_mut(upload)
                    .ok_or(IndexRejection::NoSuchUpload)?;
                parts.insert(part.number, (part.version, part.size));
                Ok(IndexDone::Done)
            }
            IndexCommand::AbortUpload { upload, .. } => {
                self.uploads
                    .remove(upload)
                    .ok_or(IndexRejection::NoSuchUpload)?;
                Ok(IndexDone::Done)
            }
            IndexCommand::CompleteUpload {
                key,
                upload,
                precondition,
                manifest,
                ..
            } => {
                if let Some(&(version, etag)) = self.completed.get(upload) {
                    return Ok(IndexDone::Completed { version, etag });
                }
                let (_, stored) = self
                    .uploads
                    .get(upload)
                    .ok_or(IndexRejection::NoSuchUpload)?;
                let Body::Parts { parts, .. } = &manifest.body else {
                    panic!("a completion must have a `Body::Parts`")
                };
                if parts.is_empty() {
                    return Err(IndexRejection::Malformed(
                        "a completed object must consist of its upload's parts, and its version \
                         must be the command id"
                            .into(),
                    ));
                }
                for (position, part) in parts.iter().enumerate() {
                    if stored.get(&part.number) != Some(&(part.version, part.bytes)) {
                        return Err(IndexRejection::InvalidPart(part.number));
                    }
                    if position + 1 < parts.len() && part.bytes < 5 * MIB {
                        return Err(IndexRejection::PartTooSmall(part.number));
                    }
                }
                self.check(key, precondition)?;
                self.uploads.remove(upload);
                self.completed
                    .insert(*upload, (manifest.version, manifest.etag));
                self.put(key, manifest);
                Ok(IndexDone::Completed {
                    version: manifest.version,
                    etag: manifest.etag,
                })
            }
            IndexCommand::Repack { key, .. } => {
                // Multipart objects are not repacked.
                let stored = self
                    .objects
                    .get(key.as_str())
                    .filter(|(_, _, etag)| etag.parts.is_none());
                stored
                    .map(|_| IndexDone::Done)
                    .ok_or(IndexRejection::PreconditionFailed)
            }
            IndexCommand::Fence { .. }
            | IndexCommand::Watermark { .. }
            | IndexCommand::ClearOverrides { .. }
            | IndexCommand::SpreadShards { .. }
            | IndexCommand::IndexStripes { .. }
            | IndexCommand::CountUsage { .. } => panic!("not sent by clients"),
            other => panic!("unexpected command for an unversioned bucket: {other:?}"),
        }
    }

    fn put(&mut self, key: &ObjectKey, manifest: &Manifest) {
        self.objects.insert(
            key.as_str().to_owned(),
            (manifest.version, manifest.size, manifest.etag),
        );
    }

    fn check(&self, key: &ObjectKey, precondition: &Precondition) -> Result<(), IndexRejection> {
        let stored = self.objects.get(key.as_str());
        let (is_satisfied, requires_object) = match precondition {
            Precondition::None => (true, false),
            Precondition::Absent => (stored.is_none(), false),
            Precondition::Present => (stored.is_some(), true),
            Precondition::Match(tags) => {
                (stored.is_some_and(|(_, _, tag)| tags.contains(tag)), true)
            }
            Precondition::Version(version) => {
                (stored.is_some_and(|(known, _, _)| known == version), false)
            }
        };
        match (is_satisfied, stored) {
            (true, _) => Ok(()),
            (false, None) if requires_object => Err(IndexRejection::NoSuchKey),
            (false, _) => Err(IndexRejection::PreconditionFailed),
        }
    }
}

/// Rewrites a PUT of a one-byte object to use a stripe that neighbouring commands share.
pub(super) fn into_shared_stripe(id: CommandId, mut command: IndexCommand) -> IndexCommand {
    const OBJECTS: u64 = 16;
    if let IndexCommand::PutObject {
        manifest, stripes, ..
    }
    | IndexCommand::PutVersion {
        manifest, stripes, ..
    } = &mut command
        && manifest.size == 1
    {
        // Derive the stripe id from the last of those commands, so that the watermark has not
        // passed it.
        let last = CommandId {
            sequence: id.sequence / OBJECTS * OBJECTS + OBJECTS - 1,
            ..id
        };
        let (row, extent) = stripe(last, 999, OBJECTS as u32);
        let extent = Extent {
            offset: (id.sequence % OBJECTS) as u32,
            bytes: 1,
            ..extent
        };
        (*stripes, manifest.body) = (vec![row], Body::Extents(vec![extent]));
    }
    command
}

/// A replica, its model, and the commands sent so far.
struct Harness {
    replica: Replica,
    model: Model,
    sent: Vec<Envelope<IndexCommand>>,
    uploads: Vec<(UploadId, &'static str)>,
    next_sequence: u64,
}

impl Harness {
    fn step(&mut self, op: &Op) {
        match *op {
            Op::Repeat { index } => {
                if let Some(envelope) = self
                    .sent
                    .len()
                    .checked_sub(1 + index)
                    .and_then(|position| self.sent.get(position))
                    .cloned()
                {
                    self.compare(&envelope);
                }
            }
            Op::Watermark {
                lease,
                commands,
                reads,
            } => self.watermark(lease, commands, reads),
            Op::EndLease => {
                self.replica.fence(Fence::LeaseEnded(LeaseId(2)));
                self.model.is_lease_2_ended = true;
            }
            Op::Close => {
                self.replica.fence(Fence::BucketClosed(BUCKET));
                self.model.closed = true;
            }
            Op::Reopen => {
                self.replica.fence(Fence::BucketReopened(BUCKET));
                self.model.closed = false;
            }
            Op::Config => {
                self.model.config += 1;
                self.replica
                    .fence(Fence::Config(ConfigVersion(self.model.config)));
            }
            Op::List { limit } => {
                self.replica
                    .run(id(0, 0), IndexCommand::IndexStripes { limit })
                    .unwrap();
            }
            Op::Count { limit } => self.replica.count_usage(limit),
            ref client_op => {
                if let Some((id, command)) = self.command(client_op) {
                    // Every seventh command uses the previous configuration version.
                    let version_lag = u64::from(id.sequence.is_multiple_of(7));
                    let config = ConfigVersion(self.model.config.saturating_sub(version_lag));
                    let envelope = Envelope {
                        id,
                        config,
                        command,
                    };
                    self.sent.push(envelope.clone());
                    self.compare(&envelope);
                }
            }
        }
    }

    fn compare(&mut self, envelope: &Envelope<IndexCommand>) {
        let reply = self.replica.apply(envelope);
        let expected = self.model.apply(envelope);
        if reply != expected {
            // A completed upload is forgotten once its object has been replaced and released.
            let is_forgotten = matches!(expected, Ok(IndexDone::Completed { version, .. })
                if self.model.objects.values().all(|(known, _, _)| *known != version));
            assert!(
                is_forgotten && reply == Err(IndexRejection::NoSuchUpload),
                "{envelope:?}: got {reply:?}, expected {expected:?}"
            );
            self.model.replies.insert(envelope.id, reply);
        }
    }

    fn watermark(&mut self, lease: u64, commands: bool, reads: bool) {
        let below = if commands {
            self.next_sequence.saturating_sub(5)
        } else {
            0
        };
        let reads_below = if reads { self.replica.index } else { 0 };
        let reply = self.replica.watermark(lease, below, reads_below);
        assert_eq!(reply.is_err(), self.model.is_lease_2_ended && lease == 2);
        if reply.is_ok() {
            let known = self.model.commands_below.entry(lease).or_default();
            *known = (*known).max(below);
            let known = *known;
            self.model
                .replies
                .retain(|id, _| id.lease.0 != lease || id.sequence >= known);
        }
    }

    fn command(&mut self, op: &Op) -> Option<(CommandId, IndexCommand)> {
        self.next_sequence += 1;
        let sequence = self.next_sequence;
        let precondition = |name: usize, tag, index| match index {
            1 => Precondition::Absent,
            2 => Precondition::Present,
            3 => Precondition::Match(vec![etag(tag)]),
            4 => Precondition::Version(
                self.model
                    .objects
                    .get(NAMES[name])
                    .map_or(id(9, 9), |(version, _, _)| *version),
            ),
            _ => Precondition::None,
        };
        Some(match *op {
            Op::Put {
                lease,
                name,
                tag,
                precondition: index,
            } => {
                let size = [0, 1, 13 * MIB][sequence as usize % 3];
                let id = id(lease, sequence);
                let command = put_command(
                    id,
                    NAMES[name],
                    size,
                    etag(tag),
                    precondition(name, tag, index),
                );
                (id, into_shared_stripe(id, command))
            }
            Op::Delete {
                lease,
                name,
                tag,
                precondition: index,
            } => {
                let precondition = precondition(name, tag, index);
                (
                    id(lease, sequence),
                    IndexCommand::DeleteObject {
                        bucket: BUCKET,
                        key: key(NAMES[name]),
                        precondition,
                    },
                )
            }
            Op::Create { lease, name } => {
                let id = id(lease, sequence);
                self.uploads.push((UploadId(id), NAMES[name]));
                (id, create_command(NAMES[name]))
            }
            Op::Part {
                lease,
                upload,
                number,
                bytes,
            } => {
                let (upload, name) = self.upload(upload)?;
                let id = id(lease, sequence);
                (id, part_command(id, name, upload, number, bytes))
            }
            Op::Complete {
                lease,
                upload,
                skip,
            } => {
                let (upload, name) = self.upload(upload)?;
                let stored = self
                    .model
                    .uploads
                    .get(&upload)
                    .map(|(_, parts)| parts.clone())
                    .unwrap_or_default();
                let parts: Vec<_> = stored
                    .into_iter()
                    .skip(skip)
                    .map(|(number, (version, bytes))| (number, version, bytes))
                    .collect();
                let id = id(lease, sequence);
                (id, complete_command(id, name, upload, &parts))
            }
            Op::Abort { lease, upload } => {
                let (upload, name) = self.upload(upload)?;
                (
                    id(lease, sequence),
                    IndexCommand::AbortUpload {
                        bucket: BUCKET,
                        key: key(name),
                        upload,
                    },
                )
            }
            Op::Repack { lease, name } => {
                let id = id(lease, sequence);
                (id, repack_command(&self.replica, id, NAMES[name]))
            }
            _ => return None,
        })
    }

    /// Returns the `age`-th most recent upload.
    fn upload(&self, age: usize) -> Option<(UploadId, &'static str)> {
        self.uploads
            .len()
            .checked_sub(1 + age)
            .and_then(|position| self.uploads.get(position))
            .copied()
    }

    fn assert_same_objects(&self) {
        for name in NAMES {
            let expected = self
                .model
                .objects
                .get(name)
                .map(|(version, size, _)| (*version, *size));
            assert_eq!(self.replica.object(name), expected, "{name}");
        }
    }

    /// Releases all replaced data, and checks that the stripe table holds exactly the bytes of
    /// objects and open uploads.
    fn release_and_check(&mut self) {
        self.replica.release_all();
        self.assert_same_objects();
        let objects: u64 = self.model.objects.values().map(|(_, size, _)| size).sum();
        let parts: u64 = self
            .model
            .uploads
            .values()
            .flat_map(|(_, parts)| parts.values())
            .map(|(_, bytes)| bytes)
            .sum();
        assert!(is_stripe_index_consistent(&self.replica.table).unwrap());
        self.replica.count_usage(u32::MAX);
        let expected = Usage {
            objects: self.model.objects.len() as u64,
            bytes: objects + parts,
        };
        assert_eq!(self.replica.usage(), Some(expected));
        let live: u64 = self
            .replica
            .live_bytes()
            .iter()
            .map(|(_, bytes)| u64::from(*bytes))
            .sum();
        assert_eq!(live, objects + parts);
        assert_eq!(self.replica.rows(Space::Past), 0);
        assert_eq!(self.replica.rows(Space::Objects), self.model.objects.len());
    }
}

/// Applies `ops` to a new replica, checking it against the model, and returns the replica.
pub(super) fn replay(ops: &[Op]) -> Replica {
    let (replica, model) = (Replica::new(), Model::default());
    let mut harness = Harness {
        replica,
        model,
        sent: Vec::new(),
        uploads: Vec::new(),
        next_sequence: 0,
    };
    for op in ops {
        harness.step(op);
        assert!(
            is_usage_consistent(&harness.replica.table).unwrap(),
            "after {op:?}"
        );
    }
    harness.assert_same_objects();
    harness.release_and_check();
    harness.replica
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn the_state_machine_does_what_the_model_does(ops in ops(120)) {
        let once = replay(&ops);
        let again = replay(&ops);
        prop_assert!(once.table == again.table, "the same commands should produce the same rows");
    }
}

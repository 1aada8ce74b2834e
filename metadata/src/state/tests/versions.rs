//! Tests of object versioning. Random commands, including retries, are applied to a metadata
//! replica and to a simple model, and the results are compared.

use super::model::into_shared_stripe;
use super::*;
use crate::state::index::dates::clamp_timestamps;
use crate::state::{is_stripe_index_consistent, is_usage_consistent};
use proptest::prelude::*;
use std::collections::BTreeMap;
use tenfour_metadata_client::api::index::{
    AttributeChange, DeleteConditions, EventKind, EventNotification, IndexRejection, IndexSuccess,
    ListVersionsRequest, NewVersion, VersionEntry, VersionListEntry,
};
use tenfour_types::{Attributes, Retention, RetentionMode, VersionId, VersionRef, Versioning};

const KEY_NAMES: [&str; 4] = ["a", "a\0", "a/b", "ü"];
/// Initial cluster time.
const INITIAL_TIME_MS: u64 = 1000;
/// Retention period of the versions that the test creates with Object Lock retention.
const RETENTION_MS: u64 = 100;

#[derive(Clone, Debug)]
enum Op {
    Put {
        key_index: usize,
        attributes_choice: usize,
        precondition_choice: usize,
    },
    Delete {
        key_index: usize,
        version_choice: usize,
        condition_choice: usize,
        bypass_governance: bool,
    },
    ChangeAttributes {
        key_index: usize,
        version_choice: usize,
        change_choice: usize,
        bypass_governance: bool,
    },
    CreateUpload {
        key_index: usize,
    },
    PutPart {
        upload_index_from_newest: usize,
        part_number: u32,
        bytes: u64,
    },
    Complete {
        upload_index_from_newest: usize,
        attributes_kind: usize,
    },
    ResendCommand {
        command_index_from_newest: usize,
    },
    PublishReadWatermark {
        lease_id: u64,
    },
    SetVersioning {
        is_enabled: bool,
    },
    AdvanceTime,
    AcknowledgeEvents {
        last_event_number: u64,
    },
    BackfillUsage {
        limit: u32,
    },
}

fn ops_strategy() -> impl Strategy<Value = Vec<Op>> {
    let key_index = 0..KEY_NAMES.len();
    let version_choice = 0..6usize;
    let upload_index = 0..3usize;
    let op = prop_oneof![
        10 => (key_index.clone(), 0..9usize, 0..9usize)
            .prop_map(|(key_index, attributes_kind, precondition)| Op::Put { key_index, attributes_choice: attributes_kind, precondition_choice: precondition }),
        8 => (key_index.clone(), version_choice.clone(), 0..12usize, any::<bool>())
            .prop_map(|(key_index, version_choice, condition, bypass_governance)| Op::Delete { key_index, version_choice, condition_choice: condition, bypass_governance }),
        4 => (key_index.clone(), version_choice, 0..7usize, any::<bool>())
            .prop_map(|(key_index, version_choice, change, bypass_governance)| Op::ChangeAttributes { key_index, version_choice, change_choice: change, bypass_governance }),
        2 => key_index.prop_map(|key_index| Op::CreateUpload { key_index }),
        3 => (upload_index.clone(), 1..3u32, prop_oneof![Just(3), Just(6 * MIB)])
            .prop_map(|(upload_index, number, bytes)| Op::PutPart { upload_index_from_newest: upload_index, part_number: number, bytes }),
        3 => (upload_index, 0..9usize).prop_map(|(upload_index, attributes_kind)| Op::Complete { upload_index_from_newest: upload_index, attributes_kind }),
        5 => (0..64usize).prop_map(|age| Op::ResendCommand { command_index_from_newest: age }),
        4 => (1..3u64).prop_map(|lease| Op::PublishReadWatermark { lease_id: lease }),
        3 => prop_oneof![3 => Just(true), 1 => Just(false)].prop_map(|is_enabled| Op::SetVersioning { is_enabled }),
        2 => Just(Op::AdvanceTime),
        1 => (0..9u64).prop_map(|last_number| Op::AcknowledgeEvents { last_event_number: last_number }),
        3 => (1..4u32).prop_map(|limit| Op::BackfillUsage { limit }),
    ];
    prop::collection::vec(op, 1..100)
}

/// The expected client-visible state of a version.
#[derive(Clone, Debug)]
struct ModelVersion {
    command_id: CommandId,
    size: u64,
    etag: ETag,
    modified_ms: u64,
    attributes: Attributes,
}

impl ModelVersion {
    fn from_manifest(manifest: &Manifest, attributes: Attributes) -> Self {
        let Manifest {
            version: command_id,
            size,
            etag,
            modified_ms,
            ..
        } = *manifest;
        Self {
            command_id,
            size,
            etag,
            modified_ms,
            attributes,
        }
    }

    fn delete_marker(command_id: CommandId, modified_ms: u64, version_id: VersionId) -> Self {
        let attributes = Attributes {
            id: version_id,
            is_marker: true,
            ..Attributes::default()
        };
        Self {
            command_id,
            size: 0,
            etag: ETag {
                md5: [0; 16],
                parts: None,
            },
            modified_ms,
            attributes,
        }
    }
}

/// A removed version, which reads in progress may still access.
struct RemovedVersion {
    key_name: String,
    version: ModelVersion,
    /// Raft log index of the command that removed the version.
    removal_log_index: u64,
}

type PartsByNumber = BTreeMap<u32, (CommandId, u64)>;

/// Reference model of S3 versioning. Each key's versions are ordered newest first.
#[derive(Default)]
struct Model {
    versions_by_key: BTreeMap<String, Vec<ModelVersion>>,
    uploads: BTreeMap<UploadId, (String, PartsByNumber)>,
    completed_uploads: BTreeMap<UploadId, (CommandId, ETag, VersionId)>,
    replies: BTreeMap<CommandId, IndexReply>,
    removed_versions: Vec<RemovedVersion>,
    events: Vec<(String, VersionId, EventKind)>,
    acknowledged_event_count: usize,
    now_ms: u64,
    log_index: u64,
}

impl Model {
    /// Applies a command to the model. `assigned_version_id` is the id that the replica assigned to
    /// the new version, if the command created one. The model does not predict version ids. It only
    /// checks that the new id sorts as the newest.
    fn apply(
        &mut self,
        envelope: &Envelope<IndexCommand>,
        assigned_version_id: VersionId,
        log_index: u64,
    ) -> IndexReply {
        // Acknowledging events (`RemoveEvents`) is idempotent, so its reply is not recorded for
        // retries.
        if matches!(envelope.command, IndexCommand::RemoveEvents { .. }) {
            return self.apply_without_deduplication(envelope, assigned_version_id);
        }
        if let Some(reply) = self.replies.get(&envelope.id) {
            return reply.clone();
        }
        self.log_index = log_index;
        // The model reuses the real `clamp_timestamps`, which is tested separately.
        let command = clamp_timestamps(&envelope.command, self.now_ms).into_owned();
        let reply = self.apply_without_deduplication(
            &Envelope {
                command,
                ..*envelope
            },
            assigned_version_id,
        );
        self.replies.insert(envelope.id, reply.clone());
        reply
    }

    fn apply_without_deduplication(
        &mut self,
        envelope: &Envelope<IndexCommand>,
        assigned_version_id: VersionId,
    ) -> IndexReply {
        match &envelope.command {
            IndexCommand::PutObject {
                key,
                precondition,
                manifest,
                ..
            } => {
                check_precondition(self.current_version_of(key.as_str()), precondition)?;
                self.add_version(
                    key.as_str(),
                    ModelVersion::from_manifest(manifest, Attributes::default()),
                    &NewVersion::default(),
                    None,
                )?;
                Ok(IndexSuccess::Done)
            }
            IndexCommand::PutVersion {
                key,
                precondition,
                manifest,
                new_version: version_params,
                ..
            } => {
                check_precondition(self.current_version_of(key.as_str()), precondition)?;
                let attributes = Attributes {
                    id: assigned_version_id,
                    ..version_params.attributes.clone()
                };
                let event_kind = version_params
                    .notification
                    .as_ref()
                    .map(|notification| notification.kind);
                self.add_version(
                    key.as_str(),
                    ModelVersion::from_manifest(manifest, attributes),
                    version_params,
                    event_kind,
                )?;
                Ok(IndexSuccess::Version(assigned_version_id))
            }
            IndexCommand::DeleteObject {
                key, precondition, ..
            } => {
                check_precondition(self.current_version_of(key.as_str()), precondition)?;
                let existed = self.current_version_of(key.as_str()).is_some();
                if existed {
                    self.remove_version(key.as_str(), 0, false)?;
                }
                Ok(IndexSuccess::Deleted { existed })
            }
            IndexCommand::DeleteVersion {
                key,
                version,
                conditions,
                marker_params,
                deleted_ms,
                bypass_governance,
                ..
            } => {
                let key_name = key.as_str();
                let position = self.version_position(key_name, *version);
                let position = position.filter(|position| {
                    version.is_some()
                        || !self.versions_by_key[key_name][*position]
                            .attributes
                            .is_marker
                });
                let existing_version =
                    position.map(|position| &self.versions_by_key[key_name][position]);
                check_precondition(existing_version, &conditions.precondition)?;
                let matches_condition =
                    |expected_value: Option<u64>, get_field: fn(&ModelVersion) -> u64| {
                        expected_value.is_none()
                            || existing_version.is_none()
                            || expected_value == existing_version.map(get_field)
                    };
                let is_only_version = self
                    .versions_by_key
                    .get(key_name)
                    .is_none_or(|versions| versions.len() < 2);
                if !matches_condition(conditions.size, |version| version.size)
                    || !matches_condition(conditions.modified_s, |version| {
                        version.modified_ms / 1000
                    })
                    || (conditions.is_only_version && !is_only_version)
                    || (conditions.is_noncurrent && position.is_none_or(|position| position == 0))
                    || conditions.tags.as_ref().is_some_and(|tags| {
                        existing_version.is_some_and(|version| version.attributes.tags != *tags)
                    })
                {
                    return Err(IndexRejection::PreconditionFailed);
                }
                let event_kind = marker_params
                    .notification
                    .as_ref()
                    .map(|notification| notification.kind);
                if version.is_none() && marker_params.versioning != Versioning::Off {
                    let delete_marker =
                        ModelVersion::delete_marker(envelope.id, *deleted_ms, assigned_version_id);
                    self.add_version(
                        key_name,
                        delete_marker,
                        marker_params,
                        event_kind.map(|_| EventKind::MarkerCreated),
                    )?;
                    return Ok(IndexSuccess::VersionDeleted {
                        version_id: Some(assigned_version_id),
                        is_delete_marker: true,
                    });
                }
                let Some(position) = position else {
                    return Ok(IndexSuccess::VersionDeleted {
                        version_id: None,
                        is_delete_marker: false,
                    });
                };
                let Attributes {
                    id: version_id,
                    is_marker: is_delete_marker,
                    ..
                } = self.versions_by_key[key_name][position].attributes;
                self.remove_version(key_name, position, *bypass_governance)?;
                self.events
                    .extend(event_kind.map(|kind| (key_name.to_owned(), version_id, kind)));
                Ok(IndexSuccess::VersionDeleted {
                    version_id: Some(version_id),
                    is_delete_marker,
                })
            }
            IndexCommand::ChangeAttributes {
                key,
                version,
                change,
                notification,
                ..
            } => {
                let now_ms = self.now_ms;
                let not_found_error = if version.is_some() {
                    IndexRejection::NoSuchVersion
                } else {
                    IndexRejection::NoSuchKey
                };
                let position = self
                    .version_position(key.as_str(), *version)
                    .ok_or(not_found_error.clone())?;
                let attributes =
                    &mut self.versions_by_key.get_mut(key.as_str()).unwrap()[position].attributes;
                if attributes.is_marker {
                    return Err(if version.is_some() {
                        IndexRejection::IsDeleteMarker
                    } else {
                        not_found_error
                    });
                }
                match change {
                    AttributeChange::Tags(tags) => attributes.tags = tags.clone(),
                    AttributeChange::Grants(grants) => attributes.set_access(None, grants.clone()),
                    AttributeChange::LegalHold(is_legal_hold_on) => {
                        (attributes.legal_hold, attributes.hold_was_set) =
                            (*is_legal_hold_on, true);
                    }
                    AttributeChange::Retention {
                        retention,
                        bypass_governance,
                    } => {
                        if !attributes.can_change_retention(*retention, now_ms, *bypass_governance)
                        {
                            return Err(IndexRejection::Locked);
                        }
                        attributes.retention = *retention;
                    }
                    AttributeChange::Imported { .. } => unreachable!("the model has no imports"),
                }
                let version_id = attributes.id;
                self.events.extend(
                    notification.iter().map(|notification| {
                        (key.as_str().to_owned(), version_id, notification.kind)
                    }),
                );
                Ok(IndexSuccess::Version(version_id))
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
            IndexCommand::CompleteUpload {
                key,
                upload,
                manifest,
                ..
            } => {
                if let Some(&(version_command_id, etag, _)) = self.completed_uploads.get(upload) {
                    return Ok(IndexSuccess::Completed {
                        version_command_id,
                        etag,
                    });
                }
                self.complete_upload(
                    *upload,
                    key.as_str(),
                    ModelVersion::from_manifest(manifest, Attributes::default()),
                    &NewVersion::default(),
                )?;
                Ok(IndexSuccess::Completed {
                    version_command_id: manifest.version,
                    etag: manifest.etag,
                })
            }
            IndexCommand::CompleteVersionedUpload {
                key,
                upload,
                manifest,
                new_version: version_params,
                ..
            } => {
                if let Some(&(version_command_id, etag, version_id)) =
                    self.completed_uploads.get(upload)
                {
                    return Ok(IndexSuccess::CompletedVersion {
                        version_command_id,
                        etag,
                        version_id,
                    });
                }
                let attributes = Attributes {
                    id: assigned_version_id,
                    ..version_params.attributes.clone()
                };
                self.complete_upload(
                    *upload,
                    key.as_str(),
                    ModelVersion::from_manifest(manifest, attributes),
                    version_params,
                )?;
                Ok(IndexSuccess::CompletedVersion {
                    version_command_id: manifest.version,
                    etag: manifest.etag,
                    version_id: assigned_version_id,
                })
            }
            IndexCommand::RemoveEvents {
                below_event_number, ..
            } => {
                self.acknowledged_event_count = self
                    .acknowledged_event_count
                    .max((*below_event_number as usize).min(self.events.len()));
                Ok(IndexSuccess::Done)
            }
            other => panic!("unexpected command: {other:?}"),
        }
    }

    fn complete_upload(
        &mut self,
        upload_id: UploadId,
        key_name: &str,
        version: ModelVersion,
        version_params: &NewVersion,
    ) -> Result<(), IndexRejection> {
        let (_, parts) = self
            .uploads
            .get(&upload_id)
            .ok_or(IndexRejection::NoSuchUpload)?;
        if parts.is_empty() {
            return Err(IndexRejection::Malformed(
                "a completed object must consist of its upload's parts, and its version must be \
                 the command id"
                    .into(),
            ));
        }
        let undersized_part = parts
            .iter()
            .rev()
            .skip(1)
            .rfind(|(_, (_, bytes))| *bytes < 5 * MIB);
        if let Some((part_number, _)) = undersized_part {
            return Err(IndexRejection::PartTooSmall(*part_number));
        }
        let completed_upload = (version.command_id, version.etag, version.attributes.id);
        self.add_version(
            key_name,
            version,
            version_params,
            version_params
                .notification
                .as_ref()
                .map(|notification| notification.kind),
        )?;
        self.uploads.remove(&upload_id);
        self.completed_uploads.insert(upload_id, completed_upload);
        Ok(())
    }

    /// Adds `version` as the newest version of a key. Queues an event if `event_kind` is given.
    fn add_version(
        &mut self,
        key_name: &str,
        version: ModelVersion,
        version_params: &NewVersion,
        event_kind: Option<EventKind>,
    ) -> Result<(), IndexRejection> {
        let version_id = version.attributes.id;
        let is_versioning_enabled = version_params.versioning == Versioning::Enabled;
        let null_version_position = self
            .version_position(key_name, Some(VersionRef::Null))
            .filter(|_| !is_versioning_enabled);
        if let Some(position) = null_version_position {
            self.check_object_lock(&self.versions_by_key[key_name][position], false)?;
        }
        let versions = self.versions_by_key.entry(key_name.to_owned()).or_default();
        if version_id != VersionId::default() {
            assert_eq!(
                version_id.nonce,
                if is_versioning_enabled {
                    version_params.nonce
                } else {
                    0
                }
            );
            assert!(
                versions
                    .iter()
                    .all(|candidate| candidate.attributes.id.sequence < version_id.sequence),
                "{version_id:?} must be the newest"
            );
        }
        if let Some(newest) = versions.first_mut() {
            newest.attributes.replaced_ms = version.modified_ms;
        }
        if let Some(position) = null_version_position {
            let removed_version = versions.remove(position);
            self.removed_versions.push(RemovedVersion {
                key_name: key_name.to_owned(),
                version: removed_version,
                removal_log_index: self.log_index,
            });
        }
        versions.insert(0, version);
        self.events
            .extend(event_kind.map(|kind| (key_name.to_owned(), version_id, kind)));
        Ok(())
    }

    /// Permanently deletes a version.
    fn remove_version(
        &mut self,
        key_name: &str,
        position: usize,
        bypass_governance: bool,
    ) -> Result<(), IndexRejection> {
        self.check_object_lock(&self.versions_by_key[key_name][position], bypass_governance)?;
        let versions = self.versions_by_key.get_mut(key_name).unwrap();
        let removed_version = versions.remove(position);
        if let Some(newest) = versions.first_mut() {
            newest.attributes.replaced_ms = 0;
        }
        self.removed_versions.push(RemovedVersion {
            key_name: key_name.to_owned(),
            version: removed_version,
            removal_log_index: self.log_index,
        });
        Ok(())
    }

    fn check_object_lock(
        &self,
        version: &ModelVersion,
        bypass_governance: bool,
    ) -> Result<(), IndexRejection> {
        let Attributes {
            legal_hold,
            retention,
            ..
        } = &version.attributes;
        let is_retained = retention.is_some_and(|retention| {
            retention.until_ms > self.now_ms
                && !(bypass_governance && retention.mode == RetentionMode::Governance)
        });
        if *legal_hold || is_retained {
            Err(IndexRejection::Locked)
        } else {
            Ok(())
        }
    }

    fn version_position(&self, key_name: &str, version_ref: Option<VersionRef>) -> Option<usize> {
        let versions = self.versions_by_key.get(key_name)?;
        versions.iter().position(|candidate| match version_ref {
            None => true,
            Some(VersionRef::Null) => candidate.attributes.id.is_null(),
            Some(VersionRef::Id(id)) => candidate.attributes.id == id,
            Some(VersionRef::Foreign(id)) => candidate.attributes.id.foreign_id == Some(id),
        })
    }

    fn current_version_of(&self, key_name: &str) -> Option<&ModelVersion> {
        self.versions_by_key
            .get(key_name)?
            .first()
            .filter(|version| !version.attributes.is_marker)
    }

    fn has_version(&self, command_id: CommandId) -> bool {
        self.versions_by_key
            .values()
            .flatten()
            .any(|version| version.command_id == command_id)
    }

    /// Returns the entries that a full version listing should contain.
    fn expected_listing(&self) -> Vec<VersionListEntry> {
        let entries_of_key = |(key_name, versions): (&String, &Vec<ModelVersion>)| {
            let to_entry = |(position, version): (usize, &ModelVersion)| {
                // Listings omit grants.
                let mut attributes = version.attributes.clone();
                attributes.set_access(attributes.owner().map(str::to_owned), None);
                VersionListEntry::Version(VersionEntry {
                    key: key_name.clone(),
                    is_latest: position == 0,
                    size: version.size,
                    etag: version.etag,
                    modified_ms: version.modified_ms,
                    checksums: Vec::new(),
                    command_id: version.command_id,
                    attributes,
                })
            };
            versions
                .iter()
                .enumerate()
                .map(to_entry)
                .collect::<Vec<_>>()
        };
        self.versions_by_key
            .iter()
            .flat_map(entries_of_key)
            .collect()
    }
}

fn check_precondition(
    existing_version: Option<&ModelVersion>,
    precondition: &Precondition,
) -> Result<(), IndexRejection> {
    let (is_satisfied, requires_object) = match precondition {
        Precondition::None => (true, false),
        Precondition::Absent => (existing_version.is_none(), false),
        Precondition::Present => (existing_version.is_some(), true),
        Precondition::Match(etags) => (
            existing_version.is_some_and(|version| etags.contains(&version.etag)),
            true,
        ),
        Precondition::Version(command_id) => (
            existing_version.is_some_and(|version| version.command_id == *command_id),
            false,
        ),
    };
    match (is_satisfied, existing_version) {
        (true, _) => Ok(()),
        (false, None) if requires_object => Err(IndexRejection::NoSuchKey),
        (false, _) => Err(IndexRejection::PreconditionFailed),
    }
}

/// A replica, its model, and the commands sent so far.
struct ModelHarness {
    replica: Replica,
    model: Model,
    versioning: Versioning,
    sent_commands: Vec<Envelope<IndexCommand>>,
    uploads: Vec<(UploadId, &'static str)>,
    read_watermarks: [u64; 2],
    last_sequence: u64,
}

impl ModelHarness {
    fn new() -> Self {
        let mut replica = Replica::new();
        let model = Model {
            now_ms: INITIAL_TIME_MS,
            ..Model::default()
        };
        replica.apply_fence(Fence::Time(INITIAL_TIME_MS));
        let versioning = Versioning::Off;
        let sent_commands = Vec::new();
        let uploads = Vec::new();
        Self {
            replica,
            model,
            versioning,
            sent_commands,
            uploads,
            read_watermarks: [0; 2],
            last_sequence: 0,
        }
    }

    fn apply_op(&mut self, op: &Op) {
        match *op {
            Op::ResendCommand {
                command_index_from_newest,
            } => {
                let repeated_command = self
                    .sent_commands
                    .len()
                    .checked_sub(1 + command_index_from_newest)
                    .and_then(|position| self.sent_commands.get(position))
                    .cloned();
                repeated_command
                    .iter()
                    .for_each(|envelope| self.apply_and_compare(envelope));
            }
            Op::PublishReadWatermark { lease_id } => {
                let applied_index = self.replica.applied_index;
                self.replica
                    .publish_watermark(lease_id, 0, applied_index)
                    .unwrap();
                self.read_watermarks[lease_id as usize - 1] = applied_index;
            }
            Op::BackfillUsage { limit } => self.replica.backfill_usage(limit),
            Op::SetVersioning { is_enabled } => {
                self.versioning = if is_enabled {
                    Versioning::Enabled
                } else {
                    Versioning::Suspended
                };
            }
            Op::AdvanceTime => {
                self.model.now_ms += RETENTION_MS / 2;
                self.replica.apply_fence(Fence::Time(self.model.now_ms));
                self.replica.apply_fence(Fence::Time(self.model.now_ms - 1));
            }
            ref client_op => {
                self.last_sequence += 1;
                let command_id = id(1 + self.last_sequence % 2, self.last_sequence);
                if let Some(command) = self.build_command(command_id, client_op) {
                    let envelope = envelope(command_id, into_shared_stripe(command_id, command));
                    self.sent_commands.push(envelope.clone());
                    self.apply_and_compare(&envelope);
                }
            }
        }
        self.assert_same_versions();
        assert!(
            is_usage_consistent(&self.replica.table).unwrap(),
            "after {op:?}"
        );
    }

    fn apply_and_compare(&mut self, envelope: &Envelope<IndexCommand>) {
        let reply = self.replica.apply_envelope(envelope);
        let assigned_version_id = match reply {
            Ok(
                IndexSuccess::Version(version_id)
                | IndexSuccess::CompletedVersion { version_id, .. }
                | IndexSuccess::VersionDeleted {
                    version_id: Some(version_id),
                    ..
                },
            ) => version_id,
            _ => VersionId::default(),
        };
        let expected_reply =
            self.model
                .apply(envelope, assigned_version_id, self.replica.applied_index);
        if reply != expected_reply {
            // The replies may differ in one case: a repeated request to complete an upload. The
            // replica forgets a completed upload once its version is deleted and the data freed.
            // The model never forgets it.
            let is_upload_forgotten = match expected_reply {
                Ok(
                    IndexSuccess::Completed {
                        version_command_id, ..
                    }
                    | IndexSuccess::CompletedVersion {
                        version_command_id, ..
                    },
                ) => !self.model.has_version(version_command_id),
                _ => false,
            };
            assert!(
                is_upload_forgotten && reply == Err(IndexRejection::NoSuchUpload),
                "{envelope:?}: got {reply:?}, expected {expected_reply:?}"
            );
            self.model.replies.insert(envelope.id, reply);
        }
    }

    fn build_command(&mut self, command_id: CommandId, op: &Op) -> Option<IndexCommand> {
        let bucket = BUCKET;
        Some(match *op {
            Op::Put {
                key_index,
                attributes_choice,
                precondition_choice,
            } => {
                let size = [0, 1, 1, 13 * MIB][command_id.sequence as usize % 4];
                let precondition = self.build_precondition(
                    self.model.current_version_of(KEY_NAMES[key_index]),
                    precondition_choice,
                );
                let put = put_command(
                    command_id,
                    KEY_NAMES[key_index],
                    size,
                    etag(command_id.sequence % 3),
                    precondition,
                );
                let version_params =
                    self.build_version_params(command_id, attributes_choice, EventKind::Put);
                let is_plain_put = self.versioning == Versioning::Off
                    && version_params.notification.is_none()
                    && version_params.attributes == Attributes::default();
                match put {
                    IndexCommand::PutObject {
                        bucket,
                        key,
                        precondition,
                        manifest,
                        stripes,
                    } if !is_plain_put => IndexCommand::PutVersion {
                        bucket,
                        key,
                        precondition,
                        manifest,
                        stripes,
                        new_version: version_params,
                    },
                    put => put,
                }
            }
            Op::Delete {
                key_index,
                version_choice,
                condition_choice,
                bypass_governance,
            } => {
                let version_ref = self.pick_version(KEY_NAMES[key_index], version_choice);
                let marker_params = self.build_version_params(command_id, 0, EventKind::Deleted);
                if self.versioning == Versioning::Off
                    && version_ref.is_none()
                    && marker_params.notification.is_none()
                {
                    return Some(delete_command(KEY_NAMES[key_index]));
                }
                let position = self
                    .model
                    .version_position(KEY_NAMES[key_index], version_ref);
                let existing_version = position
                    .map(|position| &self.model.versions_by_key[KEY_NAMES[key_index]][position]);
                let conditions = DeleteConditions {
                    precondition: self.build_precondition(existing_version, condition_choice),
                    modified_s: (condition_choice == 6).then_some(command_id.sequence % 2),
                    size: (condition_choice == 7).then(|| {
                        existing_version.map_or(0, |existing_version| {
                            existing_version.size + u64::from(command_id.sequence.is_multiple_of(3))
                        })
                    }),
                    is_only_version: condition_choice == 8,
                    is_noncurrent: condition_choice == 9,
                    tags: (condition_choice == 10).then(|| {
                        let existing_version =
                            existing_version.filter(|_| !command_id.sequence.is_multiple_of(3));
                        existing_version
                            .map(|existing_version| existing_version.attributes.tags.clone())
                            .unwrap_or_default()
                    }),
                };
                IndexCommand::DeleteVersion {
                    bucket,
                    key: key(KEY_NAMES[key_index]),
                    version: version_ref,
                    conditions,
                    marker_params,
                    deleted_ms: command_id.sequence,
                    bypass_governance,
                }
            }
            Op::ChangeAttributes {
                key_index,
                version_choice,
                change_choice,
                bypass_governance,
            } => {
                let retention_change = |mode, until_ms| AttributeChange::Retention {
                    retention: Some(Retention { mode, until_ms }),
                    bypass_governance,
                };
                let until_ms = self.model.now_ms + RETENTION_MS / 2;
                let change = match change_choice {
                    0 => AttributeChange::Tags(vec![(
                        "changed".into(),
                        command_id.sequence.to_string(),
                    )]),
                    1 => AttributeChange::Tags(Vec::new()),
                    2 => AttributeChange::LegalHold(command_id.sequence.is_multiple_of(2)),
                    3 => retention_change(RetentionMode::Governance, until_ms),
                    4 => retention_change(RetentionMode::Compliance, until_ms),
                    5 => AttributeChange::Grants(Some("[]".into())),
                    _ => AttributeChange::Retention {
                        retention: None,
                        bypass_governance,
                    },
                };
                let event_notification =
                    notification_for_every_third_command(command_id, EventKind::TagsPut);
                let version_ref = self.pick_version(KEY_NAMES[key_index], version_choice);
                IndexCommand::ChangeAttributes {
                    bucket,
                    key: key(KEY_NAMES[key_index]),
                    version: version_ref,
                    change,
                    notification: event_notification,
                }
            }
            Op::CreateUpload { key_index } => {
                self.uploads
                    .push((UploadId(command_id), KEY_NAMES[key_index]));
                create_upload_command(KEY_NAMES[key_index])
            }
            Op::PutPart {
                upload_index_from_newest,
                part_number,
                bytes,
            } => {
                let (upload_id, key_name) = self.recent_upload(upload_index_from_newest)?;
                put_part_command(command_id, key_name, upload_id, part_number, bytes)
            }
            Op::Complete {
                upload_index_from_newest,
                attributes_kind: attributes_choice,
            } => {
                let (upload_id, key_name) = self.recent_upload(upload_index_from_newest)?;
                let parts = self
                    .model
                    .uploads
                    .get(&upload_id)
                    .map(|(_, parts)| parts.clone())
                    .unwrap_or_default();
                let parts: Vec<_> = parts
                    .into_iter()
                    .map(|(number, (part_command_id, bytes))| (number, part_command_id, bytes))
                    .collect();
                let version_params =
                    self.build_version_params(command_id, attributes_choice, EventKind::Complete);
                match complete_upload_command(command_id, key_name, upload_id, &parts) {
                    IndexCommand::CompleteUpload {
                        bucket,
                        key,
                        upload,
                        precondition,
                        manifest,
                    } if self.versioning != Versioning::Off => {
                        IndexCommand::CompleteVersionedUpload {
                            bucket,
                            key,
                            upload,
                            precondition,
                            manifest,
                            new_version: version_params,
                        }
                    }
                    command => command,
                }
            }
            Op::AcknowledgeEvents { last_event_number } => IndexCommand::RemoveEvents {
                notification_target: EVENT_TARGET.into(),
                below_event_number: last_event_number + 1,
                error: String::new(),
                dropped_event_numbers: Vec::new(),
            },
            _ => return None,
        })
    }

    fn build_version_params(
        &self,
        command_id: CommandId,
        attributes_choice: usize,
        event_kind: EventKind,
    ) -> NewVersion {
        let retention = |mode| {
            Some(Retention {
                mode,
                until_ms: self.model.now_ms + RETENTION_MS,
            })
        };
        let defaults = Attributes::default();
        let attributes = match attributes_choice {
            1 => Attributes {
                tags: vec![("made by".into(), command_id.sequence.to_string())],
                ..defaults
            },
            2 => Attributes {
                retention: retention(RetentionMode::Governance),
                ..defaults
            },
            3 => Attributes {
                retention: retention(RetentionMode::Compliance),
                ..defaults
            },
            4 => Attributes {
                legal_hold: true,
                ..defaults
            },
            5 => Attributes {
                storage_class: Some("STANDARD_IA".into()),
                ..defaults
            },
            _ => defaults,
        };
        let versioning = self.versioning;
        let nonce = 1 + command_id.sequence * 7919;
        NewVersion {
            versioning,
            nonce,
            attributes,
            notification: notification_for_every_third_command(command_id, event_kind),
            has_default_retention: false,
        }
    }

    fn build_precondition(
        &self,
        existing_version: Option<&ModelVersion>,
        precondition_choice: usize,
    ) -> Precondition {
        match precondition_choice {
            1 => Precondition::Absent,
            2 => Precondition::Present,
            3 => Precondition::Match(vec![etag(1)]),
            4 => Precondition::Version(
                existing_version.map_or(id(9, 9), |version| version.command_id),
            ),
            5 => Precondition::Version(id(9, 9)),
            _ => Precondition::None,
        }
    }

    /// Picks the version that a request names: none, the null version, the last removed version, or
    /// one of the two newest versions.
    fn pick_version(&self, key_name: &str, version_choice: usize) -> Option<VersionRef> {
        let version_ref = |version: &ModelVersion| VersionRef::Id(version.attributes.id);
        match version_choice {
            0 | 1 => None,
            2 => Some(VersionRef::Null),
            3 => Some(
                self.model
                    .removed_versions
                    .last()
                    .map_or(VersionRef::Null, |removed_version| {
                        version_ref(&removed_version.version)
                    }),
            ),
            _ => self
                .model
                .versions_by_key
                .get(key_name)
                .and_then(|versions| versions.get(version_choice - 4))
                .map(version_ref),
        }
    }

    fn recent_upload(&self, index_from_newest: usize) -> Option<(UploadId, &'static str)> {
        self.uploads
            .len()
            .checked_sub(1 + index_from_newest)
            .and_then(|position| self.uploads.get(position))
            .copied()
    }

    fn readable_bytes(&self, key_name: &str, version: &ModelVersion) -> Option<u64> {
        let version_id = version.attributes.id;
        let range = (0, u64::MAX);
        let query = IndexQuery::VersionSegments {
            bucket: BUCKET,
            key: key(key_name),
            version_command_id: version.command_id,
            version_id,
            range,
        };
        let IndexResponse::Segments(segments) = self.replica.query(&query) else {
            panic!("unexpected response type")
        };
        segments.map(|segments| contiguous_segment_bytes(&segments))
    }

    fn assert_same_versions(&self) {
        assert_eq!(
            list_all_versions(&self.replica),
            self.model.expected_listing()
        );
        for key_name in KEY_NAMES {
            let current_version = self
                .model
                .current_version_of(key_name)
                .map(|version| (version.command_id, version.size));
            assert_eq!(
                self.replica.object_version_and_size(key_name),
                current_version,
                "{key_name:?}"
            );
            for version in self
                .model
                .versions_by_key
                .get(key_name)
                .into_iter()
                .flatten()
            {
                let version_ref = Some(VersionRef::Id(version.attributes.id));
                let version_query = |version| IndexQuery::Version {
                    bucket: BUCKET,
                    key: key(key_name),
                    version,
                    range: None,
                    part_position: None,
                };
                let IndexResponse::Object(Some(object_view)) =
                    self.replica.query(&version_query(version_ref))
                else {
                    panic!("{version:?}")
                };
                assert_eq!(
                    (object_view.manifest.version, &object_view.attributes),
                    (version.command_id, &version.attributes)
                );
                if version.attributes.id.is_null() {
                    assert_eq!(
                        self.replica.query(&version_query(Some(VersionRef::Null))),
                        IndexResponse::Object(Some(object_view))
                    );
                }
                assert_eq!(self.readable_bytes(key_name, version), Some(version.size));
            }
        }
        // Each of the two gateways publishes a read watermark, which is a log index. It says that
        // the gateway has finished all reads that started before that index. A removed version
        // stays readable until both watermarks reach the log index of its removal.
        let min_watermark = self.read_watermarks.into_iter().min().unwrap_or(0);
        for RemovedVersion {
            key_name,
            version,
            removal_log_index,
        } in &self.model.removed_versions
        {
            let is_readable = *removal_log_index > min_watermark && !version.attributes.is_marker;
            assert_eq!(
                self.readable_bytes(key_name, version),
                is_readable.then_some(version.size),
                "{version:?}"
            );
        }
        let is_empty =
            self.model.versions_by_key.values().all(Vec::is_empty) && self.model.uploads.is_empty();
        assert_eq!(
            self.replica.query(&IndexQuery::IsEmpty { bucket: BUCKET }),
            IndexResponse::IsEmpty(is_empty)
        );
        let IndexResponse::Events(page) = self.replica.query(&IndexQuery::Events {
            notification_target: EVENT_TARGET.into(),
            limit: 500,
        }) else {
            panic!()
        };
        let actual_events = page.events.into_iter().map(|event| {
            (
                event.number,
                event.key.as_str().to_owned(),
                event.version,
                event.notification.kind,
            )
        });
        let expected_events = (0u64..)
            .zip(&self.model.events)
            .skip(self.model.acknowledged_event_count);
        let expected_events = expected_events.map(|(number, (key_name, version_id, kind))| {
            (number, key_name.clone(), *version_id, *kind)
        });
        assert!(actual_events.eq(expected_events), "{:?}", self.model.events);
    }

    /// Frees the data of all removed versions. Then checks the stripes' live bytes, the bucket's
    /// usage and the row counts against the model's versions and open uploads.
    fn free_and_check_usage(&mut self) {
        self.replica.drain_release_queue();
        let version_bytes: u64 = self
            .model
            .versions_by_key
            .values()
            .flatten()
            .map(|version| version.size)
            .sum();
        let part_bytes: u64 = self
            .model
            .uploads
            .values()
            .flat_map(|(_, parts)| parts.values())
            .map(|(_, bytes)| bytes)
            .sum();
        let live_bytes: u64 = self
            .replica
            .live_bytes_per_stripe()
            .iter()
            .map(|(_, bytes)| u64::from(*bytes))
            .sum();
        assert_eq!(live_bytes, version_bytes + part_bytes);
        self.replica.backfill_usage(u32::MAX);
        let objects = self
            .model
            .versions_by_key
            .values()
            .map(Vec::len)
            .sum::<usize>() as u64;
        assert_eq!(
            self.replica.usage(),
            Some(Usage {
                objects,
                bytes: version_bytes + part_bytes
            })
        );
        assert!(is_stripe_index_consistent(&self.replica.table).unwrap());
        assert_eq!(self.replica.row_count(Space::ReplacedVersions), 0);
        // A null version that is noncurrent or a delete marker has an extra row that points to it.
        let needs_null_pointer_row = |(position, version): &(usize, &ModelVersion)| {
            version.attributes.id.is_null() && (*position > 0 || version.attributes.is_marker)
        };
        let expected_row_count = |versions: &Vec<ModelVersion>| {
            versions.len()
                + versions
                    .iter()
                    .enumerate()
                    .filter(needs_null_pointer_row)
                    .count()
        };
        assert_eq!(
            self.replica.row_count(Space::Objects),
            self.model
                .versions_by_key
                .values()
                .map(expected_row_count)
                .sum::<usize>()
        );
    }
}

/// Notification target of all events.
const EVENT_TARGET: &str = "queue";

fn notification_for_every_third_command(
    command_id: CommandId,
    kind: EventKind,
) -> Option<EventNotification> {
    let has_notification = command_id.sequence.is_multiple_of(3);
    has_notification.then(|| EventNotification {
        kind,
        user: "user".into(),
        client_address: "::1".into(),
        request_id: command_id.sequence.to_string(),
        timestamp_ms: 5,
        bucket_name: "bucket".into(),
        bucket_owner: "user".into(),
        rule_id: "rule".into(),
        target_name: EVENT_TARGET.into(),
    })
}

pub(super) fn list_all_versions(replica: &Replica) -> Vec<VersionListEntry> {
    let request = ListVersionsRequest {
        bucket: BUCKET,
        prefix: String::new(),
        delimiter: None,
        after: None,
        limit: 1000,
        with_tags: true,
    };
    match replica.query(&IndexQuery::Versions(request)) {
        IndexResponse::Versions(page) => page.entries,
        other => panic!("{other:?}"),
    }
}

fn run_ops_against_model(ops: &[Op]) -> Replica {
    let mut harness = ModelHarness::new();
    ops.iter().for_each(|op| harness.apply_op(op));
    harness.free_and_check_usage();
    harness.replica
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn versions_match_model_and_replay_is_deterministic(ops in ops_strategy()) {
        let first_replica = run_ops_against_model(&ops);
        prop_assert!(first_replica.table == run_ops_against_model(&ops).table, "replaying the same commands must produce the same rows");
    }
}

/// Builds a PUT command for a versioned bucket.
pub(super) fn put_version_command(
    command_id: CommandId,
    key_name: &str,
    versioning: Versioning,
    attributes: Attributes,
) -> IndexCommand {
    let version_params = NewVersion {
        versioning,
        nonce: 7,
        attributes,
        ..NewVersion::default()
    };
    match put_command(command_id, key_name, 5, etag(1), Precondition::None) {
        IndexCommand::PutObject {
            bucket,
            key,
            precondition,
            manifest,
            stripes,
        } => IndexCommand::PutVersion {
            bucket,
            key,
            precondition,
            manifest,
            stripes,
            new_version: version_params,
        },
        other => other,
    }
}

pub(super) fn delete_version_command(
    key_name: &str,
    version_ref: Option<VersionRef>,
) -> IndexCommand {
    IndexCommand::DeleteVersion {
        bucket: BUCKET,
        key: key(key_name),
        version: version_ref,
        conditions: DeleteConditions::default(),
        marker_params: NewVersion {
            versioning: Versioning::Enabled,
            nonce: 8,
            ..NewVersion::default()
        },
        deleted_ms: 6,
        bypass_governance: false,
    }
}

#[test]
fn retention_expires_only_by_cluster_time() {
    let mut replica = Replica::new();
    let retention = Some(Retention {
        mode: RetentionMode::Compliance,
        until_ms: 500,
    });
    let locked_attributes = Attributes {
        retention,
        ..Attributes::default()
    };
    let Ok(IndexSuccess::Version(version_id)) = replica.run_command(
        id(1, 1),
        put_version_command(id(1, 1), "k", Versioning::Enabled, locked_attributes),
    ) else {
        panic!("the PUT did not return a version id")
    };
    let delete_locked_version = || delete_version_command("k", Some(VersionRef::Id(version_id)));
    assert_eq!(
        replica.run_command(id(1, 2), delete_locked_version()),
        Err(IndexRejection::Locked),
        "the version must stay locked while cluster time is unset"
    );
    replica.apply_fence(Fence::Time(499));
    assert_eq!(
        replica.run_command(id(1, 3), delete_locked_version()),
        Err(IndexRejection::Locked)
    );
    // `DeleteObject` and `PutObject`, the commands for unversioned buckets, cannot destroy the
    // locked version either.
    let delete_reply = replica.run_command(id(1, 4), delete_command("k"));
    assert!(
        matches!(delete_reply, Err(IndexRejection::Malformed(_))),
        "{delete_reply:?}"
    );
    let put_reply = replica.apply_envelope(&put_envelope(id(1, 5), "k", 3, etag(2)));
    assert!(
        matches!(put_reply, Err(IndexRejection::Malformed(_))),
        "{put_reply:?}"
    );
    replica.apply_fence(Fence::Time(500));
    replica.apply_fence(Fence::Time(3));
    assert_eq!(
        replica.query(&IndexQuery::Time),
        IndexResponse::Time(500),
        "cluster time must be monotonic"
    );
    assert_eq!(
        replica.run_command(id(1, 3), delete_locked_version()),
        Err(IndexRejection::Locked),
        "a retry must get the recorded rejection"
    );
    let deletion_result = IndexSuccess::VersionDeleted {
        version_id: Some(version_id),
        is_delete_marker: false,
    };
    assert_eq!(
        replica.run_command(id(1, 6), delete_locked_version()),
        Ok(deletion_result.clone())
    );
    assert_eq!(
        replica.run_command(id(1, 6), delete_locked_version()),
        Ok(deletion_result),
        "a retry must get the recorded result"
    );
}

#[test]
fn bucket_with_only_noncurrent_versions_is_not_empty() {
    let mut replica = Replica::new();
    replica
        .run_command(
            id(1, 1),
            put_version_command(id(1, 1), "k", Versioning::Enabled, Attributes::default()),
        )
        .unwrap();
    replica
        .run_command(id(1, 2), delete_version_command("k", None))
        .unwrap();
    assert_eq!(replica.object_version_and_size("k"), None);
    let query_is_empty = |replica: &Replica| replica.query(&IndexQuery::IsEmpty { bucket: BUCKET });
    for sequence in 3..5 {
        assert_eq!(query_is_empty(&replica), IndexResponse::IsEmpty(false));
        let VersionListEntry::Version(newest) = list_all_versions(&replica).remove(0) else {
            panic!()
        };
        let newest_version_ref = Some(VersionRef::Id(newest.attributes.id));
        replica
            .run_command(
                id(1, sequence),
                delete_version_command("k", newest_version_ref),
            )
            .unwrap();
    }
    assert_eq!(query_is_empty(&replica), IndexResponse::IsEmpty(true));
    assert_eq!(replica.row_count(Space::Objects), 0);
}

#[test]
fn object_without_attributes_is_stored_as_bare_manifest() {
    use tenfour_types::Wire;
    let mut replica = Replica::new();
    let put = put_envelope(id(1, 1), "k", 5, etag(1));
    replica.apply_envelope(&put).unwrap();
    let IndexCommand::PutObject { manifest, .. } = &put.command else {
        unreachable!()
    };
    let stored_row = |replica: &Replica| {
        replica
            .table
            .get(Space::Objects, &crate::state::keys::object(BUCKET, "k"))
            .unwrap()
            .unwrap()
    };
    assert_eq!(stored_row(&replica), manifest.to_bytes());
    // Adding and then removing tags restores the original encoding.
    let set_tags = |tags| IndexCommand::ChangeAttributes {
        bucket: BUCKET,
        key: key("k"),
        version: None,
        change: AttributeChange::Tags(tags),
        notification: None,
    };
    replica
        .run_command(id(1, 2), set_tags(vec![("a".into(), "b".into())]))
        .unwrap();
    assert_ne!(stored_row(&replica), manifest.to_bytes());
    replica.run_command(id(1, 3), set_tags(Vec::new())).unwrap();
    assert_eq!(stored_row(&replica), manifest.to_bytes());
    // Once versioning is enabled, the existing object becomes the null version, which is the key's
    // oldest version.
    replica
        .run_command(
            id(1, 4),
            put_version_command(id(1, 4), "k", Versioning::Enabled, Attributes::default()),
        )
        .unwrap();
    let VersionListEntry::Version(oldest) = list_all_versions(&replica).remove(1) else {
        panic!()
    };
    assert_eq!(
        (oldest.command_id, oldest.attributes.id),
        (id(1, 1), VersionId::default())
    );
}

#[test]
fn reserved_bucket_ids_read_as_empty_and_reject_commands() {
    let mut replica = Replica::new();
    replica
        .apply_envelope(&put_envelope(id(1, 1), "k", 5, etag(1)))
        .unwrap();
    replica
        .run_command(
            id(1, 2),
            put_version_command(id(1, 2), "k", Versioning::Enabled, Attributes::default()),
        )
        .unwrap();
    for bit in [61, 62, 63] {
        let bucket = BucketId(BUCKET.0 | 1 << bit);
        let object_query = IndexQuery::Object {
            bucket,
            key: key("k"),
            range: None,
        };
        assert_eq!(replica.query(&object_query), IndexResponse::Object(None));
        assert_eq!(
            replica.query(&IndexQuery::IsEmpty { bucket }),
            IndexResponse::IsEmpty(true)
        );
        let delete = IndexCommand::DeleteObject {
            bucket,
            key: key("k"),
            precondition: Precondition::None,
        };
        assert!(matches!(
            replica.run_command(id(1, bit), delete),
            Err(IndexRejection::Malformed(_))
        ));
    }
}

#[test]
fn live_bytes_are_correct_when_put_frees_other_objects_in_its_stripe() {
    let mut replica = Replica::new();
    let (shared_stripe, whole_stripe_extent) = stripe_with_extent(id(1, 900), 0, 100);
    let put_into_shared_stripe = |sequence: u64, key_name| {
        let mut put = put_version_command(
            id(1, sequence),
            key_name,
            Versioning::Suspended,
            Attributes::default(),
        );
        if let IndexCommand::PutVersion {
            manifest, stripes, ..
        } = &mut put
        {
            *stripes = vec![shared_stripe.clone()];
            manifest.body = Body::Extents(vec![Extent {
                offset: sequence as u32,
                bytes: 5,
                ..whole_stripe_extent
            }]);
        }
        put
    };
    // The goal is to have the small object "a" freed during a later PUT to its stripe. Each command
    // frees only a limited amount of deleted data, in the order of deletion. So delete a large
    // object before "a". The two watermark commands then free only part of the large object.
    let large_put = put_command(id(1, 1), "long", 3000 * MIB, etag(1), Precondition::None);
    replica.run_command(id(1, 1), large_put).unwrap();
    replica
        .run_command(id(1, 2), put_into_shared_stripe(2, "a"))
        .unwrap();
    replica
        .run_command(id(1, 3), delete_command("long"))
        .unwrap();
    replica.run_command(id(1, 4), delete_command("a")).unwrap();
    let applied_index = replica.applied_index;
    for lease_id in [1, 2] {
        replica
            .publish_watermark(lease_id, 0, applied_index)
            .unwrap();
    }
    assert!(
        replica.row_count(Space::ReplacedVersions) > 1,
        "the watermark commands should not have freed both deleted objects"
    );
    for sequence in 5..40 {
        replica
            .run_command(id(1, sequence), put_into_shared_stripe(sequence, "b"))
            .unwrap();
    }
    replica.drain_release_queue();
    assert_eq!(replica.live_bytes_per_stripe(), [(shared_stripe.id, 5)]);
}

//! State machine of the object metadata groups, which are the Raft groups 1..n. Group 0 stores the
//! cluster configuration instead.
//!
//! Client commands come from gateways. A command is run only if:
//!
//! - its sender's lease has not ended;
//! - no reply is recorded for its id yet;
//! - it was authorized against the latest bucket and user configuration.
//!
//! The reply is recorded under the command's id, atomically with the command's changes. A retry
//! therefore gets the same reply and changes nothing. Each gateway periodically publishes a
//! *watermark*: a sequence number below which all its commands have finished. The replies below the
//! watermark are deleted.
//!
//! **Which rejections are recorded.** A rejection is recorded if the same command could succeed
//! later. Examples are a failed precondition, a missing upload, and a bucket that is closed for
//! deletion but may be reopened. Without the record, a delayed duplicate of the command could
//! succeed after the sender was told that it had failed.
//!
//! These rejections are not recorded:
//!
//! - `StaleConfig`, `LeaseEnded`, `BelowWatermark` and `StaleEpoch`. They are permanent, so a
//!   duplicate is always rejected again: config versions only increase, and an ended lease is never
//!   revived. The sender retries such a command under a new id.
//! - `KeyMoved`, because the same command is resent to the group that now owns the key.
//!
//! **Internal commands** need no recorded reply, because repeating them is harmless:
//!
//! - Fences (changes propagated from group 0), watermarks and lifecycle progress only move forward.
//! - Repair updates a shard's recorded location by compare-and-swap.
//! - The backfills of the stripe index and of bucket usage resume from their stored position.
//! - An event acknowledgement removes the notification events below a given sequence number.
//! - A change to a replication task names the revision or attempt that it applies to.

mod append;
mod cache;
mod cache_index;
mod cache_release;
mod chunks;
mod conditions;
pub(super) mod dates;
mod encrypt;
mod events;
mod fence;
mod import;
mod insertion;
mod lifecycle;
mod list;
mod list_versions;
mod lost;
mod merge;
mod multipart;
mod object;
mod outcome;
mod overrides;
mod pins;
mod query;
mod release;
mod release_queue;
mod relocation;
mod repack;
mod replication;
mod replication_hooks;
mod replication_queue;
mod restored;
mod restripe;
mod secondary_index;
mod shapes;
mod slots;
mod split;
mod stripes;
mod tombstones;
mod usage;
mod versions;

pub use cache::{CachePurge, is_cache_trim_due};
pub use lost::{LostData, LostId, find_lost_data};
pub use query::query_object_group;
pub use relocation::{Relocation, relocate_version};
pub use restored::{replace_overrides, was_garbage_before_backup};
pub use secondary_index::is_stripe_index_complete;
#[cfg(any(test, feature = "fuzzing"))]
pub use secondary_index::is_stripe_index_consistent;
pub use split::{
    convert_to_child_tables, is_leaving_usage_counted, is_trimmed, load_group_id,
    may_hold_stripes_of, split_log_index,
};
#[cfg(any(test, feature = "fuzzing"))]
pub use usage::is_usage_consistent;
pub use usage::{is_usage_backfill_complete, object_count};

use super::keys;
use super::rows::{self, BucketClosedState, GroupHead, LeaseRow};
use crate::table::{Space, Table, TableError, TableMut};
use insertion::VersionInsertion;
use tenfour_metadata_client::api::Envelope;
use tenfour_metadata_client::api::index::replication::ReplicationStatus;
use tenfour_metadata_client::api::index::{IndexCommand, IndexRejection, IndexReply, Precondition};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::{Body, BucketId, CommandId, ConfigVersion, LeaseId, MetaGroupId, ObjectKey};

/// Records which metadata group the tables belong to. Must be called before any log entry is
/// applied. This write does not go through Raft: every replica does it locally, with the same
/// result.
pub fn init_object_group_tables(
    table: &mut dyn TableMut,
    group_id: MetaGroupId,
) -> Result<(), TableError> {
    let head = GroupHead::load(table)?;
    if head == GroupHead::default() {
        GroupHead { group_id, ..head }.save(table)
    } else if head.group_id == group_id {
        Ok(())
    } else {
        Err(TableError::Corrupt(format!(
            "the stored metadata tables belong to metadata group {}, not to {group_id}",
            head.group_id
        )))
    }
}

/// Applies one command of the log entry at `log_index`. If an entry holds several commands, call
/// this for each of them, in order, with the same `table`.
pub fn apply_object_group_command(
    table: &mut dyn TableMut,
    log_index: u64,
    envelope: &Envelope<IndexCommand>,
) -> Result<IndexReply, TableError> {
    let head = GroupHead::load(table)?;
    let txn = &mut ObjectGroupTxn {
        table,
        head,
        log_index,
    };
    match &envelope.command {
        IndexCommand::Fence {
            fence_number,
            fence,
        } => fence::apply(txn, *fence_number, fence),
        IndexCommand::AdvanceWatermark { lease, watermark } => {
            fence::advance_watermark(txn, *lease, *watermark)
        }
        IndexCommand::ClearOverrides { epoch, shards } => {
            overrides::clear_overrides(txn, *epoch, shards)
        }
        IndexCommand::SpreadShards { shards } => overrides::relocate_overrides(txn, shards),
        IndexCommand::BuildStripeIndex { limit } => {
            secondary_index::backfill_next_batch(txn, *limit)
        }
        IndexCommand::CountUsage { limit } => usage::backfill_next_batch(txn, *limit),
        IndexCommand::CountUsageMovingToChild { limit } => {
            usage::leaving::backfill_next_batch(txn, *limit)
        }
        IndexCommand::TrimAfterSplit { limit } => split::trim_next_batch(txn, *limit),
        IndexCommand::TrimCache { bucket } => cache::trim(txn, *bucket),
        IndexCommand::CountShapes { limit } => shapes::count_next_batch(txn.table, *limit),
        IndexCommand::RecordLifecycleProgress(progress) => {
            lifecycle::record_progress(txn.table, progress)
        }
        // Reject a stale config version. Otherwise a delayed duplicate of this command could clear
        // the state of a later import into the same bucket.
        IndexCommand::ClearImport { .. } if envelope.config_version < txn.head.config_version => {
            Ok(Err(IndexRejection::StaleConfig {
                current: txn.head.config_version,
            }))
        }
        IndexCommand::ClearImport { bucket } => import::clear_import(txn.table, *bucket),
        IndexCommand::RecordImportProgress { bucket, progress } => {
            import::record_progress(txn.table, *bucket, progress)
        }
        IndexCommand::RemoveEvents {
            notification_target,
            below_event_number: end_event_number,
            error,
            dropped_event_numbers,
        } => events::remove_events(
            txn,
            notification_target,
            *end_event_number,
            error,
            dropped_event_numbers,
        ),
        IndexCommand::ChangeReplicationQueue { bucket, change } => {
            replication::apply_queue_change(txn, envelope.config_version, *bucket, change)
        }
        command => {
            let lease_row = match admit_command(txn.table, &txn.head, envelope)? {
                AdmissionDecision::Run(lease_row) => lease_row,
                AdmissionDecision::Reply(reply) => return Ok(reply),
            };
            let command = dates::clamp_timestamps(command, dates::load_cluster_time_ms(txn.table)?);
            let reply = cache::apply_and_evict(txn, &command, |txn| {
                apply_client_command(txn, envelope.id, &lease_row, &command)
            })?;
            tombstones::update_after_command(txn.table, &command, &reply)?;
            if !matches!(
                reply,
                Err(IndexRejection::StaleEpoch { .. } | IndexRejection::KeyMoved)
            ) {
                rows::put(
                    txn.table,
                    Space::Replies,
                    keys::encode_command_id(envelope.id),
                    &reply,
                )?;
            }
            Ok(reply)
        }
    }
}

/// Returns the sequence number of the last fence that this group has committed.
pub fn load_last_fence_number(table: &dyn Table) -> Result<u64, TableError> {
    Ok(GroupHead::load(table)?.last_fence_number)
}

/// Returns the key of a current object's row in `Space::Objects`.
pub fn object_row_key(bucket: BucketId, key: &ObjectKey) -> Vec<u8> {
    keys::object(bucket, key.as_str())
}

/// Working state of an object metadata group while it applies one command to its tables.
struct ObjectGroupTxn<'a> {
    table: &'a mut dyn TableMut,
    head: GroupHead,
    log_index: u64,
}

enum AdmissionDecision {
    Run(LeaseRow),
    Reply(IndexReply),
}

/// Decides whether to run a command, or to return a recorded reply or a rejection instead.
fn admit_command(
    table: &dyn Table,
    head: &GroupHead,
    envelope: &Envelope<IndexCommand>,
) -> Result<AdmissionDecision, TableError> {
    let command_id = envelope.id;
    let Some(lease_row) = load_lease_row(table, command_id.lease)? else {
        return Ok(AdmissionDecision::Reply(Err(IndexRejection::LeaseEnded)));
    };
    if let Some(reply) = rows::get(table, Space::Replies, &keys::encode_command_id(command_id))?
        && !is_planted(Bug::NoCommandDeduplication)
    {
        return Ok(AdmissionDecision::Reply(reply));
    }
    let rejection = if lease_row.ended_by_fence.is_some() {
        IndexRejection::LeaseEnded
    } else if command_id.sequence < lease_row.watermark.commands_below {
        IndexRejection::BelowWatermark
    } else if envelope.config_version < head.config_version {
        IndexRejection::StaleConfig {
            current: head.config_version,
        }
    } else {
        return Ok(AdmissionDecision::Run(lease_row));
    };
    Ok(AdmissionDecision::Reply(Err(rejection)))
}

fn load_lease_row(table: &dyn Table, lease_id: LeaseId) -> Result<Option<LeaseRow>, TableError> {
    rows::get(table, Space::State, &keys::lease(lease_id))
}

fn apply_client_command(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    lease_row: &LeaseRow,
    command: &IndexCommand,
) -> Result<IndexReply, TableError> {
    match command {
        IndexCommand::PutObject {
            bucket,
            key,
            precondition,
            manifest,
            stripes,
        } => object::put(
            txn,
            command_id,
            lease_row,
            (*bucket, key),
            precondition,
            manifest,
            stripes,
            None,
        ),
        IndexCommand::PutVersion {
            bucket,
            key,
            precondition,
            manifest,
            stripes,
            new_version,
        } => object::put(
            txn,
            command_id,
            lease_row,
            (*bucket, key),
            precondition,
            manifest,
            stripes,
            Some(VersionInsertion::Newest(new_version)),
        ),
        IndexCommand::DeleteObject {
            bucket,
            key,
            precondition,
        } => object::delete(txn, command_id, (*bucket, key), precondition),
        IndexCommand::CreateUpload {
            bucket,
            key,
            headers,
            checksum,
            created_ms,
        } => {
            let upload_row = rows::UploadRow {
                created_ms: *created_ms,
                checksum: *checksum,
                headers: headers.clone(),
            };
            multipart::create(txn, command_id, (*bucket, key), &upload_row)
        }
        IndexCommand::PutPart {
            bucket,
            key,
            upload,
            part,
            stripes,
        } => multipart::put_part(
            txn,
            command_id,
            lease_row,
            (*bucket, key),
            *upload,
            part,
            stripes,
        ),
        IndexCommand::CompleteUpload {
            bucket,
            key,
            upload,
            precondition,
            manifest,
        } => multipart::complete(
            txn,
            command_id,
            (*bucket, key),
            *upload,
            precondition,
            manifest,
            None,
        ),
        IndexCommand::CompleteVersionedUpload {
            bucket,
            key,
            upload,
            precondition,
            manifest,
            new_version,
        } => multipart::complete(
            txn,
            command_id,
            (*bucket, key),
            *upload,
            precondition,
            manifest,
            Some(VersionInsertion::Newest(new_version)),
        ),
        IndexCommand::DeleteVersion {
            bucket,
            key,
            version,
            conditions,
            marker_params,
            deleted_ms,
            bypass_governance,
        } => versions::delete(
            txn,
            command_id,
            (*bucket, key),
            *version,
            conditions,
            marker_params,
            *deleted_ms,
            *bypass_governance,
            None,
        ),
        IndexCommand::AddReplicatedMarker {
            bucket,
            key,
            conditions,
            marker_params,
            deleted_ms,
        } => versions::delete(
            txn,
            command_id,
            (*bucket, key),
            None,
            conditions,
            marker_params,
            *deleted_ms,
            false,
            Some(ReplicationStatus::Pending),
        ),
        IndexCommand::ChangeAttributes {
            bucket,
            key,
            version,
            change,
            notification,
        }
        | IndexCommand::ChangeReplicatedAttributes {
            bucket,
            key,
            version,
            change,
            notification,
        } => versions::change_attributes(
            txn,
            (*bucket, key),
            *version,
            change,
            notification.as_ref(),
            matches!(command, IndexCommand::ChangeReplicatedAttributes { .. }),
        ),
        IndexCommand::AbortUpload {
            bucket,
            key,
            upload,
        } => multipart::abort(txn, command_id, (*bucket, key), *upload),
        IndexCommand::Repack {
            bucket,
            key,
            version,
            old_extents,
            new_extents,
            stripes,
        } => repack::switch_to_repacked_extents(
            txn,
            command_id,
            lease_row,
            (*bucket, key),
            *version,
            (old_extents, new_extents),
            stripes,
        ),
        IndexCommand::Encrypt {
            bucket,
            key,
            version,
            copy,
        } => encrypt::switch_to_encrypted_copy(
            txn,
            command_id,
            lease_row,
            (*bucket, key),
            *version,
            copy,
            None,
        ),
        IndexCommand::EncryptFromUpload {
            bucket,
            key,
            version,
            copy,
            upload,
            parts,
        } => encrypt::switch_to_encrypted_copy(
            txn,
            command_id,
            lease_row,
            (*bucket, key),
            *version,
            copy,
            Some((*upload, parts)),
        ),
        IndexCommand::Restripe {
            bucket,
            key,
            version,
            copy,
        } => restripe::switch_to_restriped_copy(
            txn,
            command_id,
            lease_row,
            (*bucket, key),
            *version,
            copy,
        ),
        IndexCommand::InsertCopiedVersion {
            bucket,
            key,
            manifest,
            stripes,
            attributes,
        } => {
            let bucket_and_key = (*bucket, key);
            let insertion = Some(VersionInsertion::Copied(attributes));
            match &manifest.body {
                body if attributes.is_marker
                    && (manifest.size > 0 || *body != Body::Extents(Vec::new())) =>
                {
                    Ok(Err(malformed("a delete marker cannot have data")))
                }
                Body::Extents(_) | Body::Chunks | Body::Omitted => object::put(
                    txn,
                    command_id,
                    lease_row,
                    bucket_and_key,
                    &Precondition::None,
                    manifest,
                    stripes,
                    insertion,
                ),
                Body::Parts { upload, .. } => multipart::complete(
                    txn,
                    command_id,
                    bucket_and_key,
                    *upload,
                    &Precondition::None,
                    manifest,
                    insertion,
                ),
            }
        }
        IndexCommand::Append {
            bucket,
            key,
            append,
        } => append::append(txn, command_id, lease_row, (*bucket, key), append, None),
        IndexCommand::StrictAppend {
            bucket,
            key,
            append,
            explicit_headers,
        } => append::append(
            txn,
            command_id,
            lease_row,
            (*bucket, key),
            append,
            Some(*explicit_headers),
        ),
        IndexCommand::ReplaceChunks { bucket, key, copy } => {
            merge::replace_chunks(txn, command_id, lease_row, (*bucket, key), copy)
        }
        IndexCommand::RecordMerge(object) => merge::record_merge(txn, object),
        IndexCommand::AddImportTombstone {
            bucket,
            key,
            is_deferred,
        } => import::add_tombstone(txn, (*bucket, key), *is_deferred),
        IndexCommand::PinVersion {
            bucket,
            key,
            version_command_id,
        } => pins::pin_version(txn, command_id, *bucket, key, *version_command_id),
        IndexCommand::UnpinVersion {
            bucket,
            key,
            version_command_id,
            pin_command_id,
        } => pins::unpin_version(txn, *pin_command_id, (*bucket, key), *version_command_id),
        IndexCommand::Fence { .. }
        | IndexCommand::AdvanceWatermark { .. }
        | IndexCommand::ClearOverrides { .. }
        | IndexCommand::SpreadShards { .. }
        | IndexCommand::BuildStripeIndex { .. }
        | IndexCommand::CountUsage { .. }
        | IndexCommand::TrimCache { .. }
        | IndexCommand::CountShapes { .. }
        | IndexCommand::CountUsageMovingToChild { .. }
        | IndexCommand::TrimAfterSplit { .. }
        | IndexCommand::ClearImport { .. }
        | IndexCommand::RecordImportProgress { .. }
        | IndexCommand::RecordLifecycleProgress(_)
        | IndexCommand::ChangeReplicationQueue { .. }
        | IndexCommand::RemoveEvents { .. } => Ok(Err(malformed(
            "a client sent a command that only the metadata service may issue",
        ))),
    }
}

/// Rejects a command if its object key belongs to another metadata group, or if its bucket is being
/// deleted or has been deleted.
fn check_bucket_and_key(
    txn: &ObjectGroupTxn<'_>,
    (bucket_id, key): (BucketId, &ObjectKey),
) -> Result<Result<(), IndexRejection>, TableError> {
    if !keys::is_valid_bucket_id(bucket_id) {
        return Ok(Err(malformed("invalid bucket id")));
    }
    let owns_key = |key_slot_map: slots::KeySlotMap| key_slot_map.owns_key(bucket_id, key.as_str());
    if !slots::KeySlotMap::load(txn.table, txn.head.group_id)?.is_none_or(owns_key) {
        // Older releases cannot decode `KeyMoved`, so return it only after a metadata group has
        // been split. Splits are possible only once no older release is running.
        let was_split = slots::last_split_version(txn.table)? > ConfigVersion(0);
        let rejection = if was_split {
            IndexRejection::KeyMoved
        } else {
            malformed("the object key belongs to another metadata group")
        };
        return Ok(Err(rejection));
    }
    let closed_state: Option<BucketClosedState> =
        rows::get(txn.table, Space::State, &keys::closed_bucket(bucket_id))?;
    Ok(if closed_state.is_some() {
        Err(IndexRejection::BucketClosed)
    } else {
        Ok(())
    })
}

fn omitted_body() -> TableError {
    TableError::Corrupt("a stored manifest does not locate its data".into())
}

fn malformed(reason: &str) -> IndexRejection {
    IndexRejection::Malformed(reason.to_owned())
}

/// Evaluates to the `Ok` value of a check, or returns the check's rejection from the enclosing
/// function as `Ok(Err(..))`.
macro_rules! reject {
    ($check_result:expr) => {
        match $check_result {
            Ok(value) => value,
            Err(rejection) => return Ok(Err(rejection)),
        }
    };
}
use reject;

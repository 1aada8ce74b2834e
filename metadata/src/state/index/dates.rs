//! Clamps the timestamps in commands, which come from the sending gateway's clock.
//!
//! Lifecycle and retention periods count from these timestamps. A gateway with a slow clock would
//! therefore store objects that appear older than they are. To prevent that, each timestamp is
//! raised to at least the cluster time that this metadata group last received.
//!
//! Cluster time is the time that a majority of the storage nodes' clocks have reached. It is set
//! only if some bucket needs it. While it is unset, timestamps are left unchanged.

use crate::state::keys::tag;
use crate::state::rows;
use crate::table::{Table, TableError};
use std::borrow::Cow;
use tenfour_metadata_client::api::index::{IndexCommand, NewVersion};
use tenfour_types::Retention;

/// Returns the cluster time in milliseconds since the Unix epoch, or 0 if it was never set.
pub(super) fn load_cluster_time_ms(table: &dyn Table) -> Result<u64, TableError> {
    Ok(rows::get_singleton(table, tag::OBJECT_GROUP_TIME)?.unwrap_or(0))
}

/// Raises the command's timestamp to `cluster_time_ms` if the timestamp is earlier than that.
pub(in crate::state) fn clamp_timestamps(
    command: &IndexCommand,
    cluster_time_ms: u64,
) -> Cow<'_, IndexCommand> {
    if timestamp_ms_of(command).is_none_or(|timestamp_ms| timestamp_ms >= cluster_time_ms) {
        return Cow::Borrowed(command);
    }
    let mut command = command.clone();
    match &mut command {
        IndexCommand::PutVersion {
            manifest,
            new_version,
            ..
        }
        | IndexCommand::CompleteVersionedUpload {
            manifest,
            new_version,
            ..
        } => {
            extend_default_retention(new_version, cluster_time_ms - manifest.modified_ms);
            manifest.modified_ms = cluster_time_ms;
        }
        IndexCommand::PutObject { manifest, .. }
        | IndexCommand::CompleteUpload { manifest, .. } => {
            manifest.modified_ms = cluster_time_ms;
        }
        IndexCommand::CreateUpload {
            created_ms: timestamp_ms,
            ..
        }
        | IndexCommand::AddReplicatedMarker {
            deleted_ms: timestamp_ms,
            ..
        }
        | IndexCommand::DeleteVersion {
            deleted_ms: timestamp_ms,
            ..
        } => *timestamp_ms = cluster_time_ms,
        IndexCommand::Append { append, .. } | IndexCommand::StrictAppend { append, .. } => {
            append.manifest.modified_ms = cluster_time_ms;
        }
        _ => {}
    }
    Cow::Owned(command)
}

fn timestamp_ms_of(command: &IndexCommand) -> Option<u64> {
    match command {
        IndexCommand::PutObject { manifest, .. }
        | IndexCommand::PutVersion { manifest, .. }
        | IndexCommand::CompleteUpload { manifest, .. }
        | IndexCommand::CompleteVersionedUpload { manifest, .. } => Some(manifest.modified_ms),
        IndexCommand::CreateUpload {
            created_ms: timestamp_ms,
            ..
        }
        | IndexCommand::AddReplicatedMarker {
            deleted_ms: timestamp_ms,
            ..
        }
        | IndexCommand::DeleteVersion {
            deleted_ms: timestamp_ms,
            ..
        } => Some(*timestamp_ms),
        IndexCommand::Append { append, .. } | IndexCommand::StrictAppend { append, .. } => {
            Some(append.manifest.modified_ms)
        }
        _ => None,
    }
}

fn extend_default_retention(new_version: &mut NewVersion, delta_ms: u64) {
    if let Some(Retention { until_ms, .. }) = new_version
        .attributes
        .retention
        .as_mut()
        .filter(|_| new_version.has_default_retention)
    {
        *until_ms = until_ms.saturating_add(delta_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::{
        Attributes, Body, BucketId, CommandId, ETag, Headers, LeaseId, Manifest, ObjectKey,
        RetentionMode,
    };

    #[test]
    fn timestamps_are_clamped_to_cluster_time() {
        let put_version_command = |modified_ms, until_ms, has_default_retention| {
            let retention = Some(Retention {
                mode: RetentionMode::Compliance,
                until_ms,
            });
            let attributes = Attributes {
                retention,
                ..Attributes::default()
            };
            IndexCommand::PutVersion {
                bucket: BucketId(1),
                key: ObjectKey::new("k").unwrap(),
                precondition: tenfour_metadata_client::api::index::Precondition::None,
                manifest: Manifest {
                    version: CommandId {
                        lease: LeaseId(1),
                        sequence: 1,
                    },
                    size: 0,
                    etag: ETag {
                        md5: [0; 16],
                        parts: None,
                    },
                    modified_ms,
                    checksums: Vec::new(),
                    headers: Headers::default(),
                    body: Body::Extents(Vec::new()),
                },
                stripes: Vec::new(),
                new_version: NewVersion {
                    attributes,
                    has_default_retention,
                    ..NewVersion::default()
                },
            }
        };
        assert_eq!(
            *clamp_timestamps(&put_version_command(40, 70, true), 100),
            put_version_command(100, 130, true),
            "the bucket's default retention keeps its duration"
        );
        assert_eq!(
            *clamp_timestamps(&put_version_command(40, 170, false), 100),
            put_version_command(100, 170, false),
            "an explicit retention date is unchanged"
        );
        assert!(matches!(
            clamp_timestamps(&put_version_command(100, 130, true), 100),
            Cow::Borrowed(_)
        ));
    }
}

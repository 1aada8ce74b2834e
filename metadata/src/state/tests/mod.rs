//! Tests of the metadata state machine: comparisons with a simple model, comparisons of the three
//! storage engines, and individual scenarios. This file holds the helpers that they share.
//!
//! - A *segment* is an extent together with its offset in the object.

mod append;
mod backups;
mod cache;
mod cases;
mod cluster;
mod config;
mod events;
mod garbage;
mod growth;
mod hosts;
mod import;
mod lifecycle;
mod listing;
mod locations;
mod model;
mod pins;
mod release;
mod repack;
mod repair;
mod replication;
mod secondary_index;
mod settings;
mod shapes;
mod splits;
mod stores;
mod usage;
mod version_lists;
mod versions;

use crate::state::{apply_object_group_command, init_object_group_tables, query_object_group};
use crate::table::{Changes, MemoryTable, Overlay, Space, Table};
use tenfour_metadata_client::api::Envelope;
use tenfour_metadata_client::api::index::{
    Fence, IndexCommand, IndexQuery, IndexReply, IndexResponse, Part, Precondition, Segment, Usage,
    Watermark,
};
use tenfour_types::{
    Body, BucketId, CommandId, ConfigVersion, Digest, ETag, Epoch, Extent, Headers, LeaseId,
    Manifest, MetaGroupId, ObjectKey, PartRef, PlacementGroupId, StripeId, StripeRow, UploadId,
    VersionRef,
};

pub(super) const GROUP: MetaGroupId = MetaGroupId(1);
pub(super) const BUCKET: BucketId = BucketId(1);
pub(super) const MIB: u64 = 1 << 20;

pub(super) fn id(lease_id: u64, sequence: u64) -> CommandId {
    CommandId {
        lease: LeaseId(lease_id),
        sequence,
    }
}

pub(super) fn key(key_name: &str) -> ObjectKey {
    ObjectKey::new(key_name).unwrap()
}

pub(super) fn etag(seed: u64) -> ETag {
    ETag {
        md5: [seed as u8; 16],
        parts: None,
    }
}

/// Builds a stripe row, and an extent that covers the whole stripe. `stripe_number` distinguishes
/// the stripes of one command. The stripe id's counter is `command_id.sequence * 1000 +
/// stripe_number`.
pub(super) fn stripe_with_extent(
    command_id: CommandId,
    stripe_number: u64,
    data_bytes: u32,
) -> (StripeRow, Extent) {
    let stripe_id = StripeId {
        meta_group: GROUP,
        lease: command_id.lease,
        counter: command_id.sequence * 1000 + stripe_number,
    };
    let row = StripeRow {
        id: stripe_id,
        group: PlacementGroupId(0),
        epoch: Epoch(1),
        data_bytes,
        live_bytes: 0,
        digests: [Digest([7; 16]); 14],
        overrides: Vec::new(),
    };
    (
        row,
        Extent {
            stripe: stripe_id,
            offset: 0,
            bytes: data_bytes,
        },
    )
}

/// Builds enough stripes to hold `total_bytes` bytes, with one extent for each.
pub(super) fn stripes_with_extents(
    command_id: CommandId,
    total_bytes: u64,
) -> (Vec<StripeRow>, Vec<Extent>) {
    let stripe_bytes = 10 * MIB;
    let stripe_lengths = (0..total_bytes.div_ceil(stripe_bytes))
        .map(|index| (total_bytes - index * stripe_bytes).min(stripe_bytes) as u32);
    stripe_lengths
        .enumerate()
        .map(|(stripe_number, data_bytes)| {
            stripe_with_extent(command_id, stripe_number as u64, data_bytes)
        })
        .unzip()
}

pub(super) fn manifest(
    command_id: CommandId,
    size: u64,
    object_etag: ETag,
    body: Body,
) -> Manifest {
    let headers = Headers(vec![("content-type".into(), "text/plain".into())]);
    Manifest {
        version: command_id,
        size,
        etag: object_etag,
        modified_ms: command_id.sequence,
        checksums: Vec::new(),
        headers,
        body,
    }
}

pub(super) fn put_command(
    command_id: CommandId,
    key_name: &str,
    size: u64,
    object_etag: ETag,
    precondition: Precondition,
) -> IndexCommand {
    let (stripes, extents) = stripes_with_extents(command_id, size);
    let manifest = manifest(command_id, size, object_etag, Body::Extents(extents));
    IndexCommand::PutObject {
        bucket: BUCKET,
        key: key(key_name),
        precondition,
        manifest,
        stripes,
    }
}

pub(super) fn put_envelope(
    command_id: CommandId,
    key_name: &str,
    size: u64,
    object_etag: ETag,
) -> Envelope<IndexCommand> {
    envelope(
        command_id,
        put_command(command_id, key_name, size, object_etag, Precondition::None),
    )
}

pub(super) fn put_part_command(
    command_id: CommandId,
    key_name: &str,
    upload: UploadId,
    part_number: u32,
    size: u64,
) -> IndexCommand {
    let (stripes, extents) = stripes_with_extents(command_id, size);
    let part = Part {
        number: part_number,
        command_id,
        size,
        etag: etag(0),
        checksums: Vec::new(),
        modified_ms: 0,
        extents,
    };
    IndexCommand::PutPart {
        bucket: BUCKET,
        key: key(key_name),
        upload,
        part,
        stripes,
    }
}

pub(super) fn complete_upload_command(
    command_id: CommandId,
    key_name: &str,
    upload: UploadId,
    listed_parts: &[(u32, CommandId, u64)],
) -> IndexCommand {
    let part_refs = listed_parts
        .iter()
        .map(|&(number, version, bytes)| PartRef {
            number,
            version,
            bytes,
        })
        .collect();
    let size = listed_parts.iter().map(|(_, _, bytes)| bytes).sum();
    let object_etag = ETag {
        parts: Some(listed_parts.len() as u32),
        ..etag(command_id.sequence)
    };
    let manifest = manifest(
        command_id,
        size,
        object_etag,
        Body::Parts {
            upload,
            parts: part_refs,
        },
    );
    IndexCommand::CompleteUpload {
        bucket: BUCKET,
        key: key(key_name),
        upload,
        precondition: Precondition::None,
        manifest,
    }
}

pub(super) fn delete_command(key_name: &str) -> IndexCommand {
    IndexCommand::DeleteObject {
        bucket: BUCKET,
        key: key(key_name),
        precondition: Precondition::None,
    }
}

pub(super) fn create_upload_command(key_name: &str) -> IndexCommand {
    let headers = Headers::default();
    let checksum = None;
    IndexCommand::CreateUpload {
        bucket: BUCKET,
        key: key(key_name),
        headers,
        checksum,
        created_ms: 5,
    }
}

/// Builds a command that moves an object's data into new stripes.
pub(super) fn repack_command(
    replica: &Replica,
    command_id: CommandId,
    key_name: &str,
) -> IndexCommand {
    let query = IndexQuery::Object {
        bucket: BUCKET,
        key: key(key_name),
        range: Some((0, u64::MAX)),
    };
    let IndexResponse::Object(object_view) = replica.query(&query) else {
        panic!("unexpected response type")
    };
    let segments = object_view
        .map(|object_view| object_view.segments)
        .unwrap_or_default();
    let old_extents: Vec<Extent> = segments.iter().map(|segment| segment.extent).collect();
    let (stripes, new_extents) = stripes_with_extents(
        command_id,
        old_extents
            .iter()
            .map(|extent| u64::from(extent.bytes))
            .sum(),
    );
    IndexCommand::Repack {
        bucket: BUCKET,
        key: key(key_name),
        version: VersionRef::Null,
        old_extents,
        new_extents,
        stripes,
    }
}

pub(super) fn envelope(command_id: CommandId, command: IndexCommand) -> Envelope<IndexCommand> {
    Envelope {
        id: command_id,
        config_version: ConfigVersion(0),
        command,
    }
}

/// An in-memory replica of a metadata group.
pub(super) struct Replica {
    pub(super) table: MemoryTable,
    pub(super) applied_index: u64,
    /// The row changes made by each applied command, in log order.
    pub(super) changes_per_command: Vec<Changes>,
    last_fence_number: u64,
}

impl Replica {
    /// Creates a replica with leases 1 and 2 granted.
    pub(super) fn new() -> Self {
        let mut table = MemoryTable::default();
        init_object_group_tables(&mut table, GROUP).unwrap();
        let mut replica = Self {
            table,
            applied_index: 0,
            changes_per_command: Vec::new(),
            last_fence_number: 0,
        };
        replica.apply_fence(Fence::LeaseGranted(LeaseId(1)));
        replica.apply_fence(Fence::LeaseGranted(LeaseId(2)));
        replica
    }

    pub(super) fn apply_envelope(&mut self, envelope: &Envelope<IndexCommand>) -> IndexReply {
        self.applied_index += 1;
        let mut overlay = Overlay::new(&self.table);
        let reply = apply_object_group_command(&mut overlay, self.applied_index, envelope).unwrap();
        let changes = overlay.into_changes();
        self.changes_per_command.push(changes.clone());
        self.table.apply(changes);
        reply
    }

    pub(super) fn run_command(
        &mut self,
        command_id: CommandId,
        command: IndexCommand,
    ) -> IndexReply {
        self.apply_envelope(&envelope(command_id, command))
    }

    pub(super) fn apply_fence(&mut self, fence: Fence) {
        self.last_fence_number += 1;
        let fence_number = self.last_fence_number;
        self.run_command(
            id(0, 0),
            IndexCommand::Fence {
                fence_number,
                fence,
            },
        )
        .unwrap();
    }

    pub(super) fn publish_watermark(
        &mut self,
        lease_id: u64,
        commands_below: u64,
        reads_below: u64,
    ) -> IndexReply {
        let watermark = Watermark {
            commands_below,
            stripes_below: commands_below * 1000,
            reads_below,
        };
        self.run_command(
            id(0, 0),
            IndexCommand::AdvanceWatermark {
                lease: LeaseId(lease_id),
                watermark,
            },
        )
    }

    pub(super) fn query(&self, query: &IndexQuery) -> IndexResponse {
        query_object_group(&self.table, self.applied_index, query)
            .unwrap()
            .response
    }

    /// Returns the current object's version (the id of the command that wrote it) and its size.
    /// Asserts that the object's segments cover all of it, without gaps.
    pub(super) fn object_version_and_size(&self, key_name: &str) -> Option<(CommandId, u64)> {
        let query = IndexQuery::Object {
            bucket: BUCKET,
            key: key(key_name),
            range: Some((0, u64::MAX)),
        };
        let IndexResponse::Object(object_view) = self.query(&query) else {
            panic!("unexpected response type")
        };
        let object_view = object_view?;
        assert_eq!(
            contiguous_segment_bytes(&object_view.segments),
            object_view.manifest.size,
            "{key_name}: the segments should cover the whole object"
        );
        Some((object_view.manifest.version, object_view.manifest.size))
    }

    /// Queries the segments of the object that command `put_command_id` wrote. Returns how many
    /// bytes the first page of results covers, or `None` if that object can no longer be read.
    pub(super) fn readable_bytes(&self, key_name: &str, put_command_id: CommandId) -> Option<u64> {
        let range = (0, u64::MAX);
        let IndexResponse::Segments(segments) = self.query(&IndexQuery::Segments {
            bucket: BUCKET,
            key: key(key_name),
            version_command_id: put_command_id,
            range,
        }) else {
            panic!("unexpected response type")
        };
        segments.map(|segments| contiguous_segment_bytes(&segments))
    }

    pub(super) fn live_bytes_per_stripe(&self) -> Vec<(StripeId, u32)> {
        let IndexResponse::Stripes(stripe_rows) = self.query(&IndexQuery::Stripes {
            after: None,
            limit: u32::MAX,
        }) else {
            panic!("unexpected response type")
        };
        stripe_rows
            .into_iter()
            .map(|row| (row.id, row.live_bytes))
            .collect()
    }

    /// Advances the usage backfill, which adds existing rows to the usage counters. Covers up to
    /// `max_rows` rows, or all rows if `max_rows` is `u32::MAX`.
    pub(super) fn backfill_usage(&mut self, max_rows: u32) {
        let command_count = if max_rows == u32::MAX { 9 } else { 1 };
        for _ in 0..command_count {
            self.run_command(id(0, 0), IndexCommand::CountUsage { limit: max_rows })
                .unwrap();
        }
    }

    /// Returns the bucket's usage, or `None` until the usage backfill has finished.
    pub(super) fn usage(&self) -> Option<Usage> {
        let IndexResponse::Usage(usage_per_bucket) = self.query(&IndexQuery::Usage {
            buckets: vec![BUCKET],
        }) else {
            panic!("unexpected response type")
        };
        usage_per_bucket.map(|usage| usage[0].used)
    }

    pub(super) fn row_count(&self, space: Space) -> usize {
        self.table.len(space)
    }

    /// Publishes watermarks until the release queue is empty. That queue holds the data of
    /// overwritten and deleted objects until all earlier reads have finished. The data of a version
    /// that a client has pinned is not freed.
    pub(super) fn drain_release_queue(&mut self) {
        for _ in 0..10_000 {
            if self.row_count(Space::ReleaseQueue) == 0 {
                return;
            }
            let applied_index = self.applied_index;
            let is_lease_live: Vec<bool> = [1, 2]
                .map(|lease_id| self.publish_watermark(lease_id, 0, applied_index).is_ok())
                .to_vec();
            if !is_lease_live.contains(&true) {
                // If both leases have ended, no watermark can be published. Apply a fence instead,
                // which also frees queued data.
                self.apply_fence(Fence::Epoch(Epoch(1)));
            }
        }
        panic!("the release queue did not drain");
    }
}

pub(super) fn contiguous_segment_bytes(segments: &[Segment]) -> u64 {
    let mut offset = 0;
    for segment in segments {
        assert_eq!(
            (segment.object_offset, segment.stripe_row.id),
            (offset, segment.extent.stripe)
        );
        offset += u64::from(segment.extent.bytes);
    }
    offset
}

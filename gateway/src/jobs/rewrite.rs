//! Rewrites an object version's data into new stripes. Repacking, merging, restriping and encryption
//! in place are policies that choose the versions, and the command that switches to the copy.
//!
//! 1. Check for free space, since the old stripes are freed only after the next metadata backup.
//! 2. Read the version, one part at a time, and write it to new stripes.
//! 3. Compare the copy's checksums with the original's, which the next step frees.
//! 4. Commit a command that points the version at the copy, unless its data has been replaced.
//!
//! Clients see no change, and reads in progress keep the old data. An interrupted rewrite leaves
//! only garbage. It is safe for two gateways to rewrite the same version.

use crate::gateway::Gateway;
use crate::get::ObjectReader;
use crate::memory::UserFlow;
use crate::nodes::reserve;
use crate::put::DurableData;
use tenfour_encryption::DataKey;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::index::{CHUNKS_MAX, Chunk, MergedChunk, RestripedCopy};
use tenfour_metadata_client::api::{Bucket, Config, IndexCommand, IndexRejection, queries};
use tenfour_metadata_client::jobs::{Job, JobKind};
use tenfour_metadata_client::{MetadataError, StripeTicket};
use tenfour_ops::OpError;
use tenfour_ops::copy::RelaySource;
use tenfour_ops::transfer::{
    AccessError, Authorize, AuthorizedBucket, BodyStream as _, BodySummary, ComputedDigests,
    ObjectSource, OpenObject, ReadError, ReadRange, SourceError,
};
use tenfour_types::flow::ReserveAccess;
use tenfour_types::level::{APPEND_LEVEL, SPACE_RECOVERY_LEVEL};
use tenfour_types::limits::{LIST_KEYS_MAX, PARTS_MAX};
use tenfour_types::{BucketId, Checksum, CommandId, MetaGroupId, ObjectKey, VersionId, VersionRef};

/// An appended object is rewritten in units of at least this size, unless its chunks are tiny.
const CHUNK_UNIT_BYTES: u64 = 64 << 20;

/// The version that is rewritten. It authorizes any access to its bucket, while that exists.
pub(super) struct SourceVersion {
    pub(super) bucket: BucketId,
    pub(super) key: ObjectKey,
    pub(super) id: VersionId,
}

impl SourceVersion {
    pub(super) fn new(bucket: BucketId, key: &str, id: VersionId) -> Result<Self, OpError> {
        let key =
            ObjectKey::new(key).map_err(|error| OpError::InvalidRequest(error.to_string()))?;
        Ok(Self { bucket, key, id })
    }

    pub(super) fn version_ref(&self) -> VersionRef {
        if self.id.is_null() {
            VersionRef::Null
        } else {
            VersionRef::Id(self.id)
        }
    }
}

impl Authorize for SourceVersion {
    fn check(&self, config: &Config) -> Result<Bucket, AccessError> {
        config
            .bucket_by_id(self.bucket)
            .cloned()
            .ok_or(AccessError::NoSuchBucket)
    }
}

pub(super) enum UnitKind {
    WholeObject,
    /// A part's number and checksums.
    Part(u32, Vec<Checksum>),
    /// Adjacent chunks of an appended object, described as one.
    Chunks(Chunk),
}

/// The range of an object that one command moves.
pub(super) struct RewriteUnit {
    pub(super) kind: UnitKind,
    pub(super) offset: u64,
    pub(super) size: u64,
    /// The command that stored the version's data.
    pub(super) manifest_version: CommandId,
}

impl RewriteUnit {
    pub(super) fn of_chunks(chunks: &[Chunk], manifest_version: CommandId) -> Self {
        let chunk = Chunk::concat(chunks);
        Self {
            offset: chunk.offset,
            size: chunk.size,
            kind: UnitKind::Chunks(chunk),
            manifest_version,
        }
    }

    pub(super) fn part_number(&self) -> Option<u32> {
        match self.kind {
            UnitKind::Part(number, _) => Some(number),
            _ => None,
        }
    }
}

impl Gateway {
    /// Whether the cluster has room for a job's copies. What is left otherwise belongs to clients. A
    /// job with access to the disks' reserves continues until its writes are rejected.
    pub(super) async fn has_space_for(&self, kind: JobKind) -> Result<bool, MetadataError> {
        let can_use_reserve = reserve::current_access() != ReserveAccess::None
            && self.metadata().level() >= SPACE_RECOVERY_LEVEL
            && self.state.nodes.rejecting_disks().is_empty();
        let has_space = can_use_reserve
            || !is_nearly_full(&self.metadata().cluster_query(queries::Status).await?, kind);
        self.metadata().job(kind).set_waiting_for_space(!has_space);
        Ok(has_space)
    }

    /// Whether this gateway may move the metadata group's objects to other stripes. The group must
    /// be assigned to this gateway.
    pub(super) async fn may_move_objects(
        &self,
        group_id: MetaGroupId,
        has_automatic_backups: bool,
    ) -> Result<bool, MetadataError> {
        Ok(self.is_group_assigned(group_id).await?
            && !self.has_lasting_backup(has_automatic_backups).await?)
    }

    /// Whether a metadata backup exists that may never be replaced. After a move, it would point to
    /// freed locations, even for objects that no client has changed.
    pub(super) async fn has_lasting_backup(
        &self,
        has_automatic_backups: bool,
    ) -> Result<bool, MetadataError> {
        Ok(!has_automatic_backups && self.list_backups().await?.newest().is_some())
    }

    pub(super) fn group_of_source(&self, source: &SourceVersion) -> MetaGroupId {
        self.metadata().group_of(source.bucket, &source.key)
    }

    /// Returns the version's units, or none if its data is no longer that of `manifest_version`.
    pub(super) async fn list_units(
        &self,
        source: &SourceVersion,
        manifest_version: CommandId,
        size: u64,
    ) -> Result<Vec<RewriteUnit>, MetadataError> {
        let mut units = Vec::new();
        let mut offset = 0;
        let mut after_part_number = 0;
        loop {
            let query = queries::ObjectParts {
                bucket: source.bucket,
                key: source.key.clone(),
                version_command_id: manifest_version,
                version_id: source.id,
                after_part_number,
                limit: LIST_KEYS_MAX as u32,
            };
            let Some(page) = self
                .metadata()
                .query(self.group_of_source(source), query)
                .await?
                .response
            else {
                return Ok(Vec::new());
            };
            for part in page.parts {
                units.push(RewriteUnit {
                    kind: UnitKind::Part(part.number, part.checksums),
                    offset,
                    size: part.size,
                    manifest_version,
                });
                offset += part.size;
                after_part_number = part.number;
            }
            if units.is_empty() && self.metadata().level() >= APPEND_LEVEL {
                units = self
                    .list_chunk_units(source, manifest_version, size)
                    .await?;
            }
            if units.is_empty() {
                units.push(RewriteUnit {
                    kind: UnitKind::WholeObject,
                    offset,
                    size,
                    manifest_version,
                });
            }
            if !page.has_more {
                return Ok(units);
            }
        }
    }

    pub(super) async fn list_chunks(
        &self,
        source: &SourceVersion,
        manifest_version: CommandId,
        offset: u64,
    ) -> Result<Vec<Chunk>, MetadataError> {
        let query = queries::Chunks {
            bucket: source.bucket,
            key: source.key.clone(),
            version_command_id: manifest_version,
            offset,
        };
        Ok(self
            .metadata()
            .query(self.group_of_source(source), query)
            .await?
            .response)
    }

    /// Returns no units for an object that was never appended to.
    async fn list_chunk_units(
        &self,
        source: &SourceVersion,
        manifest_version: CommandId,
        size: u64,
    ) -> Result<Vec<RewriteUnit>, MetadataError> {
        // Encryption stages the units as the parts of an upload.
        let unit_bytes = CHUNK_UNIT_BYTES.max(size.div_ceil(PARTS_MAX.into()));
        let mut units = Vec::new();
        let mut run = Vec::new();
        let mut offset = 0;
        while offset < size {
            let chunks = self.list_chunks(source, manifest_version, offset).await?;
            match chunks.first() {
                None if offset == 0 => break,
                Some(first) if first.offset == offset => {}
                _ => {
                    return Err(MetadataError::Unavailable(
                        "the object changed while its chunks were listed".to_owned(),
                    ));
                }
            }
            for chunk in chunks.into_iter().take_while(|chunk| chunk.offset < size) {
                offset = chunk.end();
                run.push(chunk);
                if offset >= size || offset - run[0].offset >= unit_bytes || run.len() == CHUNKS_MAX
                {
                    units.push(RewriteUnit::of_chunks(&run, manifest_version));
                    run.clear();
                }
            }
        }
        Ok(units)
    }

    /// Opens a range of the version's plaintext. Also returns the data key, if it is encrypted.
    pub(super) async fn open_source(
        &self,
        source: &SourceVersion,
        range: ReadRange,
    ) -> Result<(OpenObject<ObjectReader>, Option<DataKey>), OpError> {
        let mut object = self
            .get_version(source, &source.key, Some(source.version_ref()), range)
            .await?;
        let Some(encryption) = object.attributes.encryption.as_deref() else {
            return Ok((object, None));
        };
        let config = self.metadata().config();
        let data_key = self
            .key_manager()
            .unwrap_data_key(&config, encryption, None)
            .await?;
        object.body.set_data_key(data_key.clone());
        Ok((object, Some(data_key)))
    }

    /// Copies a unit into new stripes. The copy is encrypted with `new_data_key`, or else as the
    /// original is.
    pub(super) async fn copy_unit(
        &self,
        job: Job,
        source: &SourceVersion,
        unit: &RewriteUnit,
        new_data_key: Option<&DataKey>,
    ) -> Result<DurableData, OpError> {
        if unit.size == 0 {
            return Ok(DurableData::default());
        }
        // Wait before the copy, so that a paused or limited job holds no memory and no tickets.
        job.throttle(unit.size as usize).await;
        let range = ReadRange::From(unit.offset, Some(unit.offset + unit.size));
        let (object, data_key) = self.open_source(source, range).await?;
        if object.manifest.version != unit.manifest_version {
            return Err(OpError::PreconditionFailed);
        }
        let checksums = match &unit.kind {
            UnitKind::WholeObject if object.manifest.size != unit.size => {
                return Err(IndexRejection::ObjectGrew.into());
            }
            UnitKind::WholeObject => object.manifest.checksums.clone(),
            UnitKind::Part(_, checksums) => checksums.clone(),
            UnitKind::Chunks(chunk) => Vec::from_iter(chunk.crc.clone()),
        };
        let checksum_kinds = checksums.iter().map(|checksum| checksum.kind).collect();
        let mut body = RewriteBody {
            relay: RelaySource::new(Box::new(object.body), unit.size, checksum_kinds),
            data_key: new_data_key.cloned().or(data_key),
        };
        let result = self
            .write_stripes(
                source.bucket,
                self.group_of_source(source),
                UserFlow::default(),
                &mut body,
            )
            .await;
        let (summary, data) = result.map_err(|error| body.relay.root_cause(error))?;
        if summary.checksums != checksums {
            return Err(OpError::ChecksumMismatch("checksum"));
        }
        Ok(data)
    }

    /// Copies a unit into new stripes, and switches the version to them.
    pub(super) async fn move_unit(
        &self,
        job: Job,
        source: &SourceVersion,
        unit: &RewriteUnit,
    ) -> Result<(), OpError> {
        let data = self.copy_unit(job, source, unit, None).await?;
        let bucket = source.bucket;
        let key = source.key.clone();
        let command = match &unit.kind {
            UnitKind::Chunks(chunk) => IndexCommand::ReplaceChunks {
                bucket,
                key,
                copy: MergedChunk {
                    source_manifest_version: unit.manifest_version,
                    chunk: chunk.clone(),
                    extents: data.extents,
                    stripes: data.stripe_rows,
                },
            },
            _ => IndexCommand::Restripe {
                bucket,
                key,
                version: source.version_ref(),
                copy: RestripedCopy {
                    source_manifest_version: unit.manifest_version,
                    part_number: unit.part_number(),
                    extents: data.extents,
                    stripes: data.stripe_rows,
                },
            },
        };
        self.commit_rewrite(source, source, data.stripe_tickets, &|_| command.clone())
            .await?;
        Ok(())
    }

    /// Commits a command that refers to the stripes of `tickets`, and returns the command's id.
    pub(super) async fn commit_rewrite(
        &self,
        authorizer: &dyn Authorize,
        source: &SourceVersion,
        tickets: Vec<StripeTicket>,
        build_command: &(dyn Fn(CommandId) -> IndexCommand + Send + Sync),
    ) -> Result<CommandId, OpError> {
        let authorization = self.authorize(authorizer).await.map_err(ReadError::from)?;
        let build_command = |_: &AuthorizedBucket, command_id| build_command(command_id);
        let commit = self.commit_with_stripes(
            authorizer,
            authorization,
            &source.key,
            Some(source.bucket),
            tickets,
            build_command,
        );
        Ok(commit.await?.0)
    }
}

fn is_nearly_full(status: &ClusterStatus, kind: JobKind) -> bool {
    // `status` warns of low space at a fifth. Repacking and merging free more than they write, so
    // they go on for as long as repair does.
    let free_divisor = if matches!(kind, JobKind::Repack | JobKind::Merge) {
        16
    } else {
        5
    };
    let disks = status.disks.values().flatten();
    let mut used_bytes = 0_u64;
    let mut capacity_bytes = 0_u64;
    for disk in disks.filter(|disk| disk.healthy && status.map.accepts_substitute_shards(disk.disk))
    {
        used_bytes = used_bytes.saturating_add(disk.used_bytes);
        capacity_bytes = capacity_bytes.saturating_add(disk.capacity_bytes);
    }
    capacity_bytes > 0 && capacity_bytes.saturating_sub(used_bytes) <= capacity_bytes / free_divisor
}

struct RewriteBody {
    relay: RelaySource,
    data_key: Option<DataKey>,
}

#[async_trait::async_trait]
impl ObjectSource for RewriteBody {
    fn size(&self) -> u64 {
        self.relay.size()
    }

    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize, SourceError> {
        self.relay.read(buffer).await
    }

    fn wants_crc64(&self) -> bool {
        self.relay.wants_crc64()
    }

    /// Returns true only to skip the MD5 computation. The object keeps its existing ETag.
    fn needs_random_etag(&self) -> bool {
        true
    }

    fn data_key(&self) -> Option<&DataKey> {
        self.data_key.as_ref()
    }

    async fn finish(&mut self, digests: ComputedDigests) -> Result<BodySummary, SourceError> {
        self.relay.finish(digests).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_placement::{ClusterMap, Disk, DiskState, Node, NodeState};
    use tenfour_types::shard_service::DiskStatus;
    use tenfour_types::{DiskId, NodeId};

    #[test]
    fn repacking_stops_when_at_most_a_sixteenth_is_free() {
        let node = NodeId(1);
        let disk_id = DiskId(1);
        let is_nearly_full_at = |used_bytes, healthy| {
            let mut map = ClusterMap::default();
            let state = NodeState::Up;
            map.nodes.insert(
                node,
                Node {
                    endpoints: Vec::new(),
                    rack: String::new(),
                    state,
                },
            );
            map.disks.insert(
                disk_id,
                Disk {
                    node,
                    weight: 1,
                    state: DiskState::Up,
                },
            );
            let disk = disk_id;
            let capacity_bytes = 1600;
            let disk_status = DiskStatus {
                disk,
                healthy,
                shards: 0,
                used_bytes,
                capacity_bytes,
                flushes: 0,
            };
            let map = Arc::new(map);
            let disks = [(node, vec![disk_status])].into();
            is_nearly_full(
                &ClusterStatus {
                    map,
                    disks,
                    ..ClusterStatus::default()
                },
                JobKind::Repack,
            )
        };
        assert!(is_nearly_full_at(1500, true) && !is_nearly_full_at(1499, true));
        assert!(
            !is_nearly_full_at(1600, false),
            "an unhealthy disk must be ignored, since its usage is unknown"
        );
        assert!(!is_nearly_full(&ClusterStatus::default(), JobKind::Repack));
    }
}

//! Restripes objects whose stripes are wider than the cluster's shape, and so do not survive the node
//! losses that it is set to survive: after an upgrade, after it has shrunk, or after the setting was
//! raised.
//!
//! The gateway assigned to a metadata group walks its versions. It copies each object, or each part,
//! into new stripes, and one command then points the version at the copy. Clients see no change. An
//! interrupted copy leaves only garbage, and it is safe for two gateways to restripe the same group.
//! Objects under a client's key (SSE-C) stay as they are, since ciphertext is bound to its stripe.

use super::assignment::unexpected_response;
use super::repack::InternalAccess;
use crate::gateway::Gateway;
use crate::memory::Flow;
use crate::pack::SMALL_BYTES_MAX;
use crate::put::DurableData;
use futures::StreamExt as _;
use std::collections::BTreeMap;
use std::time::Duration;
use tenfour_encryption::DataKey;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::index::{
    RestripedCopy, ShapeCounts, VersionEntry, VersionListEntry, VersionsRequest,
};
use tenfour_metadata_client::api::{Envelope, IndexCommand, IndexQuery, IndexResponse};
use tenfour_ops::OpError;
use tenfour_ops::copy::RelaySource;
use tenfour_ops::transfer::{
    AuthorizedBucket, BodyStream as _, BodySummary, ComputedDigests, ReadError, ReadRange, Source,
    SourceError,
};
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{
    BucketId, Checksum, CommandId, ConfigVersion, EncryptionKind, LeaseId, MetaGroupId, ObjectKey,
    Scaled, Shape, VersionRef,
};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// After a pass that found work, the next one starts after a day divided by this; otherwise after a
/// day. It picks up failures, and uploads that were in progress.
const RETRY_DAY_DIVISOR: u32 = 24;
/// Stripe rows counted per command.
const COUNT_ROWS: u32 = 512;
/// Versions listed per query.
const PAGE_VERSIONS: u32 = 128;
/// Small objects are copied concurrently, so that they share stripes.
const CONCURRENT_SMALL_MAX: usize = 16;
/// Restriping pauses unless more than the capacity divided by this is free, since the old stripes
/// stay until the next metadata backup. Below that, `status` warns of low space.
const MIN_FREE_DIVISOR: u64 = 5;

/// Restripes objects until dropped.
pub struct Restriper(JoinHandle<()>);

impl Drop for Restriper {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The result of a pass over a metadata group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RestripeProgress {
    /// Versions that were copied, wholly or in part.
    pub restriped: u64,
    /// Versions that could not be copied.
    pub failed: u64,
    /// Versions that are too wide, but encrypted with a client's key.
    pub customer_keyed: u64,
    /// False if the pass stopped early, because the cluster changed or is short of space.
    pub is_complete: bool,
}

/// What happened to one version.
enum Outcome {
    Unchanged,
    Restriped,
    CustomerKeyed,
}

/// A version that may need restriping.
struct Candidate<'a> {
    bucket: BucketId,
    key: ObjectKey,
    entry: &'a VersionEntry,
}

impl Candidate<'_> {
    fn version(&self) -> VersionRef {
        match self.entry.attributes.id {
            id if id.is_null() => VersionRef::Null,
            id => VersionRef::Id(id),
        }
    }
}

/// A part, or all of an object that has none. It was written by one request, in one shape.
struct Unit {
    part: Option<u32>,
    offset: u64,
    size: u64,
    checksums: Vec<Checksum>,
}

impl Gateway {
    /// Starts restriping the groups assigned to this gateway whenever they need it.
    /// `backup_interval` is the interval of automatic metadata backups, or zero if there are none.
    pub fn start_restriping(&self, backup_interval: Duration) -> Restriper {
        let gateway = self.clone();
        Restriper(tokio::spawn(async move {
            let mut next_passes = BTreeMap::new();
            loop {
                sleep(POLL_INTERVAL.scaled()).await;
                let shape = gateway.metadata().map().shape();
                next_passes.retain(|(_, pass_shape), _| *pass_shape == shape);
                if shape == Shape::FULL {
                    continue;
                }
                for group in gateway.metadata().index_groups() {
                    let next_pass = next_passes.entry((group, shape)).or_default();
                    let result = gateway
                        .restripe_if_due(group, shape, next_pass, !backup_interval.is_zero())
                        .await;
                    if let Err(error) = result {
                        tracing::warn!(%group, %error, "failed to restripe objects; will retry");
                    }
                }
            }
        }))
    }

    /// Has the group count its stripes, and restripes it if some are too wide. `next_pass` is `None`
    /// until counting has been started.
    async fn restripe_if_due(
        &self,
        group: MetaGroupId,
        shape: Shape,
        next_pass: &mut Option<Instant>,
        has_automatic_backups: bool,
    ) -> Result<(), MetadataError> {
        let counts = match self.shape_counts(group).await? {
            Some(counts) if next_pass.is_some() => counts,
            _ => self.count_shapes(group).await?,
        };
        let is_due = *next_pass.get_or_insert_with(Instant::now) <= Instant::now();
        if !is_due
            || counts.wider_than(shape) == 0
            || !self.may_rewrite(group, has_automatic_backups).await?
        {
            return Ok(());
        }
        let progress = self.restripe(group).await?;
        if progress.is_complete {
            let RestripeProgress {
                restriped,
                failed,
                customer_keyed,
                ..
            } = progress;
            tracing::info!(%group, %shape, restriped, failed, sse_c = customer_keyed, "finished a restriping pass over a metadata group");
            let divisor = if restriped + failed > 0 {
                RETRY_DAY_DIVISOR
            } else {
                1
            };
            *next_pass = Some(Instant::now() + self.shared.lifecycle_day / divisor);
        }
        Ok(())
    }

    async fn shape_counts(&self, group: MetaGroupId) -> Result<Option<ShapeCounts>, MetadataError> {
        match self
            .metadata()
            .query(group, IndexQuery::Shapes)
            .await?
            .response
        {
            IndexResponse::Shapes(counts) => Ok(counts),
            _ => Err(unexpected_response()),
        }
    }

    /// Has the group count all its stripes. A query counts the last few itself, so one more command
    /// follows the first response.
    async fn count_shapes(&self, group: MetaGroupId) -> Result<ShapeCounts, MetadataError> {
        loop {
            let (started, counts) = (Instant::now(), self.shape_counts(group).await?);
            let envelope = Envelope {
                id: CommandId {
                    lease: LeaseId(0),
                    sequence: 0,
                },
                config: ConfigVersion(u64::MAX),
                command: IndexCommand::CountShapes { limit: COUNT_ROWS },
            };
            let reply = self.metadata().commit(group, envelope).await?;
            reply.map_err(|rejection| MetadataError::Rejected(rejection.to_string()))?;
            match counts {
                Some(counts) => return Ok(counts),
                None => sleep(started.elapsed()).await,
            }
        }
    }

    /// Copies a metadata group's objects that are wider than the cluster's shape into new stripes.
    pub async fn restripe(&self, group: MetaGroupId) -> Result<RestripeProgress, MetadataError> {
        let (shape, mut progress) = (self.metadata().map().shape(), RestripeProgress::default());
        let config = self.metadata().refresh_config().await?;
        let buckets: Vec<BucketId> = config.buckets.values().map(|bucket| bucket.id).collect();
        for bucket in buckets {
            let (mut after, mut has_more) = (None, true);
            while has_more {
                if !self.may_restripe_to(shape).await? {
                    return Ok(progress);
                }
                let request = VersionsRequest {
                    bucket,
                    prefix: String::new(),
                    delimiter: None,
                    after: after.take(),
                    limit: PAGE_VERSIONS,
                    with_tags: false,
                };
                let query = IndexQuery::Versions(request);
                let IndexResponse::Versions(page) =
                    self.metadata().query(group, query).await?.response
                else {
                    return Err(unexpected_response());
                };
                let mut entries = Vec::new();
                for entry in page.entries {
                    if let VersionListEntry::Version(entry) = entry {
                        after =
                            Some((entry.key.clone(), Some(VersionRef::Id(entry.attributes.id))));
                        entries.push(entry);
                    }
                }
                has_more = page.is_truncated && after.is_some();
                let (small_entries, large_entries): (Vec<_>, Vec<_>) = entries
                    .into_iter()
                    .filter(|entry| entry.size > 0)
                    .partition(|entry| entry.size <= SMALL_BYTES_MAX as u64);
                self.restripe_batch(bucket, small_entries, shape, &mut progress)
                    .await;
                for entry in large_entries {
                    if !self.may_restripe_to(shape).await? {
                        return Ok(progress);
                    }
                    self.restripe_batch(bucket, vec![entry], shape, &mut progress)
                        .await;
                }
            }
        }
        Ok(RestripeProgress {
            is_complete: true,
            ..progress
        })
    }

    async fn may_restripe_to(&self, shape: Shape) -> Result<bool, MetadataError> {
        let map = self.metadata().map();
        Ok(map.shape() == shape
            && is_settled(&map)
            && !self.is_nearly_full(MIN_FREE_DIVISOR).await?)
    }

    /// Restripes versions concurrently, and then pauses as long as that took, to leave half of the
    /// time to clients.
    async fn restripe_batch(
        &self,
        bucket: BucketId,
        entries: Vec<VersionEntry>,
        shape: Shape,
        progress: &mut RestripeProgress,
    ) {
        let started = Instant::now();
        let copies = entries.into_iter().map(|entry| async move {
            let result = self.restripe_version(bucket, &entry, shape).await;
            result.inspect_err(
                |error| tracing::debug!(key = entry.key, %error, "failed to restripe an object"),
            )
        });
        let mut results = futures::stream::iter(copies).buffer_unordered(CONCURRENT_SMALL_MAX);
        while let Some(result) = results.next().await {
            match result {
                Ok(Outcome::Unchanged) => {}
                Ok(Outcome::Restriped) => progress.restriped += 1,
                Ok(Outcome::CustomerKeyed) => progress.customer_keyed += 1,
                Err(_) => progress.failed += 1,
            }
        }
        sleep(started.elapsed()).await;
    }

    async fn restripe_version(
        &self,
        bucket: BucketId,
        entry: &VersionEntry,
        shape: Shape,
    ) -> Result<Outcome, OpError> {
        let key =
            ObjectKey::new(&entry.key).map_err(|error| OpError::Invalid(error.to_string()))?;
        let (candidate, mut outcome) = (Candidate { bucket, key, entry }, Outcome::Unchanged);
        for unit in self.units_of(&candidate).await? {
            let query = IndexQuery::VersionSegments {
                bucket,
                key: candidate.key.clone(),
                version: entry.version,
                id: entry.attributes.id,
                range: (unit.offset, unit.offset + 1),
            };
            let IndexResponse::Segments(segments) = self.query_about(&candidate, query).await?
            else {
                return Err(unexpected_response().into());
            };
            if unit.size == 0
                || segments
                    .iter()
                    .flatten()
                    .all(|segment| segment.row.shape() <= shape)
            {
                continue;
            }
            let encryption = entry.attributes.encryption.as_deref();
            if encryption.is_some_and(|encryption| encryption.kind == EncryptionKind::Customer) {
                return Ok(Outcome::CustomerKeyed);
            }
            self.restripe_unit(&candidate, unit).await?;
            outcome = Outcome::Restriped;
        }
        Ok(outcome)
    }

    async fn query_about(
        &self,
        candidate: &Candidate<'_>,
        query: IndexQuery,
    ) -> Result<IndexResponse, MetadataError> {
        let group = self.metadata().group_of(candidate.bucket, &candidate.key);
        Ok(self.metadata().query(group, query).await?.response)
    }

    /// Returns a version's parts, or the whole object; nothing if it has been replaced.
    async fn units_of(&self, candidate: &Candidate<'_>) -> Result<Vec<Unit>, MetadataError> {
        let (Candidate { bucket, key, entry }, mut units) = (candidate, Vec::<Unit>::new());
        loop {
            let query = IndexQuery::ObjectParts {
                bucket: *bucket,
                key: key.clone(),
                version: entry.version,
                id: entry.attributes.id,
                after: units.last().and_then(|unit| unit.part).unwrap_or(0),
                limit: LIST_KEYS_MAX as u32,
            };
            let page = match self.query_about(candidate, query).await? {
                IndexResponse::ObjectParts(Some(page)) => page,
                IndexResponse::ObjectParts(None) => return Ok(Vec::new()),
                _ => return Err(unexpected_response()),
            };
            for part in page.parts {
                units.push(Unit {
                    part: Some(part.number),
                    offset: units.last().map_or(0, |unit| unit.offset + unit.size),
                    size: part.size,
                    checksums: part.checksums,
                });
            }
            if units.is_empty() {
                units.push(Unit {
                    part: None,
                    offset: 0,
                    size: entry.size,
                    checksums: Vec::new(),
                });
            }
            if !page.has_more {
                return Ok(units);
            }
        }
    }

    async fn restripe_unit(&self, candidate: &Candidate<'_>, unit: Unit) -> Result<(), OpError> {
        let (Candidate { bucket, key, entry }, version) = (candidate, candidate.version());
        let access = InternalAccess(*bucket);
        let range = ReadRange::From(unit.offset, Some(unit.offset + unit.size));
        let mut object = self.get_version(&access, key, Some(version), range).await?;
        if object.manifest.version != entry.version {
            return Err(OpError::PreconditionFailed);
        }
        let mut data_key = None;
        if let Some(encryption) = object.attributes.encryption.as_deref() {
            let config = self.metadata().config();
            let unwrapped_key = self
                .shared
                .keys
                .unwrap_data_key(&config, encryption, None)
                .await?;
            object.body.unlock(unwrapped_key.clone());
            data_key = Some(unwrapped_key);
        }
        let checksums = match unit.part {
            Some(_) => unit.checksums,
            None => object.manifest.checksums.clone(),
        };
        let kinds = checksums.iter().map(|checksum| checksum.kind).collect();
        let relay = RelaySource::new(Box::new(object.body), unit.size, kinds);
        let mut source = CopySource { relay, data_key };
        let written = self
            .write_stripes(
                self.metadata().group_of(*bucket, key),
                Flow::default(),
                &mut source,
            )
            .await;
        let (summary, data) = written.map_err(|error| source.relay.root_cause(error))?;
        // The only other copy is about to be released.
        if summary.checksums != checksums {
            return Err(OpError::ChecksumMismatch("checksum"));
        }
        let DurableData {
            tickets,
            rows,
            extents,
            batch: _batch,
            ..
        } = data;
        let copy = RestripedCopy {
            source: entry.version,
            part: unit.part,
            extents,
            stripes: rows,
        };
        let make_command = |_: &AuthorizedBucket, _| IndexCommand::Restripe {
            bucket: *bucket,
            key: key.clone(),
            version,
            copy: copy.clone(),
        };
        let authorization = self.authorize(&access).await.map_err(ReadError::from)?;
        self.commit_stripes(
            &access,
            authorization,
            key,
            Some(*bucket),
            tickets,
            make_command,
        )
        .await?;
        Ok(())
    }
}

/// Whether all nodes are up and all slots in place. Otherwise the shape may be a passing one, the
/// copies would have to move again, and repair needs the bandwidth.
fn is_settled(map: &ClusterMap) -> bool {
    map.nodes.values().all(|node| node.state == NodeState::Up)
        && map
            .tolerance(map.shape())
            .is_some_and(|tolerance| tolerance.nodes >= map.intended_node_tolerance())
        && map.groups_at_full_width() == map.groups.len()
}

/// An object's own data, to be stored again under its own data key.
struct CopySource {
    relay: RelaySource,
    data_key: Option<DataKey>,
}

#[async_trait::async_trait]
impl Source for CopySource {
    fn size(&self) -> u64 {
        self.relay.size()
    }

    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize, SourceError> {
        self.relay.read(buffer).await
    }

    fn wants_crc64(&self) -> bool {
        self.relay.wants_crc64()
    }

    /// The object keeps its ETag, so none has to be computed.
    fn hides_md5(&self) -> bool {
        true
    }

    fn data_key(&self) -> Option<&DataKey> {
        self.data_key.as_ref()
    }

    async fn finish(&mut self, digests: ComputedDigests) -> Result<BodySummary, SourceError> {
        self.relay.finish(digests).await
    }
}

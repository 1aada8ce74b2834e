//! Stores small objects again, in full stripes: those that came without company and lie over many nodes, and those that are left in stripes of which
//! the rest was deleted, and keep its space.
//!
//! Once a day each metadata group is asked for such objects, by the gateway whose part it is, and slowly. They are taken together by length until there
//! are enough for a full stripe; what is left over in the end stays until the next round. Clients notice nothing: an object is bound to its new place on
//! condition that it is where it was read, and the old one stays readable for who is at it. Two gateways that work on the same group do what one does.
//! While the disks are nearly full nothing is: the old places become free later than the new ones are taken.

use crate::commit::{CommitError, QueryError};
use crate::gateway::Gateway;
use crate::jobs::duties::unreadable;
use crate::pack::{Placed, Placing, SMALL_BYTES_MAX, Small, is_full};
use futures::StreamExt as _;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tenfour_erasure::crc64;
use tenfour_kms::KeyError;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::index::{RepackPage, Repackable};
use tenfour_metadata_client::api::{
    Bucket, ClusterAnswer, ClusterQuery, Config, IndexAnswer, IndexCommand, IndexQuery,
};
use tenfour_ops::counters::count;
use tenfour_ops::transfer::{AccessError, Authorise, OpenBucket, ReadError, Sink as _, Wanted, WriteError};
use tenfour_types::level::REPACKING;
use tenfour_types::{BucketId, ChecksumKind, MetaGroupId, VersionRef};
use thiserror::Error;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// A gateway that has started begins after this part of a day.
const BEGINS_AFTER: u32 = 24;
/// Rows that are looked at together.
const ROWS: u32 = 1000;
/// The rest after these, in multiples of the time that they and their objects took, and the longest.
const REST: u32 = 4;
const REST_MAX: Duration = Duration::from_secs(30);
/// Objects that are read at once.
const READS_AT_ONCE: usize = 16;

/// One part of so many has to be free on all disks together. A single disk takes no shards that could go elsewhere below the same part (`node/src/repair/spread.rs`).
const FREE_PART: u64 = 16;

/// Stores small objects again for as long as it is held.
pub struct Repacker(JoinHandle<()>);

impl Drop for Repacker {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Why an object stays where it is.
#[derive(Debug, Error)]
enum Stays {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error(transparent)]
    Commit(#[from] CommitError),
    #[error("it is another one by now")]
    Changed,
}

/// The cluster itself, in one bucket.
struct InBucket(BucketId);

impl Authorise for InBucket {
    fn check(&self, config: &Config) -> Result<Bucket, AccessError> {
        config.bucket_by_id(self.0).cloned().ok_or(AccessError::NoSuchBucket)
    }
}

impl Gateway {
    /// Stores small objects again, once a day from now on: this gateway's part of them. `backed_up_every` is how often it backs up the metadata, if at all.
    pub fn keep_repacking(&self, backed_up_every: Duration) -> Repacker {
        let (gateway, day) = (self.clone(), self.shared.lifecycle_day);
        Repacker(tokio::spawn(async move {
            let mut pause = day / BEGINS_AFTER;
            loop {
                sleep(pause).await;
                pause = day;
                for group in gateway.metadata().index_groups() {
                    if let Err(error) = gateway.repack_part(group, !backed_up_every.is_zero()).await {
                        tracing::warn!(%group, %error, "small objects are stored again later");
                    }
                }
            }
        }))
    }

    /// Where operators keep a backup from time to time, it has to go on naming the bytes of what nobody changes.
    async fn repack_part(&self, group: MetaGroupId, is_backed_up: bool) -> Result<(), MetadataError> {
        let may = self.metadata().level() >= REPACKING && self.is_part(group).await?;
        if may && (is_backed_up || self.backups().await?.newest().is_none()) {
            let moved = self.repack(group).await?;
            tracing::debug!(%group, moved, "small objects were stored again");
        }
        Ok(())
    }

    /// Stores the small objects of a metadata group again for which that is worth it, and there are enough; how many.
    pub async fn repack(&self, group: MetaGroupId) -> Result<usize, MetadataError> {
        let mut loads: BTreeMap<u32, Vec<Repackable>> = BTreeMap::new();
        let (mut after, mut moved) = (None, 0);
        loop {
            let begun = Instant::now();
            if self.is_nearly_full().await? {
                tracing::warn!(%group, moved, "small objects are not stored again while the disks are nearly full");
                return Ok(moved);
            }
            let query = IndexQuery::Repackable { after, most: ROWS, bytes_max: SMALL_BYTES_MAX as u32 };
            let IndexAnswer::Repackable(page) = self.metadata().query(group, query).await?.answer else {
                return Err(unreadable());
            };
            let RepackPage { found, after: next } = page;
            for object in found {
                // Of like lengths, so that none is long for its stripe.
                let load = loads.entry(object.extent.bytes.next_power_of_two()).or_default();
                load.push(object);
                if is_full(load.iter().map(|object| object.extent.bytes as usize)) {
                    moved += self.store_again(group, load).await;
                }
            }
            if next.is_none() {
                return Ok(moved);
            }
            after = next;
            sleep((begun.elapsed() * REST).min(REST_MAX)).await;
        }
    }

    /// Whether there is so little room left that it is for clients alone, as far as nodes have told.
    async fn is_nearly_full(&self) -> Result<bool, MetadataError> {
        match self.metadata().cluster_query(ClusterQuery::Status).await? {
            ClusterAnswer::Status(status) => Ok(is_nearly_full(&status)),
            _ => Err(unreadable()),
        }
    }

    /// Stores objects in one stripe; how many of them lie there now. Where some cannot be read, these are left out, and the others wait in the load for
    /// new company.
    async fn store_again(&self, group: MetaGroupId, load: &mut Vec<Repackable>) -> usize {
        let reading = std::mem::take(load).into_iter().map(|object| async move {
            let read = self.read_again(&object).await;
            read.inspect_err(|error| stays(&object, error)).ok().map(|small| (object, small))
        });
        let reading = futures::stream::iter(reading).buffered(READS_AT_ONCE);
        let read: Vec<(Repackable, Small)> = reading.filter_map(std::future::ready).collect().await;
        let (objects, small): (Vec<_>, Vec<_>) = read.into_iter().unzip();
        if !is_full(small.iter().map(|small| small.bytes.len())) {
            *load = objects;
            return 0;
        }
        let placing = self.packer.write_together(group, small);
        let moving = objects.into_iter().zip(placing).map(|(object, placing)| async move {
            let moved = self.lie_there(&object, placing).await;
            moved.inspect_err(|error| stays(&object, error)).is_ok()
        });
        join_all(moving).await.into_iter().filter(|moved| *moved).count()
    }

    async fn read_again(&self, object: &Repackable) -> Result<Small, Stays> {
        let who = InBucket(object.bucket);
        let mut reading = self.get_version(&who, &object.key, Some(version_of(object)), Wanted::All).await?;
        let key = match reading.attributes.encryption.as_deref() {
            Some(encryption) => {
                Some(self.shared.keys.open(&self.metadata().config(), encryption, None).await?)
            }
            None => None,
        };
        if let Some(key) = &key {
            reading.body.unlock(key.clone());
        }
        let size = reading.manifest.size;
        let mut small = self.packer.room(size, key.as_ref()).await?.ok_or(WriteError::Overloaded)?;
        let mut rest = small.bytes.as_mut_slice();
        while let Some(bytes) = reading.body.next().await.transpose()? {
            let (place, after) =
                std::mem::take(&mut rest).split_at_mut_checked(bytes.len()).ok_or(Stays::Changed)?;
            place.copy_from_slice(&bytes);
            rest = after;
        }
        if !rest.is_empty() {
            return Err(Stays::Changed);
        }
        // What memory has damaged since it was verified is not to last.
        let known = reading.manifest.checksums.iter().find(|known| known.kind == ChecksumKind::Crc64Nvme);
        let is_same = known.is_none_or(|known| known.value == crc64(&small.bytes).to_be_bytes());
        if is_same { Ok(small) } else { Err(Stays::Changed) }
    }

    /// Binds an object to its new place.
    async fn lie_there(&self, object: &Repackable, placing: Placing) -> Result<(), Stays> {
        let Placed { ticket, row, extent, flight: _held, .. } = placing.done().await?;
        let who = InBucket(object.bucket);
        let authorised = self.authorise(&who).await?;
        let command = |bucket: &OpenBucket, _| IndexCommand::Repack {
            bucket: bucket.id,
            key: object.key.clone(),
            version: version_of(object),
            from: vec![object.extent],
            to: vec![extent],
            stripes: vec![row.clone()],
        };
        let bucket = Some(object.bucket);
        self.commit_stripes(&who, authorised, &object.key, bucket, vec![ticket], command).await?;
        count(&self.counters().repacked_objects);
        Ok(())
    }
}

fn is_nearly_full(status: &ClusterStatus) -> bool {
    let told = status.targets.values().flatten();
    let open = told.filter(|target| target.healthy && status.map.is_open(target.target));
    let (used, capacity) = open.fold((0_u64, 0_u64), |(used, capacity), target| {
        (used.saturating_add(target.used_bytes), capacity.saturating_add(target.capacity_bytes))
    });
    capacity > 0 && capacity.saturating_sub(used) <= capacity / FREE_PART
}

fn stays(object: &Repackable, error: &Stays) {
    tracing::debug!(key = object.key.as_str(), %error, "a small object stays where it is");
}

fn version_of(object: &Repackable) -> VersionRef {
    if object.id.is_null() { VersionRef::Null } else { VersionRef::Id(object.id) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_placement::{ClusterMap, Node, NodeState, Target, TargetState};
    use tenfour_types::shard_service::TargetStatus;
    use tenfour_types::{NodeId, TargetId};

    #[test]
    fn a_sixteenth_of_all_disks_is_left_to_clients() {
        let (node, id) = (NodeId(1), TargetId(1));
        let is_full = |used_bytes, healthy| {
            let mut map = ClusterMap::default();
            let state = NodeState::Up;
            map.nodes.insert(node, Node { endpoints: Vec::new(), rack: String::new(), state });
            map.targets.insert(id, Target { node, weight: 1, state: TargetState::Up });
            let (target, capacity_bytes) = (id, 1600);
            let told = TargetStatus { target, healthy, shards: 0, used_bytes, capacity_bytes, flushes: 0 };
            let (map, targets) = (Arc::new(map), [(node, vec![told])].into());
            is_nearly_full(&ClusterStatus { map, targets, ..ClusterStatus::default() })
        };
        assert!(is_full(1500, true) && !is_full(1499, true));
        assert!(!is_full(1600, false), "nobody knows how full it is");
        assert!(!is_nearly_full(&ClusterStatus::default()));
    }
}

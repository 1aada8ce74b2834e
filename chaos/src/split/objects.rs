//! Synthetic objects for filling a metadata group. They are empty, but have as much metadata as a
//! small object, including its share of a stripe row.
//!
//! Object numbers sort like their keys. Numbers whose keys belong to another group are skipped.

use crate::cluster::{Cluster, KEYS};
use anyhow::{Context, Result, bail, ensure};
use std::time::SystemTime;
use tenfour_client::S3;
use tenfour_daemon::connect::{cluster_section_of, connect};
use tenfour_metadata::server::bench::INDEX_GROUP;
use tenfour_metadata_client::api::{
    ClusterCommand, Envelope, IndexCommand, Precondition, Watermark,
};
use tenfour_types::{
    Body, BucketId, CommandId, ConfigVersion, ETag, Headers, LeaseId, Manifest, MetaGroupId,
    ObjectKey, key_slot,
};

/// Bucket of the synthetic objects, separate from the workload's.
pub(super) const BUCKET: &str = "filled";
/// MD5 of the empty string.
const EMPTY_MD5: [u8; 16] = [
    0xd4, 0x1d, 0x8c, 0xd9, 0x8f, 0x00, 0xb2, 0x04, 0xe9, 0x80, 0x09, 0x98, 0xec, 0xf8, 0x42, 0x7e,
];
/// First command sequence number, above those that the lease assigns itself.
const FIRST_COMMAND: u64 = 1 << 32;

/// The set of synthetic objects.
#[derive(Clone, Debug)]
pub(super) struct SyntheticObjects {
    pub(super) bucket: BucketId,
    pub(super) lease: LeaseId,
    pub(super) count: u64,
    /// One past the last object number.
    pub(super) end_number: u64,
    /// The metadata group of each key slot, before the split.
    slots: Vec<MetaGroupId>,
    modified_ms: u64,
}

/// Returns the key of the object with this number.
pub(super) fn object_key(number: u64) -> String {
    format!("filled/{number:010}")
}

/// Returns the ETag that all objects share.
pub(super) fn etag() -> ETag {
    ETag {
        md5: EMPTY_MD5,
        parts: None,
    }
}

impl SyntheticObjects {
    /// Creates the bucket, acquires a lease, and commits the first object as a gateway would, so
    /// that the group knows the lease and accepts the other objects.
    pub(super) async fn create(cluster: &Cluster, count: u64) -> Result<Self> {
        let http_endpoint = cluster
            .http_endpoints
            .first()
            .context("no gateway serves HTTP")?;
        S3::new(http_endpoint, "us-east-1", BUCKET, KEYS.0, KEYS.1)?
            .create_bucket()
            .await?;
        let metadata = connect(&cluster_section_of(&cluster.dir)?).await?;
        // Disable automatic splitting, which would otherwise split the group before the request,
        // and again while the objects are counted.
        if let Err(error) = metadata
            .cluster_command(ClusterCommand::SetSplitThreshold { objects: Some(0) })
            .await?
        {
            bail!("failed to disable automatic splitting: {error}");
        }
        let config = metadata.refresh_config().await?;
        let bucket = config
            .buckets
            .values()
            .find(|bucket| bucket.name.as_str() == BUCKET);
        let lease = metadata.acquire_lease("loader of a metadata group").await?;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
        let mut objects = Self {
            bucket: bucket.context("the bucket does not exist")?.id,
            lease: lease.id(),
            count,
            end_number: u64::MAX,
            slots: config.slots.clone(),
            modified_ms: u64::try_from(now.as_millis())?,
        };
        ensure!(
            objects.slots.contains(&INDEX_GROUP),
            "{INDEX_GROUP} has no keys"
        );
        let first_number = objects
            .numbers()
            .next()
            .context("there are no objects to store")?;
        if let Err(error) = metadata
            .commit(INDEX_GROUP, objects.put_command(first_number)?)
            .await?
        {
            bail!("{INDEX_GROUP} rejected the first object: {error}");
        }
        objects.end_number = objects.numbers().last().unwrap_or(first_number) + 1;
        Ok(objects)
    }

    /// Returns the numbers of all objects, in ascending order.
    pub(super) fn numbers(&self) -> impl Iterator<Item = u64> + '_ {
        let count = usize::try_from(self.count).unwrap_or(usize::MAX);
        (0..self.end_number)
            .filter(|number| self.contains(*number))
            .take(count)
    }

    /// Whether an object with this number exists.
    pub(super) fn contains(&self, number: u64) -> bool {
        let slot = usize::from(key_slot(self.bucket, &object_key(number)));
        number < self.end_number && self.slots.get(slot) == Some(&INDEX_GROUP)
    }

    /// Builds the command that a gateway would send to store an object.
    pub(super) fn put_command(&self, number: u64) -> Result<Envelope<IndexCommand>> {
        let id = CommandId {
            lease: self.lease,
            sequence: FIRST_COMMAND + number,
        };
        let header = |name: &str, value: String| (name.to_owned(), value);
        let hash = number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let manifest = Manifest {
            version: id,
            size: 0,
            etag: etag(),
            modified_ms: self.modified_ms,
            checksums: Vec::new(),
            headers: Headers(vec![
                header("content-type", "image/jpeg".to_owned()),
                // Padding that accounts for the size of one extent and a tenth of a stripe row.
                header(
                    "x-amz-meta-origin",
                    format!("{hash:016x}{:016x}", hash.rotate_left(29) ^ !number),
                ),
            ]),
            body: Body::Extents(Vec::new()),
        };
        let (bucket, key, precondition) = (
            self.bucket,
            ObjectKey::new(&object_key(number))?,
            Precondition::None,
        );
        let command = IndexCommand::PutObject {
            bucket,
            key,
            precondition,
            manifest,
            stripes: Vec::new(),
        };
        Ok(Envelope {
            id,
            config: ConfigVersion(u64::MAX),
            command,
        })
    }

    /// Builds a command that lets the group discard its stored replies to commands up to `number`.
    pub(super) fn watermark_command(&self, number: u64) -> Envelope<IndexCommand> {
        let watermark = Watermark {
            commands_below: FIRST_COMMAND + number + 1,
            ..Watermark::default()
        };
        let command = IndexCommand::Watermark {
            lease: self.lease,
            watermark,
        };
        let id = CommandId {
            lease: LeaseId(0),
            sequence: 0,
        };
        Envelope {
            id,
            config: ConfigVersion(u64::MAX),
            command,
        }
    }
}

//! Synthetic objects for filling a metadata group, which is a Raft group that stores object
//! metadata.
//!
//! Each object is empty, but its metadata is padded to the size that a real small object needs.
//!
//! Objects are numbered, and their keys sort in the same order as the numbers. A number is skipped
//! if its key belongs to another metadata group.
//!
//! Like a gateway, the test holds a metadata lease, which identifies its session with the metadata
//! service. A command's id consists of the lease id and a sequence number.

use crate::cluster::{Cluster, create_bucket};
use anyhow::{Context, Result, bail, ensure};
use std::time::SystemTime;
use tenfour_daemon::connect::{connect, read_local_cluster_section};
use tenfour_metadata::server::bench::OBJECT_GROUP_ID;
use tenfour_metadata_client::api::{
    ClusterCommand, Envelope, IndexCommand, Precondition, Watermark,
};
use tenfour_types::{
    Body, BucketId, CommandId, ETag, Headers, LeaseId, Manifest, MetaGroupId, ObjectKey, key_slot,
};

/// Bucket of the synthetic objects. The test's clients use a different bucket.
pub(super) const BUCKET: &str = "filled";
/// MD5 of the empty string.
const EMPTY_MD5: [u8; 16] = [
    0xd4, 0x1d, 0x8c, 0xd9, 0x8f, 0x00, 0xb2, 0x04, 0xe9, 0x80, 0x09, 0x98, 0xec, 0xf8, 0x42, 0x7e,
];
/// Sequence number of the PUT command for object number 0. It is higher than that of any ordinary
/// command sent under the same metadata lease.
const FIRST_COMMAND_SEQUENCE: u64 = 1 << 32;

#[derive(Clone, Debug)]
pub(super) struct SyntheticObjects {
    pub(super) bucket_id: BucketId,
    pub(super) lease_id: LeaseId,
    pub(super) object_count: u64,
    /// One past the last object number.
    pub(super) end_number: u64,
    /// The metadata group that owned each key slot before the split. A key slot is a hash range of
    /// object keys.
    group_by_key_slot: Vec<MetaGroupId>,
    modified_ms: u64,
}

/// Returns the key of the object with this number.
pub(super) fn object_key(number: u64) -> String {
    format!("filled/{number:010}")
}

/// Returns the ETag that all objects share.
pub(super) fn empty_object_etag() -> ETag {
    ETag {
        md5: EMPTY_MD5,
        parts: None,
    }
}

impl SyntheticObjects {
    /// Creates the bucket, acquires a metadata lease, and commits the first object as a gateway
    /// would. That commit registers the lease with the metadata group, so the group will accept the
    /// commands for the other objects.
    pub(super) async fn create(cluster: &Cluster, object_count: u64) -> Result<Self> {
        let http_address = cluster
            .http_endpoints
            .first()
            .context("no gateway serves HTTP")?;
        create_bucket(http_address, BUCKET).await?;
        let metadata_client = connect(&read_local_cluster_section(&cluster.dir)?).await?;
        // Disable automatic splitting. Otherwise the group would be split before the test requests
        // it, and split again while the test counts the objects.
        if let Err(error) = metadata_client
            .cluster_command(ClusterCommand::SetSplitThreshold {
                max_objects: Some(0),
            })
            .await?
        {
            bail!("failed to disable automatic splitting: {error}");
        }
        let config = metadata_client.refresh_config().await?;
        let bucket = config
            .buckets
            .values()
            .find(|bucket| bucket.name.as_str() == BUCKET);
        let lease = metadata_client
            .acquire_lease("loader of a metadata group")
            .await?;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
        let mut objects = Self {
            bucket_id: bucket.context("the split test's bucket does not exist")?.id,
            lease_id: lease.id(),
            object_count,
            end_number: u64::MAX,
            group_by_key_slot: config.key_slot_owners.clone(),
            modified_ms: u64::try_from(now.as_millis())?,
        };
        ensure!(
            objects.group_by_key_slot.contains(&OBJECT_GROUP_ID),
            "{OBJECT_GROUP_ID} owns no key slots (hash ranges of object keys), so it cannot store \
             the test's objects"
        );
        let first_number = objects
            .object_numbers()
            .next()
            .context("there are no objects to store")?;
        if let Err(error) = metadata_client
            .commit(OBJECT_GROUP_ID, objects.put_command(first_number)?)
            .await?
        {
            bail!("{OBJECT_GROUP_ID} rejected the first object: {error}");
        }
        objects.end_number = objects.object_numbers().last().unwrap_or(first_number) + 1;
        Ok(objects)
    }

    /// Returns the numbers of all objects, in ascending order.
    pub(super) fn object_numbers(&self) -> impl Iterator<Item = u64> + '_ {
        let count = usize::try_from(self.object_count).unwrap_or(usize::MAX);
        (0..self.end_number)
            .filter(|number| self.contains(*number))
            .take(count)
    }

    /// Whether an object with this number exists.
    pub(super) fn contains(&self, object_number: u64) -> bool {
        let key_slot_index = usize::from(key_slot(self.bucket_id, &object_key(object_number)));
        object_number < self.end_number
            && self.group_by_key_slot.get(key_slot_index) == Some(&OBJECT_GROUP_ID)
    }

    /// Builds the command that a gateway would send to store an object.
    pub(super) fn put_command(&self, object_number: u64) -> Result<Envelope<IndexCommand>> {
        let command_id = CommandId {
            lease: self.lease_id,
            sequence: FIRST_COMMAND_SEQUENCE + object_number,
        };
        let header = |name: &str, value: String| (name.to_owned(), value);
        let number_hash = object_number
            .wrapping_add(1)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let manifest = Manifest {
            version: command_id,
            size: 0,
            etag: empty_object_etag(),
            modified_ms: self.modified_ms,
            checksums: Vec::new(),
            headers: Headers(vec![
                header("content-type", "image/jpeg".to_owned()),
                // This header pads the manifest (the object's metadata record) to a realistic size.
                // A real small object would also store the location of its data. It would share a
                // stripe with other objects, and account for a tenth of that stripe's metadata.
                header(
                    "x-amz-meta-origin",
                    format!(
                        "{number_hash:016x}{:016x}",
                        number_hash.rotate_left(29) ^ !object_number
                    ),
                ),
            ]),
            body: Body::Extents(Vec::new()),
        };
        let bucket = self.bucket_id;
        let key = ObjectKey::new(&object_key(object_number))?;
        let precondition = Precondition::None;
        let command = IndexCommand::PutObject {
            bucket,
            key,
            precondition,
            manifest,
            stripes: Vec::new(),
        };
        Ok(Envelope::internal(command_id, command))
    }

    /// Builds a command that acknowledges the replies to all PUTs up to `last_object_number`.
    ///
    /// The metadata group caches replies to deduplicate retries. It may discard the replies whose
    /// sequence numbers are below the lease's watermark. This command advances that watermark.
    pub(super) fn watermark_command(&self, last_object_number: u64) -> Envelope<IndexCommand> {
        let watermark = Watermark {
            commands_below: FIRST_COMMAND_SEQUENCE + last_object_number + 1,
            ..Watermark::default()
        };
        let command = IndexCommand::AdvanceWatermark {
            lease: self.lease_id,
            watermark,
        };
        let command_id = CommandId {
            lease: LeaseId(0),
            sequence: 0,
        };
        Envelope::internal(command_id, command)
    }
}

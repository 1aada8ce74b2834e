//! Identifies the object version being read, and builds metadata queries for it.

use crate::commit::Authorization;
use tenfour_metadata_client::api::{IndexCommand, IndexQuery};
use tenfour_types::level::OBJECT_VERSIONING_LEVEL;
use tenfour_types::{BucketId, CommandId, Level, MetaGroupId, ObjectKey, VersionId, VersionRef};

#[derive(Clone)]
pub(super) struct ObjectVersion {
    pub(super) group_id: MetaGroupId,
    bucket_id: BucketId,
    pub(super) key: ObjectKey,
    pub(super) creating_command_id: CommandId,
    /// The S3 version id. Set only in versioned buckets.
    version_id: Option<VersionId>,
}

impl ObjectVersion {
    pub(super) fn new(
        group_id: MetaGroupId,
        authorization: &Authorization,
        key: &ObjectKey,
        (creating_command_id, version_id): (CommandId, VersionId),
    ) -> Self {
        let bucket_id = authorization.bucket.id;
        let version_id = authorization.bucket.is_versioned().then_some(version_id);
        Self {
            group_id,
            bucket_id,
            key: key.clone(),
            creating_command_id,
            version_id,
        }
    }

    /// Builds a query for the version's manifest, and for the first segments of `range`. A segment
    /// is the location of a part of the object's data within a stripe. The response shows whether
    /// the version still exists.
    pub(super) fn manifest_query(
        &self,
        feature_level: Level,
        range: Option<(u64, u64)>,
    ) -> IndexQuery {
        let bucket = self.bucket_id;
        let key = self.key.clone();
        if self.version_id.is_none() && feature_level < OBJECT_VERSIONING_LEVEL {
            return IndexQuery::Object { bucket, key, range };
        }
        IndexQuery::Version {
            bucket,
            key,
            // For an unversioned bucket, ask for the null version. The object becomes the null
            // version if versioning is enabled during the read.
            version: Some(self.version_id.map_or(VersionRef::Null, VersionRef::Id)),
            range,
            part_position: None,
        }
    }

    pub(super) fn pin_command(&self) -> IndexCommand {
        IndexCommand::PinVersion {
            bucket: self.bucket_id,
            key: self.key.clone(),
            version_command_id: self.creating_command_id,
        }
    }

    pub(super) fn unpin_command(&self, pin_command_id: CommandId) -> IndexCommand {
        IndexCommand::UnpinVersion {
            bucket: self.bucket_id,
            key: self.key.clone(),
            version_command_id: self.creating_command_id,
            pin_command_id,
        }
    }

    /// Builds a query for the segments that cover `range`.
    pub(super) fn segments_query(&self, range: (u64, u64)) -> IndexQuery {
        let bucket = self.bucket_id;
        let key = self.key.clone();
        let creating_command_id = self.creating_command_id;
        match self.version_id {
            None => IndexQuery::Segments {
                bucket,
                key,
                version_command_id: creating_command_id,
                range,
            },
            Some(version_id) => IndexQuery::VersionSegments {
                bucket,
                key,
                version_command_id: creating_command_id,
                version_id,
                range,
            },
        }
    }
}

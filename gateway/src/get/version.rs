//! Identifies the object version being read, and builds metadata queries for it.

use crate::commit::Authorization;
use crate::gateway::Gateway;
use tenfour_metadata_client::api::IndexQuery;
use tenfour_types::{BucketId, CommandId, MetaGroupId, ObjectKey, VersionId, VersionRef};

#[derive(Clone)]
pub(super) struct ObjectVersion {
    pub(super) group: MetaGroupId,
    bucket: BucketId,
    pub(super) key: ObjectKey,
    pub(super) version_command_id: CommandId,
    /// Set only in versioned buckets.
    version_id: Option<VersionId>,
}

impl ObjectVersion {
    pub(super) fn new(
        gateway: &Gateway,
        authorization: &Authorization,
        key: &ObjectKey,
        (version_command, version_id): (CommandId, VersionId),
    ) -> Self {
        let bucket = authorization.bucket.id;
        let version_id = authorization.bucket.has_versions().then_some(version_id);
        Self {
            group: gateway.metadata().group_of(bucket, key),
            bucket,
            key: key.clone(),
            version_command_id: version_command,
            version_id,
        }
    }

    /// Builds a query for the version's manifest and the first segments of `range`. The response
    /// shows whether the version still exists.
    pub(super) fn manifest_query(&self, range: Option<(u64, u64)>) -> IndexQuery {
        let (bucket, key) = (self.bucket, self.key.clone());
        match self.version_id {
            None => IndexQuery::Object { bucket, key, range },
            Some(version_id) => IndexQuery::Version {
                bucket,
                key,
                version: Some(VersionRef::Id(version_id)),
                range,
                part: None,
            },
        }
    }

    /// Builds a query for the segments that cover `range`.
    pub(super) fn segments_query(&self, range: (u64, u64)) -> IndexQuery {
        let (bucket, key, version) = (self.bucket, self.key.clone(), self.version_command_id);
        match self.version_id {
            None => IndexQuery::Segments {
                bucket,
                key,
                version,
                range,
            },
            Some(version_id) => IndexQuery::VersionSegments {
                bucket,
                key,
                version,
                id: version_id,
                range,
            },
        }
    }
}

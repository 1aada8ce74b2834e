//! Preserves the identity of an object version that is copied from another S3 store. The identity
//! consists of the version id, modification time, ETag and checksums.
//!
//! The identity travels in the headers of a PUT or a multipart upload, as the object's
//! [attributes](crate::attributes) do. Such a write is committed with
//! [`IndexCommand::InsertCopiedVersion`]. If the key already has a version with the same id, the
//! write fails with `PreconditionFailed` and changes nothing.

use crate::transfer::{Authorize, AuthorizedBucket};
use crate::{Backend, OpError, stored_acls};
use serde::{Deserialize, Serialize};
use tenfour_metadata_client::api::IndexCommand;
use tenfour_metadata_client::api::index::replication::ReplicationStatus;
use tenfour_types::{
    Attributes, Checksum, ETag, Headers, Manifest, ObjectKey, StripeRow, VersionId, VersionRef,
};

/// Internal header that carries a `VersionIdentity` as JSON. Clients cannot set it, because the
/// gateway does not copy it from requests.
const IDENTITY_HEADER: &str = "x-tenfour-identity";

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VersionIdentity {
    #[serde(with = "as_marker")]
    pub id: VersionId,
    /// `Last-Modified`, in milliseconds since the Unix epoch.
    pub modified_ms: u64,
    /// When the version became noncurrent, in milliseconds since the Unix epoch. 0 if the version
    /// is current or the time is unknown.
    pub replaced_ms: u64,
    /// The original version's ETag, to store instead of the computed one. The two can differ, for
    /// example if the object is encrypted.
    pub etag: Option<ETag>,
    /// Checksums to store instead of the computed ones. The caller must have verified them.
    pub checksums: Option<Vec<Checksum>>,
}

impl VersionIdentity {
    /// Records the identity in the headers of a new object or upload.
    pub fn add_to_headers(&self, headers: &mut Headers) {
        headers.0.retain(|(name, _)| name != IDENTITY_HEADER);
        headers.0.push((
            IDENTITY_HEADER.to_owned(),
            serde_json::json!(self).to_string(),
        ));
    }

    /// Returns the identity that `add_to_headers` recorded.
    pub fn from_headers(headers: &Headers) -> Option<Self> {
        serde_json::from_str(headers.get(IDENTITY_HEADER)?).ok()
    }

    /// Builds the metadata command that commits a version with this identity. The bucket's default
    /// retention is not applied, because a copied version keeps the retention of its original.
    pub fn build_insert_command(
        &self,
        bucket: &AuthorizedBucket,
        key: ObjectKey,
        mut manifest: Manifest,
        mut attributes: Attributes,
        stripes: Vec<StripeRow>,
    ) -> IndexCommand {
        manifest
            .headers
            .0
            .retain(|(name, _)| name != IDENTITY_HEADER);
        manifest.modified_ms = self.modified_ms;
        manifest.etag = self.etag.unwrap_or(manifest.etag);
        if let Some(checksums) = &self.checksums {
            manifest.checksums.clone_from(checksums);
        }
        (attributes.id, attributes.replaced_ms) = (self.id, self.replaced_ms);
        // An import restores the locks that a version had. A replica is a new write to this bucket.
        if ReplicationStatus::from_headers(&manifest.headers) == Some(ReplicationStatus::Replica) {
            bucket.apply_default_retention(&mut attributes, crate::now_ms());
        }
        stored_acls::assign_owner(
            &mut attributes,
            &bucket.bucket,
            &bucket.settings,
            bucket.writer_id.as_deref(),
        );
        IndexCommand::InsertCopiedVersion {
            bucket: bucket.id,
            key,
            manifest,
            stripes,
            attributes,
        }
    }

    /// Commits a delete marker with this identity. Returns `false` if the key already has a version
    /// with this id.
    pub async fn insert_delete_marker(
        &self,
        backend: &dyn Backend,
        authorizer: &dyn Authorize,
        key: &ObjectKey,
    ) -> Result<bool, OpError> {
        let build_command =
            |bucket: &AuthorizedBucket, command_id| IndexCommand::InsertCopiedVersion {
                bucket: bucket.id,
                key: key.clone(),
                manifest: Manifest::delete_marker(command_id, self.modified_ms),
                stripes: Vec::new(),
                attributes: Attributes {
                    id: self.id,
                    is_marker: true,
                    replaced_ms: self.replaced_ms,
                    ..Attributes::default()
                },
            };
        match backend.commit(authorizer, key, &build_command).await {
            Ok(_) => Ok(true),
            Err(OpError::PreconditionFailed) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// Serializes a version id as text, in the format that ListObjectVersions uses for
/// `VersionIdMarker`. The default serde encoding of `VersionId` is designed for postcard, not JSON.
mod as_marker {
    use super::{VersionId, VersionRef};
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(
        id: &VersionId,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&id.to_listing_marker())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<VersionId, D::Error> {
        match String::deserialize(deserializer)?.parse() {
            Ok(VersionRef::Id(id)) => Ok(id),
            _ => Err(D::Error::custom(
                "expected a version id in the format of a listing's VersionIdMarker",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::ForeignId;

    #[test]
    fn identity_round_trips_through_headers() {
        for id in [
            VersionId::new(7, u64::MAX),
            VersionId::imported(9, ForeignId::NULL),
        ] {
            let identity = VersionIdentity {
                id,
                modified_ms: 5,
                ..VersionIdentity::default()
            };
            let mut headers = Headers::default();
            identity.add_to_headers(&mut headers);
            assert_eq!(VersionIdentity::from_headers(&headers), Some(identity));
        }
        assert!(!crate::headers::is_stored(IDENTITY_HEADER));
    }
}

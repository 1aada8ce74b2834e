//! The receiving side of replication between two tenfour clusters.
//!
//! A *replica* is the copy of an object version (the *original*) from the source cluster. The
//! source writes it with an ordinary PutObject, CreateMultipartUpload or DeleteObject request. If
//! the key already has that version, the request is rejected with `PreconditionFailed`.
//!
//! Extra headers carry the original's identity: its version id, modification time and ETag. The
//! header names start with `x-amz-`, so the request's signature must cover them.

use super::DOCUMENT_NAME;
use crate::conditions::parse_etag;
use crate::identity::VersionIdentity;
use crate::rejection::Rejection;
use crate::requester::{AccessRequest, LookupAuthorizer};
use crate::transfer::{Authorize as _, AuthorizedBucket, ReadError, ReadRange};
use crate::{Backend, OpError};
use tenfour_metadata_client::api::index::replication::ReplicationStatus;
use tenfour_metadata_client::api::{Bucket, Config, IndexCommand};
use tenfour_types::level::REMOTE_STORES_LEVEL;
use tenfour_types::{Attributes, Headers, Manifest, ObjectKey, VersionRef, Versioning};

/// Carries the version id in the format of ListObjectVersions' `VersionIdMarker`. Unlike the plain
/// id, that format also encodes the position of a null or imported version among the key's
/// versions.
const VERSION_ID_HEADER: &str = "x-amz-tenfour-replica-version";
/// `Last-Modified`, in milliseconds since the Unix epoch.
const MODIFIED_MS_HEADER: &str = "x-amz-tenfour-replica-modified";
const ETAG_HEADER: &str = "x-amz-tenfour-replica-etag";
/// Response header of GetBucketVersioning that holds the [`bucket_fingerprint`]. Its presence tells
/// the source cluster that this bucket accepts replicas and preserves their identity.
pub const FINGERPRINT_HEADER: &str = "x-tenfour-bucket";

const PRECONDITION_HEADERS: [&str; 4] = [
    "if-match",
    "if-none-match",
    "x-amz-if-match-last-modified-time",
    "x-amz-if-match-size",
];

/// The end of the year 9999, after which dates cannot be formatted.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// Returns a string that identifies a bucket across clusters. It does not depend on the address
/// through which the bucket is reached.
pub fn bucket_fingerprint(bucket: &Bucket) -> String {
    format!("{}-{}-{}", bucket.name, bucket.id.0, bucket.created_ms)
}

/// Returns the request headers that carry a version's identity to the destination.
pub fn request_headers(identity: &VersionIdentity) -> Vec<(&'static str, String)> {
    let mut headers = vec![
        (VERSION_ID_HEADER, identity.id.to_listing_marker()),
        (MODIFIED_MS_HEADER, identity.modified_ms.to_string()),
    ];
    headers.extend(identity.etag.map(|etag| (ETAG_HEADER, etag.to_string())));
    headers
}

/// The original version's identity, parsed from a replication request.
#[derive(Clone, Debug)]
pub struct ReplicaIdentity(VersionIdentity);

impl ReplicaIdentity {
    /// Parses the replication headers. Returns `None` if the request has none of them.
    pub fn parse(get_header: impl Fn(&str) -> Option<String>) -> Result<Option<Self>, Rejection> {
        let [version_id_text, modified_ms_text, etag_text] =
            [VERSION_ID_HEADER, MODIFIED_MS_HEADER, ETAG_HEADER].map(get_header);
        if version_id_text.is_none() && modified_ms_text.is_none() && etag_text.is_none() {
            return Ok(None);
        }
        let invalid_header_error = |name: &str| {
            let message = format!("The replication request's {name} header is missing or invalid.");
            Rejection::new("InvalidArgument", message)
        };
        let id = match version_id_text.and_then(|text| text.parse().ok()) {
            // The id's `sequence` orders a key's versions. Cap it, so that later writes of the key
            // can still use higher values.
            Some(VersionRef::Id(id)) if id.foreign_id.is_some() || id.sequence <= TIME_MS_MAX => id,
            _ => return Err(invalid_header_error(VERSION_ID_HEADER)),
        };
        let modified_ms = modified_ms_text
            .and_then(|text| text.parse::<u64>().ok())
            .filter(|modified_ms| *modified_ms <= TIME_MS_MAX)
            .ok_or_else(|| invalid_header_error(MODIFIED_MS_HEADER))?;
        let etag_result = etag_text
            .map(|text| parse_etag(&text).ok_or_else(|| invalid_header_error(ETAG_HEADER)));
        Ok(Some(Self(VersionIdentity {
            id,
            modified_ms,
            etag: etag_result.transpose()?,
            ..VersionIdentity::default()
        })))
    }

    /// Returns the extra IAM action that a replication request needs, in addition to those of its
    /// S3 operation. Fails if the request is not valid as a replication request.
    pub fn required_action(
        operation_name: &str,
        has_version_id: bool,
        has_header: impl Fn(&str) -> bool,
    ) -> Result<&'static str, Rejection> {
        match operation_name {
            _ if PRECONDITION_HEADERS.into_iter().any(has_header) => Err(Rejection::new(
                "InvalidRequest",
                "A replication request cannot have a precondition.",
            )),
            "PutObject" | "CreateMultipartUpload" => Ok("s3:ReplicateObject"),
            "DeleteObject" if !has_version_id => Ok("s3:ReplicateDelete"),
            _ => Err(Rejection::new(
                "InvalidRequest",
                "Replication headers are allowed only on PutObject, CreateMultipartUpload, and DeleteObject without a version id.",
            )),
        }
    }

    /// Fails unless the request's bucket can receive replicas.
    pub async fn check_bucket_accepts_replicas(
        backend: &dyn Backend,
        access_request: &AccessRequest,
    ) -> Result<(), Rejection> {
        let check_with_config = |config: &Config| -> Result<(), Rejection> {
            let settings = config.bucket_settings(access_request.check(config)?.id);
            let message = if backend.feature_level() < REMOTE_STORES_LEVEL {
                "The cluster cannot receive replicas until its upgrade is finished."
            } else if settings.versioning != Versioning::Enabled {
                "The bucket cannot receive replicas, because its versioning is not enabled."
            } else if settings.documents.contains_key(DOCUMENT_NAME) {
                "The bucket cannot receive replicas, because it has a replication configuration \
                 of its own: two-way replication is not supported."
            } else {
                return Ok(());
            };
            Err(Rejection::new("InvalidBucketState", message))
        };
        if check_with_config(&backend.config()).is_ok() {
            return Ok(());
        }
        check_with_config(&*backend.refresh_config().await?)
    }

    /// A null version replaces the key's existing one for good. Fails if that would happen, unless
    /// the requester may delete versions.
    pub async fn check_destroys_no_version(
        &self,
        backend: &dyn Backend,
        access_request: &AccessRequest,
        key: &ObjectKey,
    ) -> Result<(), OpError> {
        if !self.0.id.is_null() {
            return Ok(());
        }
        let authorizer = LookupAuthorizer(access_request);
        let version = Some(VersionRef::Null);
        let attributes = match backend
            .get(&authorizer, key, version, ReadRange::Head)
            .await
        {
            Ok(object) => object.attributes,
            Err(
                ReadError::NoSuchKey | ReadError::NoSuchVersion | ReadError::DeleteMarker { .. },
            ) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let deletion = access_request
            .for_actions(&["s3:DeleteObjectVersion"], Some(key.as_str()))
            .with_object_attributes(Some(attributes));
        match deletion.is_allowed(&backend.config()) {
            true => Ok(()),
            false => Err(OpError::PreconditionFailed),
        }
    }

    /// Stores the original's identity and the `REPLICA` status in the headers of a new object or
    /// upload.
    pub fn add_to_headers(&self, headers: &mut Headers) {
        self.0.add_to_headers(headers);
        ReplicationStatus::Replica.write_to(headers);
    }

    /// Writes a delete marker with the original's version id and time, and returns that id.
    pub async fn commit_delete_marker(
        &self,
        backend: &dyn Backend,
        access_request: &AccessRequest,
        key: &ObjectKey,
    ) -> Result<String, OpError> {
        let build_command = |bucket: &AuthorizedBucket, command_id| {
            let mut manifest = Manifest::delete_marker(command_id, self.0.modified_ms);
            ReplicationStatus::Replica.write_to(&mut manifest.headers);
            IndexCommand::InsertCopiedVersion {
                bucket: bucket.id,
                key: key.clone(),
                manifest,
                stripes: Vec::new(),
                attributes: Attributes {
                    id: self.0.id,
                    is_marker: true,
                    ..Attributes::default()
                },
            }
        };
        backend.commit(access_request, key, &build_command).await?;
        Ok(self.0.id.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::VersionId;

    fn parse(headers: &[(&str, String)]) -> Result<Option<VersionIdentity>, Rejection> {
        let get_header = |name: &str| {
            let header = headers.iter().find(|(header_name, _)| *header_name == name);
            header.map(|(_, value)| value.clone())
        };
        Ok(ReplicaIdentity::parse(get_header)?.map(|replica_identity| replica_identity.0))
    }

    #[test]
    fn identity_round_trips_unless_it_is_out_of_range() {
        let make_identity = |sequence, modified_ms| VersionIdentity {
            id: VersionId::new(sequence, 0),
            modified_ms,
            etag: parse_etag(&format!("{}-3", "ab".repeat(16))),
            ..VersionIdentity::default()
        };
        assert_eq!(parse(&[]), Ok(None));
        assert_eq!(
            parse(&request_headers(&make_identity(7, 5))),
            Ok(Some(make_identity(7, 5)))
        );
        assert!(parse(&request_headers(&make_identity(7, 5))[1..]).is_err());
        assert!(parse(&request_headers(&make_identity(u64::MAX, 5))).is_err());
        assert!(parse(&request_headers(&make_identity(7, u64::MAX))).is_err());
    }
}

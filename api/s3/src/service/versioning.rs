//! Handlers for bucket versioning and ListObjectVersions.

use super::listings::{KeyEncoding, clone_if_non_empty, none_if_empty};
use super::operations::{Operations, extract_access_request};
use super::translate::{self, algorithm_to_dto, etag_to_dto, timestamp_to_dto};
use crate::errors::{self, HandlerResult};
use crate::response::xml::VersionOrder;
use s3s::dto::{
    BucketVersioningStatus, CommonPrefix, DeleteMarkerEntry, GetBucketVersioningInput,
    GetBucketVersioningOutput, ListObjectVersionsInput, ListObjectVersionsOutput, ListObjectsInput,
    MFADelete, Object, ObjectVersion, ObjectVersionStorageClass, Owner, PutBucketVersioningInput,
    PutBucketVersioningOutput,
};
use s3s::{S3ErrorCode, S3Request, S3Response};
use tenfour_metadata_client::api::cluster::BucketChange;
use tenfour_metadata_client::api::index::{VersionEntry, VersionListEntry};
use tenfour_ops::listing::{self, PageRequest};
use tenfour_ops::replication::replica::{FINGERPRINT_HEADER, bucket_fingerprint};
use tenfour_ops::{attributes, buckets, replication};
use tenfour_types::level::REMOTE_STORES_LEVEL;
use tenfour_types::{VersionId, Versioning};

impl Operations {
    /// Returns the bucket's versioning configuration, which is empty if versioning was never
    /// enabled.
    pub(super) async fn on_get_bucket_versioning(
        &self,
        request: S3Request<GetBucketVersioningInput>,
    ) -> HandlerResult<GetBucketVersioningOutput> {
        let access = extract_access_request(&request, &request.input.bucket)?;
        let settings = buckets::authorized_settings(&*self.backend, &access).await?;
        let status = match settings.versioning {
            Versioning::Off => None,
            Versioning::Enabled => Some(BucketVersioningStatus::ENABLED),
            Versioning::Suspended => Some(BucketVersioningStatus::SUSPENDED),
        };
        let status = status.map(BucketVersioningStatus::from_static);
        let mut response = S3Response::new(GetBucketVersioningOutput {
            status,
            ..Default::default()
        });
        if self.backend.feature_level() >= REMOTE_STORES_LEVEL
            && let Some(bucket) = self.backend.config().buckets.get(access.bucket())
            && let Ok(fingerprint) = bucket_fingerprint(bucket).parse()
        {
            response.headers.insert(FINGERPRINT_HEADER, fingerprint);
        }
        Ok(response)
    }

    pub(super) async fn on_put_bucket_versioning(
        &self,
        request: S3Request<PutBucketVersioningInput>,
    ) -> HandlerResult<PutBucketVersioningOutput> {
        let access = extract_access_request(&request, &request.input.bucket)?;
        let configuration = request.input.versioning_configuration;
        if configuration
            .mfa_delete
            .is_some_and(|mfa| mfa.as_str() != MFADelete::DISABLED)
        {
            let message = "MFA delete is not supported. Use Object Lock to protect versions.";
            return Err(errors::rejection(S3ErrorCode::NotImplemented, message));
        }
        let versioning = match configuration
            .status
            .as_ref()
            .map(BucketVersioningStatus::as_str)
        {
            Some(BucketVersioningStatus::ENABLED) => Versioning::Enabled,
            Some(BucketVersioningStatus::SUSPENDED) => Versioning::Suspended,
            _ => {
                let message = "The versioning status must be Enabled or Suspended.";
                return Err(errors::rejection(
                    S3ErrorCode::IllegalVersioningConfigurationException,
                    message,
                ));
            }
        };
        if versioning == Versioning::Suspended
            && self
                .get_setting(&access, replication::DOCUMENT_NAME)
                .await?
                .is_some()
        {
            let message = "A replication configuration is present on this bucket, so you cannot change \
                 the versioning state. To change the versioning state, first delete the \
                 replication configuration.";
            return Err(errors::rejection(S3ErrorCode::InvalidBucketState, message));
        }
        let change = BucketChange::Versioning(versioning);
        buckets::change_settings(&*self.backend, &access, change).await?;
        Ok(S3Response::new(PutBucketVersioningOutput::default()))
    }

    pub(super) async fn on_list_object_versions(
        &self,
        request: S3Request<ListObjectVersionsInput>,
    ) -> HandlerResult<ListObjectVersionsOutput> {
        let access = extract_access_request(&request, &request.input.bucket)?;
        if request.headers.contains_key(listing::IMPORT_HEADER) {
            listing::check_import_source(&*self.backend, &access).await?;
        }
        let bucket = access.authorize_with_refresh(&*self.backend).await?;
        let input = request.input.clone();
        if self.backend.config().bucket_settings(bucket.id).versioning == Versioning::Off {
            let unversioned_response = self.list_unversioned(request).await?;
            // The listing may have refreshed this gateway's cached bucket settings, so check again
            // that versioning is off.
            if self.backend.config().bucket_settings(bucket.id).versioning == Versioning::Off {
                return Ok(unversioned_response);
            }
        }
        let key_encoding = KeyEncoding::new(input.encoding_type.as_ref())?;
        let limit = translate::parse_list_limit(input.max_keys, "max-keys")?;
        let version_id_marker = clone_if_non_empty(input.version_id_marker.as_ref());
        let version_id_marker = translate::parse_version_id(version_id_marker.as_deref())?;
        let key_marker = clone_if_non_empty(input.key_marker.as_ref());
        if version_id_marker.is_some() && key_marker.is_none() {
            let message = "A version-id marker cannot be specified without a key marker.";
            return Err(errors::invalid_argument(message));
        }
        let page_request = PageRequest {
            prefix: input.prefix.clone().unwrap_or_default(),
            delimiter: clone_if_non_empty(input.delimiter.as_ref()),
            start_after: None,
            limit,
        };
        let start_after = key_marker.map(|key| (key, version_id_marker));
        let page =
            listing::list_versions(&*self.backend, &access, &page_request, start_after).await?;
        let owner = self.bucket_owner_dto(&bucket);

        let next_page_start = page
            .entries
            .last()
            .filter(|_| page.has_more)
            .map(|last_entry| match last_entry {
                VersionListEntry::Version(version) => (
                    &version.key,
                    Some(version.attributes.id.to_listing_marker()),
                ),
                VersionListEntry::CommonPrefix(prefix) => (prefix, None),
            });
        let next_page_start = next_page_start.map(|(key, id)| (key_encoding.encode(key), id));
        let is_delete_marker = |entry: &VersionListEntry| match entry {
            VersionListEntry::Version(entry) => Some(entry.attributes.is_marker),
            VersionListEntry::CommonPrefix(_) => None,
        };
        let version_order =
            VersionOrder(page.entries.iter().filter_map(is_delete_marker).collect());
        let mut versions = Vec::new();
        let mut delete_markers = Vec::new();
        let mut common_prefixes = Vec::new();
        for entry in page.entries {
            match entry {
                VersionListEntry::Version(entry) if entry.attributes.is_marker => {
                    delete_markers.push(delete_marker_to_dto(entry, key_encoding, &owner));
                }
                VersionListEntry::Version(entry) => {
                    versions.push(version_to_dto(entry, key_encoding, &owner));
                }
                VersionListEntry::CommonPrefix(prefix) => {
                    common_prefixes.push(CommonPrefix {
                        prefix: Some(key_encoding.encode(&prefix)),
                    });
                }
            }
        }
        let mut response = S3Response::new(ListObjectVersionsOutput {
            name: Some(input.bucket),
            prefix: Some(key_encoding.encode(&page_request.prefix)),
            delimiter: key_encoding.encode_optional(input.delimiter.as_ref()),
            encoding_type: input.encoding_type,
            max_keys: i32::try_from(limit).ok(),
            key_marker: Some(key_encoding.encode(input.key_marker.as_deref().unwrap_or_default())),
            version_id_marker: input.version_id_marker,
            is_truncated: Some(next_page_start.is_some()),
            next_version_id_marker: next_page_start.as_ref().and_then(|(_, id)| id.clone()),
            next_key_marker: next_page_start.map(|(key, _)| key),
            versions: none_if_empty(versions),
            delete_markers: none_if_empty(delete_markers),
            common_prefixes: none_if_empty(common_prefixes),
            ..ListObjectVersionsOutput::default()
        });
        response.extensions.insert(version_order);
        Ok(response)
    }

    /// Lists the versions in a bucket that never had versioning enabled. Each key has only one
    /// version, so this converts the result of ListObjects.
    async fn list_unversioned(
        &self,
        request: S3Request<ListObjectVersionsInput>,
    ) -> HandlerResult<ListObjectVersionsOutput> {
        let version_id_marker = request.input.version_id_marker.clone();
        let list_request = request.map_input(|input| ListObjectsInput {
            bucket: input.bucket,
            prefix: input.prefix,
            delimiter: input.delimiter,
            marker: input.key_marker,
            max_keys: input.max_keys,
            encoding_type: input.encoding_type,
            ..ListObjectsInput::default()
        });
        let object_listing = self.on_list_objects(list_request).await?.output;
        let to_object_version = |object: Object| ObjectVersion {
            key: object.key,
            version_id: Some(VersionId::default().to_string()),
            is_latest: Some(true),
            size: object.size,
            e_tag: object.e_tag,
            last_modified: object.last_modified,
            storage_class: object
                .storage_class
                .map(|class| class.as_str().to_owned().into()),
            checksum_algorithm: object.checksum_algorithm,
            checksum_type: object.checksum_type,
            owner: object.owner,
            ..ObjectVersion::default()
        };
        Ok(S3Response::new(ListObjectVersionsOutput {
            name: object_listing.name,
            prefix: object_listing.prefix,
            delimiter: object_listing.delimiter,
            encoding_type: object_listing.encoding_type,
            max_keys: object_listing.max_keys,
            key_marker: object_listing.marker,
            version_id_marker,
            is_truncated: object_listing.is_truncated,
            next_version_id_marker: object_listing
                .next_marker
                .is_some()
                .then(|| VersionId::default().to_string()),
            next_key_marker: object_listing.next_marker,
            versions: object_listing
                .contents
                .map(|objects| objects.into_iter().map(to_object_version).collect()),
            common_prefixes: object_listing.common_prefixes,
            ..ListObjectVersionsOutput::default()
        }))
    }
}

fn version_to_dto(entry: VersionEntry, key_encoding: KeyEncoding, owner: &Owner) -> ObjectVersion {
    let VersionEntry {
        key,
        is_latest,
        size,
        etag: object_etag,
        modified_ms,
        checksums: checksum_kinds,
        attributes,
        ..
    } = entry;
    let storage_class = attributes
        .storage_class
        .unwrap_or_else(|| attributes::STANDARD_STORAGE_CLASS.to_owned());
    ObjectVersion {
        key: Some(key_encoding.encode(&key)),
        version_id: Some(attributes.id.to_string()),
        is_latest: Some(is_latest),
        size: i64::try_from(size).ok(),
        e_tag: Some(etag_to_dto(object_etag)),
        last_modified: Some(timestamp_to_dto(modified_ms)),
        storage_class: Some(ObjectVersionStorageClass::from(storage_class)),
        checksum_type: translate::infer_checksum_type(object_etag, &checksum_kinds),
        checksum_algorithm: none_if_empty(
            checksum_kinds.into_iter().map(algorithm_to_dto).collect(),
        ),
        owner: Some(owner.clone()),
        ..ObjectVersion::default()
    }
}

fn delete_marker_to_dto(
    entry: VersionEntry,
    key_encoding: KeyEncoding,
    owner: &Owner,
) -> DeleteMarkerEntry {
    DeleteMarkerEntry {
        key: Some(key_encoding.encode(&entry.key)),
        version_id: Some(entry.attributes.id.to_string()),
        is_latest: Some(entry.is_latest),
        last_modified: Some(timestamp_to_dto(entry.modified_ms)),
        owner: Some(owner.clone()),
    }
}

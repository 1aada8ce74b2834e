//! Versions of objects: whether a bucket keeps them, and their listing.

use super::listings::{Writing, delimiter, some};
use super::operations::{Operations, wants};
use super::translate::{self, algorithm, etag, timestamp};
use crate::errors::{self, s3};
use crate::response::xml::VersionOrder;
use s3s::dto::{
    BucketVersioningStatus, CommonPrefix, DeleteMarkerEntry, GetBucketVersioningInput,
    GetBucketVersioningOutput, ListObjectVersionsInput, ListObjectVersionsOutput, ListObjectsInput,
    MFADelete, Object, ObjectVersion, ObjectVersionStorageClass, Owner, PutBucketVersioningInput,
    PutBucketVersioningOutput,
};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result};
use tenfour_metadata_client::api::cluster::BucketChange;
use tenfour_metadata_client::api::index::{VersionEntry, VersionListEntry};
use tenfour_ops::listing::{self, Page};
use tenfour_ops::{attributes, buckets};
use tenfour_types::{VersionId, Versioning};

impl Operations {
    /// The answer of a bucket where versioning was never enabled is empty.
    pub(super) async fn on_get_bucket_versioning(
        &self,
        request: S3Request<GetBucketVersioningInput>,
    ) -> S3Result<S3Response<GetBucketVersioningOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let settings = buckets::settings(&*self.backend, &wants).await.map_err(s3)?;
        let status = match settings.versioning {
            Versioning::Off => None,
            Versioning::Enabled => Some(BucketVersioningStatus::ENABLED),
            Versioning::Suspended => Some(BucketVersioningStatus::SUSPENDED),
        };
        let status = status.map(BucketVersioningStatus::from_static);
        Ok(S3Response::new(GetBucketVersioningOutput { status, ..Default::default() }))
    }

    pub(super) async fn on_put_bucket_versioning(
        &self,
        request: S3Request<PutBucketVersioningInput>,
    ) -> S3Result<S3Response<PutBucketVersioningOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let wanted = request.input.versioning_configuration;
        if wanted.mfa_delete.is_some_and(|mfa| mfa.as_str() != MFADelete::DISABLED) {
            let text = "MFA delete is not supported, since users have no such devices here: protect versions by object lock.";
            return Err(s3(errors::refusal(S3ErrorCode::NotImplemented, text)));
        }
        let versioning = match wanted.status.as_ref().map(BucketVersioningStatus::as_str) {
            Some(BucketVersioningStatus::ENABLED) => Versioning::Enabled,
            Some(BucketVersioningStatus::SUSPENDED) => Versioning::Suspended,
            _ => {
                let text = "The versioning state of a bucket is Enabled or Suspended.";
                return Err(s3(errors::refusal(S3ErrorCode::IllegalVersioningConfigurationException, text)));
            }
        };
        let change = BucketChange::Versioning(versioning);
        buckets::change(&*self.backend, &wants, change).await.map_err(s3)?;
        Ok(S3Response::new(PutBucketVersioningOutput::default()))
    }

    pub(super) async fn on_list_object_versions(
        &self,
        request: S3Request<ListObjectVersionsInput>,
    ) -> S3Result<S3Response<ListObjectVersionsOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let bucket = wants.bucket_now(&*self.backend).await.map_err(s3)?;
        let input = request.input.clone();
        if self.backend.config().settings_of(bucket.id).versioning == Versioning::Off {
            let listed = self.only_versions(request).await?;
            // It may have been told only now that the bucket keeps versions.
            if self.backend.config().settings_of(bucket.id).versioning == Versioning::Off {
                return Ok(listed);
            }
        }
        let writing = Writing::new(input.encoding_type.as_ref())?;
        let most = translate::most(input.max_keys, "max-keys").map_err(s3)?;
        let version = delimiter(input.version_id_marker.as_ref());
        let version = translate::version(version.as_deref()).map_err(s3)?;
        let key = delimiter(input.key_marker.as_ref());
        if version.is_some() && key.is_none() {
            let text = "A version-id marker cannot be specified without a key marker.";
            return Err(s3(errors::refusal(S3ErrorCode::InvalidArgument, text)));
        }
        let page = Page {
            prefix: input.prefix.clone().unwrap_or_default(),
            delimiter: delimiter(input.delimiter.as_ref()),
            after: None,
            most,
        };
        let after = key.map(|key| (key, version));
        let found = listing::versions(&*self.backend, &wants, &page, after).await.map_err(s3)?;
        let owner = self.owner_of(&bucket);

        let next = found.entries.last().filter(|_| found.more).map(|last| match last {
            VersionListEntry::Version(version) => (&version.key, Some(version.attributes.id.to_marker())),
            VersionListEntry::CommonPrefix(prefix) => (prefix, None),
        });
        let next = next.map(|(key, id)| (writing.text(key), id));
        let is_marker = |entry: &VersionListEntry| match entry {
            VersionListEntry::Version(entry) => Some(entry.attributes.is_marker),
            VersionListEntry::CommonPrefix(_) => None,
        };
        let order = VersionOrder(found.entries.iter().filter_map(is_marker).collect());
        let (mut versions, mut markers, mut prefixes) = (Vec::new(), Vec::new(), Vec::new());
        for entry in found.entries {
            match entry {
                VersionListEntry::Version(entry) if entry.attributes.is_marker => {
                    markers.push(marker(entry, writing, &owner));
                }
                VersionListEntry::Version(entry) => versions.push(version_of(entry, writing, &owner)),
                VersionListEntry::CommonPrefix(prefix) => {
                    prefixes.push(CommonPrefix { prefix: Some(writing.text(&prefix)) });
                }
            }
        }
        let mut response = S3Response::new(ListObjectVersionsOutput {
            name: Some(input.bucket),
            prefix: Some(writing.text(&page.prefix)),
            delimiter: writing.optional(input.delimiter.as_ref()),
            encoding_type: input.encoding_type,
            max_keys: i32::try_from(most).ok(),
            key_marker: Some(writing.text(input.key_marker.as_deref().unwrap_or_default())),
            version_id_marker: input.version_id_marker,
            is_truncated: Some(next.is_some()),
            next_version_id_marker: next.as_ref().and_then(|(_, id)| id.clone()),
            next_key_marker: next.map(|(key, _)| key),
            versions: some(versions),
            delete_markers: some(markers),
            common_prefixes: some(prefixes),
            ..ListObjectVersionsOutput::default()
        });
        response.extensions.insert(order);
        Ok(response)
    }

    /// Where versioning was never enabled, every object is the only version of its key: a listing of objects is all.
    async fn only_versions(
        &self,
        request: S3Request<ListObjectVersionsInput>,
    ) -> S3Result<S3Response<ListObjectVersionsOutput>> {
        let version_id_marker = request.input.version_id_marker.clone();
        let objects = request.map_input(|input| ListObjectsInput {
            bucket: input.bucket,
            prefix: input.prefix,
            delimiter: input.delimiter,
            marker: input.key_marker,
            max_keys: input.max_keys,
            encoding_type: input.encoding_type,
            ..ListObjectsInput::default()
        });
        let page = self.on_list_objects(objects).await?.output;
        let version = |object: Object| ObjectVersion {
            key: object.key,
            version_id: Some(VersionId::default().to_string()),
            is_latest: Some(true),
            size: object.size,
            e_tag: object.e_tag,
            last_modified: object.last_modified,
            storage_class: object.storage_class.map(|class| class.as_str().to_owned().into()),
            checksum_algorithm: object.checksum_algorithm,
            checksum_type: object.checksum_type,
            owner: object.owner,
            ..ObjectVersion::default()
        };
        Ok(S3Response::new(ListObjectVersionsOutput {
            name: page.name,
            prefix: page.prefix,
            delimiter: page.delimiter,
            encoding_type: page.encoding_type,
            max_keys: page.max_keys,
            key_marker: page.marker,
            version_id_marker,
            is_truncated: page.is_truncated,
            next_version_id_marker: page.next_marker.is_some().then(|| VersionId::default().to_string()),
            next_key_marker: page.next_marker,
            versions: page.contents.map(|objects| objects.into_iter().map(version).collect()),
            common_prefixes: page.common_prefixes,
            ..ListObjectVersionsOutput::default()
        }))
    }
}

fn version_of(entry: VersionEntry, writing: Writing, owner: &Owner) -> ObjectVersion {
    let VersionEntry { key, is_latest, size, etag: tag, modified_ms, checksums, attributes, .. } = entry;
    let class = attributes.storage_class.unwrap_or_else(|| attributes::STANDARD.to_owned());
    ObjectVersion {
        key: Some(writing.text(&key)),
        version_id: Some(attributes.id.to_string()),
        is_latest: Some(is_latest),
        size: i64::try_from(size).ok(),
        e_tag: Some(etag(tag)),
        last_modified: Some(timestamp(modified_ms)),
        storage_class: Some(ObjectVersionStorageClass::from(class)),
        checksum_type: translate::listed_checksum_type(tag, &checksums),
        checksum_algorithm: some(checksums.into_iter().map(algorithm).collect()),
        owner: Some(owner.clone()),
        ..ObjectVersion::default()
    }
}

fn marker(entry: VersionEntry, writing: Writing, owner: &Owner) -> DeleteMarkerEntry {
    DeleteMarkerEntry {
        key: Some(writing.text(&entry.key)),
        version_id: Some(entry.attributes.id.to_string()),
        is_latest: Some(entry.is_latest),
        last_modified: Some(timestamp(entry.modified_ms)),
        owner: Some(owner.clone()),
    }
}

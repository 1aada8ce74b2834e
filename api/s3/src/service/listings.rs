//! Listings of objects, by both forms of the request; of uploads; of parts.

use super::operations::{Operations, wants};
use super::translate::{self, ChecksumFields, algorithm, checksum_type, etag, timestamp};
use crate::errors::{self, s3};
use crate::query::percent_encode;
use crate::response::xml::repeated;
use s3s::dto::{
    CommonPrefix, EncodingType, Initiator, ListMultipartUploadsInput, ListMultipartUploadsOutput,
    ListObjectsInput, ListObjectsOutput, ListObjectsV2Input, ListObjectsV2Output, ListPartsInput,
    ListPartsOutput, MultipartUpload, Object, ObjectStorageClass, Owner, Part, StorageClass,
};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result};
use tenfour_metadata_client::api::{ListEntry, ListPage, UploadView};
use tenfour_ops::attributes::{STANDARD, STORAGE_CLASS, encryption, split};
use tenfour_ops::encryption::admit_to_checksums;
use tenfour_ops::listing::{self, Page};
use tenfour_ops::{upload, upload_listing};

/// How keys are written in an answer.
#[derive(Clone, Copy)]
pub(super) struct Writing {
    encoded: bool,
}

impl Writing {
    pub(super) fn new(encoding: Option<&EncodingType>) -> S3Result<Self> {
        match encoding.map(EncodingType::as_str) {
            None => Ok(Self { encoded: false }),
            Some(EncodingType::URL) => Ok(Self { encoded: true }),
            Some(_) => {
                let text = "Invalid Encoding Method specified in Request";
                Err(s3(errors::refusal(S3ErrorCode::InvalidArgument, text)))
            }
        }
    }

    pub(super) fn text(self, text: &str) -> String {
        if self.encoded { percent_encode(text) } else { text.to_owned() }
    }

    pub(super) fn optional(self, text: Option<&String>) -> Option<String> {
        text.map(|text| self.text(text))
    }
}

/// A page, as answers have it.
struct Shown {
    contents: Vec<Object>,
    prefixes: Vec<CommonPrefix>,
    /// What the next page comes after.
    next: Option<String>,
}

fn show(page: ListPage, writing: Writing, owner: Option<&Owner>) -> Shown {
    let last = page.entries.last().map(|entry| entry.sort_key().to_owned());
    let mut shown =
        Shown { contents: Vec::new(), prefixes: Vec::new(), next: if page.more { last } else { None } };
    for entry in page.entries {
        let (key, size, tag, modified_ms, checksums, class) = match entry {
            ListEntry::Object { key, size, etag, modified_ms, checksums } => {
                (key, size, etag, modified_ms, checksums, None)
            }
            ListEntry::ObjectInClass { key, size, etag, modified_ms, checksums, class } => {
                (key, size, etag, modified_ms, checksums, Some(class))
            }
            ListEntry::CommonPrefix(prefix) => {
                shown.prefixes.push(CommonPrefix { prefix: Some(writing.text(&prefix)) });
                continue;
            }
        };
        shown.contents.push(Object {
            key: Some(writing.text(&key)),
            size: i64::try_from(size).ok(),
            e_tag: Some(etag(tag)),
            last_modified: Some(timestamp(modified_ms)),
            storage_class: Some(ObjectStorageClass::from(class.unwrap_or_else(|| STANDARD.to_owned()))),
            checksum_type: translate::listed_checksum_type(tag, &checksums),
            checksum_algorithm: some(checksums.into_iter().map(algorithm).collect()),
            owner: owner.cloned(),
            ..Object::default()
        });
    }
    shown
}

pub(super) fn delimiter(given: Option<&String>) -> Option<String> {
    given.filter(|text| !text.is_empty()).cloned()
}

pub(super) fn some<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

impl Operations {
    pub(super) async fn on_list_objects(
        &self,
        request: S3Request<ListObjectsInput>,
    ) -> S3Result<S3Response<ListObjectsOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let input = request.input;
        let writing = Writing::new(input.encoding_type.as_ref())?;
        let most = translate::most(input.max_keys, "max-keys").map_err(s3)?;
        let page = Page {
            prefix: input.prefix.clone().unwrap_or_default(),
            delimiter: delimiter(input.delimiter.as_ref()),
            after: delimiter(input.marker.as_ref()),
            most,
        };
        let found = listing::page(&*self.backend, &wants, &page).await.map_err(s3)?;
        let owner = self.owner(&wants).await?;
        let shown = show(found, writing, Some(&owner));
        Ok(S3Response::new(ListObjectsOutput {
            name: Some(input.bucket),
            prefix: Some(writing.text(&page.prefix)),
            marker: Some(writing.text(input.marker.as_deref().unwrap_or_default())),
            max_keys: i32::try_from(most).ok(),
            is_truncated: Some(shown.next.is_some()),
            next_marker: writing.optional(shown.next.as_ref()),
            contents: some(shown.contents),
            common_prefixes: some(shown.prefixes),
            delimiter: writing.optional(input.delimiter.as_ref()),
            encoding_type: input.encoding_type,
            request_charged: None,
        }))
    }

    pub(super) async fn on_list_objects_v2(
        &self,
        request: S3Request<ListObjectsV2Input>,
    ) -> S3Result<S3Response<ListObjectsV2Output>> {
        let wants = wants(&request, &request.input.bucket)?;
        let input = request.input;
        let writing = Writing::new(input.encoding_type.as_ref())?;
        let most = translate::most(input.max_keys, "max-keys").map_err(s3)?;
        let after = match input.continuation_token.as_deref() {
            Some(token) => Some(listing::read_token(token).ok_or_else(|| {
                s3(errors::refusal(
                    S3ErrorCode::InvalidArgument,
                    "The continuation token provided is incorrect",
                ))
            })?),
            None => delimiter(input.start_after.as_ref()),
        };
        let page = Page {
            prefix: input.prefix.clone().unwrap_or_default(),
            delimiter: delimiter(input.delimiter.as_ref()),
            after,
            most,
        };
        let found = listing::page(&*self.backend, &wants, &page).await.map_err(s3)?;
        let owner = if input.fetch_owner == Some(true) { Some(self.owner(&wants).await?) } else { None };
        let shown = show(found, writing, owner.as_ref());
        Ok(S3Response::new(ListObjectsV2Output {
            name: Some(input.bucket),
            prefix: Some(writing.text(&page.prefix)),
            max_keys: i32::try_from(most).ok(),
            key_count: i32::try_from(shown.contents.len() + shown.prefixes.len()).ok(),
            continuation_token: input.continuation_token,
            is_truncated: Some(shown.next.is_some()),
            next_continuation_token: shown.next.as_deref().map(listing::token),
            contents: some(shown.contents),
            common_prefixes: some(shown.prefixes),
            delimiter: writing.optional(input.delimiter.as_ref()),
            encoding_type: input.encoding_type,
            start_after: writing.optional(input.start_after.as_ref()),
            request_charged: None,
        }))
    }

    async fn owner(&self, wants: &tenfour_ops::requester::Wants) -> S3Result<Owner> {
        let bucket = wants.bucket_now(&*self.backend).await.map_err(s3)?;
        Ok(self.owner_of(&bucket))
    }

    /// The user who will own the uploaded object. With ACLs disabled, that is the bucket's owner.
    fn uploader(
        &self,
        wants: &tenfour_ops::requester::Wants,
        upload: &UploadView,
        bucket_owner: &Owner,
    ) -> Owner {
        let config = self.backend.config();
        let bucket = config.buckets.get(wants.bucket());
        let has_acls =
            bucket.is_some_and(|bucket| tenfour_ops::stored_acls::count(&config.settings_of(bucket.id)));
        let (_, attributes) = split(upload.headers.clone());
        attributes.owner().filter(|_| has_acls).map_or_else(|| bucket_owner.clone(), |id| self.user(id))
    }

    /// The user who started an upload, which is recorded unless that is the upload's owner.
    fn initiator(&self, upload: &tenfour_types::Headers, owner: &Owner) -> Initiator {
        let Owner { id, display_name } =
            upload::initiator(upload).map_or_else(|| owner.clone(), |id| self.user(&id));
        Initiator { id, display_name }
    }

    pub(super) async fn on_list_multipart_uploads(
        &self,
        request: S3Request<ListMultipartUploadsInput>,
    ) -> S3Result<S3Response<ListMultipartUploadsOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let input = request.input;
        let writing = Writing::new(input.encoding_type.as_ref())?;
        let most = translate::most(input.max_uploads, "max-uploads").map_err(s3)?;
        let upload_marker = delimiter(input.upload_id_marker.as_ref());
        let marker = upload_marker.map(|text| translate::upload(&text)).transpose().map_err(s3)?;
        let page = upload_listing::UploadsPage {
            prefix: input.prefix.clone().unwrap_or_default(),
            delimiter: delimiter(input.delimiter.as_ref()),
            after: delimiter(input.key_marker.as_ref()).map(|key| (key, marker)),
            most,
        };
        let found = upload_listing::list(&*self.backend, &wants, &page).await.map_err(s3)?;
        let owner = self.owner(&wants).await?;
        let uploads =
            found.uploads.into_iter().map(|upload| (self.uploader(&wants, &upload, &owner), upload));
        let uploads = uploads.map(|(owner, upload)| MultipartUpload {
            key: Some(writing.text(&upload.key)),
            upload_id: Some(upload.upload.to_string()),
            initiated: Some(timestamp(upload.created_ms)),
            initiator: Some(self.initiator(&upload.headers, &owner)),
            owner: Some(owner),
            storage_class: Some(StorageClass::from(
                upload.headers.get(STORAGE_CLASS).unwrap_or(STANDARD).to_owned(),
            )),
            checksum_algorithm: upload.checksum.map(|(kind, _)| algorithm(kind)),
            checksum_type: upload.checksum.map(|(_, full_object)| checksum_type(full_object)),
        });
        let prefixes =
            found.prefixes.iter().map(|prefix| CommonPrefix { prefix: Some(writing.text(prefix)) });
        let next = found.next.as_ref();
        Ok(S3Response::new(ListMultipartUploadsOutput {
            bucket: Some(input.bucket),
            uploads: some(uploads.collect()),
            common_prefixes: some(prefixes.collect()),
            is_truncated: Some(next.is_some()),
            next_key_marker: next.map(|(key, _)| writing.text(key)),
            next_upload_id_marker: next.and_then(|(_, upload)| upload.map(|upload| upload.to_string())),
            key_marker: writing.optional(input.key_marker.as_ref()),
            upload_id_marker: input.upload_id_marker,
            prefix: writing.optional(input.prefix.as_ref()),
            delimiter: writing.optional(input.delimiter.as_ref()),
            encoding_type: input.encoding_type,
            max_uploads: i32::try_from(most).ok(),
            request_charged: None,
        }))
    }

    pub(super) async fn on_list_parts(
        &self,
        request: S3Request<ListPartsInput>,
    ) -> S3Result<S3Response<ListPartsOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let input = request.input;
        let key = translate::key(&input.key).map_err(s3)?;
        let id = translate::upload(&input.upload_id).map_err(s3)?;
        let most = translate::most(input.max_parts, "max-parts").map_err(s3)?;
        let after = input.part_number_marker.map_or(0, |marker| u32::try_from(marker).unwrap_or(0));
        let view = upload::parts(&*self.backend, &wants, &key, id, after, most).await.map_err(s3)?;
        if let Some(encryption) = encryption(&view.upload.headers) {
            admit_to_checksums(&*self.backend, &wants, &encryption).await.map_err(s3)?;
        }
        let owner = self.uploader(&wants, &view.upload, &self.owner(&wants).await?);
        let (abort_date, abort_rule_id) = self.abort_of(&wants, &key, view.upload.created_ms).unzip();
        let last = view.parts.last().and_then(|part| i32::try_from(part.number).ok());
        let class = view.upload.headers.get(STORAGE_CLASS).unwrap_or(STANDARD).to_owned();
        let parts = view.parts.into_iter().map(|part| {
            let sums = ChecksumFields::new(&part.checksums);
            Part {
                part_number: i32::try_from(part.number).ok(),
                size: i64::try_from(part.size).ok(),
                e_tag: Some(etag(part.etag)),
                last_modified: Some(timestamp(part.modified_ms)),
                checksum_crc32: sums.crc32,
                checksum_crc32c: sums.crc32c,
                checksum_crc64nvme: sums.crc64nvme,
                checksum_sha1: sums.sha1,
                checksum_sha256: sums.sha256,
            }
        });
        Ok(S3Response::new(ListPartsOutput {
            bucket: Some(input.bucket),
            key: repeated(&input.key),
            upload_id: Some(input.upload_id),
            parts: some(parts.collect()),
            is_truncated: Some(view.more),
            next_part_number_marker: last,
            part_number_marker: input.part_number_marker.or(Some(0)),
            max_parts: i32::try_from(most).ok(),
            initiator: Some(self.initiator(&view.upload.headers, &owner)),
            owner: Some(owner),
            storage_class: Some(StorageClass::from(class)),
            checksum_algorithm: view.upload.checksum.map(|(kind, _)| algorithm(kind)),
            checksum_type: view.upload.checksum.map(|(_, full_object)| checksum_type(full_object)),
            abort_date,
            abort_rule_id: abort_rule_id.flatten(),
            request_charged: None,
        }))
    }
}

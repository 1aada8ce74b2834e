//! Handlers for ListObjects (V1 and V2), ListMultipartUploads and ListParts.

use super::operations::{Operations, extract_access_request};
use super::translate::{
    self, ChecksumFields, algorithm_to_dto, checksum_type_to_dto, etag_to_dto, timestamp_to_dto,
};
use crate::errors::{self, HandlerResult, Rejection};
use crate::query::percent_encode;
use crate::response::xml::echo_if_valid_xml;
use s3s::dto::{
    CommonPrefix, EncodingType, Initiator, ListMultipartUploadsInput, ListMultipartUploadsOutput,
    ListObjectsInput, ListObjectsOutput, ListObjectsV2Input, ListObjectsV2Output, ListPartsInput,
    ListPartsOutput, MultipartUpload, Object, ObjectStorageClass, Owner, Part, StorageClass,
};
use s3s::{S3Request, S3Response};
use tenfour_metadata_client::api::{ListEntry, ListPage, UploadView};
use tenfour_ops::attributes::{
    STANDARD_STORAGE_CLASS, STORAGE_CLASS_HEADER, parse_encryption_header, split_attributes,
};
use tenfour_ops::encryption::check_checksum_access;
use tenfour_ops::listing::{self, PageRequest};
use tenfour_ops::{upload, upload_listing};

/// Whether keys are URL-encoded in a response.
#[derive(Clone, Copy)]
pub(super) struct KeyEncoding {
    is_url_encoded: bool,
}

impl KeyEncoding {
    pub(super) fn new(encoding_type: Option<&EncodingType>) -> Result<Self, Rejection> {
        match encoding_type.map(EncodingType::as_str) {
            None => Ok(Self {
                is_url_encoded: false,
            }),
            Some(EncodingType::URL) => Ok(Self {
                is_url_encoded: true,
            }),
            Some(_) => {
                let message = "Invalid Encoding Method specified in Request";
                Err(errors::invalid_argument(message))
            }
        }
    }

    pub(super) fn encode(self, text: &str) -> String {
        if self.is_url_encoded {
            percent_encode(text)
        } else {
            text.to_owned()
        }
    }

    pub(super) fn encode_optional(self, text: Option<&String>) -> Option<String> {
        text.map(|text| self.encode(text))
    }
}

/// A page of an object listing, converted to the response types of the S3 library (s3s).
struct ResponsePage {
    objects: Vec<Object>,
    prefixes: Vec<CommonPrefix>,
    /// The key or common prefix after which the next page starts, if the listing is truncated.
    next_marker: Option<String>,
}

fn to_response_page(
    page: ListPage,
    key_encoding: KeyEncoding,
    owner: Option<&Owner>,
) -> ResponsePage {
    let last_sort_key = page.entries.last().map(|entry| entry.sort_key().to_owned());
    let mut response_page = ResponsePage {
        objects: Vec::new(),
        prefixes: Vec::new(),
        next_marker: if page.has_more { last_sort_key } else { None },
    };
    for entry in page.entries {
        let (key, size, object_etag, modified_ms, checksums, storage_class) = match entry {
            ListEntry::Object {
                key,
                size,
                etag,
                modified_ms,
                checksums,
            } => (key, size, etag, modified_ms, checksums, None),
            ListEntry::ObjectWithStorageClass {
                key,
                size,
                etag,
                modified_ms,
                checksums,
                storage_class,
            } => (key, size, etag, modified_ms, checksums, Some(storage_class)),
            ListEntry::CommonPrefix(prefix) => {
                response_page.prefixes.push(CommonPrefix {
                    prefix: Some(key_encoding.encode(&prefix)),
                });
                continue;
            }
        };
        response_page.objects.push(Object {
            key: Some(key_encoding.encode(&key)),
            size: i64::try_from(size).ok(),
            e_tag: Some(etag_to_dto(object_etag)),
            last_modified: Some(timestamp_to_dto(modified_ms)),
            storage_class: Some(ObjectStorageClass::from(
                storage_class.unwrap_or_else(|| STANDARD_STORAGE_CLASS.to_owned()),
            )),
            checksum_type: translate::infer_checksum_type(object_etag, &checksums),
            checksum_algorithm: none_if_empty(
                checksums.into_iter().map(algorithm_to_dto).collect(),
            ),
            owner: owner.cloned(),
            ..Object::default()
        });
    }
    response_page
}

pub(super) fn clone_if_non_empty(value: Option<&String>) -> Option<String> {
    value.filter(|text| !text.is_empty()).cloned()
}

pub(super) fn none_if_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

impl Operations {
    pub(super) async fn on_list_objects(
        &self,
        request: S3Request<ListObjectsInput>,
    ) -> HandlerResult<ListObjectsOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let input = request.input;
        let key_encoding = KeyEncoding::new(input.encoding_type.as_ref())?;
        let limit = translate::parse_list_limit(input.max_keys, "max-keys")?;
        let page_request = PageRequest {
            prefix: input.prefix.clone().unwrap_or_default(),
            delimiter: clone_if_non_empty(input.delimiter.as_ref()),
            start_after: clone_if_non_empty(input.marker.as_ref()),
            limit,
        };
        let page = listing::list_page(&*self.backend, &access_request, &page_request).await?;
        let owner = self.resolve_bucket_owner(&access_request).await?;
        let response_page = to_response_page(page, key_encoding, Some(&owner));
        Ok(S3Response::new(ListObjectsOutput {
            name: Some(input.bucket),
            prefix: Some(key_encoding.encode(&page_request.prefix)),
            marker: Some(key_encoding.encode(input.marker.as_deref().unwrap_or_default())),
            max_keys: i32::try_from(limit).ok(),
            is_truncated: Some(response_page.next_marker.is_some()),
            next_marker: key_encoding.encode_optional(response_page.next_marker.as_ref()),
            contents: none_if_empty(response_page.objects),
            common_prefixes: none_if_empty(response_page.prefixes),
            delimiter: key_encoding.encode_optional(input.delimiter.as_ref()),
            encoding_type: input.encoding_type,
            request_charged: None,
        }))
    }

    pub(super) async fn on_list_objects_v2(
        &self,
        request: S3Request<ListObjectsV2Input>,
    ) -> HandlerResult<ListObjectsV2Output> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        if request.headers.contains_key(listing::IMPORT_HEADER) {
            listing::check_import_source(&*self.backend, &access_request).await?;
        }
        let input = request.input;
        let key_encoding = KeyEncoding::new(input.encoding_type.as_ref())?;
        let limit = translate::parse_list_limit(input.max_keys, "max-keys")?;
        let start_after = match input.continuation_token.as_deref() {
            Some(token) => Some(listing::decode_continuation_token(token).ok_or_else(|| {
                errors::invalid_argument("The continuation token provided is incorrect")
            })?),
            None => clone_if_non_empty(input.start_after.as_ref()),
        };
        let page_request = PageRequest {
            prefix: input.prefix.clone().unwrap_or_default(),
            delimiter: clone_if_non_empty(input.delimiter.as_ref()),
            start_after,
            limit,
        };
        let page = listing::list_page(&*self.backend, &access_request, &page_request).await?;
        let owner = if input.fetch_owner == Some(true) {
            Some(self.resolve_bucket_owner(&access_request).await?)
        } else {
            None
        };
        let response_page = to_response_page(page, key_encoding, owner.as_ref());
        Ok(S3Response::new(ListObjectsV2Output {
            name: Some(input.bucket),
            prefix: Some(key_encoding.encode(&page_request.prefix)),
            max_keys: i32::try_from(limit).ok(),
            key_count: i32::try_from(response_page.objects.len() + response_page.prefixes.len())
                .ok(),
            continuation_token: input.continuation_token,
            is_truncated: Some(response_page.next_marker.is_some()),
            next_continuation_token: response_page
                .next_marker
                .as_deref()
                .map(listing::encode_continuation_token),
            contents: none_if_empty(response_page.objects),
            common_prefixes: none_if_empty(response_page.prefixes),
            delimiter: key_encoding.encode_optional(input.delimiter.as_ref()),
            encoding_type: input.encoding_type,
            start_after: key_encoding.encode_optional(input.start_after.as_ref()),
            request_charged: None,
        }))
    }

    async fn resolve_bucket_owner(
        &self,
        access_request: &tenfour_ops::requester::AccessRequest,
    ) -> Result<Owner, Rejection> {
        let bucket = access_request
            .authorize_with_refresh(&*self.backend)
            .await?;
        Ok(self.bucket_owner_dto(&bucket))
    }

    /// Returns the user who will own the object once the multipart upload is completed. With ACLs
    /// disabled, that is the bucket's owner.
    fn upload_owner(
        &self,
        access_request: &tenfour_ops::requester::AccessRequest,
        upload: &UploadView,
        bucket_owner: &Owner,
    ) -> Owner {
        let config = self.backend.config();
        let bucket = config.buckets.get(access_request.bucket());
        let are_acls_enabled = bucket.is_some_and(|bucket| {
            tenfour_ops::stored_acls::are_enabled(&config.bucket_settings(bucket.id))
        });
        let (_, attributes) = split_attributes(upload.headers.clone());
        attributes
            .owner()
            .filter(|_| are_acls_enabled)
            .map_or_else(|| bucket_owner.clone(), |owner_id| self.user_dto(owner_id))
    }

    /// Returns the user who started an upload. Falls back to `owner` if the upload's stored headers
    /// do not record that user.
    fn upload_initiator(
        &self,
        upload_headers: &tenfour_types::Headers,
        owner: &Owner,
    ) -> Initiator {
        let Owner { id, display_name } = upload::initiator_id_from_headers(upload_headers)
            .map_or_else(
                || owner.clone(),
                |initiator_id| self.user_dto(&initiator_id),
            );
        Initiator { id, display_name }
    }

    pub(super) async fn on_list_multipart_uploads(
        &self,
        request: S3Request<ListMultipartUploadsInput>,
    ) -> HandlerResult<ListMultipartUploadsOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let input = request.input;
        let key_encoding = KeyEncoding::new(input.encoding_type.as_ref())?;
        let limit = translate::parse_list_limit(input.max_uploads, "max-uploads")?;
        let upload_id_marker_text = clone_if_non_empty(input.upload_id_marker.as_ref());
        let upload_id_marker = upload_id_marker_text
            .map(|text| translate::parse_upload_id(&text))
            .transpose()?;
        let page_request = upload_listing::ListUploadsRequest {
            prefix: input.prefix.clone().unwrap_or_default(),
            delimiter: clone_if_non_empty(input.delimiter.as_ref()),
            start_after: clone_if_non_empty(input.key_marker.as_ref())
                .map(|key| (key, upload_id_marker)),
            limit,
        };
        let page = upload_listing::list(&*self.backend, &access_request, &page_request).await?;
        let bucket_owner = self.resolve_bucket_owner(&access_request).await?;
        let owners_and_uploads = page.uploads.into_iter().map(|upload| {
            (
                self.upload_owner(&access_request, &upload, &bucket_owner),
                upload,
            )
        });
        let uploads = owners_and_uploads.map(|(upload_owner, upload)| MultipartUpload {
            key: Some(key_encoding.encode(&upload.key)),
            upload_id: Some(upload.upload.to_string()),
            initiated: Some(timestamp_to_dto(upload.created_ms)),
            initiator: Some(self.upload_initiator(&upload.headers, &upload_owner)),
            owner: Some(upload_owner),
            storage_class: Some(StorageClass::from(
                upload
                    .headers
                    .get(STORAGE_CLASS_HEADER)
                    .unwrap_or(STANDARD_STORAGE_CLASS)
                    .to_owned(),
            )),
            checksum_algorithm: upload.checksum.map(|(kind, _)| algorithm_to_dto(kind)),
            checksum_type: upload
                .checksum
                .map(|(_, is_full_object_checksum)| checksum_type_to_dto(is_full_object_checksum)),
        });
        let common_prefixes = page.common_prefixes.iter().map(|prefix| CommonPrefix {
            prefix: Some(key_encoding.encode(prefix)),
        });
        let next_marker = page.next_marker.as_ref();
        Ok(S3Response::new(ListMultipartUploadsOutput {
            bucket: Some(input.bucket),
            uploads: none_if_empty(uploads.collect()),
            common_prefixes: none_if_empty(common_prefixes.collect()),
            is_truncated: Some(next_marker.is_some()),
            next_key_marker: next_marker.map(|(key, _)| key_encoding.encode(key)),
            next_upload_id_marker: next_marker
                .and_then(|(_, upload)| upload.map(|upload| upload.to_string())),
            key_marker: key_encoding.encode_optional(input.key_marker.as_ref()),
            upload_id_marker: input.upload_id_marker,
            prefix: key_encoding.encode_optional(input.prefix.as_ref()),
            delimiter: key_encoding.encode_optional(input.delimiter.as_ref()),
            encoding_type: input.encoding_type,
            max_uploads: i32::try_from(limit).ok(),
            request_charged: None,
        }))
    }

    pub(super) async fn on_list_parts(
        &self,
        request: S3Request<ListPartsInput>,
    ) -> HandlerResult<ListPartsOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let input = request.input;
        let key = translate::parse_key(&input.key)?;
        let upload_id = translate::parse_upload_id(&input.upload_id)?;
        let limit = translate::parse_list_limit(input.max_parts, "max-parts")?;
        let part_number_marker = input
            .part_number_marker
            .map_or(0, |marker| u32::try_from(marker).unwrap_or(0));
        let parts_page = upload::list_parts(
            &*self.backend,
            &access_request,
            &key,
            upload_id,
            part_number_marker,
            limit,
        )
        .await?;
        if let Some(encryption) = parse_encryption_header(&parts_page.upload.headers) {
            check_checksum_access(&*self.backend, &access_request, &encryption).await?;
        }
        let owner = self.upload_owner(
            &access_request,
            &parts_page.upload,
            &self.resolve_bucket_owner(&access_request).await?,
        );
        let (abort_date, abort_rule_id) = self
            .upload_abort_schedule(&access_request, &key, parts_page.upload.created_ms)
            .unzip();
        let last_part_number = parts_page
            .parts
            .last()
            .and_then(|part| i32::try_from(part.number).ok());
        let storage_class = parts_page
            .upload
            .headers
            .get(STORAGE_CLASS_HEADER)
            .unwrap_or(STANDARD_STORAGE_CLASS)
            .to_owned();
        let parts = parts_page.parts.into_iter().map(|part| {
            let checksum_fields = ChecksumFields::new(&part.checksums);
            Part {
                part_number: i32::try_from(part.number).ok(),
                size: i64::try_from(part.size).ok(),
                e_tag: Some(etag_to_dto(part.etag)),
                last_modified: Some(timestamp_to_dto(part.modified_ms)),
                checksum_crc32: checksum_fields.crc32,
                checksum_crc32c: checksum_fields.crc32c,
                checksum_crc64nvme: checksum_fields.crc64nvme,
                checksum_sha1: checksum_fields.sha1,
                checksum_sha256: checksum_fields.sha256,
            }
        });
        Ok(S3Response::new(ListPartsOutput {
            bucket: Some(input.bucket),
            key: echo_if_valid_xml(&input.key),
            upload_id: Some(input.upload_id),
            parts: none_if_empty(parts.collect()),
            is_truncated: Some(parts_page.has_more),
            next_part_number_marker: last_part_number,
            part_number_marker: input.part_number_marker.or(Some(0)),
            max_parts: i32::try_from(limit).ok(),
            initiator: Some(self.upload_initiator(&parts_page.upload.headers, &owner)),
            owner: Some(owner),
            storage_class: Some(StorageClass::from(storage_class)),
            checksum_algorithm: parts_page
                .upload
                .checksum
                .map(|(kind, _)| algorithm_to_dto(kind)),
            checksum_type: parts_page
                .upload
                .checksum
                .map(|(_, is_full_object_checksum)| checksum_type_to_dto(is_full_object_checksum)),
            abort_date,
            abort_rule_id: abort_rule_id.flatten(),
            request_charged: None,
        }))
    }
}

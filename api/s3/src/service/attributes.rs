//! Handler for `GetObjectAttributes`.

use super::operations::{Operations, extract_access_request, header};
use super::translate::{self, ChecksumFields, etag_to_dto, timestamp_to_dto};
use crate::errors::{self, HandlerResult, Rejection};
use crate::response::xml::UnquotedETag;
use s3s::dto::{
    Checksum, GetObjectAttributesInput, GetObjectAttributesOutput, GetObjectAttributesParts,
    ObjectAttributes, ObjectPart, StorageClass,
};
use s3s::{S3Request, S3Response};
use tenfour_ops::attributes::STANDARD_STORAGE_CLASS;
use tenfour_ops::encryption::{ReadScope, unlock_for_read};
use tenfour_ops::reading;
use tenfour_ops::reading::open;
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::transfer::{OpenObject, ReadRange};
use tenfour_types::{Manifest, ObjectKey, VersionId};

const ATTRIBUTES_HEADER: &str = "x-amz-object-attributes";
const ATTRIBUTE_NAMES: [&str; 5] = [
    ObjectAttributes::ETAG,
    ObjectAttributes::CHECKSUM,
    ObjectAttributes::OBJECT_PARTS,
    ObjectAttributes::STORAGE_CLASS,
    ObjectAttributes::OBJECT_SIZE,
];

/// The requested page of an object's parts.
#[derive(Clone, Copy)]
struct PartsPageRequest {
    part_number_marker: u32,
    limit: u32,
}

impl Operations {
    pub(super) async fn on_get_object_attributes(
        &self,
        request: S3Request<GetObjectAttributesInput>,
    ) -> HandlerResult<GetObjectAttributesOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let requested_names = parse_requested_attributes(&request)?;
        let is_requested = |name: &str| requested_names.contains(&name);
        let input = &request.input;
        let key = translate::parse_key(&input.key)?;
        let requested_version_id = translate::parse_version_id(input.version_id.as_deref())?;
        let parts_page_request = PartsPageRequest {
            part_number_marker: input
                .part_number_marker
                .map_or(0, |marker| u32::try_from(marker).unwrap_or(0)),
            limit: translate::parse_list_limit(input.max_parts, "max-parts")?,
        };
        let customer_key = self.parse_object_customer_key(&request)?;
        let mut object = open(
            &*self.backend,
            &access_request,
            &key,
            requested_version_id,
            ReadRange::Head,
        )
        .await?;
        // The part list includes checksums, so `ObjectParts` also needs `ReadScope::Checksums`.
        let needs_checksums = is_requested(ObjectAttributes::CHECKSUM)
            || is_requested(ObjectAttributes::OBJECT_PARTS);
        let read_scope = if needs_checksums {
            ReadScope::Checksums
        } else {
            ReadScope::Metadata
        };
        unlock_for_read(
            &*self.backend,
            &access_request,
            &mut object,
            customer_key.as_ref(),
            read_scope,
        )
        .await?;
        let OpenObject {
            manifest,
            attributes,
            version_id,
            part_count,
            ..
        } = object;
        let object_parts = match part_count.filter(|_| is_requested(ObjectAttributes::OBJECT_PARTS))
        {
            Some(total_part_count) => Some(
                self.list_object_parts(
                    &access_request,
                    &key,
                    &manifest,
                    attributes.id,
                    total_part_count,
                    parts_page_request,
                )
                .await?,
            ),
            None => None,
        };
        let storage_class = attributes
            .storage_class
            .unwrap_or_else(|| STANDARD_STORAGE_CLASS.to_owned());
        let output = GetObjectAttributesOutput {
            checksum: is_requested(ObjectAttributes::CHECKSUM)
                .then(|| checksum_to_dto(&manifest))
                .flatten(),
            e_tag: is_requested(ObjectAttributes::ETAG).then(|| etag_to_dto(manifest.etag)),
            last_modified: Some(timestamp_to_dto(manifest.modified_ms)),
            object_parts,
            object_size: i64::try_from(manifest.size)
                .ok()
                .filter(|_| is_requested(ObjectAttributes::OBJECT_SIZE)),
            storage_class: is_requested(ObjectAttributes::STORAGE_CLASS)
                .then(|| StorageClass::from(storage_class)),
            version_id: version_id.map(|id| id.to_string()),
            ..GetObjectAttributesOutput::default()
        };
        let mut response = S3Response::new(output);
        response.extensions.insert(UnquotedETag);
        Ok(response)
    }

    async fn list_object_parts(
        &self,
        access_request: &AccessRequest,
        key: &ObjectKey,
        manifest: &Manifest,
        version_id: VersionId,
        total_part_count: u32,
        PartsPageRequest {
            part_number_marker: marker,
            limit,
        }: PartsPageRequest,
    ) -> Result<GetObjectAttributesParts, Rejection> {
        let page_future = reading::list_parts(
            &*self.backend,
            access_request,
            key,
            (manifest.version, version_id),
            marker,
            limit,
        );
        let page = page_future.await?;
        let last_part_number = page.parts.last().map_or(marker, |part| part.number);
        let parts = page.parts.iter().map(|part| {
            let checksum_fields = ChecksumFields::new(&part.checksums);
            ObjectPart {
                part_number: i32::try_from(part.number).ok(),
                size: i64::try_from(part.size).ok(),
                checksum_crc32: checksum_fields.crc32,
                checksum_crc32c: checksum_fields.crc32c,
                checksum_crc64nvme: checksum_fields.crc64nvme,
                checksum_sha1: checksum_fields.sha1,
                checksum_sha256: checksum_fields.sha256,
            }
        });
        Ok(GetObjectAttributesParts {
            is_truncated: Some(page.has_more),
            max_parts: i32::try_from(limit).ok(),
            next_part_number_marker: i32::try_from(last_part_number).ok(),
            part_number_marker: i32::try_from(marker).ok(),
            parts: Some(parts.collect()),
            total_parts_count: i32::try_from(total_part_count).ok(),
        })
    }
}

/// Parses the requested attribute names from the raw header. The S3 library (s3s) also parses the
/// header, but mistakes a comma-separated list for one name.
fn parse_requested_attributes(
    request: &S3Request<GetObjectAttributesInput>,
) -> Result<Vec<&str>, Rejection> {
    let header_values = request
        .headers
        .get_all(ATTRIBUTES_HEADER)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let requested_names: Vec<&str> = header_values
        .flat_map(|name_list| name_list.split(','))
        .map(str::trim)
        .collect();
    if header(request, ATTRIBUTES_HEADER).is_none()
        || requested_names
            .iter()
            .any(|name| !ATTRIBUTE_NAMES.contains(name))
    {
        let message = format!(
            "Invalid attribute name specified: {ATTRIBUTES_HEADER} must list one or more of {}.",
            ATTRIBUTE_NAMES.join(", ")
        );
        return Err(errors::invalid_argument(message));
    }
    Ok(requested_names)
}

fn checksum_to_dto(manifest: &Manifest) -> Option<Checksum> {
    let checksum_fields = ChecksumFields::new(&manifest.checksums);
    checksum_fields.checksum_type.is_some().then_some(Checksum {
        checksum_crc32: checksum_fields.crc32,
        checksum_crc32c: checksum_fields.crc32c,
        checksum_crc64nvme: checksum_fields.crc64nvme,
        checksum_sha1: checksum_fields.sha1,
        checksum_sha256: checksum_fields.sha256,
        checksum_type: checksum_fields.checksum_type,
    })
}

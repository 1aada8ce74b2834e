//! What is known of an object, as far as a client asks for it (`GetObjectAttributes`).

use super::operations::{Operations, header, wants};
use super::translate::{self, ChecksumFields, etag, timestamp};
use crate::errors::{self, s3};
use crate::response::xml::BareETag;
use s3s::dto::{
    Checksum, GetObjectAttributesInput, GetObjectAttributesOutput, GetObjectAttributesParts,
    ObjectAttributes, ObjectPart, StorageClass,
};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result};
use tenfour_ops::attributes::STANDARD;
use tenfour_ops::encryption::{Sought, unlock};
use tenfour_ops::reading;
use tenfour_ops::reading::open;
use tenfour_ops::requester::Wants;
use tenfour_ops::transfer::{Reading, Wanted};
use tenfour_types::{Manifest, ObjectKey, VersionId};

const HEADER: &str = "x-amz-object-attributes";
const NAMES: [&str; 5] = [
    ObjectAttributes::ETAG,
    ObjectAttributes::CHECKSUM,
    ObjectAttributes::OBJECT_PARTS,
    ObjectAttributes::STORAGE_CLASS,
    ObjectAttributes::OBJECT_SIZE,
];

/// What of an object's parts is asked for.
#[derive(Clone, Copy)]
struct PartsAsked {
    after: u32,
    most: u32,
}

impl Operations {
    pub(super) async fn on_get_object_attributes(
        &self,
        request: S3Request<GetObjectAttributesInput>,
    ) -> S3Result<S3Response<GetObjectAttributesOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let named = names(&request)?;
        let has = |name: &str| named.contains(&name);
        let input = &request.input;
        let key = translate::key(&input.key).map_err(s3)?;
        let version = translate::version(input.version_id.as_deref()).map_err(s3)?;
        let asked = PartsAsked {
            after: input.part_number_marker.map_or(0, |marker| u32::try_from(marker).unwrap_or(0)),
            most: translate::most(input.max_parts, "max-parts").map_err(s3)?,
        };
        let customer = self.key_to_read(&request)?;
        let mut reading = open(&*self.backend, &wants, &key, version, Wanted::Head).await.map_err(s3)?;
        // Parts are told with their checksums.
        let has_checksums = has(ObjectAttributes::CHECKSUM) || has(ObjectAttributes::OBJECT_PARTS);
        let sought = if has_checksums { Sought::Checksums } else { Sought::Description };
        unlock(&*self.backend, &wants, &mut reading, customer.as_ref(), sought).await.map_err(s3)?;
        let Reading { manifest, attributes, version_id, parts, .. } = reading;
        let object_parts = match parts.filter(|_| has(ObjectAttributes::OBJECT_PARTS)) {
            Some(total) => {
                Some(self.object_parts(&wants, &key, (&manifest, attributes.id), total, asked).await?)
            }
            None => None,
        };
        let class = attributes.storage_class.unwrap_or_else(|| STANDARD.to_owned());
        let output = GetObjectAttributesOutput {
            checksum: has(ObjectAttributes::CHECKSUM).then(|| checksum(&manifest)).flatten(),
            e_tag: has(ObjectAttributes::ETAG).then(|| etag(manifest.etag)),
            last_modified: Some(timestamp(manifest.modified_ms)),
            object_parts,
            object_size: i64::try_from(manifest.size).ok().filter(|_| has(ObjectAttributes::OBJECT_SIZE)),
            storage_class: has(ObjectAttributes::STORAGE_CLASS).then(|| StorageClass::from(class)),
            version_id: version_id.map(|id| id.to_string()),
            ..GetObjectAttributesOutput::default()
        };
        let mut response = S3Response::new(output);
        response.extensions.insert(BareETag);
        Ok(response)
    }

    async fn object_parts(
        &self,
        wants: &Wants,
        key: &ObjectKey,
        (manifest, id): (&Manifest, VersionId),
        total: u32,
        PartsAsked { after, most }: PartsAsked,
    ) -> S3Result<GetObjectAttributesParts> {
        let page = reading::parts(&*self.backend, wants, key, (manifest.version, id), after, most);
        let page = page.await.map_err(s3)?;
        let last = page.parts.last().map_or(after, |part| part.number);
        let parts = page.parts.iter().map(|part| {
            let sums = ChecksumFields::new(&part.checksums);
            ObjectPart {
                part_number: i32::try_from(part.number).ok(),
                size: i64::try_from(part.size).ok(),
                checksum_crc32: sums.crc32,
                checksum_crc32c: sums.crc32c,
                checksum_crc64nvme: sums.crc64nvme,
                checksum_sha1: sums.sha1,
                checksum_sha256: sums.sha256,
            }
        });
        Ok(GetObjectAttributesParts {
            is_truncated: Some(page.more),
            max_parts: i32::try_from(most).ok(),
            next_part_number_marker: i32::try_from(last).ok(),
            part_number_marker: i32::try_from(after).ok(),
            parts: Some(parts.collect()),
            total_parts_count: i32::try_from(total).ok(),
        })
    }
}

/// The attributes that a request names. The library takes a list in one header for one name.
fn names(request: &S3Request<GetObjectAttributesInput>) -> S3Result<Vec<&str>> {
    let headers = request.headers.get_all(HEADER).iter().filter_map(|value| value.to_str().ok());
    let named: Vec<&str> = headers.flat_map(|list| list.split(',')).map(str::trim).collect();
    if header(request, HEADER).is_none() || named.iter().any(|name| !NAMES.contains(name)) {
        let text = format!("Invalid attribute name specified: {HEADER} names some of {}.", NAMES.join(", "));
        return Err(s3(errors::refusal(S3ErrorCode::InvalidArgument, text)));
    }
    Ok(named)
}

fn checksum(manifest: &Manifest) -> Option<Checksum> {
    let sums = ChecksumFields::new(&manifest.checksums);
    sums.of.is_some().then_some(Checksum {
        checksum_crc32: sums.crc32,
        checksum_crc32c: sums.crc32c,
        checksum_crc64nvme: sums.crc64nvme,
        checksum_sha1: sums.sha1,
        checksum_sha256: sums.sha256,
        checksum_type: sums.of,
    })
}

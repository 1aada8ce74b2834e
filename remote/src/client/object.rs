//! Reads the metadata and tags of an object in another S3 store.

use super::{Method, RemoteClient, RemoteError, Response, invalid_response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use tenfour_ops::attributes::{self, STORAGE_CLASS_HEADER};
use tenfour_ops::conditions::parse_etag;
use tenfour_ops::encryption::request_headers::{ENCRYPTION_CONTEXT_HEADER, KMS_KEY_ID_HEADER};
use tenfour_ops::headers::{USER_METADATA_PREFIX, is_stored};
use tenfour_ops::{checksum, encoded_words};
use tenfour_types::xml::{element_contents, element_text, has_complete_root};
use tenfour_types::{Attributes, Checksum, ChecksumKind, ETag, Headers};

const TAG_COUNT_HEADER: &str = "x-amz-tagging-count";
/// The stores that are known to send `TAG_COUNT_HEADER` with every GET of a tagged object.
const SERVERS_THAT_COUNT_TAGS: [&str; 3] = ["tenfour", "AmazonS3", "MinIO"];

/// An object's metadata, parsed from the headers of a GET or HEAD response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObjectHead {
    /// `None` if the ETag is not in S3's usual format.
    pub etag: Option<ETag>,
    /// Standard headers and user metadata.
    pub headers: Headers,
    /// Retention, legal hold and storage class. The tags are empty until they are fetched with a
    /// separate request.
    pub attributes: Attributes,
    /// False only if the response shows that the object has no tags.
    pub has_tags: bool,
    /// Empty unless the request had `x-amz-checksum-mode: ENABLED`.
    pub checksums: Vec<Checksum>,
    pub is_encrypted: bool,
    /// The SSE-KMS key and context, with the key's id in place of its ARN.
    pub kms_encryption: Option<KmsEncryption>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KmsEncryption {
    pub key_id: String,
    /// JSON text.
    pub context: Option<String>,
}

impl KmsEncryption {
    fn parse(response: &Response) -> Option<Self> {
        let key_arn = response.header(KMS_KEY_ID_HEADER)?;
        let context = response
            .header(ENCRYPTION_CONTEXT_HEADER)
            .and_then(|text| BASE64.decode(text).ok());
        Some(Self {
            key_id: key_arn
                .split_once(":key/")
                .map_or(key_arn, |(_, id)| id)
                .to_owned(),
            context: context.and_then(|json| String::from_utf8(json).ok()),
        })
    }
}

impl ObjectHead {
    pub fn parse(response: &Response) -> Result<Self, RemoteError> {
        let mut headers = Headers::default();
        for name in response
            .headers
            .keys()
            .map(hyper::header::HeaderName::as_str)
            .filter(|name| is_stored(name))
        {
            let values = response.headers.get_all(name).iter();
            let values: Vec<_> = values
                .map(|value| String::from_utf8_lossy(value.as_bytes()))
                .collect();
            let mut value = values.join(",");
            if name.starts_with(USER_METADATA_PREFIX) {
                value = encoded_words::decode(&value).into_owned();
            }
            let header = (name.to_owned(), value);
            // Drop an unknown storage class, such as the name of a MinIO tier. The object then gets
            // the default class.
            if name != STORAGE_CLASS_HEADER
                || attributes::parse_attributes(&Headers(vec![header.clone()])).is_ok()
            {
                headers.0.push(header);
            }
        }
        // Validate first, because `attributes::split_attributes` silently drops retention headers
        // that it cannot parse.
        attributes::parse_attributes(&headers)
            .map_err(|error| invalid_response(error.message()))?;
        let (headers, attributes) = attributes::split_attributes(headers);
        let checksums = checksum::ALL_KINDS
            .into_iter()
            .filter_map(|kind| parse_checksum(kind, response.header(checksum::header(kind))?));
        Ok(Self {
            etag: response
                .header("etag")
                .and_then(|etag| parse_etag(etag.trim_matches('"'))),
            headers,
            attributes,
            has_tags: match response.header(TAG_COUNT_HEADER) {
                Some(count) => count != "0",
                None => !response
                    .header("server")
                    .is_some_and(|name| SERVERS_THAT_COUNT_TAGS.contains(&name)),
            },
            checksums: checksums.collect(),
            is_encrypted: response.header("x-amz-server-side-encryption").is_some(),
            kms_encryption: KmsEncryption::parse(response),
        })
    }
}

/// Parses the value of a checksum header, which is in base64. A composite (multipart) checksum ends
/// with `-N`, where N is the part count.
fn parse_checksum(kind: ChecksumKind, header_value: &str) -> Option<Checksum> {
    let (encoded_value, part_count) = match header_value.split_once('-') {
        Some((encoded_value, part_count_text)) => {
            (encoded_value, Some(part_count_text.parse().ok()?))
        }
        None => (header_value, None),
    };
    let value = BASE64.decode(encoded_value).ok()?;
    (value.len() == kind.bytes()).then_some(Checksum {
        kind,
        value,
        parts: part_count,
    })
}

impl RemoteClient {
    /// Fetches the tags of the given version, or of the current version if `version_id` is `None`.
    pub async fn get_tags(
        &self,
        bucket: &str,
        key: &str,
        version_id: Option<&str>,
    ) -> Result<Vec<(String, String)>, RemoteError> {
        let request = self
            .request(Method::GET, bucket, key)
            .query("tagging", "")
            .optional_query("versionId", version_id);
        let xml = match request.fetch_text().await {
            // The store does not support tags.
            Err(error) if matches!(error.status(), Some(405 | 501)) => return Ok(Vec::new()),
            Err(RemoteError::ErrorResponse { code, .. })
                if matches!(code.as_str(), "NoSuchTagSet" | "NotImplemented") =>
            {
                return Ok(Vec::new());
            }
            result => result?.1,
        };
        if !has_complete_root(&xml, "Tagging") {
            return Err(invalid_response(
                "the XML of the GetObjectTagging response is malformed or incomplete",
            ));
        }
        let parse_tag = |tag_xml| {
            ["Key", "Value"]
                .map(|name| element_text(tag_xml, name).unwrap_or_default())
                .into()
        };
        Ok(element_contents(&xml, "Tag").map(parse_tag).collect())
    }
}

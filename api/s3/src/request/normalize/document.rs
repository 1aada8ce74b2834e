//! Identifies XML request bodies, and normalizes them for the S3 library (s3s) after their
//! signature has been verified.

use super::xml::normalize;
use crate::body::buffered::{is_aws_chunked, verify_digests};
use crate::body::expected::ExpectedDigests;
use crate::errors::to_s3_error;
use crate::query::Query;
use crate::request::subresource::reject_unknown_subresource;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method};
use s3s::{Body, S3Request, S3Result};
use tenfour_ops::transfer::SourceError;

/// Maximum size of a request body other than object data. Large enough for a DeleteObjects request
/// with 1,000 keys, or a list of 10,000 parts with checksums.
pub const XML_BYTES_MAX: u64 = 4 << 20;
/// Subresources whose PUT body is an XML document.
const XML_SUBRESOURCES: [&str; 16] = [
    "accelerate",
    "cors",
    "encryption",
    "legal-hold",
    "lifecycle",
    "logging",
    "notification",
    "object-lock",
    "ownershipControls",
    "publicAccessBlock",
    "replication",
    "requestPayment",
    "retention",
    "tagging",
    "versioning",
    "website",
];

/// Request extension that holds the tags of a CreateBucket request, as a standalone `Tagging`
/// document. The tags are saved here because s3s drops them when it parses the request.
#[derive(Clone)]
pub struct BucketTags(pub String);

/// Request extension that holds the content of `<BlockedEncryptionTypes>`, an element that s3s does
/// not know.
#[derive(Clone)]
pub struct BlockedEncryptionTypes(pub String);

/// Returns whether the body is the XML document of a supported operation: keys to delete, a list of
/// parts, or a configuration. Call this only for requests that do not carry object data.
pub fn has_xml_body(parts: &Parts) -> bool {
    let query = parts.uri.query();
    let has_any_parameter = |parameter_names: &[&str]| {
        Query::parse(query).is_some_and(|query| query.has_any(parameter_names))
    };
    match parts.method {
        Method::POST => has_any_parameter(&["delete", "uploadId"]),
        Method::PUT => {
            !parts.headers.contains_key("x-amz-copy-source")
                && (has_any_parameter(&XML_SUBRESOURCES)
                    || reject_unknown_subresource("CreateBucket", query).is_ok())
        }
        _ => false,
    }
}

/// Reads the request's XML document, and normalizes it for s3s. Digests and signatures are checked
/// first. Elements that s3s does not support are saved in the request's extensions.
pub async fn read_and_normalize(request: &mut S3Request<Body>) -> S3Result<Body> {
    let max_bytes = usize::try_from(XML_BYTES_MAX).unwrap_or(usize::MAX);
    // s3s hides the cause of a read failure, so assume a signature mismatch. If the cause was
    // something else, it is recorded in the request's `BodyState`. The HTTP handler then reports
    // the recorded error instead of this one.
    let read_result = request.input.store_all_limited(max_bytes).await;
    let original_xml = read_result.map_err(|_| to_s3_error(SourceError::SignatureMismatch))?;
    if is_aws_chunked(&request.headers) {
        let expected_digests =
            ExpectedDigests::from_non_object_headers(&request.headers, request.uri.query())
                .map_err(to_s3_error)?;
        let trailers = request
            .trailing_headers
            .as_ref()
            .and_then(s3s::TrailingHeaders::take);
        verify_digests(
            &original_xml,
            &expected_digests,
            &header_pairs(&trailers.unwrap_or_default()),
        )
        .map_err(to_s3_error)?;
    }
    if original_xml.is_empty() {
        return Ok(Body::empty());
    }
    let normalized_xml = normalize(&original_xml).map_err(to_s3_error)?;
    if let Some(tags) = extract_bucket_tags(&normalized_xml) {
        request.extensions.insert(tags);
    }
    if let Some((remaining_xml, blocked_types)) = extract_blocked_encryption_types(&normalized_xml)
    {
        request.extensions.insert(blocked_types);
        return Ok(remaining_xml.into());
    }
    Ok(normalized_xml.into())
}

/// Removes the `BlockedEncryptionTypes` element from an encryption configuration. Returns the
/// remaining document and the element's content.
fn extract_blocked_encryption_types(document: &[u8]) -> Option<(String, BlockedEncryptionTypes)> {
    let text = std::str::from_utf8(document)
        .ok()
        .filter(|text| text.starts_with("<ServerSideEncryptionConfiguration>"))?;
    let (prefix, rest) = text.split_once("<BlockedEncryptionTypes>")?;
    let (blocked_types, suffix) = rest.rsplit_once("</BlockedEncryptionTypes>")?;
    Some((
        [prefix, suffix].concat(),
        BlockedEncryptionTypes(blocked_types.to_owned()),
    ))
}

/// Extracts the tags from a `CreateBucketConfiguration`.
fn extract_bucket_tags(document: &[u8]) -> Option<BucketTags> {
    let text = std::str::from_utf8(document)
        .ok()?
        .strip_prefix("<CreateBucketConfiguration>")?;
    let (_, text_from_tags) = text.split_once("<Tags>")?;
    let (tag_elements, _) = text_from_tags.split_once("</Tags>")?;
    Some(BucketTags(format!(
        "<Tagging><TagSet>{tag_elements}</TagSet></Tagging>"
    )))
}

fn header_pairs(headers: &HeaderMap) -> Vec<(String, String)> {
    let to_text =
        |value: &hyper::header::HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    headers
        .iter()
        .map(|(name, value)| (name.as_str().to_owned(), to_text(value)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::Request;

    #[test]
    fn xml_documents_are_distinguished_from_other_bodies() {
        let is_xml_request = |method: &str, uri: &str| {
            has_xml_body(
                &Request::builder()
                    .method(method)
                    .uri(uri)
                    .body(())
                    .unwrap()
                    .into_parts()
                    .0,
            )
        };
        for uri in ["/b?delete", "/b?delete=", "/b/k?uploadId=u"] {
            assert!(is_xml_request("POST", uri), "{uri}");
        }
        assert!(is_xml_request("PUT", "/b") && is_xml_request("PUT", "/b?x-id=CreateBucket"));
        assert!(
            is_xml_request("PUT", "/b?tagging")
                && is_xml_request("PUT", "/b/k?retention&versionId=v")
        );
        assert!(
            !is_xml_request("POST", "/b/k?uploads")
                && !is_xml_request("PUT", "/b?policy")
                && !is_xml_request("GET", "/b")
                && !is_xml_request("DELETE", "/b")
        );
    }

    #[test]
    fn create_bucket_tags_are_extracted() {
        let create_bucket_xml = "<CreateBucketConfiguration><LocationConstraint>x</LocationConstraint><Tags><Tag><Key>a</Key>\
                             <Value>&lt;/Tags></Value></Tag></Tags></CreateBucketConfiguration>";
        let tags = extract_bucket_tags(create_bucket_xml.as_bytes()).unwrap().0;
        assert!(
            tags.starts_with("<Tagging><TagSet><Tag>")
                && tags.ends_with("</Tag></TagSet></Tagging>"),
            "{tags}"
        );
        assert!(
            extract_bucket_tags(b"<CreateBucketConfiguration></CreateBucketConfiguration>")
                .is_none()
        );
        assert!(extract_bucket_tags(b"<Tagging><Tags></Tags></Tagging>").is_none());
    }
}

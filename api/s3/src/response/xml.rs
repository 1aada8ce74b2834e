//! Post-processes response XML so that clients parse it correctly.
//!
//! The S3 library (s3s) escapes only markup characters such as `<` and `&`. But object keys may
//! also contain characters that XML 1.0 excludes, or that parsers alter. For example, parsers turn
//! a carriage return into a line feed. Like S3, this module writes such characters as numeric
//! character references.
//!
//! XML 1.1 parsers and lenient parsers accept the references. Strict parsers reject the document,
//! which is better than reading a wrong key. A client can avoid the problem by requesting
//! `encoding-type=url`.

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE};
use s3s::{Body, HttpResponse};
use std::ops::Range;
use std::sync::Arc;

/// Returns whether XML 1.0 allows the character.
fn is_xml_char(character: char) -> bool {
    matches!(character, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

/// Returns whether a parser would alter or reject the raw character.
fn needs_character_reference(character: char) -> bool {
    !is_xml_char(character)
        || character == '\u{2028}'
        || character.is_control() && !"\t\n".contains(character)
}

/// Returns a copy of the text to echo in a response. Returns `None` if it has a character that XML
/// 1.0 excludes, because strict parsers would then reject the whole response.
pub fn echo_if_valid_xml(text: &str) -> Option<String> {
    text.chars().all(is_xml_char).then(|| text.to_owned())
}

/// Returns whether `xml` has only printable ASCII, tabs and line feeds, as most documents do. Scans
/// in chunks so that the compiler can vectorise the loop for long listings.
fn is_plain_ascii(xml: &[u8]) -> bool {
    let is_plain_byte = |byte: u8| matches!(byte, b' '..=b'~') | (byte == b'\n') | (byte == b'\t');
    xml.chunks(128).all(|chunk| {
        chunk
            .iter()
            .fold(true, |all_plain, byte| all_plain & is_plain_byte(*byte))
    })
}

/// Writes the characters that parsers would alter or reject as numeric character references, such
/// as `&#xD;`.
pub fn escape_unsafe_characters(xml: Bytes) -> Bytes {
    if is_plain_ascii(&xml) {
        return xml;
    }
    let Ok(text) = std::str::from_utf8(&xml) else {
        return xml;
    };
    if !text.contains(needs_character_reference) {
        return xml;
    }
    let mut escaped_text = String::with_capacity(text.len() + 64);
    for character in text.chars() {
        if needs_character_reference(character) {
            escaped_text.push_str(&format!("&#x{:X};", u32::from(character)));
        } else {
            escaped_text.push(character);
        }
    }
    escaped_text.into()
}

/// Escapes unsafe characters in an XML response from s3s, and applies the corrections that the
/// response's extensions request.
///
/// A streamed body is left unchanged unless it is marked as [`EarlyResponse`]. A stored object is
/// therefore never modified, even if its content type is XML.
pub fn postprocess_xml(response: &mut HttpResponse) {
    if response
        .headers()
        .get(CONTENT_TYPE)
        .is_none_or(|content_type| content_type != "application/xml")
    {
        return;
    }
    if response.extensions().get::<EarlyResponse>().is_some() {
        let body = std::mem::replace(response.body_mut(), Body::empty());
        let body = body.map_frame(|frame| frame.map_data(escape_unsafe_characters));
        *response.body_mut() = Body::http_body_unsync(body);
        return;
    }
    let Some(original_body) = response.body().bytes() else {
        return;
    };
    let mut corrected_body = escape_unsafe_characters(original_body.clone());
    if response.extensions().get::<UnquotedETag>().is_some() {
        corrected_body = unquote_etag(corrected_body);
    }
    if let Some(VersionOrder(is_marker_by_entry)) = response.extensions().get() {
        corrected_body = interleave_versions(corrected_body, is_marker_by_entry);
    }
    if let Some(InsertedElement { before_tag, xml }) = response.extensions().get() {
        corrected_body = String::from_utf8_lossy(&corrected_body)
            .replacen(before_tag, &format!("{xml}{before_tag}"), 1)
            .into();
    }
    if corrected_body != original_body {
        response.headers_mut().remove(CONTENT_LENGTH);
        *response.body_mut() = Body::from(corrected_body);
    }
}

/// Response extension with an XML element that s3s does not know, to be inserted into the response
/// body.
#[derive(Clone)]
pub struct InsertedElement {
    /// The element is inserted before this tag.
    pub before_tag: &'static str,
    /// The serialised element.
    pub xml: String,
}

/// Response extension that removes the quotes around the ETag in the XML body. S3 omits them in
/// `GetObjectAttributes`.
#[derive(Clone, Copy)]
pub struct UnquotedETag;

fn unquote_etag(xml: Bytes) -> Bytes {
    let Ok(text) = std::str::from_utf8(&xml) else {
        return xml;
    };
    text.replacen("<ETag>\"", "<ETag>", 1)
        .replacen("\"</ETag>", "</ETag>", 1)
        .into()
}

/// Response extension with the correct order of a version listing. It has one flag per entry, which
/// is true for a delete marker.
///
/// s3s writes all delete markers before all versions, whereas S3 interleaves them. Clients rely on
/// S3's order to find the version that was current at a given time.
#[derive(Clone)]
pub struct VersionOrder(pub Arc<[bool]>);

fn interleave_versions(xml: Bytes, is_marker_by_entry: &[bool]) -> Bytes {
    let Ok(text) = std::str::from_utf8(&xml) else {
        return xml;
    };
    let version_ranges = element_ranges(text, "Version");
    let delete_marker_ranges = element_ranges(text, "DeleteMarker");
    let mut all_ranges: Vec<Range<usize>> =
        [version_ranges.clone(), delete_marker_ranges.clone()].concat();
    all_ranges.sort_unstable_by_key(|range| range.start);
    let Some(first_entry_offset) = all_ranges.first().map(|range| range.start) else {
        return xml;
    };
    let mut version_ranges = version_ranges.into_iter();
    let mut delete_marker_ranges = delete_marker_ranges.into_iter();
    let mut output = String::with_capacity(text.len());
    output.push_str(text.get(..first_entry_offset).unwrap_or_default());
    for is_delete_marker in is_marker_by_entry {
        let next_range = if *is_delete_marker {
            delete_marker_ranges.next()
        } else {
            version_ranges.next()
        };
        output.push_str(
            next_range
                .and_then(|range| text.get(range))
                .unwrap_or_default(),
        );
    }
    // Append the text that was between and after the `Version` and `DeleteMarker` elements.
    let mut copy_from_offset = first_entry_offset;
    for range in all_ranges {
        output.push_str(text.get(copy_from_offset..range.start).unwrap_or_default());
        copy_from_offset = range.end;
    }
    output.push_str(text.get(copy_from_offset..).unwrap_or_default());
    output.into()
}

/// Returns the byte ranges of all elements called `element_name`. Such elements must not be nested
/// in each other.
fn element_ranges(text: &str, element_name: &str) -> Vec<Range<usize>> {
    let start_tag = format!("<{element_name}>");
    let end_tag = format!("</{element_name}>");
    let end_offsets = text
        .match_indices(&end_tag)
        .map(|(offset, _)| offset + end_tag.len());
    text.match_indices(&start_tag)
        .map(|(offset, _)| offset)
        .zip(end_offsets)
        .map(|(start, end)| start..end)
        .collect()
}

/// The XML declaration that s3s writes.
pub const XML_DECLARATION: &[u8] = b"<?xml version=\"1.0\" encoding=\"UTF-8\"?>";

/// Response extension for a response whose status 200 is sent before the operation's outcome is
/// known. The result or error follows in the body.
#[derive(Clone, Copy)]
pub struct EarlyResponse;

/// Removes a duplicate XML declaration from an early response. s3s writes a second declaration
/// before an error, which would make the document malformed.
pub fn remove_second_declaration(response: &mut HttpResponse) {
    if response
        .extensions_mut()
        .remove::<EarlyResponse>()
        .is_none()
    {
        return;
    }
    let mut has_seen_frame = false;
    let body = std::mem::replace(response.body_mut(), Body::empty()).map_frame(move |frame| {
        let is_first_frame = !std::mem::replace(&mut has_seen_frame, true);
        frame.map_data(|data: Bytes| match data.strip_prefix(XML_DECLARATION) {
            Some(rest) if !is_first_frame => data.slice_ref(rest),
            _ => data,
        })
    });
    *response.body_mut() = Body::http_body_unsync(body);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::errors::to_s3_error;
    use hyper::Request;
    use s3s::dto::{CompleteMultipartUploadInput, CompleteMultipartUploadOutput};
    use s3s::service::S3ServiceBuilder;
    use s3s::{S3, S3Request, S3Response, S3Result};
    use tenfour_ops::OpError;

    #[test]
    fn unsafe_characters_become_references() {
        let escape =
            |text: &'static str| escape_unsafe_characters(Bytes::from_static(text.as_bytes()));
        let plain_xml = "<?xml version=\"1.0\"?>\n<Key>a\tb &amp; ä 日 😀\u{fffd}</Key>";
        assert_eq!(escape(plain_xml), plain_xml);
        assert_eq!(
            escape("a\rb\u{1}\0\u{7f}\u{85}\u{2028}\u{fffe}\u{ffff}"),
            "a&#xD;b&#x1;&#x0;&#x7F;&#x85;&#x2028;&#xFFFE;&#xFFFF;"
        );
    }

    #[test]
    fn only_etag_quotes_are_stripped() {
        let unquoted_xml = unquote_etag(Bytes::from_static(b"<ETag>\"a-1\"</ETag><Size>\"</Size>"));
        assert_eq!(unquoted_xml, "<ETag>a-1</ETag><Size>\"</Size>");
    }

    #[test]
    fn versions_and_markers_are_interleaved() {
        let s3s_xml = "<R><DeleteMarker>b1</DeleteMarker><DeleteMarker>c1</DeleteMarker><Max>3</Max>\
                       <Version><VersionId>a</VersionId></Version><Version>b2</Version></R>";
        let interleaved_xml = interleave_versions(
            Bytes::from_static(s3s_xml.as_bytes()),
            &[false, true, false, true],
        );
        let expected = "<R><Version><VersionId>a</VersionId></Version><DeleteMarker>b1</DeleteMarker>\
                        <Version>b2</Version><DeleteMarker>c1</DeleteMarker><Max>3</Max></R>";
        assert_eq!(interleaved_xml, expected);
        assert_eq!(
            interleave_versions(Bytes::from_static(b"<R></R>"), &[]),
            "<R></R>"
        );
    }

    #[test]
    fn name_is_echoed_only_if_valid_xml() {
        for name in ["a b", "a\rb\n", "ä😀"] {
            assert_eq!(echo_if_valid_xml(name).as_deref(), Some(name));
        }
        for name in ["a\u{1}", "\0", "\u{fffe}", "\u{ffff}b"] {
            assert_eq!(echo_if_valid_xml(name), None, "{name:?}");
        }
    }

    #[test]
    fn streamed_bodies_are_left_unchanged() {
        let streamed_body = http_body_util::Full::new(Bytes::from_static(b"\x01"));
        let mut response = HttpResponse::new(Body::http_body_unsync(streamed_body));
        response
            .headers_mut()
            .insert(CONTENT_TYPE, "application/xml".parse().unwrap());
        postprocess_xml(&mut response);
        assert!(response.body().bytes().is_none());
    }

    /// A mock whose CompleteMultipartUpload fails after the response has started.
    struct LateFailureMock;

    #[async_trait::async_trait]
    impl S3 for LateFailureMock {
        async fn complete_multipart_upload(
            &self,
            _: S3Request<CompleteMultipartUploadInput>,
        ) -> S3Result<S3Response<CompleteMultipartUploadOutput>> {
            let failing_future = async { Err(to_s3_error(OpError::PartTooSmall(1))) };
            let output = CompleteMultipartUploadOutput {
                future: Some(Box::pin(failing_future)),
                ..Default::default()
            };
            Ok(S3Response::new(output))
        }
    }

    #[tokio::test]
    async fn late_error_is_well_formed() {
        let request_xml = "<CompleteMultipartUpload></CompleteMultipartUpload>".to_owned();
        let request =
            Request::post("/bucket/key?uploadId=u").header(CONTENT_LENGTH, request_xml.len());
        let request = request.body(Body::from(request_xml)).unwrap();
        let mut response = S3ServiceBuilder::new(LateFailureMock)
            .build()
            .call(request)
            .await
            .unwrap();
        response.extensions_mut().insert(EarlyResponse);
        remove_second_declaration(&mut response);
        let body = response.into_body().collect().await.unwrap().to_bytes();
        let text = String::from_utf8(body.to_vec()).unwrap();
        assert!(
            text.starts_with("<?xml ") && text.contains("<Code>EntityTooSmall</Code>"),
            "{text}"
        );
        assert_eq!(text.matches("<?xml").count(), 1, "{text}");
    }
}

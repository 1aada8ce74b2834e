//! Rewrites request XML into a form that the S3 library (s3s) can parse. Namespace prefixes and all
//! attributes are removed. Text is preserved.
//!
//! The parser rejects anything ambiguous, but is otherwise lenient. It accepts:
//!
//! - characters that XML 1.0 excludes, raw or as character references, because object keys may
//!   contain them;
//! - UTF-16, and a byte order mark;
//! - whitespace around numbers, booleans and ETags.

use super::dates;
use crate::errors::{self, Rejection};
use crate::request::unsupported;
use bytes::Bytes;
use quick_xml::escape::{minimal_escape, resolve_xml_entity};
use quick_xml::events::{BytesEnd, BytesStart, BytesText, Event};
use quick_xml::{Reader, Writer};
use s3s::S3ErrorCode;
use std::borrow::Cow;
use std::fmt::Display;
use tenfour_ops::transient::TransientChecksumKind;

/// Maximum size of the rewritten document. Rewriting can enlarge a document: each `&` in CDATA
/// becomes `&amp;`.
const OUTPUT_BYTES_MAX: usize = 8 << 20;
/// Pairs of a root element name that older SDKs send and the name that s3s expects. Those SDKs name
/// the root element after a type or parameter in the API model.
const LEGACY_ROOT_NAMES: [(&str, &str); 10] = [
    ("BucketLifecycleConfiguration", "LifecycleConfiguration"),
    ("BucketVersioningConfiguration", "VersioningConfiguration"),
    ("CompleteMultipartUploadRequest", "CompleteMultipartUpload"),
    ("CompletedMultipartUpload", "CompleteMultipartUpload"),
    ("CreateBucketConstraint", "CreateBucketConfiguration"),
    ("DeleteObjects", "Delete"),
    ("MultipartUpload", "CompleteMultipartUpload"),
    (
        "NotificationConfigurationDeprecated",
        "NotificationConfiguration",
    ),
    ("ObjectLockLegalHold", "LegalHold"),
    ("ObjectLockRetention", "Retention"),
];

/// Rewrites a document in the form that s3s parses.
pub fn normalize(xml: &[u8]) -> Result<Bytes, Rejection> {
    let text = decode_text(xml)?;
    let mut reader = Reader::from_str(&text);
    let mut writer = DocumentWriter::default();
    loop {
        let event = reader.read_event();
        let error_offset = reader.error_position();
        match event
            .map_err(|error| malformed_xml_error(format!("{error}, at byte {error_offset}")))?
        {
            Event::Start(tag) => writer.start_element(&tag)?,
            Event::End(tag) => writer.end_element(tag.local_name().as_ref())?,
            Event::Empty(tag) => {
                writer.start_element(&tag)?;
                writer.end_element(tag.local_name().as_ref())?;
            }
            Event::Text(text) => {
                writer.append_text(&text.xml10_content().map_err(malformed_xml_error)?)?;
            }
            Event::CData(text) => {
                writer.append_text(&text.xml10_content().map_err(malformed_xml_error)?)?;
            }
            Event::GeneralRef(entity) => {
                writer.append_text(&resolve_entity(
                    &entity.decode().map_err(malformed_xml_error)?,
                )?)?;
            }
            Event::Decl(_) | Event::PI(_) | Event::Comment(_) | Event::DocType(_) => {}
            Event::Eof => return writer.finish(),
        }
    }
}

fn malformed_xml_error(reason: impl Display) -> Rejection {
    errors::rejection(
        S3ErrorCode::MalformedXML,
        format!("The XML you provided was not well-formed: {reason}."),
    )
}

/// Decodes UTF-8, or UTF-16 with a byte order mark.
fn decode_text(xml: &[u8]) -> Result<Cow<'_, str>, Rejection> {
    let decode_utf16 = |bytes_after_bom: &[u8], to_code_unit: fn([u8; 2]) -> u16| {
        let (byte_pairs, remainder) = bytes_after_bom.as_chunks::<2>();
        let code_units: Vec<u16> = byte_pairs.iter().map(|pair| to_code_unit(*pair)).collect();
        String::from_utf16(&code_units)
            .ok()
            .filter(|_| remainder.is_empty())
            .map(Cow::Owned)
    };
    let text = match xml {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        _ => std::str::from_utf8(xml).ok().map(Cow::Borrowed),
    };
    text.ok_or_else(|| malformed_xml_error("the document is not valid UTF-8 or UTF-16"))
}

/// Resolves one of XML's five predefined entities, or a numeric character reference. Unlike XML
/// 1.0, this allows references to control characters.
fn resolve_entity(entity_name: &str) -> Result<Cow<'static, str>, Rejection> {
    let code_point =
        entity_name
            .strip_prefix('#')
            .and_then(|number| match number.strip_prefix('x') {
                Some(digits) => u32::from_str_radix(digits, 16).ok(),
                None => number.parse().ok(),
            });
    let character = code_point
        .and_then(char::from_u32)
        .map(|character| Cow::Owned(character.to_string()));
    let resolved_text = character.or_else(|| resolve_xml_entity(entity_name).map(Cow::Borrowed));
    resolved_text.ok_or_else(|| malformed_xml_error(format!("unknown entity &{entity_name};")))
}

/// Builds the normalized document from parser events.
#[derive(Default)]
struct DocumentWriter {
    output: Option<Writer<Vec<u8>>>,
    depth: usize,
    pending_text: String,
    /// Whether the innermost open element has had no child elements so far.
    is_leaf: bool,
}

impl DocumentWriter {
    fn start_element(&mut self, tag: &BytesStart<'_>) -> Result<(), Rejection> {
        if self.depth == 0 && self.output.is_some() {
            return Err(malformed_xml_error(
                "the document has more than one root element",
            ));
        }
        self.flush_pending_text()?;
        self.write(Event::Start(BytesStart::new(normalize_element_name(
            tag.local_name().as_ref(),
            self.depth == 0,
        )?)))?;
        (self.depth, self.is_leaf) = (self.depth + 1, true);
        Ok(())
    }

    fn end_element(&mut self, tag_name: &[u8]) -> Result<(), Rejection> {
        let name = normalize_element_name(tag_name, self.depth == 1)?;
        unsupported::check_element(&name, &self.pending_text)?;
        if self.is_leaf {
            self.pending_text = normalize_value(&name, std::mem::take(&mut self.pending_text))?;
        }
        self.flush_pending_text()?;
        self.write(Event::End(BytesEnd::new(name)))?;
        (self.depth, self.is_leaf) = (self.depth.saturating_sub(1), false);
        Ok(())
    }

    fn append_text(&mut self, text: &str) -> Result<(), Rejection> {
        if self.depth > 0 {
            self.pending_text.push_str(text);
        } else if !text
            .trim_matches(['\u{feff}', ' ', '\t', '\r', '\n'])
            .is_empty()
        {
            return Err(malformed_xml_error(
                "the document has text outside the root element",
            ));
        }
        Ok(())
    }

    fn flush_pending_text(&mut self) -> Result<(), Rejection> {
        if self.pending_text.is_empty() {
            return Ok(());
        }
        let text = std::mem::take(&mut self.pending_text);
        self.write(Event::Text(BytesText::from_escaped(minimal_escape(text))))
    }

    fn write(&mut self, event: Event<'_>) -> Result<(), Rejection> {
        let writer = self.output.get_or_insert_with(|| Writer::new(Vec::new()));
        writer.write_event(event).map_err(malformed_xml_error)?;
        if writer.get_ref().len() > OUTPUT_BYTES_MAX {
            return Err(malformed_xml_error(
                "the document is too long after normalization",
            ));
        }
        Ok(())
    }

    fn finish(self) -> Result<Bytes, Rejection> {
        match self.output {
            Some(writer) if self.depth == 0 => Ok(writer.into_inner().into()),
            Some(_) => Err(malformed_xml_error("the root element is not closed")),
            None => Err(malformed_xml_error("the document has no root element")),
        }
    }
}

/// Validates an element name, and maps legacy root names to those that s3s expects.
fn normalize_element_name(local_name: &[u8], is_root: bool) -> Result<String, Rejection> {
    let name = std::str::from_utf8(local_name).map_err(malformed_xml_error)?;
    if name.is_empty()
        || !name
            .chars()
            .all(|ch| ch.is_alphanumeric() || "-_.".contains(ch))
    {
        return Err(malformed_xml_error(format!(
            "invalid element name {name:?}"
        )));
    }
    let legacy_mapping = LEGACY_ROOT_NAMES
        .iter()
        .find(|(legacy_name, _)| is_root && *legacy_name == name);
    Ok(legacy_mapping
        .map_or(name, |(_, s3s_name)| *s3s_name)
        .to_owned())
}

/// Normalizes a leaf element's text for s3s. Values of a known type, such as numbers and dates, are
/// trimmed. Free text, such as an object key, keeps its surrounding whitespace.
fn normalize_value(element_name: &str, text: String) -> Result<String, Rejection> {
    let trimmed_text = text.trim();
    let invalid_value_error = |problem_description: &str| {
        Err(malformed_xml_error(format!(
            "{trimmed_text:?} in <{element_name}> is {problem_description}"
        )))
    };
    match element_name {
        "Quiet"
        | "BucketKeyEnabled"
        | "ExpiredObjectDeleteMarker"
        | "BlockPublicAcls"
        | "IgnorePublicAcls"
        | "BlockPublicPolicy"
        | "RestrictPublicBuckets" => match trimmed_text.to_ascii_lowercase().as_str() {
            "true" | "1" => Ok("true".to_owned()),
            "false" | "0" => Ok("false".to_owned()),
            _ => invalid_value_error("neither true nor false"),
        },
        // Parse numbers strictly here, because s3s would parse the leading digits and ignore the
        // rest.
        "PartNumber"
        | "Size"
        | "Days"
        | "Years"
        | "NoncurrentDays"
        | "NewerNoncurrentVersions"
        | "DaysAfterInitiation"
        | "ObjectSizeGreaterThan"
        | "ObjectSizeLessThan"
        | "MaxAgeSeconds" => match trimmed_text.trim_matches('"').parse::<i64>() {
            Ok(number) => Ok(number.to_string()),
            Err(_) => invalid_value_error("not an integer"),
        },
        "Date" | "RetainUntilDate" => {
            Ok(dates::to_rfc3339(trimmed_text).unwrap_or_else(|| trimmed_text.to_owned()))
        }
        "LastModifiedTime" => {
            Ok(dates::to_http_date(trimmed_text).unwrap_or_else(|| trimmed_text.to_owned()))
        }
        "ETag" | "VersionId" | "LocationConstraint" | "EncryptionType" | "SSEAlgorithm"
        | "Mode" | "Status" | "ObjectLockEnabled" | "Payer" | "ObjectOwnership" => {
            Ok(trimmed_text.to_owned())
        }
        _ => match element_name.strip_prefix("Checksum") {
            Some(algorithm_name) if TransientChecksumKind::parse(algorithm_name).is_some() => {
                Err(errors::invalid_request(format!(
                    "<{element_name}> cannot be verified: the checksum stored with a part can \
                     only be CRC32, CRC32C, CRC64NVME, SHA1 or SHA256. Omit it from the part list."
                )))
            }
            Some(_) => Ok(trimmed_text.to_owned()),
            None => Ok(text),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::xml::escape_unsafe_characters;
    use proptest::prelude::*;

    fn normalize_to_string(xml: impl AsRef<[u8]>) -> Result<String, String> {
        let normalized_xml = normalize(xml.as_ref()).map_err(|error| error.message().to_owned())?;
        Ok(String::from_utf8(normalized_xml.to_vec()).unwrap())
    }

    #[test]
    fn entities_cdata_and_line_endings_are_decoded() {
        for (key_xml, expected_key) in [
            ("a&amp;b", "a&amp;b"),
            ("a&#38;b", "a&amp;b"),
            ("a<![CDATA[&]]>b", "a&amp;b"),
            ("<![CDATA[&amp;<]]>", "&amp;amp;&lt;"),
            ("a<!-- no --><?no ?>b", "ab"),
            (" a ", " a "),
            ("a\r\nb\rc&#13;&#xA;", "a\nb\nc\r\n"),
            (
                "&#x1;\u{1}&#0;\u{fffe}&#xFFFF;&#128512;",
                "\u{1}\u{1}\0\u{fffe}\u{ffff}😀",
            ),
        ] {
            assert_eq!(
                normalize_to_string(format!("<a><Key>{key_xml}</Key></a>")),
                Ok(format!("<a><Key>{expected_key}</Key></a>"))
            );
        }
    }

    #[test]
    fn prefixed_and_legacy_names_are_recognized() {
        let prefixed_xml = "<?xml version='1.0'?>\n<s3:Delete xmlns:s3=\"x\"><s3:Quiet> 1 </s3:Quiet><s3:Object/></s3:Delete>\n";
        let expected = "<Delete><Quiet>true</Quiet><Object></Object></Delete>";
        assert_eq!(normalize_to_string(prefixed_xml).unwrap(), expected);
        let legacy_xml = "<CompletedMultipartUpload><Part><PartNumber>\n7\n</PartNumber></Part></CompletedMultipartUpload>";
        let expected_xml = "<CompleteMultipartUpload><Part><PartNumber>7</PartNumber></Part></CompleteMultipartUpload>";
        assert_eq!(normalize_to_string(legacy_xml).unwrap(), expected_xml);
    }

    #[test]
    fn encoding_is_detected_from_bom() {
        let xml = "<Key>ä😀</Key>";
        assert_eq!(normalize_to_string(format!("\u{feff}{xml}")).unwrap(), xml);
        let utf16_units = || std::iter::once(0xfeff).chain(xml.encode_utf16());
        assert_eq!(
            normalize_to_string(
                utf16_units()
                    .flat_map(u16::to_le_bytes)
                    .collect::<Vec<u8>>()
            )
            .unwrap(),
            xml
        );
        assert_eq!(
            normalize_to_string(
                utf16_units()
                    .flat_map(u16::to_be_bytes)
                    .collect::<Vec<u8>>()
            )
            .unwrap(),
            xml
        );
        assert!(
            normalize_to_string(b"<Key>\xe4</Key>")
                .unwrap_err()
                .contains("UTF-8")
        );
    }

    #[test]
    fn ambiguous_documents_are_rejected() {
        for xml in [
            "",
            "a",
            "<a>",
            "<a></b>",
            "<a/><b/>",
            "<a/>b",
            "<a\u{1}/>",
            "<a>&b;</a>",
            "<a>&#xD800;</a>",
            "<a>b & c</a>",
            "<Quiet>yes</Quiet>",
            "<PartNumber>1,5</PartNumber>",
            "<PartNumber/>",
        ] {
            assert!(
                normalize_to_string(xml)
                    .unwrap_err()
                    .starts_with("The XML you provided"),
                "{xml}"
            );
        }
        let oversized_xml = format!("<a><![CDATA[{}]]></a>", "&".repeat(OUTPUT_BYTES_MAX / 5));
        assert!(
            normalize_to_string(oversized_xml)
                .unwrap_err()
                .contains("too long")
        );
        assert!(
            normalize_to_string("<ChecksumSHA512>a</ChecksumSHA512>")
                .unwrap_err()
                .contains("Omit it")
        );
    }

    proptest! {
        /// A key from a listing can be sent back in a request exactly as it appeared in the
        /// response.
        #[test]
        fn any_key_text_round_trips(text in "(\\PC|\\p{Cc}|[<&>\"'\\]\u{fffe}\u{ffff}\u{2028}]){0,20}") {
            let escaped_key = quick_xml::escape::escape(text.as_str());
            let document = format!("<Delete><Object><Key>{escaped_key}</Key></Object></Delete>");
            let response_xml = escape_unsafe_characters(Bytes::from(document));
            let normalized_xml = normalize(&response_xml).unwrap();
            let key = quick_xml::escape::minimal_escape(text.as_str());
            let expected = format!("<Delete><Object><Key>{key}</Key></Object></Delete>");
            prop_assert_eq!(std::str::from_utf8(&normalized_xml), Ok(expected.as_str()));
        }
    }
}

//! Minimal parsing and generation of S3's XML.

use super::error::rejection_from_code;
use super::headers::{checksum_algorithm_name, encode_base64, parse_etag, parse_iso_date_ms};
use crate::native::results::Bucket;
use crate::xml::{check_root, complete_upload_body, element_contents, element_text, part_element};
use std::collections::HashMap;
use tenfour_types::ETag;
use tenfour_types::native::{NamedPart, Refusal, VersionEntry};
use tenfour_types::sigv4::percent_decode;
use tenfour_types::xml::escape;

/// Returns an element's text, URL-decoded.
fn url_decoded_text(xml: &str, element_name: &str) -> Option<String> {
    percent_decode(&element_text(xml, element_name)?, true)
}

/// Returns 0 for a missing or malformed date.
fn date_ms(xml: &str, element_name: &str) -> u64 {
    let text = element_text(xml, element_name).unwrap_or_default();
    parse_iso_date_ms(&text).unwrap_or(0)
}

pub(super) fn build_delete_body(keys: &[&str]) -> String {
    let to_element = |key: &&str| format!("<Object><Key>{}</Key></Object>", escape(*key));
    let elements: Vec<String> = keys.iter().map(to_element).collect();
    format!("<Delete>{}</Delete>", elements.concat())
}

/// Returns the outcome for each key of a DeleteObjects request, or `None` if one is not reported.
pub(super) fn parse_delete_result(xml: &str, keys: &[&str]) -> Option<Vec<Result<(), Refusal>>> {
    check_root(xml, "DeleteResult").ok()?;
    let mut outcomes = HashMap::new();
    for entry_xml in element_contents(xml, "Deleted") {
        outcomes.insert(element_text(entry_xml, "Key")?, Ok(()));
    }
    for entry_xml in element_contents(xml, "Error") {
        let message = element_text(entry_xml, "Message").unwrap_or_default();
        let rejection = rejection_from_code(element_text(entry_xml, "Code")?, message);
        outcomes.insert(element_text(entry_xml, "Key")?, Err(rejection));
    }
    keys.iter().map(|key| outcomes.get(*key).cloned()).collect()
}

/// Parses a ListBuckets response.
pub(super) fn parse_buckets(xml: &str) -> Option<Vec<Bucket>> {
    check_root(xml, "ListAllMyBucketsResult").ok()?;
    let parse_bucket = |bucket_xml| {
        let created_ms = date_ms(bucket_xml, "CreationDate");
        Some(Bucket {
            name: element_text(bucket_xml, "Name")?,
            created_ms,
        })
    };
    element_contents(xml, "Bucket").map(parse_bucket).collect()
}

/// Parses a ListObjectVersions response into entries and a continuation token.
///
/// Versions and delete markers are parsed separately, which loses their relative order. The entries
/// are therefore sorted again by key. Within a key, the latest version comes first, and the others
/// follow from newest to oldest.
pub(super) fn parse_versions(xml: &str) -> Option<(Vec<VersionEntry>, Option<String>)> {
    let mut entries = Vec::new();
    for (element_name, is_delete_marker) in [("Version", false), ("DeleteMarker", true)] {
        for entry_xml in element_contents(xml, element_name) {
            entries.push(VersionEntry::Version {
                key: url_decoded_text(entry_xml, "Key")?,
                version: element_text(entry_xml, "VersionId")?,
                is_latest: element_text(entry_xml, "IsLatest")? == "true",
                is_marker: is_delete_marker,
                size: element_text(entry_xml, "Size").map_or(Some(0), |size| size.parse().ok())?,
                etag: match element_text(entry_xml, "ETag") {
                    Some(etag) => parse_etag(&etag)?,
                    None => ETag {
                        md5: [0; 16],
                        parts: None,
                    },
                },
                modified_ms: date_ms(entry_xml, "LastModified"),
            });
        }
    }
    for prefix_xml in element_contents(xml, "CommonPrefixes") {
        entries.push(VersionEntry::CommonPrefix(url_decoded_text(
            prefix_xml, "Prefix",
        )?));
    }
    let sort_key = |entry: &VersionEntry| match entry {
        VersionEntry::Version {
            key,
            is_latest,
            modified_ms,
            ..
        } => (key.clone(), !is_latest, u64::MAX - modified_ms),
        VersionEntry::CommonPrefix(prefix) => (prefix.clone(), false, 0),
    };
    entries.sort_by_cached_key(sort_key);
    if element_text(xml, "IsTruncated")? != "true" {
        return Some((entries, None));
    }
    let version_id_marker = element_text(xml, "NextVersionIdMarker").unwrap_or_default();
    let key_marker = url_decoded_text(xml, "NextKeyMarker")?;
    Some((entries, Some(format!("{version_id_marker} {key_marker}"))))
}

/// Builds the body of a CompleteMultipartUpload request.
pub(super) fn build_complete_upload_body(parts: &[NamedPart]) -> String {
    let to_element = |part: &NamedPart| {
        let checksum_xml = part.checksum.as_ref().map_or_else(String::new, |checksum| {
            let name = checksum_algorithm_name(checksum.kind);
            let value = encode_base64(&checksum.value);
            format!("<Checksum{name}>{value}</Checksum{name}>")
        });
        part_element(part.number, &part.etag.to_string(), &checksum_xml)
    };
    complete_upload_body(&parts.iter().map(to_element).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_found_and_unescaped() {
        let xml = "<Error><Code>NoSuchKey</Code><Message>a &lt;b&gt; &amp;amp;</Message></Error>";
        assert_eq!(element_text(xml, "Code").as_deref(), Some("NoSuchKey"));
        assert_eq!(element_text(xml, "Message").as_deref(), Some("a <b> &amp;"));
        assert_eq!(element_text(xml, "Key"), None);
        assert_eq!(element_text("<Code>cut", "Code"), None);
    }

    #[test]
    fn bucket_list_is_parsed() {
        let xml = "<ListAllMyBucketsResult><Owner><ID>1</ID></Owner><Buckets><Bucket><Name>photos</Name>\
                   <CreationDate>1970-01-01T00:00:01.000Z</CreationDate></Bucket></Buckets></ListAllMyBucketsResult>";
        assert_eq!(
            parse_buckets(xml),
            Some(vec![Bucket {
                name: "photos".to_owned(),
                created_ms: 1000
            }])
        );
        assert_eq!(parse_buckets("<ListAllMyBucketsResult/>"), Some(Vec::new()));
        assert_eq!(parse_buckets("<html/>"), None);
    }

    #[test]
    fn version_list_is_parsed() {
        let etag = "0a".repeat(16);
        let xml = format!(
            "<ListVersionsResult><IsTruncated>true</IsTruncated><NextKeyMarker>b%2B</NextKeyMarker>\
             <NextVersionIdMarker>7</NextVersionIdMarker>\
             <Version><Key>a%20b</Key><VersionId>1</VersionId><IsLatest>false</IsLatest><ETag>&quot;{etag}&quot;</ETag>\
             <Size>3</Size></Version><DeleteMarker><Key>a%20b</Key><VersionId>2</VersionId><IsLatest>true</IsLatest>\
             </DeleteMarker><CommonPrefixes><Prefix>a/</Prefix></CommonPrefixes></ListVersionsResult>"
        );
        let (entries, next_token) = parse_versions(&xml).unwrap();
        let entry_summaries: Vec<_> = entries
            .iter()
            .map(|entry| match entry {
                VersionEntry::Version {
                    key,
                    version,
                    is_marker,
                    size,
                    ..
                } => (key.as_str(), version.as_str(), *is_marker, *size),
                VersionEntry::CommonPrefix(prefix) => (prefix.as_str(), "", false, 0),
            })
            .collect();
        assert_eq!(
            entry_summaries,
            [
                ("a b", "2", true, 0),
                ("a b", "1", false, 3),
                ("a/", "", false, 0)
            ]
        );
        assert_eq!(next_token.as_deref(), Some("7 b+"));
        assert!(parse_versions("<Error/>").is_none());
    }

    #[test]
    fn complete_upload_body_lists_parts() {
        let part = NamedPart {
            number: 3,
            etag: ETag {
                md5: [0xab; 16],
                parts: None,
            },
            checksum: None,
        };
        let xml = build_complete_upload_body(&[part]);
        assert!(
            xml.contains("<PartNumber>3</PartNumber><ETag>\"abababab"),
            "{xml}"
        );
    }
}

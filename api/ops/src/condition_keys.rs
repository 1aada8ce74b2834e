//! Derives IAM policy condition keys from a request's headers and tags. Both the HTTP API and the
//! native RDMA protocol use these functions.

use crate::attributes::{
    LEGAL_HOLD_HEADER, LOCK_MODE_HEADER, OBJECT_TAGS_MAX, RETAIN_UNTIL_HEADER,
    STORAGE_CLASS_HEADER, TAGGING_HEADER,
};
use crate::now_ms;
use tenfour_access::policy::COPY_SOURCE_KEY;
use tenfour_metadata_client::api::Precondition;
use tenfour_outbound::percent::percent_decode;
use tenfour_types::append::OFFSET_HEADER;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Maps a header name to the condition key that receives the header's value.
const HEADER_CONDITION_KEYS: [(&str, &str); 22] = [
    ("user-agent", "aws:UserAgent"),
    ("referer", "aws:Referer"),
    ("if-match", "s3:if-match"),
    ("if-none-match", "s3:if-none-match"),
    ("x-amz-acl", "s3:x-amz-acl"),
    ("x-amz-content-sha256", "s3:x-amz-content-sha256"),
    ("x-amz-grant-full-control", "s3:x-amz-grant-full-control"),
    ("x-amz-grant-read", "s3:x-amz-grant-read"),
    ("x-amz-grant-read-acp", "s3:x-amz-grant-read-acp"),
    ("x-amz-grant-write", "s3:x-amz-grant-write"),
    ("x-amz-grant-write-acp", "s3:x-amz-grant-write-acp"),
    ("x-amz-metadata-directive", "s3:x-amz-metadata-directive"),
    ("x-amz-object-ownership", "s3:x-amz-object-ownership"),
    (
        "x-amz-server-side-encryption",
        "s3:x-amz-server-side-encryption",
    ),
    (
        "x-amz-server-side-encryption-aws-kms-key-id",
        "s3:x-amz-server-side-encryption-aws-kms-key-id",
    ),
    (
        "x-amz-server-side-encryption-customer-algorithm",
        "s3:x-amz-server-side-encryption-customer-algorithm",
    ),
    (STORAGE_CLASS_HEADER, "s3:x-amz-storage-class"),
    (
        "x-amz-website-redirect-location",
        "s3:x-amz-website-redirect-location",
    ),
    (OFFSET_HEADER, "s3:x-amz-write-offset-bytes"),
    (LOCK_MODE_HEADER, "s3:object-lock-mode"),
    (RETAIN_UNTIL_HEADER, "s3:object-lock-retain-until-date"),
    (LEGAL_HOLD_HEADER, "s3:object-lock-legal-hold"),
];
const DAY_MS: i128 = 86_400_000;

/// A policy condition key, and the value that the request gives it.
pub type ConditionKeyValue = (String, String);

/// Returns the condition keys for a request's headers. `get_header` takes a lower-case header name
/// and returns the header's value. In a protocol without headers, it returns the equivalent request
/// field.
pub fn from_headers<T: AsRef<str>>(
    get_header: impl Fn(&str) -> Option<T>,
) -> Vec<ConditionKeyValue> {
    let header_value = |name: &str| get_header(name).map(|value| value.as_ref().to_owned());
    let to_key_value = |(header_name, condition_key): &(&str, &str)| {
        Some(((*condition_key).to_owned(), header_value(header_name)?))
    };
    let mut condition_keys: Vec<_> = HEADER_CONDITION_KEYS
        .iter()
        .filter_map(to_key_value)
        .collect();
    condition_keys.extend(
        header_value("x-amz-copy-source")
            .map(|source| (COPY_SOURCE_KEY.to_owned(), canonical_copy_source(&source))),
    );
    if let Some(retain_until) = header_value(RETAIN_UNTIL_HEADER)
        .and_then(|retain_until| OffsetDateTime::parse(&retain_until, &Rfc3339).ok())
    {
        let remaining_ms = retain_until.unix_timestamp_nanos() / 1_000_000 - i128::from(now_ms());
        // Round up to whole days.
        let remaining_days = (remaining_ms + DAY_MS - 1).div_euclid(DAY_MS);
        condition_keys.push((
            "s3:object-lock-remaining-retention-days".to_owned(),
            remaining_days.to_string(),
        ));
    }
    let tagging_header = header_value(TAGGING_HEADER).unwrap_or_default();
    // Stop after `OBJECT_TAGS_MAX + 1` tags, to bound the work that a client can cause.
    let parsed_tags = form_urlencoded::parse(tagging_header.as_bytes()).take(OBJECT_TAGS_MAX + 1);
    condition_keys.extend(from_object_tags(
        parsed_tags.map(|(name, value)| (name.into_owned(), value.into_owned())),
    ));
    condition_keys
}

/// Normalizes a copy source to `bucket/key`, without percent-encoding or version id. Otherwise, a
/// client could evade a `Deny` by spelling the source differently.
fn canonical_copy_source(header_value: &str) -> String {
    let path = header_value
        .split_once("?versionId=")
        .map_or(header_value, |(path, _)| path);
    // If the source cannot be decoded, keep it as it is. The copy will fail anyway.
    let path = percent_decode(path, true).unwrap_or_else(|| path.to_owned());
    path.strip_prefix('/').unwrap_or(&path).to_owned()
}

/// Returns the condition keys for the object tags in a request.
pub fn from_object_tags(tags: impl Iterator<Item = (String, String)>) -> Vec<ConditionKeyValue> {
    let to_key_values = |(tag_key, value): (String, String)| {
        [
            (format!("s3:RequestObjectTag/{tag_key}"), value),
            ("s3:RequestObjectTagKeys".to_owned(), tag_key),
        ]
    };
    tags.flat_map(to_key_values).collect()
}

/// Returns the condition keys for the bucket tags in a request.
pub fn from_bucket_tags(tags: impl Iterator<Item = (String, String)>) -> Vec<ConditionKeyValue> {
    let to_key_values = |(tag_key, value): (String, String)| {
        [
            (format!("aws:RequestTag/{tag_key}"), value),
            ("aws:TagKeys".to_owned(), tag_key),
        ]
    };
    tags.flat_map(to_key_values).collect()
}

/// Returns the `s3:VersionId` condition key if the request specifies a version.
pub fn from_version_id(version_id: Option<&str>) -> Vec<ConditionKeyValue> {
    version_id
        .map(|id| ("s3:VersionId".to_owned(), id.to_owned()))
        .into_iter()
        .collect()
}

/// Returns the condition keys for a write's precondition. The values are formatted as in the HTTP
/// headers.
pub fn from_precondition(precondition: &Precondition) -> Vec<ConditionKeyValue> {
    let (key, value) = match precondition {
        // `Precondition::Version` is used only by the gateway itself, never by clients, so it has
        // no condition key.
        Precondition::None | Precondition::Version(_) => return Vec::new(),
        Precondition::Absent => ("s3:if-none-match", "*".to_owned()),
        Precondition::Present => ("s3:if-match", "*".to_owned()),
        Precondition::Match(etags) => {
            let quoted_etags: Vec<_> = etags.iter().map(|etag| format!("\"{etag}\"")).collect();
            ("s3:if-match", quoted_etags.join(", "))
        }
    };
    vec![(key.to_owned(), value)]
}

/// Returns the `s3:ObjectCreationOperation` condition key. The value is `true` for operations that
/// create an object, and `false` for those that start a multipart upload or upload a part.
///
/// Multipart operations with the value `false` cannot carry a precondition. A policy that requires
/// conditional writes can use this key to exempt them.
pub fn from_operation(operation_name: &str) -> Vec<ConditionKeyValue> {
    let creates_object = match operation_name {
        "PutObject" | "PostObject" | "CopyObject" | "CompleteMultipartUpload" => true,
        "CreateMultipartUpload" | "UploadPart" | "UploadPartCopy" => false,
        _ => return Vec::new(),
    };
    vec![(
        "s3:ObjectCreationOperation".to_owned(),
        creates_object.to_string(),
    )]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dates::iso_date;

    #[test]
    fn remaining_retention_days_are_computed() {
        let remaining_days = |retention_ms: u64| {
            let retain_until = iso_date(now_ms() + retention_ms);
            let condition_keys =
                from_headers(|name| (name == RETAIN_UNTIL_HEADER).then_some(retain_until.as_str()));
            condition_keys.last().unwrap().1.clone()
        };
        assert_eq!(
            [remaining_days(3_600_000), remaining_days(10 * 86_400_000)],
            ["1", "10"]
        );
        assert!(from_headers(|_| None::<&str>).is_empty());
    }

    #[test]
    fn copy_source_is_canonicalized() {
        for header_value in [
            "b/secret/a ä",
            "/b/secret/a+ä",
            "%2Fb%2F%73ecret/a%20%C3%A4",
            "b/secret/a+ä?versionId=null",
        ] {
            let condition_keys =
                from_headers(|name| (name == "x-amz-copy-source").then_some(header_value));
            assert_eq!(
                condition_keys,
                [("s3:x-amz-copy-source".to_owned(), "b/secret/a ä".to_owned())],
                "{header_value}"
            );
        }
    }

    #[test]
    fn tag_parsing_stops_past_the_limit() {
        let tagging_header = "a&".repeat(30_000);
        let condition_keys =
            from_headers(|name| (name == TAGGING_HEADER).then_some(&tagging_header));
        assert_eq!(condition_keys.len(), 2 * (OBJECT_TAGS_MAX + 1));
    }
}

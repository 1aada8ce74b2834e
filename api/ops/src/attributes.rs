//! The attributes of an object version: tags, retention, legal hold, storage class, ACL and
//! encryption parameters.
//!
//! While a write is in progress, the gateway carries the attributes in the object's header list.
//! When the object is stored, `split_attributes` separates them from the other headers.

use crate::dates::{iso_date, parse_iso_date};
use crate::rejection::Rejection;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use tenfour_types::level::OBJECT_VERSIONING_LEVEL;
use tenfour_types::{Attributes, Encryption, Headers, Level, Retention, RetentionMode, VersionId};
use thiserror::Error;

/// Header with the object's tags, encoded as a URL query.
pub const TAGGING_HEADER: &str = "x-amz-tagging";
/// Header with the retention mode: `GOVERNANCE` or `COMPLIANCE`.
pub const LOCK_MODE_HEADER: &str = "x-amz-object-lock-mode";
/// Header with the retain-until date.
pub const RETAIN_UNTIL_HEADER: &str = "x-amz-object-lock-retain-until-date";
/// Header with the legal hold status: `ON` or `OFF`.
pub const LEGAL_HOLD_HEADER: &str = "x-amz-object-lock-legal-hold";
pub const STORAGE_CLASS_HEADER: &str = "x-amz-storage-class";
const VERSION_ID_HEADER: &str = "x-amz-version-id";
const TAGGING_COUNT_HEADER: &str = "x-amz-tagging-count";
/// Internal header with the object's owner and ACL. Clients cannot set it, because the gateway does
/// not copy it from requests.
const ACL_HEADER: &str = "x-amz-access-control-policy";
/// Internal header with the encryption parameters and the wrapped data key. Clients cannot set it.
const ENCRYPTION_HEADER: &str = "x-tenfour-encryption";
/// Internal header with the SSE-KMS key name exactly as the client specified it. The name is needed
/// to authorize each part of a multipart upload. Clients cannot set the header, and it is not
/// stored with the object.
const KMS_KEY_NAME_HEADER: &str = "x-tenfour-encryption-key-name";
const CLIENT_ATTRIBUTE_HEADERS: [&str; 5] = [
    TAGGING_HEADER,
    LOCK_MODE_HEADER,
    RETAIN_UNTIL_HEADER,
    LEGAL_HOLD_HEADER,
    STORAGE_CLASS_HEADER,
];

/// The default storage class.
pub const STANDARD_STORAGE_CLASS: &str = "STANDARD";
/// Accepted storage classes. Objects of all classes are stored and served in the same way. Archive
/// classes are rejected, because clients expect to have to restore such objects before reading
/// them.
const STORAGE_CLASSES: [&str; 7] = [
    STANDARD_STORAGE_CLASS,
    "REDUCED_REDUNDANCY",
    "STANDARD_IA",
    "ONEZONE_IA",
    "INTELLIGENT_TIERING",
    "GLACIER_IR",
    "EXPRESS_ONEZONE",
];

/// Maximum number of tags per object (the S3 limit).
pub const OBJECT_TAGS_MAX: usize = 10;
/// Maximum number of tags per bucket (the S3 limit).
pub const BUCKET_TAGS_MAX: usize = 50;
const TAG_KEY_CHARS_MAX: usize = 128;
const TAG_VALUE_CHARS_MAX: usize = 256;

/// Whether clients use this header to set an attribute. `name` must be in lower case.
pub fn is_attribute_header(name: &str) -> bool {
    CLIENT_ATTRIBUTE_HEADERS.contains(&name)
}

/// Splits `headers` into the ordinary headers to store with the object, and the parsed attributes.
///
/// Parsing should not fail, because `parse_attributes` has already validated the client's headers.
/// If it does fail, only the encryption parameters are kept, because the object would be unreadable
/// without them.
pub fn split_attributes(mut headers: Headers) -> (Headers, Attributes) {
    let attributes = parse_attributes(&headers).unwrap_or_else(|_| Attributes {
        encryption: parse_encryption_header(&headers).map(Box::new),
        ..Attributes::default()
    });
    let is_stored_header = |name: &str| {
        !is_attribute_header(name)
            && ![ACL_HEADER, ENCRYPTION_HEADER, KMS_KEY_NAME_HEADER].contains(&name)
    };
    headers.0.retain(|(name, _)| is_stored_header(name));
    (headers, attributes)
}

/// Records the owner and ACL grants of a new object in an internal header.
pub fn set_acl_header(headers: &mut Headers, owner_id: String, encoded_grants: Option<String>) {
    let header_value = serde_json::json!([owner_id, encoded_grants]).to_string();
    headers.0.retain(|(name, _)| name != ACL_HEADER);
    headers.0.push((ACL_HEADER.to_owned(), header_value));
}

/// Records the owner of a new object, unless one is already set.
pub fn set_owner_if_absent(headers: &mut Headers, owner_id: Option<&str>) {
    if let Some(owner_id) = owner_id.filter(|_| headers.get(ACL_HEADER).is_none()) {
        set_acl_header(headers, owner_id.to_owned(), None);
    }
}

/// Records that the request names an ACL, even if that is the default one.
pub fn mark_acl_as_explicit(headers: &mut Headers) {
    if !has_acl_header(headers) {
        let no_owner_or_grants = "[null,null]".to_owned();
        headers.0.push((ACL_HEADER.to_owned(), no_owner_or_grants));
    }
}

pub fn has_acl_header(headers: &Headers) -> bool {
    headers.get(ACL_HEADER).is_some()
}

/// Records the encryption parameters of a new object.
pub fn set_encryption_header(headers: &mut Headers, encryption: &Encryption) {
    let Encryption {
        kind,
        data_key,
        key_id,
        context,
        bucket_key,
    } = encryption;
    let header_value =
        serde_json::json!([kind, BASE64.encode(data_key), key_id, context, bucket_key]).to_string();
    headers.0.retain(|(name, _)| name != ENCRYPTION_HEADER);
    headers.0.push((ENCRYPTION_HEADER.to_owned(), header_value));
}

/// Returns the parameters that `set_encryption_header` recorded.
pub fn parse_encryption_header(headers: &Headers) -> Option<Encryption> {
    let (kind, data_key_base64, key_id, context, bucket_key): (_, String, _, _, _) =
        serde_json::from_str(headers.get(ENCRYPTION_HEADER)?).ok()?;
    Some(Encryption {
        kind,
        data_key: BASE64.decode(data_key_base64).ok()?,
        key_id,
        context,
        bucket_key,
    })
}

/// Records the SSE-KMS key name that the client specified.
pub fn set_kms_key_name(headers: &mut Headers, key_name: &str) {
    headers.0.retain(|(name, _)| name != KMS_KEY_NAME_HEADER);
    headers
        .0
        .push((KMS_KEY_NAME_HEADER.to_owned(), key_name.to_owned()));
}

/// Returns the SSE-KMS key name that the client specified.
pub fn kms_key_name(headers: &Headers) -> Option<&str> {
    headers.get(KMS_KEY_NAME_HEADER)
}

/// Rejects attribute and encryption headers if the cluster's feature level is below
/// `OBJECT_VERSIONING_LEVEL`. Such a cluster may still run processes of an older release, which
/// would store the attributes as ordinary headers.
pub fn check_feature_level(headers: &Headers, feature_level: Level) -> Result<(), LevelTooLow> {
    let has_attributes = || split_attributes(headers.clone()).1 != Attributes::default();
    let needs_versioning_level =
        |name: &str| is_attribute_header(name) || name == ENCRYPTION_HEADER;
    if feature_level < OBJECT_VERSIONING_LEVEL
        && headers
            .0
            .iter()
            .any(|(name, _)| needs_versioning_level(name))
        && has_attributes()
    {
        return Err(LevelTooLow {
            required_level: OBJECT_VERSIONING_LEVEL,
            level: feature_level,
        });
    }
    Ok(())
}

/// The cluster feature level is too low for attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "Tags, object locks, storage classes and encryption need feature level {required_level}, but the cluster is at level \
     {level} during an upgrade. Send the request without them, or retry after the upgrade."
)]
pub struct LevelTooLow {
    required_level: Level,
    level: Level,
}

/// Encodes `attributes` and adds them to `headers`. The inverse of `split_attributes`.
pub fn join_attributes(mut headers: Headers, attributes: &Attributes) -> Headers {
    let mut add_header = |name: &str, value: String| headers.0.push((name.to_owned(), value));
    if !attributes.tags.is_empty() {
        add_header(TAGGING_HEADER, encode_tags(&attributes.tags));
    }
    if let Some(Retention { mode, until_ms }) = attributes.retention {
        add_header(LOCK_MODE_HEADER, retention_mode_name(mode).to_owned());
        add_header(RETAIN_UNTIL_HEADER, iso_date(until_ms));
    }
    if attributes.legal_hold || attributes.hold_was_set {
        add_header(
            LEGAL_HOLD_HEADER,
            legal_hold_status(attributes.legal_hold).to_owned(),
        );
    }
    if let Some(class) = &attributes.storage_class {
        add_header(STORAGE_CLASS_HEADER, class.clone());
    }
    if let Some(owner) = attributes.owner() {
        set_acl_header(
            &mut headers,
            owner.to_owned(),
            attributes.grants().map(str::to_owned),
        );
    }
    if let Some(encryption) = &attributes.encryption {
        set_encryption_header(&mut headers, encryption);
    }
    headers
}

/// Returns the response headers for a version's attributes. Tags are reported only as a count.
pub fn response_headers(
    attributes: &Attributes,
    version_id: Option<VersionId>,
) -> Vec<(&'static str, String)> {
    let Attributes {
        tags,
        retention,
        legal_hold,
        storage_class,
        hold_was_set,
        ..
    } = attributes;
    let retention_headers = retention.map(|Retention { mode, until_ms }| {
        [
            (LOCK_MODE_HEADER, retention_mode_name(mode).to_owned()),
            (RETAIN_UNTIL_HEADER, iso_date(until_ms)),
        ]
    });
    let other_headers = [
        version_id.map(|id| (VERSION_ID_HEADER, id.to_string())),
        (!tags.is_empty()).then(|| (TAGGING_COUNT_HEADER, tags.len().to_string())),
        storage_class
            .clone()
            .map(|class| (STORAGE_CLASS_HEADER, class)),
        (*legal_hold || *hold_was_set)
            .then(|| (LEGAL_HOLD_HEADER, legal_hold_status(*legal_hold).to_owned())),
    ];
    other_headers
        .into_iter()
        .flatten()
        .chain(retention_headers.into_iter().flatten())
        .collect()
}

/// Parses and validates the attributes in `headers`.
pub fn parse_attributes(headers: &Headers) -> Result<Attributes, Rejection> {
    let retention = match (
        headers.get(LOCK_MODE_HEADER),
        headers.get(RETAIN_UNTIL_HEADER),
    ) {
        (None, None) => None,
        (Some(mode), Some(retain_until)) => Some(Retention {
            mode: parse_retention_mode(mode)?,
            until_ms: parse_retain_until_date(retain_until)?,
        }),
        _ => {
            let message =
                format!("{RETAIN_UNTIL_HEADER} and {LOCK_MODE_HEADER} must both be supplied");
            return Err(Rejection::new("InvalidArgument", message));
        }
    };
    let legal_hold = headers
        .get(LEGAL_HOLD_HEADER)
        .map(parse_legal_hold)
        .transpose()?;
    let non_default_class = headers
        .get(STORAGE_CLASS_HEADER)
        .filter(|class| *class != STANDARD_STORAGE_CLASS);
    if non_default_class.is_some_and(|class| !STORAGE_CLASSES.contains(&class)) {
        let message = format!(
            "The storage class you specified is not valid: choose one of {}.",
            STORAGE_CLASSES.join(", ")
        );
        return Err(Rejection::new("InvalidStorageClass", message));
    }
    let tags = headers
        .get(TAGGING_HEADER)
        .map(parse_tags)
        .transpose()?
        .unwrap_or_default();
    let storage_class = non_default_class.map(str::to_owned);
    let acl = headers
        .get(ACL_HEADER)
        .and_then(|text| serde_json::from_str(text).ok());
    let (owner, grants) = acl.unwrap_or_default();
    let mut attributes = Attributes {
        tags,
        retention,
        legal_hold: legal_hold.unwrap_or(false),
        storage_class,
        hold_was_set: legal_hold.is_some(),
        encryption: parse_encryption_header(headers).map(Box::new),
        ..Attributes::default()
    };
    attributes.set_access(owner, grants);
    Ok(attributes)
}

/// Whether the headers set an Object Lock retention period or legal hold.
pub fn requests_object_lock(headers: &Headers) -> bool {
    [LOCK_MODE_HEADER, RETAIN_UNTIL_HEADER, LEGAL_HOLD_HEADER]
        .iter()
        .any(|name| headers.get(name).is_some())
}

pub fn retention_mode_name(mode: RetentionMode) -> &'static str {
    match mode {
        RetentionMode::Governance => "GOVERNANCE",
        RetentionMode::Compliance => "COMPLIANCE",
    }
}

pub fn parse_retention_mode(mode_name: &str) -> Result<RetentionMode, Rejection> {
    match mode_name {
        "GOVERNANCE" => Ok(RetentionMode::Governance),
        "COMPLIANCE" => Ok(RetentionMode::Compliance),
        _ => Err(Rejection::new(
            "InvalidArgument",
            "Unknown wormMode directive.",
        )),
    }
}

/// Formats a legal hold status as a value of `LEGAL_HOLD_HEADER`.
pub fn legal_hold_status(is_held: bool) -> &'static str {
    if is_held { "ON" } else { "OFF" }
}

pub fn parse_legal_hold(status: &str) -> Result<bool, Rejection> {
    match status {
        "ON" => Ok(true),
        "OFF" => Ok(false),
        _ => Err(Rejection::new(
            "InvalidArgument",
            "Legal Hold must be either of 'ON' or 'OFF'",
        )),
    }
}

fn parse_retain_until_date(text: &str) -> Result<u64, Rejection> {
    let time_ms = parse_iso_date(text);
    let message = "The retain until date must be provided in ISO 8601 format";
    time_ms.ok_or_else(|| Rejection::new("InvalidArgument", message))
}

/// Encodes tags as a URL query: `key=value&…`.
pub fn encode_tags(tags: &[(String, String)]) -> String {
    form_urlencoded::Serializer::new(String::new())
        .extend_pairs(tags)
        .finish()
}

fn parse_tags(query: &str) -> Result<Vec<(String, String)>, Rejection> {
    let decoded_pairs = form_urlencoded::parse(query.as_bytes());
    let tags: Vec<_> = decoded_pairs
        .map(|(name, value)| (name.into_owned(), value.into_owned()))
        .collect();
    if (1..tags.len()).any(|index| is_duplicate_tag(&tags, index)) {
        let message = "The header 'x-amz-tagging' shall be encoded as UTF-8 then URLEncoded URL query \
             parameters without tag name duplicates.";
        return Err(Rejection::new("InvalidArgument", message));
    }
    check_tags(&tags, OBJECT_TAGS_MAX)?;
    Ok(tags)
}

/// Validates tags against S3's rules.
pub fn check_tags(tags: &[(String, String)], max_tag_count: usize) -> Result<(), Rejection> {
    if tags.len() > max_tag_count {
        let message_subject = if max_tag_count == OBJECT_TAGS_MAX {
            "Object tags"
        } else {
            "Bucket tag count"
        };
        let message = format!("{message_subject} cannot be greater than {max_tag_count}");
        return Err(Rejection::new("InvalidTag", message).with_status(400));
    }
    for (index, (tag_key, value)) in tags.iter().enumerate() {
        let is_allowed_char = |ch: char| ch.is_alphanumeric() || " +-=._:/@".contains(ch);
        if tag_key.is_empty()
            || tag_key.chars().count() > TAG_KEY_CHARS_MAX
            || !tag_key.chars().all(is_allowed_char)
        {
            return Err(invalid_tag_error("The TagKey you have provided is invalid"));
        }
        if value.chars().count() > TAG_VALUE_CHARS_MAX || !value.chars().all(is_allowed_char) {
            return Err(invalid_tag_error(
                "The TagValue you have provided is invalid",
            ));
        }
        if tag_key.starts_with("aws:") {
            return Err(invalid_tag_error(
                "System tags cannot be added/updated by requester",
            ));
        }
        if is_duplicate_tag(tags, index) {
            return Err(invalid_tag_error(
                "Cannot provide multiple Tags with the same key",
            ));
        }
    }
    Ok(())
}

/// Whether an earlier tag has the same key as the tag at `index`.
fn is_duplicate_tag(tags: &[(String, String)], index: usize) -> bool {
    let tag_key = tags.get(index).map(|(key, _)| key);
    tags.iter()
        .take(index)
        .any(|(earlier_key, _)| Some(earlier_key) == tag_key)
}

fn invalid_tag_error(message: &'static str) -> Rejection {
    Rejection::new("InvalidTag", message).with_status(400)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_headers(pairs: &[(&str, &str)]) -> Headers {
        Headers(
            pairs
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
        )
    }

    #[test]
    fn attributes_round_trip_through_headers() {
        let input_headers = make_headers(&[
            ("content-type", "text/plain"),
            (TAGGING_HEADER, "a=1&b+c=%C3%A4"),
            (LOCK_MODE_HEADER, "GOVERNANCE"),
            (RETAIN_UNTIL_HEADER, "2030-01-02T03:04:05Z"),
            (LEGAL_HOLD_HEADER, "ON"),
            (STORAGE_CLASS_HEADER, "STANDARD_IA"),
        ]);
        let (stored_headers, attributes) = split_attributes(input_headers);
        assert_eq!(
            stored_headers,
            make_headers(&[("content-type", "text/plain")])
        );
        assert_eq!(
            attributes.tags,
            [
                ("a".to_owned(), "1".to_owned()),
                ("b c".to_owned(), "ä".to_owned())
            ]
        );
        assert_eq!(
            split_attributes(join_attributes(stored_headers.clone(), &attributes)),
            (stored_headers, attributes)
        );
        assert_eq!(
            split_attributes(make_headers(&[(
                STORAGE_CLASS_HEADER,
                STANDARD_STORAGE_CLASS
            )]))
            .1,
            Attributes::default()
        );

        let mut input_headers = make_headers(&[("content-type", "text/plain")]);
        set_acl_header(&mut input_headers, "alice".into(), Some("[]".into()));
        set_owner_if_absent(&mut input_headers, Some("bob"));
        let (stored_headers, attributes) = split_attributes(input_headers);
        assert_eq!(
            (attributes.owner(), attributes.grants()),
            (Some("alice"), Some("[]"))
        );
        assert_eq!(
            split_attributes(join_attributes(stored_headers.clone(), &attributes)),
            (stored_headers, attributes)
        );
    }

    #[test]
    fn encryption_header_is_preserved_and_internal() {
        let encryption = Encryption {
            kind: tenfour_types::EncryptionKind::Kms,
            data_key: vec![0, 1, 255],
            key_id: "a key".into(),
            context: Some("{\"a\":\"ä\"}".into()),
            bucket_key: true,
        };
        let mut input_headers = make_headers(&[("content-type", "text/plain")]);
        set_encryption_header(&mut input_headers, &encryption);
        set_kms_key_name(&mut input_headers, "alias/a key");
        assert_eq!(kms_key_name(&input_headers), Some("alias/a key"));
        assert!(
            check_feature_level(&input_headers, Level(2)).is_err()
                && check_feature_level(&input_headers, OBJECT_VERSIONING_LEVEL).is_ok()
        );
        let (stored_headers, attributes) = split_attributes(input_headers);
        assert_eq!(
            stored_headers,
            make_headers(&[("content-type", "text/plain")])
        );
        assert_eq!(attributes.encryption.as_deref(), Some(&encryption));
        assert_eq!(
            split_attributes(join_attributes(stored_headers.clone(), &attributes)),
            (stored_headers, attributes)
        );
        assert!(!crate::headers::is_stored(ENCRYPTION_HEADER));

        let mut invalid_headers = make_headers(&[(TAGGING_HEADER, "aws:a=1")]);
        set_encryption_header(&mut invalid_headers, &encryption);
        assert_eq!(
            split_attributes(invalid_headers).1.encryption.as_deref(),
            Some(&encryption)
        );
    }

    #[test]
    fn invalid_attributes_are_rejected() {
        let error_code_for = |name, value: &str| {
            parse_attributes(&make_headers(&[(name, value)]))
                .unwrap_err()
                .code()
                .to_owned()
        };
        assert_eq!(
            error_code_for(LOCK_MODE_HEADER, "GOVERNANCE"),
            "InvalidArgument"
        );
        assert_eq!(error_code_for(LEGAL_HOLD_HEADER, "on"), "InvalidArgument");
        assert_eq!(
            error_code_for(STORAGE_CLASS_HEADER, "DEEP_ARCHIVE"),
            "InvalidStorageClass"
        );
        assert_eq!(error_code_for(TAGGING_HEADER, "a=1&a=2"), "InvalidArgument");
        assert_eq!(error_code_for(TAGGING_HEADER, "aws:a=1"), "InvalidTag");
        assert_eq!(error_code_for(TAGGING_HEADER, "a=%3C"), "InvalidTag");
        assert_eq!(
            error_code_for(TAGGING_HEADER, &format!("{}=1", "x".repeat(129))),
            "InvalidTag"
        );
        let too_many_tags: Vec<String> = (0..11).map(|number| format!("k{number}=v")).collect();
        assert_eq!(
            error_code_for(TAGGING_HEADER, &too_many_tags.join("&")),
            "InvalidTag"
        );
    }
}

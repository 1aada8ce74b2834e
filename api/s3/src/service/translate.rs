//! Conversions between the types of the s3s crate (the S3 protocol layer) and the gateway's types.

use crate::body::expected::{parse_base64_checksum, to_header_value};
use crate::errors::{self, Rejection, invalid_argument};
use crate::response::headers::datetime_from_ms;
use hyper::HeaderMap;
use hyper::header::{self, HeaderName};
use s3s::S3ErrorCode;
use s3s::dto::{self, ETagCondition, Range, Timestamp, TimestampFormat};
use tenfour_metadata_client::api::Precondition;
use tenfour_ops::checksum;
use tenfour_ops::conditions::{ETagMatch, IfRange, ReadConditions, parse_etag};
use tenfour_ops::transfer::ReadRange;
use tenfour_types::{Checksum, ChecksumKind, ETag, ObjectKey, UploadId, VersionRef};
use time::OffsetDateTime;

/// Validates an object key.
pub fn parse_key(key: &str) -> Result<ObjectKey, Rejection> {
    ObjectKey::new(key)
        .map_err(|error| errors::rejection(S3ErrorCode::KeyTooLongError, error.to_string()))
}

/// Parses a version id. An empty id is an error. Treating it as absent would turn a request to
/// delete one version into a request to delete the object.
pub fn parse_version_id(text: Option<&str>) -> Result<Option<VersionRef>, Rejection> {
    if text == Some("") {
        return Err(invalid_argument("Version id cannot be the empty string"));
    }
    text.map(|text| {
        text.parse()
            .map_err(|_| invalid_argument("Invalid version id specified"))
    })
    .transpose()
}

/// Parses an upload id. A malformed id is reported as `NoSuchUpload`.
pub fn parse_upload_id(text: &str) -> Result<UploadId, Rejection> {
    text.parse()
        .map_err(|_| tenfour_ops::OpError::NoSuchUpload.into())
}

/// Validates a part number (1 to 10,000).
pub fn parse_part_number(number: i32) -> Result<u32, Rejection> {
    u32::try_from(number)
        .ok()
        .filter(|number| (1..=tenfour_types::limits::PARTS_MAX).contains(number))
        .ok_or_else(|| {
            invalid_argument("Part number must be an integer between 1 and 10000, inclusive")
        })
}

/// Validates a listing's page size. The default and the maximum are both 1,000.
pub fn parse_list_limit(
    requested_limit: Option<i32>,
    parameter_name: &str,
) -> Result<u32, Rejection> {
    let limit = u32::try_from(requested_limit.unwrap_or(1000));
    limit.map(|limit| limit.min(1000)).map_err(|_| {
        invalid_argument(format!(
            "Argument {parameter_name} must be an integer between 0 and 2147483647"
        ))
    })
}

pub fn etag_to_dto(etag: ETag) -> dto::ETag {
    dto::ETag::Strong(etag.to_string())
}

/// Converts a timestamp for a response body, truncating it to whole seconds to match the
/// `Last-Modified` header. Some clients compare the time in a listing with that header, and treat
/// any difference as a change to the object.
pub fn timestamp_to_dto(unix_ms: u64) -> Timestamp {
    Timestamp::from(datetime_from_ms(unix_ms / 1000 * 1000))
}

/// Converts the time in an `x-amz-if-match-*-time` condition to Unix seconds. A time before 1970
/// becomes `u64::MAX`, which matches nothing.
pub fn time_condition_to_seconds(time: Timestamp) -> u64 {
    u64::try_from(unix_seconds(time)).unwrap_or(u64::MAX)
}

/// Converts the size in an `x-amz-if-match-size` condition. A negative size becomes `u64::MAX`,
/// which matches no object.
pub fn size_condition_to_bytes(size: i64) -> u64 {
    u64::try_from(size).unwrap_or(u64::MAX)
}

fn unix_seconds(time: Timestamp) -> i64 {
    OffsetDateTime::from(time).unix_timestamp()
}

/// Parses an ETag condition such as `If-Match`. The s3s crate mistakes a list of ETags for one ETag
/// with embedded quotes, so this function splits the list. Splitting at commas is safe because this
/// server's ETags contain no commas.
fn parse_etag_condition(condition: &ETagCondition) -> ETagMatch {
    let Some(etag_list) = condition.as_etag() else {
        return ETagMatch::Any;
    };
    let parse_list_item = |text: &str| {
        let text = text.trim();
        parse_etag(text.strip_prefix("W/").unwrap_or(text).trim_matches('"'))
    };
    ETagMatch::OneOf(
        etag_list
            .value()
            .split(',')
            .filter_map(parse_list_item)
            .collect(),
    )
}

/// Converts `If-Match` and `If-None-Match` to a write precondition.
pub fn parse_write_precondition(
    if_match: Option<&ETagCondition>,
    if_none_match: Option<&ETagCondition>,
) -> Result<Precondition, Rejection> {
    match (
        if_match.map(parse_etag_condition),
        if_none_match.map(parse_etag_condition),
    ) {
        (None, None) => Ok(Precondition::None),
        (None, Some(ETagMatch::Any)) => Ok(Precondition::Absent),
        (Some(ETagMatch::Any), None) => Ok(Precondition::Present),
        (Some(ETagMatch::OneOf(etags)), None) => Ok(Precondition::Match(etags)),
        (None, Some(ETagMatch::OneOf(_))) => {
            let message = "If-None-Match on a write supports only *.";
            Err(errors::rejection(S3ErrorCode::NotImplemented, message))
        }
        (Some(_), Some(_)) => {
            let message = "If-Match and If-None-Match cannot be used together.";
            Err(errors::rejection(S3ErrorCode::NotImplemented, message))
        }
    }
}

/// Parses a write precondition from the raw headers, for operations whose s3s input type has no
/// fields for the precondition.
pub fn precondition_from_headers(headers: &HeaderMap) -> Result<Precondition, Rejection> {
    let parse_condition =
        |name: HeaderName| match headers.get(&name).filter(|value| !value.is_empty()) {
            None => Ok(None),
            Some(value) => ETagCondition::parse_http_header(value.as_bytes())
                .map(Some)
                .map_err(|_| invalid_argument(format!("The header {name} must be * or an ETag."))),
        };
    parse_write_precondition(
        parse_condition(header::IF_MATCH)?.as_ref(),
        parse_condition(header::IF_NONE_MATCH)?.as_ref(),
    )
}

/// Converts the conditional headers of a read.
pub fn parse_read_conditions(
    if_match: Option<&ETagCondition>,
    if_none_match: Option<&ETagCondition>,
    modified_since: Option<Timestamp>,
    unmodified_since: Option<Timestamp>,
) -> ReadConditions {
    ReadConditions {
        if_match: if_match.map(parse_etag_condition),
        if_none_match: if_none_match.map(parse_etag_condition),
        modified_since_s: modified_since.map(unix_seconds),
        unmodified_since_s: unmodified_since.map(unix_seconds),
    }
}

/// Parses `If-Range`, which holds a strong ETag or a date. Any other value matches no object.
pub fn parse_if_range(text: &str) -> IfRange {
    let text = text.trim();
    let parse_date = || {
        Timestamp::parse(TimestampFormat::HttpDate, text)
            .ok()
            .map(unix_seconds)
    };
    match text
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'))
    {
        Some(etag) => parse_etag(etag).map_or(IfRange::NeverMatches, IfRange::ETag),
        None => parse_date().map_or(IfRange::NeverMatches, IfRange::Date),
    }
}

/// Converts `Range` or `partNumber` to a read range.
pub fn parse_read_range(
    range: Option<Range>,
    part_number: Option<i32>,
) -> Result<ReadRange, Rejection> {
    match (range, part_number) {
        (None, None) => Ok(ReadRange::All),
        (Some(Range::Int { first, last }), None) => Ok(ReadRange::From(
            first,
            last.map(|last| last.saturating_add(1)),
        )),
        (Some(Range::Suffix { length }), None) => Ok(ReadRange::Suffix(length)),
        (None, Some(part_number)) => parse_part_number(part_number).map(ReadRange::Part),
        (Some(_), Some(_)) => Err(errors::invalid_request(
            "Cannot specify both Range header and partNumber query parameter",
        )),
    }
}

/// Parses `x-amz-copy-source-range` into a half-open range. The header must give both the first and
/// the last byte.
pub fn parse_copy_range(text: &str) -> Result<(u64, u64), Rejection> {
    let bounds = text
        .strip_prefix("bytes=")
        .and_then(|bounds| bounds.split_once('-'));
    let parse_offset = |text: &str| {
        text.bytes()
            .all(|byte| byte.is_ascii_digit())
            .then(|| text.parse::<u64>().ok())
            .flatten()
    };
    match bounds.and_then(|(first, last)| Some((parse_offset(first)?, parse_offset(last)?))) {
        Some((first, last)) if first <= last && last < u64::MAX => Ok((first, last + 1)),
        _ => Err(invalid_argument(
            "The x-amz-copy-source-range value must be of the form bytes=first-last where first \
             and last are the zero-based offsets of the first and last bytes to copy",
        )),
    }
}

/// Checksums in the form that s3s uses, with one base64 string field for each algorithm.
#[derive(Default)]
pub struct ChecksumFields {
    pub crc32: Option<String>,
    pub crc32c: Option<String>,
    pub crc64nvme: Option<String>,
    pub sha1: Option<String>,
    pub sha256: Option<String>,
    /// `COMPOSITE` or `FULL_OBJECT`.
    pub checksum_type: Option<dto::ChecksumType>,
}

impl ChecksumFields {
    pub fn new(checksums: &[Checksum]) -> Self {
        let mut fields = Self::default();
        for checksum in checksums {
            let field = match checksum.kind {
                ChecksumKind::Crc32 => &mut fields.crc32,
                ChecksumKind::Crc32c => &mut fields.crc32c,
                ChecksumKind::Crc64Nvme => &mut fields.crc64nvme,
                ChecksumKind::Sha1 => &mut fields.sha1,
                ChecksumKind::Sha256 => &mut fields.sha256,
            };
            *field = Some(to_header_value(checksum));
            fields.checksum_type = Some(checksum_type_to_dto(checksum.parts.is_none()));
        }
        fields
    }

    /// Parses the checksums sent by a client. A composite checksum may end in a part count (`-N`),
    /// which is ignored.
    pub fn parse(&self) -> Result<Vec<Checksum>, Rejection> {
        let fields_by_kind = [
            (ChecksumKind::Crc32, &self.crc32),
            (ChecksumKind::Crc32c, &self.crc32c),
            (ChecksumKind::Crc64Nvme, &self.crc64nvme),
            (ChecksumKind::Sha1, &self.sha1),
            (ChecksumKind::Sha256, &self.sha256),
        ];
        let mut checksums = Vec::new();
        for (kind, text) in fields_by_kind {
            let Some(text) = text else { continue };
            let base64_digest = text
                .split_once('-')
                .map_or(text.as_str(), |(value, _)| value);
            let invalid_checksum_error = || {
                errors::rejection(
                    S3ErrorCode::BadDigest,
                    format!(
                        "The value of the {} checksum is invalid.",
                        checksum::name(kind)
                    ),
                )
            };
            checksums.push(
                parse_base64_checksum(kind, base64_digest.as_bytes())
                    .ok_or_else(invalid_checksum_error)?,
            );
        }
        Ok(checksums)
    }
}

pub fn checksum_type_to_dto(is_full_object: bool) -> dto::ChecksumType {
    dto::ChecksumType::from_static(if is_full_object {
        dto::ChecksumType::FULL_OBJECT
    } else {
        dto::ChecksumType::COMPOSITE
    })
}

/// Infers the checksum type of an object in a listing, because listing entries do not record the
/// type. Returns `None` for a multipart object with CRC32 or CRC32C, which may be either
/// `COMPOSITE` or `FULL_OBJECT`.
pub fn infer_checksum_type(
    etag: ETag,
    checksum_kinds: &[ChecksumKind],
) -> Option<dto::ChecksumType> {
    match checksum_kinds.first()? {
        _ if etag.parts.is_none() => Some(checksum_type_to_dto(true)),
        ChecksumKind::Crc64Nvme => Some(checksum_type_to_dto(true)),
        ChecksumKind::Sha1 | ChecksumKind::Sha256 => Some(checksum_type_to_dto(false)),
        ChecksumKind::Crc32 | ChecksumKind::Crc32c => None,
    }
}

/// Returns the algorithm's name as used in XML.
pub fn algorithm_to_dto(kind: ChecksumKind) -> dto::ChecksumAlgorithm {
    dto::ChecksumAlgorithm::from(checksum::name(kind).to_uppercase())
}

/// Validates the checksum algorithm and type of CreateMultipartUpload. Returns the algorithm, and
/// whether the checksum is a full-object checksum.
pub fn parse_upload_checksum(
    algorithm_name: Option<&dto::ChecksumAlgorithm>,
    requested_type: Option<&dto::ChecksumType>,
) -> Result<Option<(ChecksumKind, bool)>, Rejection> {
    let Some(name) = algorithm_name else {
        let message = "The x-amz-checksum-type header can only be used with the x-amz-checksum-algorithm \
             header.";
        return if requested_type.is_some() {
            Err(errors::invalid_request(message))
        } else {
            Ok(None)
        };
    };
    let kind = checksum::parse_kind(name.as_str()).ok_or_else(|| {
        let message =
            "Checksum algorithm provided is unsupported. Use CRC32, CRC32C, CRC64NVME, SHA1 or \
             SHA256.";
        errors::invalid_request(message)
    })?;
    let is_full_object = match requested_type.map(dto::ChecksumType::as_str) {
        None => kind == ChecksumKind::Crc64Nvme,
        Some(dto::ChecksumType::FULL_OBJECT) => true,
        Some(dto::ChecksumType::COMPOSITE) => false,
        Some(_) => {
            return Err(invalid_argument(
                "Value for x-amz-checksum-type header is invalid.",
            ));
        }
    };
    let is_supported = if is_full_object {
        checksum::is_combinable(kind)
    } else {
        kind != ChecksumKind::Crc64Nvme
    };
    if is_supported {
        return Ok(Some((kind, is_full_object)));
    }
    let type_name = if is_full_object {
        "FULL_OBJECT"
    } else {
        "COMPOSITE"
    };
    let message = format!(
        "The {type_name} checksum type cannot be used with the {} checksum algorithm.",
        checksum::name(kind)
    );
    Err(errors::invalid_request(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_condition_header(text: &str) -> ETagCondition {
        ETagCondition::parse_http_header(text.as_bytes()).unwrap()
    }

    #[test]
    fn write_preconditions_are_parsed() {
        let etag = format!("\"{}\"", "ab".repeat(16));
        assert_eq!(
            parse_write_precondition(None, None).unwrap(),
            Precondition::None
        );
        assert_eq!(
            parse_write_precondition(None, Some(&parse_condition_header("*"))).unwrap(),
            Precondition::Absent
        );
        assert_eq!(
            parse_write_precondition(Some(&parse_condition_header("*")), None).unwrap(),
            Precondition::Present
        );
        let single_etag_precondition = Precondition::Match(vec![ETag {
            md5: [0xab; 16],
            parts: None,
        }]);
        assert_eq!(
            parse_write_precondition(Some(&parse_condition_header(&etag)), None).unwrap(),
            single_etag_precondition
        );
        assert_eq!(
            parse_write_precondition(Some(&parse_condition_header("\"other\"")), None).unwrap(),
            Precondition::Match(vec![])
        );
        let etag_list_header = format!("{etag}, \"other\", W/\"{}-2\"", "cd".repeat(16));
        let listed_etags = [
            ETag {
                md5: [0xab; 16],
                parts: None,
            },
            ETag {
                md5: [0xcd; 16],
                parts: Some(2),
            },
        ];
        assert_eq!(
            parse_write_precondition(Some(&parse_condition_header(&etag_list_header)), None)
                .unwrap(),
            Precondition::Match(listed_etags.to_vec()),
            "every valid ETag in a list must be parsed"
        );
        assert!(parse_write_precondition(None, Some(&parse_condition_header(&etag))).is_err());
        assert!(
            parse_write_precondition(
                Some(&parse_condition_header("*")),
                Some(&parse_condition_header("*"))
            )
            .is_err()
        );
    }

    #[test]
    fn range_and_part_number_are_parsed() {
        let parse_range = |text: &str| Range::parse(text).ok();
        assert_eq!(parse_read_range(None, None).unwrap(), ReadRange::All);
        assert_eq!(
            parse_read_range(parse_range("bytes=2-4"), None).unwrap(),
            ReadRange::From(2, Some(5))
        );
        assert_eq!(
            parse_read_range(parse_range("bytes=2-"), None).unwrap(),
            ReadRange::From(2, None)
        );
        assert_eq!(
            parse_read_range(parse_range("bytes=-7"), None).unwrap(),
            ReadRange::Suffix(7)
        );
        assert_eq!(parse_read_range(None, Some(3)).unwrap(), ReadRange::Part(3));
        assert!(parse_read_range(parse_range("bytes=2-4"), Some(3)).is_err());
        for invalid_part_number in [0, -1, 10_001] {
            assert!(parse_read_range(None, Some(invalid_part_number)).is_err());
        }
    }

    #[test]
    fn copy_range_requires_both_bounds() {
        assert_eq!(parse_copy_range("bytes=0-9").unwrap(), (0, 10));
        for invalid_range in [
            "bytes=0-",
            "bytes=-5",
            "0-9",
            "bytes=9-0",
            "bytes=+1-2",
            "bytes=0-18446744073709551615",
        ] {
            assert!(parse_copy_range(invalid_range).is_err(), "{invalid_range}");
        }
    }

    #[test]
    fn invalid_checksum_combinations_are_rejected() {
        let parse_checksum_options =
            |algorithm_name: &'static str, checksum_type: Option<&'static str>| {
                parse_upload_checksum(
                    Some(&dto::ChecksumAlgorithm::from_static(algorithm_name)),
                    checksum_type.map(dto::ChecksumType::from_static).as_ref(),
                )
            };
        assert_eq!(parse_upload_checksum(None, None).unwrap(), None);
        assert_eq!(
            parse_checksum_options("CRC32", None).unwrap(),
            Some((ChecksumKind::Crc32, false))
        );
        assert_eq!(
            parse_checksum_options("CRC64NVME", None).unwrap(),
            Some((ChecksumKind::Crc64Nvme, true))
        );
        assert_eq!(
            parse_checksum_options("CRC32", Some("FULL_OBJECT")).unwrap(),
            Some((ChecksumKind::Crc32, true))
        );
        assert!(parse_checksum_options("SHA256", Some("FULL_OBJECT")).is_err());
        assert!(parse_checksum_options("CRC64NVME", Some("COMPOSITE")).is_err());
        assert!(parse_checksum_options("MD4", None).is_err());
    }

    #[test]
    fn list_limit_is_validated_and_capped() {
        assert_eq!(parse_list_limit(None, "max-keys").unwrap(), 1000);
        assert_eq!(parse_list_limit(Some(0), "max-keys").unwrap(), 0);
        assert_eq!(parse_list_limit(Some(5000), "max-keys").unwrap(), 1000);
        assert!(parse_list_limit(Some(-1), "max-keys").is_err());
    }
}

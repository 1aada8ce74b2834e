//! Parses the digests that a request declares for its body: Content-MD5 and `x-amz-checksum-*`. A
//! checksum arrives either in a header or in a trailer. The `x-amz-trailer` header announces the
//! trailer's name.
//!
//! Most checksums are stored with the object. A *transient* checksum is verified but not stored.

use crate::errors::{self, Rejection, invalid_request};
use crate::query::Query;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::HeaderMap;
use hyper::header::HeaderValue;
use s3s::S3ErrorCode;
use tenfour_ops::checksum::{self, header, name};
use tenfour_ops::transfer::SourceError;
use tenfour_ops::transient::{TransientChecksum, TransientChecksumKind};
use tenfour_types::{Checksum, ChecksumKind};

const CHECKSUM_HEADER_PREFIX: &str = "x-amz-checksum-";
/// Suffixes of the `x-amz-checksum-*` headers that carry no checksum.
const NON_CHECKSUM_SUFFIXES: [&str; 3] = ["algorithm", "mode", "type"];

/// The digests that a body must match.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ExpectedDigests {
    /// `Content-MD5`.
    pub md5: Option<[u8; 16]>,
    /// The value of an `x-amz-checksum-*` header.
    pub checksum: Option<Checksum>,
    /// The algorithm of the checksum that `x-amz-trailer` announces.
    pub trailer_checksum_kind: Option<ChecksumKind>,
    /// The algorithm in `x-amz-sdk-checksum-algorithm`. A checksum of this kind is computed and
    /// stored even if the client supplies no value for it.
    pub sdk_checksum_kind: Option<ChecksumKind>,
    /// A checksum in a header or trailer that is verified, but not stored with the object.
    pub transient_checksum: Option<TransientChecksum>,
}

/// A checksum algorithm, classified by whether its checksums are stored with the object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChecksumAlgorithm {
    Stored(ChecksumKind),
    Transient(TransientChecksumKind),
}

impl ChecksumAlgorithm {
    fn parse(name: &str) -> Option<Self> {
        let parse_transient = || TransientChecksumKind::parse(name).map(Self::Transient);
        checksum::parse_kind(name)
            .map(Self::Stored)
            .or_else(parse_transient)
    }

    fn digest_len(self) -> usize {
        match self {
            Self::Stored(kind) => kind.bytes(),
            Self::Transient(kind) => kind.digest_len(),
        }
    }
}

impl ExpectedDigests {
    pub fn from_headers(headers: &HeaderMap) -> Result<Self, Rejection> {
        let header_checksum = parse_checksum_header(headers)?;
        let trailer_algorithm = parse_trailer_header(headers)?;
        let sdk_algorithm = parse_sdk_algorithm(headers)?;
        if header_checksum.is_some() && trailer_algorithm.is_some() {
            return Err(multiple_checksums_error());
        }
        match (
            sdk_algorithm,
            header_checksum
                .as_ref()
                .map(|(algorithm, _)| *algorithm)
                .or(trailer_algorithm),
        ) {
            (Some(sdk_algorithm), Some(supplied_algorithm))
                if sdk_algorithm != supplied_algorithm =>
            {
                return Err(invalid_request(
                    "Value for x-amz-sdk-checksum-algorithm header does not match the algorithm \
                     of the checksum provided.",
                ));
            }
            (Some(ChecksumAlgorithm::Transient(_)), None) => {
                return Err(invalid_request(
                    "x-amz-sdk-checksum-algorithm specified, but no corresponding \
                     x-amz-checksum-* or x-amz-trailer headers were found.",
                ));
            }
            _ => {}
        }
        let mut expected_digests = Self {
            md5: parse_content_md5(headers)?,
            ..Self::default()
        };
        match header_checksum {
            Some((ChecksumAlgorithm::Stored(kind), value)) => {
                expected_digests.checksum = Some(Checksum {
                    kind,
                    value,
                    parts: None,
                });
            }
            Some((ChecksumAlgorithm::Transient(kind), value)) => {
                expected_digests.transient_checksum = Some(TransientChecksum {
                    kind,
                    value: Some(value),
                });
            }
            None => {}
        }
        match trailer_algorithm {
            Some(ChecksumAlgorithm::Stored(kind)) => {
                expected_digests.trailer_checksum_kind = Some(kind);
            }
            Some(ChecksumAlgorithm::Transient(kind)) => {
                expected_digests.transient_checksum = Some(TransientChecksum { kind, value: None });
            }
            None => {}
        }
        if let Some(ChecksumAlgorithm::Stored(kind)) = sdk_algorithm {
            expected_digests.sdk_checksum_kind = Some(kind);
        }
        Ok(expected_digests)
    }

    /// Parses the digests of a request whose body is XML or JSON rather than object data.
    pub fn from_non_object_headers(
        headers: &HeaderMap,
        query: Option<&str>,
    ) -> Result<Self, Rejection> {
        if !Query::parse(query).is_some_and(|query| query.has("uploadId")) {
            return Self::from_headers(headers);
        }
        // The request is CompleteMultipartUpload, whose checksum header covers the assembled object
        // and not this body.
        reject_transient_checksums(headers)?;
        Ok(Self {
            md5: parse_content_md5(headers)?,
            ..Self::default()
        })
    }

    /// Returns the algorithm of the checksum to store with the object. Returns `None` if the client
    /// chose no algorithm, or a transient one.
    pub fn kind(&self) -> Option<ChecksumKind> {
        self.checksum
            .as_ref()
            .map(|checksum| checksum.kind)
            .or(self.trailer_checksum_kind)
            .or(self.sdk_checksum_kind)
    }

    /// Whether a checksum is expected in a trailer.
    pub fn expects_trailer(&self) -> bool {
        self.trailer_checksum_kind.is_some()
            || self
                .transient_checksum
                .as_ref()
                .is_some_and(|checksum| checksum.value.is_none())
    }
}

/// Rejects transient checksums, which can be verified only while the client sends the object's
/// data. Use this for requests that do not carry that data, such as CopyObject or
/// CompleteMultipartUpload.
pub fn reject_transient_checksums(headers: &HeaderMap) -> Result<(), Rejection> {
    match checksum_headers(headers).find(|(name, _)| checksum::parse_kind(name).is_none()) {
        Some((name, _)) => Err(invalid_request(format!(
            "{CHECKSUM_HEADER_PREFIX}{name} cannot be verified for this request. Use an algorithm that is stored \
             with objects: CRC32, CRC32C, CRC64NVME, SHA1 or SHA256."
        ))),
        None => Ok(()),
    }
}

fn multiple_checksums_error() -> Rejection {
    invalid_request(
        "Expecting a single x-amz-checksum- header. Multiple checksum Types are not allowed.",
    )
}

fn parse_content_md5(headers: &HeaderMap) -> Result<Option<[u8; 16]>, Rejection> {
    let Some(value) = headers.get("content-md5") else {
        return Ok(None);
    };
    let bytes = STANDARD
        .decode(value.as_bytes())
        .ok()
        .and_then(|bytes| bytes.try_into().ok());
    bytes.map(Some).ok_or_else(|| {
        errors::rejection(
            S3ErrorCode::InvalidDigest,
            "The Content-MD5 you specified is not valid: it must be 16 bytes in base64.",
        )
    })
}

/// Returns the headers that carry a checksum, with the `x-amz-checksum-` prefix removed from their
/// names.
pub(crate) fn checksum_headers(headers: &HeaderMap) -> impl Iterator<Item = (&str, &HeaderValue)> {
    let prefixed_headers = headers.iter().filter_map(|(name, value)| {
        Some((name.as_str().strip_prefix(CHECKSUM_HEADER_PREFIX)?, value))
    });
    prefixed_headers
        .filter(|(suffix, value)| !NON_CHECKSUM_SUFFIXES.contains(suffix) && !value.is_empty())
}

fn parse_checksum_header(
    headers: &HeaderMap,
) -> Result<Option<(ChecksumAlgorithm, Vec<u8>)>, Rejection> {
    let mut checksum_values = checksum_headers(headers);
    let Some((algorithm_name, value)) = checksum_values.next() else {
        return Ok(None);
    };
    if checksum_values.next().is_some() {
        return Err(multiple_checksums_error());
    }
    let algorithm = ChecksumAlgorithm::parse(algorithm_name).ok_or_else(|| {
        invalid_request(format!(
            "The checksum algorithm of the header {CHECKSUM_HEADER_PREFIX}{algorithm_name} is not supported. Use another \
             algorithm."
        ))
    })?;
    let digest = decode_digest(value.as_bytes(), algorithm.digest_len());
    let digest = digest.ok_or_else(|| {
        errors::rejection(
            S3ErrorCode::BadDigest,
            format!("Value for {CHECKSUM_HEADER_PREFIX}{algorithm_name} header is invalid."),
        )
    })?;
    Ok(Some((algorithm, digest)))
}

fn decode_digest(base64_text: &[u8], expected_len: usize) -> Option<Vec<u8>> {
    STANDARD
        .decode(base64_text)
        .ok()
        .filter(|value| value.len() == expected_len)
}

pub fn parse_base64_checksum(kind: ChecksumKind, base64_text: &[u8]) -> Option<Checksum> {
    Some(Checksum {
        kind,
        value: decode_digest(base64_text, kind.bytes())?,
        parts: None,
    })
}

/// Formats a checksum in base64, for a response header. A composite checksum, which is computed
/// from the checksums of the parts, gets the suffix `-<part count>`.
pub fn to_header_value(checksum: &Checksum) -> String {
    let value = STANDARD.encode(&checksum.value);
    checksum
        .parts
        .map_or(value.clone(), |part_count| format!("{value}-{part_count}"))
}

fn parse_trailer_header(headers: &HeaderMap) -> Result<Option<ChecksumAlgorithm>, Rejection> {
    let Some(value) = headers
        .get("x-amz-trailer")
        .filter(|value| !value.is_empty())
    else {
        return Ok(None);
    };
    let text = value
        .to_str()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    match text
        .strip_prefix(CHECKSUM_HEADER_PREFIX)
        .and_then(ChecksumAlgorithm::parse)
    {
        Some(algorithm) => Ok(Some(algorithm)),
        None => Err(invalid_request(
            "The value specified in the x-amz-trailer header is not supported",
        )),
    }
}

fn parse_sdk_algorithm(headers: &HeaderMap) -> Result<Option<ChecksumAlgorithm>, Rejection> {
    let Some(value) = headers
        .get("x-amz-sdk-checksum-algorithm")
        .filter(|value| !value.is_empty())
    else {
        return Ok(None);
    };
    match ChecksumAlgorithm::parse(value.to_str().unwrap_or_default()) {
        Some(algorithm) => Ok(Some(algorithm)),
        None => Err(invalid_request(
            "Value for x-amz-sdk-checksum-algorithm header is invalid.",
        )),
    }
}

/// Finds and parses the trailer that holds a checksum of this kind.
pub fn parse_trailer_checksum(
    kind: ChecksumKind,
    trailers: &[(String, String)],
) -> Result<Checksum, SourceError> {
    let value = parse_trailer_value(header(kind), name(kind), kind.bytes(), trailers)?;
    Ok(Checksum {
        kind,
        value,
        parts: None,
    })
}

/// Finds and parses the trailer that holds a transient checksum of this kind.
pub fn parse_transient_trailer_checksum(
    kind: TransientChecksumKind,
    trailers: &[(String, String)],
) -> Result<Vec<u8>, SourceError> {
    parse_trailer_value(
        &format!("{CHECKSUM_HEADER_PREFIX}{}", kind.name()),
        kind.name(),
        kind.digest_len(),
        trailers,
    )
}

fn parse_trailer_value(
    header_name: &str,
    algorithm_name: &str,
    expected_len: usize,
    trailers: &[(String, String)],
) -> Result<Vec<u8>, SourceError> {
    let value = trailers
        .iter()
        .find(|(trailer_name, _)| trailer_name == header_name)
        .map(|(_, value)| value);
    let value = value.ok_or_else(|| {
        SourceError::Malformed(format!(
            "the request declared the trailer {header_name}, but did not send it"
        ))
    })?;
    decode_digest(value.as_bytes(), expected_len).ok_or_else(|| {
        SourceError::Malformed(format!(
            "the {algorithm_name} checksum in the trailer is not valid base64 of the right length"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_headers(headers: &[(&'static str, &str)]) -> Result<ExpectedDigests, String> {
        let mut header_map = HeaderMap::new();
        for (name, value) in headers {
            header_map.append(*name, value.parse().unwrap());
        }
        ExpectedDigests::from_headers(&header_map).map_err(|error| error.code().to_owned())
    }

    #[test]
    fn multiple_checksums_are_rejected() {
        assert_eq!(parse_headers(&[]).unwrap(), ExpectedDigests::default());
        assert_eq!(
            parse_headers(&[("x-amz-checksum-crc32", "AAAAAA==")])
                .unwrap()
                .kind(),
            Some(ChecksumKind::Crc32)
        );
        let two_headers = [
            ("x-amz-checksum-crc32", "AAAAAA=="),
            ("x-amz-checksum-crc32c", "AAAAAA=="),
        ];
        assert_eq!(parse_headers(&two_headers).unwrap_err(), "InvalidRequest");
        let header_and_trailer = [
            ("x-amz-checksum-crc32", "AAAAAA=="),
            ("x-amz-trailer", "x-amz-checksum-crc32"),
        ];
        assert_eq!(
            parse_headers(&header_and_trailer).unwrap_err(),
            "InvalidRequest"
        );
        let mismatched_algorithm = [
            ("x-amz-checksum-crc32", "AAAAAA=="),
            ("x-amz-sdk-checksum-algorithm", "SHA1"),
        ];
        assert_eq!(
            parse_headers(&mismatched_algorithm).unwrap_err(),
            "InvalidRequest"
        );
    }

    #[test]
    fn malformed_values_are_rejected() {
        assert_eq!(
            parse_headers(&[("content-md5", "abc")]).unwrap_err(),
            "InvalidDigest"
        );
        assert_eq!(
            parse_headers(&[("x-amz-checksum-sha1", "AAAA")]).unwrap_err(),
            "BadDigest"
        );
        assert_eq!(
            parse_headers(&[("x-amz-trailer", "x-amz-meta-a")]).unwrap_err(),
            "InvalidRequest"
        );
        assert_eq!(
            parse_headers(&[("x-amz-sdk-checksum-algorithm", "MD4")]).unwrap_err(),
            "InvalidRequest"
        );
    }

    #[test]
    fn sdk_algorithm_without_value_selects_stored_checksum() {
        assert_eq!(
            parse_headers(&[("x-amz-sdk-checksum-algorithm", "CRC64NVME")])
                .unwrap()
                .kind(),
            Some(ChecksumKind::Crc64Nvme)
        );
        let composite_checksum = Checksum {
            kind: ChecksumKind::Crc32,
            value: vec![0; 4],
            parts: Some(3),
        };
        assert_eq!(to_header_value(&composite_checksum), "AAAAAA==-3");
    }
    #[test]
    fn transient_checksum_headers_are_parsed_or_rejected() {
        let sha512_base64 = STANDARD.encode([7; 64]);
        for headers in [
            vec![("x-amz-checksum-sha512", sha512_base64.as_str())],
            vec![
                ("x-amz-checksum-sha512", &sha512_base64),
                ("x-amz-sdk-checksum-algorithm", "SHA512"),
            ],
        ] {
            let expected = parse_headers(&headers).unwrap();
            let checksum = TransientChecksum {
                kind: TransientChecksumKind::Sha512,
                value: Some(vec![7; 64]),
            };
            assert_eq!(
                (expected.kind(), expected.transient_checksum),
                (None, Some(checksum))
            );
        }
        let digests_with_trailer =
            parse_headers(&[("x-amz-trailer", "x-amz-checksum-xxhash128")]).unwrap();
        assert!(digests_with_trailer.expects_trailer());
        assert_eq!(
            digests_with_trailer.transient_checksum,
            Some(TransientChecksum {
                kind: TransientChecksumKind::Xxhash128,
                value: None
            })
        );
        assert_eq!(
            parse_headers(&[("x-amz-checksum-sha512", "AAAA")]).unwrap_err(),
            "BadDigest"
        );
        for invalid_headers in [
            vec![("x-amz-checksum-blake3", "AAAA")],
            vec![
                ("x-amz-checksum-sha512", &sha512_base64),
                ("x-amz-checksum-crc32", "AAAAAA=="),
            ],
            vec![
                ("x-amz-checksum-sha512", &sha512_base64),
                ("x-amz-sdk-checksum-algorithm", "MD5"),
            ],
            vec![("x-amz-sdk-checksum-algorithm", "XXHASH3")],
        ] {
            assert_eq!(
                parse_headers(&invalid_headers).unwrap_err(),
                "InvalidRequest",
                "{invalid_headers:?}"
            );
        }
        let non_checksum_headers = [
            ("x-amz-checksum-algorithm", "SHA512"),
            ("x-amz-checksum-type", "COMPOSITE"),
        ];
        assert_eq!(
            parse_headers(&non_checksum_headers).unwrap(),
            ExpectedDigests::default()
        );
    }
}

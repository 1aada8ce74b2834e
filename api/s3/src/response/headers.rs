//! Builds the response headers that describe an object, and the header that reports which
//! transports carried its data.

use crate::body::expected::to_header_value;
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use tenfour_kms::CustomerKey;
use tenfour_ops::attributes;
use tenfour_ops::checksum::header as checksum_header_name;
pub use tenfour_ops::dates::{datetime_from_ms, http_date};
use tenfour_ops::encoded_words;
use tenfour_ops::encryption::response_headers;
use tenfour_ops::headers::USER_METADATA_PREFIX;
use tenfour_ops::transport::TransportSet;
use tenfour_types::{Attributes, Manifest, VersionId};

/// Content type of an object that was stored without one.
const DEFAULT_CONTENT_TYPE: &str = "binary/octet-stream";

/// Response header that reports how a request's data travelled, such as `http; fabric=shm,tcp`.
///
/// The first part is the protocol between client and gateway. It is `http`, or `http+verbs` if the
/// body used RDMA. `fabric` lists the transports that carried shards between the gateway and the
/// storage nodes.
pub const TRANSPORT_HEADER: HeaderName = HeaderName::from_static("x-tenfour-transport");

/// Returns a map with [`TRANSPORT_HEADER`] for a body sent over HTTP. The map is empty if no shards
/// were transferred.
pub fn transport_headers(transports: TransportSet) -> HeaderMap {
    let mut headers = HeaderMap::new();
    if let Some(value) = transport_value_for_http(transports) {
        headers.insert(TRANSPORT_HEADER, value);
    }
    headers
}

/// Returns the value of [`TRANSPORT_HEADER`] for a body that was not sent over HTTP.
/// `client_protocol` is the first part of the value, such as `http+verbs`.
pub fn transport_value_for_protocol(
    client_protocol: &'static str,
    transports: TransportSet,
) -> HeaderValue {
    let text = (!transports.is_empty()).then(|| format!("{client_protocol}; fabric={transports}"));
    let value = text.and_then(|text| HeaderValue::from_str(&text).ok());
    value.unwrap_or(HeaderValue::from_static(client_protocol))
}

/// Returns the value of [`TRANSPORT_HEADER`] for a body sent over HTTP, or `None` if no shards were
/// transferred.
pub fn transport_value_for_http(transports: TransportSet) -> Option<HeaderValue> {
    let text = (!transports.is_empty()).then(|| format!("http; fabric={transports}"))?;
    HeaderValue::from_str(&text).ok()
}

/// Response extension that makes `postprocess` set status 206 for a ranged HEAD. The S3 library
/// (s3s) cannot set that status itself.
#[derive(Clone, Copy)]
pub struct PartialContent;

/// The data from which the response headers of GetObject and HeadObject are built.
pub struct ObjectHeaderInputs<'a> {
    pub manifest: &'a Manifest,
    pub attributes: &'a Attributes,
    /// The version id, in a versioned bucket.
    pub version_id: Option<VersionId>,
    /// The number of parts, if the request asked for a part by number.
    pub part_count: Option<u32>,
    /// The returned byte range, as (start, exclusive end). `None` for the whole object.
    pub range: Option<(u64, u64)>,
    /// Whether the client requested checksums.
    pub include_checksums: bool,
    /// Header overrides from the `response-…` query parameters.
    pub header_overrides: &'a [(&'static str, String)],
    /// The client's SSE-C key.
    pub customer_key: Option<&'a CustomerKey>,
}

impl ObjectHeaderInputs<'_> {
    pub fn build_headers(&self) -> HeaderMap {
        let manifest = self.manifest;
        let is_overridden = |name: &str| {
            self.header_overrides
                .iter()
                .any(|(override_name, _)| *override_name == name)
        };
        let mut headers = HeaderMap::with_capacity(16);
        let mut set_header = |name: &str, value: &str| {
            if let (Ok(name), Ok(value)) = (
                name.parse::<HeaderName>(),
                HeaderValue::from_bytes(value.as_bytes()),
            ) {
                headers.insert(name, value);
            }
        };
        set_header("accept-ranges", "bytes");
        set_header("etag", &format!("\"{}\"", manifest.etag));
        set_header("last-modified", &http_date(manifest.modified_ms));
        if !is_overridden("content-type") {
            set_header(
                "content-type",
                manifest
                    .headers
                    .get("content-type")
                    .unwrap_or(DEFAULT_CONTENT_TYPE),
            );
        }
        let other_headers = manifest
            .headers
            .0
            .iter()
            .filter(|(name, _)| name != "content-type");
        for (name, value) in other_headers.filter(|(name, _)| !is_overridden(name)) {
            // Like S3, apply RFC 2047 encoding only to user metadata. If Content-Disposition were
            // encoded too, browsers could not read its file name.
            let is_user_metadata = name.starts_with(USER_METADATA_PREFIX);
            set_header(
                name,
                &if is_user_metadata {
                    encoded_words::encode(value)
                } else {
                    value.into()
                },
            );
        }
        for (name, value) in self.header_overrides {
            set_header(name, value);
        }
        let (start, end) = self.range.unwrap_or((0, manifest.size));
        set_header("content-length", &(end - start).to_string());
        if self.range.is_some() {
            set_header(
                "content-range",
                &format!("bytes {start}-{}/{}", end.saturating_sub(1), manifest.size),
            );
        }
        for (name, value) in attributes::response_headers(self.attributes, self.version_id) {
            set_header(name, &value);
        }
        for (name, value) in
            response_headers::for_object(self.attributes.encryption.as_deref(), self.customer_key)
        {
            set_header(name, &value);
        }
        if let Some(part_count) = self.part_count {
            set_header("x-amz-mp-parts-count", &part_count.to_string());
        }
        if self.include_checksums && (start, end) == (0, manifest.size) {
            for checksum in &manifest.checksums {
                set_header(
                    checksum_header_name(checksum.kind),
                    &to_header_value(checksum),
                );
                set_header(
                    "x-amz-checksum-type",
                    if checksum.parts.is_some() {
                        "COMPOSITE"
                    } else {
                        "FULL_OBJECT"
                    },
                );
            }
        }
        headers
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::{Body, Checksum, ChecksumKind, CommandId, ETag, Headers, LeaseId};

    #[test]
    fn response_headers_describe_the_object() {
        let manifest = Manifest {
            version: CommandId {
                lease: LeaseId(1),
                sequence: 1,
            },
            size: 10,
            etag: ETag {
                md5: [0xab; 16],
                parts: None,
            },
            modified_ms: 784_111_777_000,
            checksums: vec![Checksum {
                kind: ChecksumKind::Crc32,
                value: vec![0; 4],
                parts: None,
            }],
            headers: Headers(vec![
                ("x-amz-meta-a".into(), "1".into()),
                ("cache-control".into(), "no-cache".into()),
            ]),
            body: Body::Omitted,
        };
        let tags = vec![("a".to_owned(), "b".to_owned())];
        let attributes = Attributes {
            tags,
            legal_hold: true,
            ..Attributes::default()
        };
        let attributes = &attributes;
        let version_id = Some(VersionId::new(1, 2));
        let base_inputs = ObjectHeaderInputs {
            manifest: &manifest,
            attributes,
            version_id,
            part_count: None,
            range: None,
            include_checksums: true,
            header_overrides: &[],
            customer_key: None,
        };
        let headers = base_inputs.build_headers();
        assert_eq!(headers["last-modified"], "Sun, 06 Nov 1994 08:49:37 GMT");
        assert_eq!(headers["content-type"], "binary/octet-stream");
        assert_eq!(headers["x-amz-checksum-crc32"], "AAAAAA==");
        assert_eq!(headers["x-amz-checksum-type"], "FULL_OBJECT");
        assert_eq!(headers["content-length"], "10");
        assert_eq!(
            headers["x-amz-version-id"],
            "00000000000000010000000000000002"
        );
        assert_eq!(
            (
                &headers["x-amz-tagging-count"],
                &headers["x-amz-object-lock-legal-hold"]
            ),
            (&"1".parse().unwrap(), &"ON".parse().unwrap())
        );
        let ranged_inputs = ObjectHeaderInputs {
            range: Some((2, 5)),
            header_overrides: &[("cache-control", "a".into())],
            ..base_inputs
        };
        let ranged_headers = ranged_inputs.build_headers();
        assert_eq!(ranged_headers["content-range"], "bytes 2-4/10");
        assert_eq!(ranged_headers["content-length"], "3");
        assert!(!ranged_headers.contains_key("x-amz-checksum-crc32"));
        assert_eq!(ranged_headers["cache-control"], "a");
    }
}

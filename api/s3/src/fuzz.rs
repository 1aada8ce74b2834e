//! Fuzz targets that check invariants for arbitrary S3 client input. Unit tests replay them over
//! `fuzz/corpus`.
//!
//! Each target accepts arbitrary bytes, panics if an invariant is violated, and returns whether the
//! input parsed. Input that the S3 library (`s3s`) parses, such as policies and signatures, is not
//! fuzzed here.

use crate::body::chunk_signer::ChunkVerifier;
use crate::body::chunked::{AwsChunkedDecoder, DecodeStep, FramingError};
use crate::body::expected::{self, ExpectedDigests, parse_trailer_checksum};
use crate::body::form_file::FormFileScanner;
use crate::query::{Query, percent_decode, percent_encode};
use crate::request::form::ParsedForm;
use crate::request::guard::{AdmittedRequest, admit_request};
use crate::request::normalize::xml::normalize;
use crate::request::signature::{RequestRules, SigV2, SignatureKind};
use crate::request::{headers, normalize};
use crate::response::xml::escape_unsafe_characters;
use crate::service::{bundle, translate};
use bytes::Bytes;
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Uri};
use tenfour_ops::checksum::ALL_KINDS;
use tenfour_ops::conditions::parse_etag;
use tenfour_ops::listing::{decode_continuation_token, encode_continuation_token};
use tenfour_types::limits::{HEADERS_BYTES_MAX, PUT_BYTES_MAX};

/// The first bytes of an input for the `chunked` fuzz target are split points, and the rest is the
/// body. A split point is an offset at which the body is cut into HTTP body frames.
const SPLIT_POINT_COUNT: usize = 4;
const HEADERS_MAX: usize = 64;
const SECRET_KEY: &str = "secret";
const AMZ_DATE: &str = "20261123T000000Z";
const CREDENTIAL_SCOPE: &str = "20261123/us-east-1/s3/aws4_request";
const SEED_SIGNATURE: &str = "00";

type DecodeResult = Result<(Vec<u8>, Vec<(String, String)>), FramingError>;

/// Checks that an `aws-chunked` body decodes identically however it is split into frames.
pub fn chunked(bytes: &[u8]) -> bool {
    let Some((split_points, body)) = bytes.split_first_chunk::<SPLIT_POINT_COUNT>() else {
        return false;
    };
    let decoder_factories: [fn() -> AwsChunkedDecoder; 3] = [
        || AwsChunkedDecoder::new(None, false),
        || {
            AwsChunkedDecoder::new(
                Some(ChunkVerifier::new(
                    SECRET_KEY,
                    AMZ_DATE,
                    CREDENTIAL_SCOPE,
                    SEED_SIGNATURE,
                )),
                false,
            )
        },
        || {
            AwsChunkedDecoder::new(
                Some(ChunkVerifier::new(
                    SECRET_KEY,
                    AMZ_DATE,
                    CREDENTIAL_SCOPE,
                    SEED_SIGNATURE,
                )),
                true,
            )
        },
    ];
    let mut any_decoded = false;
    for new_decoder in decoder_factories {
        let unsplit_result = decode_in_frames(new_decoder(), body, &[]);
        assert_eq!(
            decode_in_frames(new_decoder(), body, split_points),
            unsplit_result,
            "the result differs when the body is split at {split_points:?}"
        );
        any_decoded |= unsplit_result.is_ok();
    }
    if let Ok((data, trailers)) = decode_in_frames(AwsChunkedDecoder::new(None, false), body, &[]) {
        assert!(data.len() <= body.len());
        let trailer_lines: Vec<String> = trailers
            .iter()
            .map(|(name, value)| format!("{name}:{value}"))
            .collect();
        let mut reencoded_body = if data.is_empty() {
            Vec::new()
        } else {
            format!("{:x}\r\n", data.len()).into_bytes()
        };
        reencoded_body.extend_from_slice(&data);
        reencoded_body.extend_from_slice(if data.is_empty() {
            b"0\r\n"
        } else {
            b"\r\n0\r\n"
        });
        reencoded_body.extend_from_slice(trailer_lines.join("\n").as_bytes());
        assert_eq!(
            decode_in_frames(
                AwsChunkedDecoder::new(None, false),
                &reencoded_body,
                split_points
            ),
            Ok((data, trailers.clone()))
        );
        for kind in ALL_KINDS {
            assert!(
                parse_trailer_checksum(kind, &trailers)
                    .map_or(true, |checksum| checksum.value.len() == kind.bytes())
            );
        }
    }
    any_decoded
}

fn decode_in_frames(
    mut decoder: AwsChunkedDecoder,
    body: &[u8],
    split_points: &[u8],
) -> DecodeResult {
    let mut frame_ends: Vec<usize> = split_points
        .iter()
        .map(|split_point| usize::from(*split_point) % (body.len() + 1))
        .collect();
    frame_ends.push(body.len());
    frame_ends.sort_unstable();
    let mut data = Vec::new();
    let mut start = 0;
    for end in frame_ends {
        let mut frame = Bytes::copy_from_slice(body.get(start..end).unwrap_or_default());
        start = end;
        while let DecodeStep::Data(data_len) = decoder.step(&mut frame)? {
            let chunk_data = frame.split_to(data_len);
            data.extend_from_slice(&chunk_data);
            decoder.consume_data(&chunk_data)?;
        }
    }
    decoder.finish()?;
    Ok((data, decoder.trailers().to_vec()))
}

/// Checks the invariants of `admit_request`, which validates a request before its signature is
/// verified. For example, it must reject a SigV4 request with unsigned `x-amz-*` headers.
///
/// The input is a request head: the method and URI, then one header per line.
pub fn request(bytes: &[u8]) -> bool {
    let Some(parts) = parse_request_head(bytes) else {
        return false;
    };
    let domain = || Some("s3.example".to_owned());
    let rules_with_sigv2 = |sigv2_mode| RequestRules {
        region: "us-east-1".into(),
        accepts_any_region: false,
        sigv2: sigv2_mode,
        domain: domain(),
    };
    let [v2_disabled, v2_presigned_only, v2_enabled] = [SigV2::Off, SigV2::Presigned, SigV2::On]
        .map(|sigv2_mode| admit_request(&mut parts.clone(), &rules_with_sigv2(sigv2_mode)).ok());
    for admitted_request in [&v2_disabled, &v2_presigned_only, &v2_enabled]
        .into_iter()
        .flatten()
    {
        assert_admission_invariants(&parts, admitted_request);
    }
    let is_v2 = |admitted_request: &AdmittedRequest| {
        matches!(
            admitted_request.signature,
            SignatureKind::PresignedV2 | SignatureKind::HeaderV2
        )
    };
    assert!(!v2_disabled.as_ref().is_some_and(is_v2));
    assert!(
        !v2_presigned_only
            .as_ref()
            .is_some_and(|admitted| admitted.signature == SignatureKind::HeaderV2)
    );
    assert!(
        v2_disabled.is_none() || (v2_disabled == v2_presigned_only && v2_disabled == v2_enabled),
        "the SigV2 setting changed the result for another signature type"
    );
    run_header_parsers(&parts);
    v2_enabled.is_some()
}

fn parse_request_head(bytes: &[u8]) -> Option<Parts> {
    let mut lines = bytes.split(|byte| *byte == b'\n');
    let mut request_line = lines.next()?.splitn(2, |byte| *byte == b' ');
    let mut request = Request::new(());
    *request.method_mut() = Method::from_bytes(request_line.next()?).ok()?;
    *request.uri_mut() = Uri::try_from(request_line.next()?).ok()?;
    for line in lines.take(HEADERS_MAX).filter(|line| !line.is_empty()) {
        let colon_index = line.iter().position(|byte| *byte == b':')?;
        let (name, value) = line.split_at(colon_index);
        let value = value.get(1..)?.trim_ascii();
        request.headers_mut().append(
            HeaderName::from_bytes(name).ok()?,
            HeaderValue::from_bytes(value).ok()?,
        );
    }
    Some(request.into_parts().0)
}

fn assert_admission_invariants(parts: &Parts, admitted_request: &AdmittedRequest) {
    let query = Query::parse(parts.uri.query());
    let has_parameter = |name: &str| query.as_ref().is_some_and(|query| query.has(name));
    let has_signature_by_location = [
        parts.headers.contains_key(AUTHORIZATION),
        has_parameter("X-Amz-Signature"),
        has_parameter("Signature"),
    ];
    let signature_count = has_signature_by_location
        .into_iter()
        .filter(|is_present| *is_present)
        .count();
    // A browser form has its signature in the body, and an anonymous request has none.
    let has_signature_in_head = !matches!(
        admitted_request.signature,
        SignatureKind::Form | SignatureKind::Anonymous
    );
    assert!(
        signature_count <= usize::from(has_signature_in_head),
        "a request of signature kind {:?} was admitted although it carries an extra signature",
        admitted_request.signature
    );
    if admitted_request.signature == SignatureKind::Anonymous {
        let is_delete = parts.method == Method::DELETE
            || parts.method == Method::POST && has_parameter("delete");
        assert!(
            matches!(parts.method, Method::GET | Method::HEAD)
                || admitted_request.payload_info.is_some()
                || is_delete,
            "unsigned requests may only read, upload and delete"
        );
    }
    let is_not_sigv4 = !matches!(
        admitted_request.signature,
        SignatureKind::HeaderV4(_) | SignatureKind::PresignedV4
    );
    if let Some(payload) = &admitted_request.payload_info {
        assert!(
            payload.size <= PUT_BYTES_MAX
                && parts.method == Method::PUT
                && admitted_request.signature != SignatureKind::Form
        );
    }
    if is_not_sigv4 {
        return;
    }
    let signed_headers = match &admitted_request.signature {
        SignatureKind::HeaderV4(header) => header.signed_headers.clone(),
        _ => {
            let signed_header_list = query
                .as_ref()
                .and_then(|query| query.get("X-Amz-SignedHeaders"))
                .unwrap_or_default();
            signed_header_list
                .split(';')
                .map(str::to_ascii_lowercase)
                .collect()
        }
    };
    assert!(signed_headers.iter().any(|name| name == "host"));
    for name in parts.headers.keys().map(HeaderName::as_str) {
        let may_be_unsigned = !name.starts_with("x-amz-") || name == "x-amz-content-sha256";
        assert!(
            may_be_unsigned
                || signed_headers
                    .iter()
                    .any(|signed_header| signed_header == name),
            "a SigV4 request was admitted with the unsigned header {name}"
        );
    }
}

/// Runs the parsers that the server applies to the headers and URI of an admitted request, and
/// checks their results.
fn run_header_parsers(parts: &Parts) {
    if let Ok(stored_headers) = headers::extract_stored_headers(&parts.headers) {
        assert!(stored_headers.bytes() <= HEADERS_BYTES_MAX);
    }
    let _ = headers::reject_unsupported(&parts.headers);
    let _ = translate::precondition_from_headers(&parts.headers);
    let mut parts_copy = Request::new(()).into_parts().0;
    (parts_copy.method, parts_copy.uri) = (parts.method.clone(), parts.uri.clone());
    parts_copy.headers = parts.headers.clone();
    normalize::mark_for_normalization(&mut parts_copy, false);
    if let Some(uri) = normalize::normalize_uri(&parts.uri) {
        let normalized_query = Query::parse(uri.query());
        let signature_parameters = ["X-Amz-Signature", "Signature", "AWSAccessKeyId", "Expires"];
        assert!(
            normalized_query.is_none_or(|query| !query.has_any(&signature_parameters)),
            "the normalized URI still has a signature parameter: {uri}"
        );
    }
    if let Ok(expected_digests) = ExpectedDigests::from_headers(&parts.headers) {
        assert!(
            expected_digests.checksum.is_none() || expected_digests.trailer_checksum_kind.is_none()
        );
    }
    if let Some(text) = parts
        .headers
        .get("x-amz-copy-source-range")
        .and_then(|value| value.to_str().ok())
        && let Ok((start, end)) = translate::parse_copy_range(text)
    {
        assert!(start < end);
    }
    if let Some(text) = parts
        .headers
        .get("if-range")
        .and_then(|value| value.to_str().ok())
    {
        let _ = translate::parse_if_range(text);
    }
}

/// Checks that the file extracted from a browser form upload is the same whether the body arrives
/// at once or byte by byte.
pub fn form(bytes: &[u8]) -> bool {
    let Ok(form) = ParsedForm::parse(bytes) else {
        return false;
    };
    let mut unsplit_scanner = FormFileScanner::new(form.boundary);
    let mut bytewise_scanner = FormFileScanner::new(form.boundary);
    let bytewise_file_data: Vec<u8> = form
        .remaining_input
        .chunks(1)
        .flat_map(|byte| bytewise_scanner.push(byte))
        .collect();
    assert_eq!(
        unsplit_scanner.push(form.remaining_input),
        bytewise_file_data
    );
    assert_eq!(unsplit_scanner.file_size(), bytewise_scanner.file_size());
    true
}

/// Checks that XML normalization is idempotent.
pub fn xml(bytes: &[u8]) -> bool {
    let Ok(normalized_xml) = normalize(bytes) else {
        return false;
    };
    let normalized_xml = escape_unsafe_characters(normalized_xml);
    assert_eq!(
        normalize(&normalized_xml)
            .map(escape_unsafe_characters)
            .ok(),
        Some(normalized_xml)
    );
    true
}

/// Checks that continuation tokens, ETags and checksums each have one canonical encoding.
///
/// Also checks that the key list of a bundle request survives a round trip. A bundle request reads
/// several objects at once.
pub fn text(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return false;
    };
    assert_eq!(
        percent_decode(&percent_encode(text), false).as_deref(),
        Some(text)
    );
    let is_query = Query::parse(Some(text)).is_some();
    let is_continuation_token = decode_continuation_token(text).is_some_and(|start_after| {
        assert_eq!(
            encode_continuation_token(&start_after),
            text,
            "continuation token encoding is not canonical"
        );
        true
    });
    let is_etag = parse_etag(text).is_some_and(|etag| {
        assert_eq!(
            etag.to_string(),
            text.to_ascii_lowercase(),
            "ETag encoding is not canonical"
        );
        true
    });
    let mut checksums = ALL_KINDS
        .into_iter()
        .filter_map(|kind| expected::parse_base64_checksum(kind, bytes));
    let is_checksum = checksums.any(|checksum| {
        assert_eq!(
            expected::to_header_value(&checksum),
            text,
            "checksum encoding is not canonical"
        );
        true
    });
    let is_key_list = bundle::parse_keys(bytes).is_ok_and(|keys| {
        let json = serde_json::json!({ "keys": keys }).to_string();
        assert_eq!(bundle::parse_keys(json.as_bytes()).ok(), Some(keys));
        true
    });
    let is_copy_range = translate::parse_copy_range(text).is_ok();
    is_query | is_continuation_token | is_etag | is_checksum | is_key_list | is_copy_range
}

#[cfg(test)]
#[path = "../../../fuzz/replay.rs"]
mod replay;

#[cfg(test)]
mod tests {
    use super::replay::replay;
    use super::*;
    use tenfour_types::sigv4::sha256_hex;

    /// Builds an input for `chunked`: four split points, then an `aws-chunked` body. The chunks and
    /// any trailers are signed.
    fn signed_fuzz_input(chunks: &[&[u8]], trailers: &str) -> Vec<u8> {
        let signer = ChunkVerifier::new(SECRET_KEY, AMZ_DATE, CREDENTIAL_SCOPE, SEED_SIGNATURE);
        let sign =
            |string_to_sign: String| hex::encode(signer.key().sign(string_to_sign.as_bytes()));
        let empty_hash = sha256_hex(b"");
        let mut input = vec![9, 90, 40, 200];
        let mut previous_signature = SEED_SIGNATURE.to_owned();
        for chunk in chunks {
            let data_hash = sha256_hex(chunk);
            previous_signature = sign(format!(
                "AWS4-HMAC-SHA256-PAYLOAD\n{AMZ_DATE}\n{CREDENTIAL_SCOPE}\n{previous_signature}\n{empty_hash}\n{data_hash}"
            ));
            input.extend(
                format!("{:x};chunk-signature={previous_signature}\r\n", chunk.len()).bytes(),
            );
            input.extend_from_slice(chunk);
            input.extend_from_slice(if chunk.is_empty() { b"" } else { b"\r\n" });
        }
        if !trailers.is_empty() {
            let trailers_hash = sha256_hex(trailers.as_bytes());
            let signature = sign(format!(
                "AWS4-HMAC-SHA256-TRAILER\n{AMZ_DATE}\n{CREDENTIAL_SCOPE}\n{previous_signature}\n{trailers_hash}"
            ));
            input.extend(format!("{trailers}x-amz-trailer-signature:{signature}\r\n").bytes());
        }
        input.extend_from_slice(b"\r\n");
        input
    }

    #[test]
    fn chunked_decoding_is_independent_of_framing() {
        let unsigned_fuzz_input = |body: &str| [&[1, 2, 30, 200], body.as_bytes()].concat();
        let seeds = [
            ("empty", unsigned_fuzz_input("0\r\n\r\n")),
            (
                "plain",
                unsigned_fuzz_input("b\r\nhello world\r\n0\r\n\r\n"),
            ),
            (
                "trailers",
                unsigned_fuzz_input(
                    "3\r\nabc\r\nA;x=y\r\n0123456789\r\n0\r\nx-amz-checksum-crc32:NSRBwg==\r\n\r\n",
                ),
            ),
            ("signed", signed_fuzz_input(&[b"abc", b""], "")),
            (
                "signed-twice",
                signed_fuzz_input(&[b"abc", b"0123456789", b""], ""),
            ),
            (
                "signed-trailers",
                signed_fuzz_input(&[b"abc", b""], "x-amz-checksum-crc32:NSRBwg==\n"),
            ),
        ];
        replay("gateway_chunked", chunked, &seeds);
    }

    #[test]
    fn amz_headers_must_be_signed() {
        const V4_CREDENTIAL: &str = "Credential=AK/20261123/us-east-1/s3/aws4_request";
        let put_request = format!(
            "PUT /b/k\nhost: a\nauthorization: AWS4-HMAC-SHA256 {V4_CREDENTIAL}, \
             SignedHeaders=host;x-amz-date;x-amz-meta-a, Signature=ab\nx-amz-date: \
             d\nx-amz-meta-a: 1\nx-amz-content-sha256: UNSIGNED-PAYLOAD\ncontent-length: \
             5\ncontent-type: text/plain\n"
        );
        let chunked_request = format!(
            "PUT /k?partNumber=1\nhost: b.s3.example\nauthorization: AWS4-HMAC-SHA256 \
             {V4_CREDENTIAL},SignedHeaders=host;x-amz-trailer;x-amz-decoded-content-length,Signature=ab\nx-amz-trailer: \
             x-amz-checksum-crc32\nx-amz-decoded-content-length: 3\nx-amz-content-sha256: \
             STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER\ncontent-length: 200\ncontent-encoding: \
             aws-chunked,gzip\n"
        );
        let presigned_request = "GET /b/k?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=AK%2F20261123%2Fus-east-1%2Fs3%2Faws4_request\
                         &X-Amz-SignedHeaders=host&X-Amz-Signature=ab&response-content-type=a%2Fb\nhost: a\nrange: bytes=-\n\
                         if-range: \"abababababababababababababababab-3\"\n";
        let presigned_v2_request =
            "GET /b/k?AWSAccessKeyId=AK&Signature=ab&Expires=1\nhost: a\nrange: bytes=0-1\n";
        let form_request = "POST /b\nhost: a\ncontent-type: multipart/form-data; boundary=x\ncontent-length: \
             900\n";
        let copy_request = format!(
            "PUT /b/k\nhost: a\nauthorization: AWS4-HMAC-SHA256 {V4_CREDENTIAL}, \
             SignedHeaders=host;x-amz-copy-source;x-amz-copy-source-range, \
             Signature=ab\nx-amz-copy-source: /b/o\nx-amz-copy-source-range: bytes=0-9\n"
        );
        let seeds = [
            ("put", put_request.into_bytes()),
            ("chunks", chunked_request.into_bytes()),
            ("presigned", presigned_request.into()),
            ("presigned-v2", presigned_v2_request.into()),
            ("form", form_request.into()),
            ("copy", copy_request.into_bytes()),
        ];
        replay("gateway_request", request, &seeds);
        assert!(
            request(b"GET /data/k\nhost: a\n"),
            "anonymous reads are admitted, and authorized later"
        );
        for unsigned_request in [
            "DELETE /data\nhost: a\n",
            "PUT /data/k?acl\nhost: a\n",
            "POST /data/k?uploads\nhost: a\n",
        ] {
            assert!(!request(unsigned_request.as_bytes()), "{unsigned_request}");
        }
    }

    #[test]
    fn form_file_is_independent_of_framing() {
        let part_prefix = "--x\r\nContent-Disposition: form-data; name=";
        let form_suffix = "\r\nContent-Type: a/b\r\n\r\n\r\n--\r\n--x--\r\n";
        let form_with_file = |file_disposition: &str| {
            format!(
                "{part_prefix}\"key\"\r\n\r\na/${{filename}}\r\n{part_prefix}{file_disposition}{form_suffix}"
            )
            .into_bytes()
        };
        let seeds = [
            (
                "browser",
                form_with_file("\"file\"; filename=\"C:\\a\\b.png\""),
            ),
            (
                "go",
                form_with_file("\"file\"; filename=\"a\\\\\\\"b\\\"\""),
            ),
            (
                "dotnet",
                form_with_file("file; filename=x.png; filename*=utf-8''x%20y.png"),
            ),
        ];
        replay("gateway_form", form, &seeds);
    }

    #[test]
    fn xml_documents_round_trip() {
        let delete_xml = "<?xml version=\"1.0\"?>\n<Delete xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><Quiet>1</Quiet>\
                      <Object><Key>a<![CDATA[&]]>b&#13;&lt;</Key></Object></Delete>";
        let complete_upload_xml = "<s3:CompletedMultipartUpload xmlns:s3=\"a\"><s3:Part><s3:PartNumber> 1 </s3:PartNumber><s3:ETag>&quot;a&quot;</s3:ETag>\
                     </s3:Part></s3:CompletedMultipartUpload>";
        let create_bucket_xml =
            "<CreateBucketConfiguration><LocationConstraint/></CreateBucketConfiguration>";
        let seeds = [
            ("delete", delete_xml),
            ("parts", complete_upload_xml),
            ("bucket", create_bucket_xml),
        ];
        replay(
            "gateway_xml",
            xml,
            &seeds.map(|(name, text)| (name, text.into())),
        );
    }

    #[test]
    fn text_encodings_are_canonical() {
        let seeds = [
            ("query", b"list-type=2&prefix=a%2Fb+c&acl&&x=1=2".to_vec()),
            ("token", encode_continuation_token("photos/ä").into_bytes()),
            ("etag", b"abababababababababababababababab-12".to_vec()),
            ("crc32", b"NSRBwg==".to_vec()),
            ("copy-range", b"bytes=0-9".to_vec()),
            ("bundle-json", br#"{"keys": ["a", "b/c"]}"#.to_vec()),
            (
                "bundle-xml",
                b"<Bundle><Object><Key>a&amp;b</Key></Object></Bundle>".to_vec(),
            ),
        ];
        replay("gateway_text", text, &seeds);
    }
}

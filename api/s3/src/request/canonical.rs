//! Computes the canonical form of a SigV4 request to S3, which is the text that its signature
//! covers.

use super::signature::{
    AMZ_DATE_HEADER, authorization_field, signed_header_list, split_credential,
};
use crate::query::{Query, percent_decode};
use hyper::{HeaderMap, Method, Uri};
use std::collections::BTreeMap;
use tenfour_types::sigv4::{self, CanonicalRequest};

pub(super) const SIGNATURE_PARAMETER: &str = "X-Amz-Signature";
pub(super) const CREDENTIAL_PARAMETER: &str = "X-Amz-Credential";

/// The signature of a request, not yet verified, and everything that it covers except the path.
pub(super) struct SignedRequest {
    method: Method,
    query: String,
    /// The canonical values of the signed headers, by lower-case name.
    pub(super) headers: BTreeMap<String, String>,
    payload_hash: String,
    timestamp: String,
    pub(super) access_key: String,
    /// `date/region/service/aws4_request`.
    pub(super) scope: String,
    pub(super) signature_hex: String,
}

impl SignedRequest {
    /// Returns `None` unless the request has a well-formed SigV4 signature.
    pub(super) fn parse(method: &Method, uri: &Uri, headers: &HeaderMap) -> Option<Self> {
        let query = Query::parse(uri.query())?;
        let header_text = |name: &str| headers.get(name)?.to_str().ok();
        let (credential, signature_hex, timestamp, payload_hash) =
            match header_text("authorization") {
                Some(authorization) => (
                    authorization_field(authorization, "Credential")?,
                    authorization_field(authorization, "Signature")?,
                    header_text(AMZ_DATE_HEADER).or_else(|| header_text("date"))?,
                    header_text("x-amz-content-sha256")?,
                ),
                None => (
                    query.get(CREDENTIAL_PARAMETER)?,
                    query.get(SIGNATURE_PARAMETER)?,
                    query.get("X-Amz-Date")?,
                    "UNSIGNED-PAYLOAD",
                ),
            };
        let (access_key, scope) = split_credential(credential)?;
        let signed_names = signed_header_list(headers, uri.query())?.to_ascii_lowercase();
        let mut signed_headers = BTreeMap::new();
        for name in signed_names.split(';') {
            if !signed_headers.contains_key(name) {
                signed_headers.insert(name.to_owned(), canonical_header_value(headers, name)?);
            }
        }
        let signed_parameters = query
            .pairs()
            .filter(|(name, _)| *name != SIGNATURE_PARAMETER);
        Some(Self {
            method: method.clone(),
            query: sigv4::canonical_query(signed_parameters),
            headers: signed_headers,
            payload_hash: payload_hash.to_owned(),
            timestamp: timestamp.to_owned(),
            access_key: access_key.to_owned(),
            scope: scope.to_owned(),
            signature_hex: signature_hex.to_owned(),
        })
    }

    pub(super) fn string_to_sign(&self, path: &str) -> String {
        self.with_canonical_request(path, |request| {
            request.string_to_sign(&self.timestamp, &self.scope)
        })
    }

    fn with_canonical_request<T>(
        &self,
        path: &str,
        format: impl FnOnce(&CanonicalRequest<'_>) -> T,
    ) -> T {
        let headers: Vec<_> = self
            .headers
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .collect();
        format(&CanonicalRequest {
            method: self.method.as_str(),
            path,
            query: &self.query,
            headers: &headers,
            payload_hash: &self.payload_hash,
        })
    }
}

/// Encodes a path as SigV4 prescribes, however the client or a proxy has encoded it.
pub(super) fn canonical_path(path: &str) -> Option<String> {
    Some(sigv4::encode_path(&percent_decode(path, false)?))
}

/// Returns `None` if a value is not UTF-8.
fn canonical_header_value(headers: &HeaderMap, name: &str) -> Option<String> {
    let values = headers.get_all(name).iter().map(|value| {
        let text = std::str::from_utf8(value.as_bytes()).ok()?;
        Some(Vec::from_iter(text.split_whitespace()).join(" "))
    });
    Some(values.collect::<Option<Vec<_>>>()?.join(","))
}

/// Returns the canonical request and the string to sign of a SigV4 request, as it arrived. A client
/// can compare them with its own to find what a proxy has changed.
///
/// Headers that a proxy may have added for the gateway's eyes only are hidden, because anybody can
/// list them as signed.
pub(crate) fn describe_signed_request(
    method: &Method,
    uri: &Uri,
    client_path: &str,
    headers: &HeaderMap,
) -> Option<(String, String)> {
    const SHOWN_PREFIXES: [&str; 10] = [
        "host",
        "x-amz-",
        "amz-",
        "content-",
        "accept",
        "if-",
        "range",
        "date",
        "expect",
        "user-agent",
    ];
    let mut request = SignedRequest::parse(method, uri, headers)?;
    for (name, value) in &mut request.headers {
        if !SHOWN_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            "HIDDEN".clone_into(value);
        }
    }
    let path = canonical_path(client_path)?;
    Some(request.with_canonical_request(&path, |canonical| {
        let string_to_sign = canonical.string_to_sign(&request.timestamp, &request.scope);
        (canonical.to_text(), string_to_sign)
    }))
}

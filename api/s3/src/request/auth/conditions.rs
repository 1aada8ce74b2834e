//! Derives the condition keys of IAM and bucket policies from an HTTP request.

use crate::query::Query;
use crate::request::headers::joined_header_values;
use crate::request::hoisted::merge_amz_parameters;
use crate::request::normalize::dates;
use crate::request::signature::SignatureKind;
use hyper::header::DATE;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Uri};
use tenfour_access::ConditionContext;
use tenfour_ops::attributes::is_attribute_header;
use tenfour_ops::condition_keys::{ConditionKeyValue, from_headers};
use tenfour_ops::now_ms;
use tenfour_ops::requester::ConditionKeySource;
use time::OffsetDateTime;

/// Query parameters, and the condition keys that they map to.
const QUERY_CONDITION_KEYS: [(&str, &str); 4] = [
    ("prefix", "s3:prefix"),
    ("delimiter", "s3:delimiter"),
    ("max-keys", "s3:max-keys"),
    ("versionId", "s3:VersionId"),
];

/// Subresources that set an object attribute (tags, retention or legal hold). Their PUT requests
/// carry the attribute in the body, not in headers.
const BODY_ATTRIBUTE_SUBRESOURCES: [&str; 3] = ["tagging", "retention", "legal-hold"];

/// The request data from which condition keys are derived. It is captured as the client sent it,
/// before the request is rewritten for the S3 library (`s3s`).
pub struct HttpConditionSource {
    headers: HeaderMap,
    uri: Uri,
    is_tls: bool,
    is_rdma_control_request: bool,
    signature_type: SignatureType,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SignatureType {
    /// SigV4 in the `Authorization` header.
    HeaderV4,
    HeaderV2,
    PresignedV4,
    PresignedV2,
    Form,
    Anonymous,
}

impl HttpConditionSource {
    /// Copies the parts of a request that condition keys are derived from.
    ///
    /// `is_rdma_control_request` is true for an HTTP request that controls an RDMA transfer. The
    /// headers of such a request do not describe the transferred object.
    pub fn new(
        parts: &Parts,
        signature: &SignatureKind,
        is_tls: bool,
        is_rdma_control_request: bool,
    ) -> Self {
        let signature_type = match signature {
            SignatureKind::HeaderV4(_) => SignatureType::HeaderV4,
            SignatureKind::HeaderV2 => SignatureType::HeaderV2,
            SignatureKind::PresignedV4 => SignatureType::PresignedV4,
            SignatureKind::PresignedV2 => SignatureType::PresignedV2,
            SignatureKind::Form => SignatureType::Form,
            SignatureKind::Anonymous => SignatureType::Anonymous,
        };
        Self {
            headers: parts.headers.clone(),
            uri: parts.uri.clone(),
            is_tls,
            is_rdma_control_request,
            signature_type,
        }
    }

    /// Returns the signing time as the client sent it.
    fn signing_time_text<'a>(&'a self, query: &'a Query) -> Option<&'a str> {
        Some(match self.signature_type {
            SignatureType::PresignedV4 => query.get("X-Amz-Date")?,
            SignatureType::HeaderV4 | SignatureType::HeaderV2 => self
                .headers
                .get("x-amz-date")
                .or_else(|| self.headers.get(DATE))?
                .to_str()
                .ok()?,
            SignatureType::PresignedV2 | SignatureType::Form | SignatureType::Anonymous => {
                return None;
            }
        })
    }

    /// Whether a condition key may be derived from the header `name`. The header must describe the
    /// client or affect the operation. Otherwise a client could satisfy a policy by sending a
    /// header that has no effect.
    fn is_condition_header(&self, name: &str, query: &Query) -> bool {
        match name {
            "user-agent" | "referer" => true,
            // An RDMA control request's headers do not describe the object, and a form upload uses
            // fields instead of headers.
            _ if self.is_rdma_control_request || self.signature_type == SignatureType::Form => {
                false
            }
            _ => !(is_attribute_header(name) && query.has_any(&BODY_ATTRIBUTE_SUBRESOURCES)),
        }
    }
}

fn signature_age_condition(signing_time_text: &str) -> Option<ConditionKeyValue> {
    let signed_at = dates::parse(signing_time_text)?;
    let signed_at_ms =
        u64::try_from((signed_at - OffsetDateTime::UNIX_EPOCH).whole_milliseconds()).ok()?;
    Some((
        "s3:signatureAge".to_owned(),
        now_ms().saturating_sub(signed_at_ms).to_string(),
    ))
}

/// Returns the condition keys that describe a form upload's signature. `amz_date` is the form's
/// `x-amz-date` field. SigV2 does not sign that field, so it is ignored if `is_sigv2` is set.
pub fn form_signature_conditions(is_sigv2: bool, amz_date: Option<&str>) -> Vec<ConditionKeyValue> {
    let version_condition = (
        "s3:signatureversion".to_owned(),
        if is_sigv2 { "AWS" } else { "AWS4-HMAC-SHA256" }.to_owned(),
    );
    [version_condition]
        .into_iter()
        .chain(
            amz_date
                .filter(|_| !is_sigv2)
                .and_then(signature_age_condition),
        )
        .collect()
}

impl ConditionKeySource for HttpConditionSource {
    fn add_to_context(&self, context: &mut ConditionContext) {
        context.add("aws:SecureTransport", self.is_tls.to_string());
        let (auth_type, signature_version) = match self.signature_type {
            SignatureType::HeaderV4 => (Some("REST-HEADER"), Some("AWS4-HMAC-SHA256")),
            SignatureType::HeaderV2 => (Some("REST-HEADER"), Some("AWS")),
            SignatureType::PresignedV4 => (Some("REST-QUERY-STRING"), Some("AWS4-HMAC-SHA256")),
            SignatureType::PresignedV2 => (Some("REST-QUERY-STRING"), Some("AWS")),
            SignatureType::Form => (Some("POST"), None),
            SignatureType::Anonymous => (None, None),
        };
        auth_type
            .into_iter()
            .for_each(|auth_type| context.add("s3:authType", auth_type));
        signature_version
            .into_iter()
            .for_each(|version| context.add("s3:signatureversion", version));
        let Some(query) = Query::parse(self.uri.query()) else {
            return;
        };
        if let Some((condition_key, age_ms)) = self
            .signing_time_text(&query)
            .and_then(signature_age_condition)
        {
            context.add(&condition_key, age_ms);
        }
        for (parameter_name, condition_key) in QUERY_CONDITION_KEYS
            .into_iter()
            .filter(|_| !self.is_rdma_control_request)
        {
            query
                .get(parameter_name)
                .into_iter()
                .for_each(|value| context.add(condition_key, value));
        }
        let mut headers = self.headers.clone();
        let mut query_sha256 = None;
        if self.signature_type == SignatureType::PresignedV4 {
            // Treat the `x-amz-*` query parameters of a presigned URL as headers. The error can be
            // ignored here, because `admit_request` rejects a request whose parameters cannot be
            // merged.
            let _ = merge_amz_parameters(&mut headers, &query);
            query_sha256 = query.get("X-Amz-Content-Sha256").map(str::to_owned);
        }
        let get_header = |name: &str| {
            let sha256_from_query = || {
                query_sha256
                    .clone()
                    .filter(|_| name == "x-amz-content-sha256")
            };
            joined_header_values(&headers, name)
                .or_else(sha256_from_query)
                .filter(|_| self.is_condition_header(name, &query))
        };
        for (condition_key, value) in from_headers(get_header) {
            context.add(&condition_key, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::test_requests::request_parts;

    fn context_for(
        uri: &str,
        headers: &[(&str, &str)],
        signature: &SignatureKind,
    ) -> ConditionContext {
        let mut context = ConditionContext::default();
        HttpConditionSource::new(&request_parts("GET", uri, headers), signature, true, false)
            .add_to_context(&mut context);
        context
    }

    #[test]
    fn headers_and_query_become_condition_keys() {
        let headers = [
            ("x-amz-tagging", "a=1&b+c=%C3%A4"),
            ("x-amz-acl", "private"),
            ("referer", "http://x/"),
        ];
        let context = context_for(
            "/b?prefix=&max-keys=7&versionId=3",
            &headers,
            &SignatureKind::PresignedV2,
        );
        let joined_values_of = |key| context.get(key).map(|values| values.join(","));
        for (key, value) in [
            ("aws:SecureTransport", "true"),
            ("aws:Referer", "http://x/"),
            ("s3:prefix", ""),
            ("s3:max-keys", "7"),
            ("s3:VersionId", "3"),
            ("s3:x-amz-acl", "private"),
            ("s3:RequestObjectTag/b c", "ä"),
            ("s3:RequestObjectTagKeys", "a,b c"),
            ("s3:authType", "REST-QUERY-STRING"),
            ("s3:signatureversion", "AWS"),
        ] {
            assert_eq!(joined_values_of(key).as_deref(), Some(value), "{key}");
        }
        assert_eq!(
            (
                joined_values_of("s3:delimiter"),
                joined_values_of("s3:signatureAge")
            ),
            (None, None)
        );
    }

    #[test]
    fn condition_keys_have_the_values_that_the_operation_uses() {
        let tag_value = |uri, headers: &[(&str, &str)], signature| {
            let context = context_for(uri, headers, signature);
            context
                .get("s3:RequestObjectTag/a")
                .map(|values| values.join(","))
        };
        let header_v2 = &SignatureKind::HeaderV2;
        let presigned_v4 = &SignatureKind::PresignedV4;
        assert_eq!(
            tag_value("/b/k", &[("x-amz-tagging", "a=ä")], header_v2).as_deref(),
            Some("ä")
        );
        assert_eq!(
            tag_value(
                "/b/k",
                &[("x-amz-tagging", ""), ("x-amz-tagging", "a=1")],
                header_v2
            )
            .as_deref(),
            Some("1")
        );
        assert_eq!(
            tag_value(
                "/b/k?X-Amz-Tagging=a%3D1",
                &[("x-amz-tagging", "")],
                presigned_v4
            )
            .as_deref(),
            Some("1")
        );
        assert_eq!(
            tag_value("/b/k?tagging", &[("x-amz-tagging", "a=1")], header_v2),
            None
        );
        assert_eq!(
            tag_value("/b", &[("x-amz-tagging", "a=1")], &SignatureKind::Form),
            None
        );
    }

    #[test]
    fn signed_query_parameters_count_as_headers() {
        let uri = "/b/k?X-Amz-Acl=private&X-Amz-Date=20200101T000000Z";
        let presigned_context = context_for(uri, &[], &SignatureKind::PresignedV4);
        assert_eq!(presigned_context.get("s3:x-amz-acl").unwrap(), ["private"]);
        assert!(
            presigned_context.get("s3:signatureAge").unwrap()[0]
                .parse::<u64>()
                .unwrap()
                > 86_400_000
        );
        assert_eq!(
            context_for(uri, &[], &SignatureKind::Anonymous).get("s3:x-amz-acl"),
            None
        );
    }
}

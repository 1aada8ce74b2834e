//! Hand-built requests for the tests of request validation.

use super::guard::admit_request;
use super::signature::{RequestRules, SigV2};
use hyper::Request;
use hyper::http::request::Parts;

pub(super) fn request_rules(sigv2: SigV2) -> RequestRules {
    RequestRules {
        region: "us-east-1".into(),
        accepts_any_region: false,
        sigv2,
        domain: Some("s3.example:9000".into()),
    }
}

pub(super) fn request_parts(method: &str, uri: &str, headers: &[(&str, &str)]) -> Parts {
    let mut request_builder = Request::builder().method(method).uri(uri);
    for (name, value) in headers {
        request_builder = request_builder.header(*name, *value);
    }
    request_builder.body(()).unwrap().into_parts().0
}

pub(super) fn v4_authorization_header(signed_headers: &str) -> String {
    format!(
        "AWS4-HMAC-SHA256 Credential=AK/20261123/us-east-1/s3/aws4_request, SignedHeaders={signed_headers}, Signature=ab"
    )
}

pub(super) fn admission_error_code(parts: &Parts, sigv2: SigV2) -> String {
    admit_request(&mut parts.clone(), &request_rules(sigv2))
        .unwrap_err()
        .code()
        .to_owned()
}

//! Adds the fields of Amazon S3's error responses that the S3 library (s3s) leaves out.

use super::xml::echo_if_valid_xml;
use crate::errors::BUCKET_REGION_HEADER;
use crate::query::{Query, percent_decode};
use crate::request::path_prefix::{FORWARDED_PREFIX_HEADER, PathPrefix, client_path};
use crate::request::{canonical, host};
use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Uri};
use quick_xml::escape::minimal_escape;
use s3s::{Body, HttpResponse};

const ERROR_END_TAG: &str = "</Error>";

/// The request details that an error response echoes.
pub struct RequestErrorContext<'a> {
    request_id: &'a str,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    path_prefix: Option<PathPrefix>,
    virtual_host_domain: Option<&'a str>,
}

impl<'a> RequestErrorContext<'a> {
    /// Saves the request's URI and headers without parsing them. Most requests succeed, and so never
    /// need these details.
    pub fn new(parts: &Parts, request_id: &'a str, virtual_host_domain: Option<&'a str>) -> Self {
        Self {
            request_id,
            method: parts.method.clone(),
            uri: parts.uri.clone(),
            headers: parts.headers.clone(),
            path_prefix: parts.extensions.get().cloned(),
            virtual_host_domain,
        }
    }

    /// Returns the message for an error that s3s returns without one, because clients would
    /// otherwise show "Unknown".
    fn default_message(&self, code: &str) -> Option<&'static str> {
        let was_prefix_ignored =
            self.path_prefix.is_none() && self.headers.contains_key(FORWARDED_PREFIX_HEADER);
        match code {
            "SignatureDoesNotMatch" if was_prefix_ignored => Some(
                "The request signature does not match, and X-Forwarded-Prefix was ignored. To serve \
                 the store under a sub-path, set `trusted` and `path_prefix` in the [proxies] section \
                 of the gateway's configuration.",
            ),
            "SignatureDoesNotMatch" => Some(
                "The request signature does not match. Check your secret key, and that no proxy \
                 modifies the request.",
            ),
            "MalformedXML" => Some(
                "The XML is not valid for this request: an element is missing, duplicated or unknown.",
            ),
            _ => None,
        }
    }

    fn error_fields(&self, code: &str) -> Vec<(&'static str, Option<String>)> {
        let (canonical_request, string_to_sign) = (code == "SignatureDoesNotMatch")
            .then(|| {
                let path = client_path(self.path_prefix.as_ref(), self.uri.path());
                canonical::describe_signed_request(&self.method, &self.uri, &path, &self.headers)
            })
            .flatten()
            .unzip();
        // For a copy request, a NoSuch* error may refer to the source object, whereas the path
        // names the destination. Omit the bucket and key from such an error.
        let may_concern_copy_source = self.headers.contains_key("x-amz-copy-source")
            && matches!(code, "NoSuchBucket" | "NoSuchKey" | "NoSuchVersion");
        let (bucket, key) =
            host::bucket_and_encoded_key(&self.headers, &self.uri, self.virtual_host_domain)
                .filter(|_| !may_concern_copy_source)
                .unzip();
        let query = Query::parse(self.uri.query()).unwrap_or_default();
        vec![
            ("BucketName", bucket.map(|bucket| bucket.to_string())),
            (
                "Key",
                key.filter(|key| !key.is_empty())
                    .and_then(|key| percent_decode(key, false)),
            ),
            ("VersionId", query.get("versionId").map(str::to_owned)),
            ("UploadId", query.get("uploadId").map(str::to_owned)),
            ("StringToSign", string_to_sign),
            ("CanonicalRequest", canonical_request),
            ("Resource", Some(self.uri.path().to_owned())),
            ("RequestId", Some(self.request_id.to_owned())),
            ("HostId", Some(self.request_id.to_owned())),
        ]
    }
}

/// Adds the request's details to the XML body of an S3 error response.
pub fn add_error_details(response: &mut HttpResponse, error_context: &RequestErrorContext<'_>) {
    if !response.status().is_client_error() && !response.status().is_server_error() {
        return;
    }
    let body = response.body().bytes().unwrap_or_default();
    let Some(body_without_end_tag) = std::str::from_utf8(&body)
        .ok()
        .and_then(|text| text.strip_suffix(ERROR_END_TAG))
    else {
        return;
    };
    let code = body_without_end_tag
        .split_once("<Code>")
        .and_then(|(_, rest)| rest.split_once('<'))
        .map_or("", |(code, _)| code);
    let response_header = |name: &str| {
        response
            .headers()
            .get(name)
            .and_then(|value| value.to_str().ok())
    };
    let default_message = error_context
        .default_message(code)
        .filter(|_| !body_without_end_tag.contains("<Message>"));
    // Clients use `Region` to sign the request again for the right region.
    //
    // The AWS Common Runtime (CRT) client needs `ActualObjectSize`. It starts every read with a
    // range request. For an empty object that request fails, and the client takes the size from the
    // error.
    let object_size =
        response_header(CONTENT_RANGE.as_str()).and_then(|range| range.strip_prefix("bytes */"));
    let extra_fields = [
        ("Message", default_message),
        ("Region", response_header(BUCKET_REGION_HEADER)),
        ("ActualObjectSize", object_size),
    ];
    let extra_fields = extra_fields
        .into_iter()
        .map(|(name, value)| (name, value.map(str::to_owned)));
    let mut xml = body_without_end_tag.to_owned();
    for (name, value) in extra_fields.chain(error_context.error_fields(code)) {
        if let Some(value) = value.as_deref().and_then(echo_if_valid_xml) {
            xml.push_str(&format!("<{name}>{}</{name}>", minimal_escape(value)));
        }
    }
    response.headers_mut().remove(CONTENT_LENGTH);
    *response.body_mut() = Body::from(xml + ERROR_END_TAG);
}

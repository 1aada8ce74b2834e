//! Cross-origin resource sharing (CORS) for buckets: handles preflight requests, and adds the
//! headers that let a web page read responses.
//!
//! CORS grants no access. Every request is still authorized as usual.

mod rules;

pub use rules::{CORS_DOCUMENT_NAME, CorsRules, validate_cors_config};

use crate::errors::{self, Rejection, custom_rejection};
use crate::request::host;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD,
    HeaderName, HeaderValue, ORIGIN, VARY,
};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode};
use parking_lot::Mutex;
use s3s::{Body, HttpResponse};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_ops::Backend;
use tenfour_ops::users::ConfigRefresher;
use tenfour_types::BucketName;

/// `Vary` header for buckets with CORS rules. Caches need it even on responses to requests without
/// an `Origin`.
const VARY_VALUE: HeaderValue = HeaderValue::from_static(
    "Origin, Access-Control-Request-Headers, Access-Control-Request-Method",
);

/// Methods that a preflight may request, and that a CORS rule may allow.
const ALLOWED_METHODS: [&str; 5] = ["GET", "HEAD", "PUT", "POST", "DELETE"];

/// Maximum number of headers that a preflight may list. Each header is compared with all of a
/// bucket's rules, so this limits the work that an unauthenticated request can cause.
const PREFLIGHT_HEADERS_MAX: usize = 100;

/// How long preflights may use the cached CORS rules. After this long, the next preflight refreshes
/// the gateway's cached configuration, which holds the rules.
const RULES_MAX_AGE: Duration = Duration::from_secs(1);

/// Handles CORS preflights, and adds CORS headers to the responses of other requests.
pub struct CorsHandler {
    backend: Arc<dyn Backend>,
    config_refresher: ConfigRefresher,
    last_refresh_at: Mutex<Option<Instant>>,
    virtual_host_domain: Option<String>,
}

/// The parts of a request that determine its response's CORS headers.
pub struct CorsRequestFields {
    bucket: BucketName,
    origin: Option<HeaderValue>,
    method: Method,
}

impl CorsHandler {
    /// `virtual_host_domain` is the base domain of virtual-hosted buckets.
    pub fn new(backend: Arc<dyn Backend>, virtual_host_domain: Option<&String>) -> Self {
        let config_refresher = ConfigRefresher::new(backend.clone());
        Self {
            backend,
            config_refresher,
            last_refresh_at: Mutex::default(),
            virtual_host_domain: virtual_host_domain.cloned(),
        }
    }

    /// Handles a preflight request, which is never signed.
    pub async fn handle_preflight(&self, parts: &Parts) -> Result<HttpResponse, Rejection> {
        let bad_request_error = |message: String| custom_rejection("BadRequest", 400, message);
        let Some(origin) = parts.headers.get(ORIGIN) else {
            return Err(bad_request_error(
                "Insufficient information. Origin request header needed.".to_owned(),
            ));
        };
        let method = header_str(&parts.headers, &ACCESS_CONTROL_REQUEST_METHOD);
        if !ALLOWED_METHODS.contains(&method.unwrap_or_default()) {
            let message = format!(
                "Invalid Access-Control-Request-Method: {}",
                method.unwrap_or("null")
            );
            return Err(bad_request_error(message));
        }
        let method = method.unwrap_or_default();
        let requested_header_names = parse_requested_header_names(&parts.headers)?;
        let bucket_and_encoded_key = host::bucket_and_encoded_key(
            &parts.headers,
            &parts.uri,
            self.virtual_host_domain.as_deref(),
        );
        let Some((bucket, _)) = bucket_and_encoded_key else {
            return Err(cors_not_enabled_error());
        };
        let build_preflight_response = |rules: Option<Arc<CorsRules>>| {
            let rules = rules.ok_or_else(cors_not_enabled_error)?;
            let matched_rule = rules.find_matching_rule(
                origin.to_str().unwrap_or_default(),
                method,
                &requested_header_names,
            );
            let mut response = HttpResponse::new(Body::empty());
            matched_rule
                .ok_or_else(cors_not_allowed_error)?
                .add_headers(response.headers_mut(), origin);
            if !requested_header_names.is_empty()
                && let Ok(allowed_headers) =
                    HeaderValue::from_str(&requested_header_names.join(", "))
            {
                response
                    .headers_mut()
                    .insert(ACCESS_CONTROL_ALLOW_HEADERS, allowed_headers);
            }
            Ok(response)
        };
        let are_rules_fresh = self
            .last_refresh_at
            .lock()
            .is_some_and(|refreshed_at| refreshed_at.elapsed() < RULES_MAX_AGE);
        let result_from_cached_rules = build_preflight_response(self.rules_for_bucket(&bucket));
        if are_rules_fresh && result_from_cached_rules.is_ok() {
            return result_from_cached_rules;
        }
        // The cached rules are old, or they reject the request. Refresh the rules, because they may
        // have just changed.
        let started_at = Instant::now();
        match self.config_refresher.refresh().await {
            Ok(_) => {
                *self.last_refresh_at.lock() = Some(started_at);
                build_preflight_response(self.rules_for_bucket(&bucket))
            }
            // The refresh failed, so use the cached rules if they allow the request. This is safe,
            // because the request that follows the preflight is still authorized as usual.
            Err(error) => result_from_cached_rules.map_err(|_| error.into()),
        }
    }

    /// Captures the request fields that `add_headers` needs. Returns `None` if the request names no
    /// bucket.
    ///
    /// As a fast path, also returns `None` if the request has no `Origin` and no bucket has any
    /// settings. CORS rules are part of a bucket's settings, so no bucket has rules in that case.
    pub fn capture_request(&self, parts: &Parts) -> Option<CorsRequestFields> {
        if self.backend.config().settings.is_empty() && !parts.headers.contains_key(ORIGIN) {
            return None;
        }
        let (bucket, _) = host::bucket_and_encoded_key(
            &parts.headers,
            &parts.uri,
            self.virtual_host_domain.as_deref(),
        )?;
        Some(CorsRequestFields {
            bucket,
            origin: parts.headers.get(ORIGIN).cloned(),
            method: parts.method.clone(),
        })
    }

    /// Adds CORS headers to a response if one of the bucket's rules matches the request's origin
    /// and method. Error responses get the headers too.
    pub fn add_headers(&self, request: &CorsRequestFields, response_headers: &mut HeaderMap) {
        let Some(rules) = self.rules_for_bucket(&request.bucket) else {
            return;
        };
        response_headers.append(VARY, VARY_VALUE);
        let Some(origin) = &request.origin else {
            return;
        };
        if let Some(rule) = rules.find_matching_rule(
            origin.to_str().unwrap_or_default(),
            request.method.as_str(),
            &[],
        ) {
            rule.add_headers(response_headers, origin);
        }
    }

    fn rules_for_bucket(&self, bucket: &BucketName) -> Option<Arc<CorsRules>> {
        let config = self.backend.config();
        let bucket_id = config.buckets.get(bucket)?.id;
        CorsRules::for_bucket(config.settings.get(&bucket_id)?)
    }
}

fn header_str<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

/// Returns the header names in `Access-Control-Request-Headers`, in lower case.
fn parse_requested_header_names(headers: &HeaderMap) -> Result<Vec<String>, Rejection> {
    let mut header_names = Vec::new();
    for value in headers.get_all(ACCESS_CONTROL_REQUEST_HEADERS) {
        let text = value.to_str().map_err(|_| {
            errors::invalid_request("Access-Control-Request-Headers contains invalid characters.")
        })?;
        let names = text
            .split(',')
            .map(str::trim)
            .filter(|name| !name.is_empty());
        header_names.extend(names.map(str::to_ascii_lowercase));
        if header_names.len() > PREFLIGHT_HEADERS_MAX {
            return Err(cors_not_allowed_error());
        }
    }
    Ok(header_names)
}

fn cors_not_enabled_error() -> Rejection {
    let status = StatusCode::FORBIDDEN.as_u16();
    custom_rejection(
        "AccessForbidden",
        status,
        "CORSResponse: CORS is not enabled for this bucket.",
    )
}

/// Returns the error for a request that no CORS rule allows. The text matches Amazon's, including
/// the misspelling, because tools search for it.
fn cors_not_allowed_error() -> Rejection {
    let message = "CORSResponse: This CORS request is not allowed. This is usually because the evalution of \
         Origin, request method / Access-Control-Request-Method or Access-Control-Request-Headers \
         are not whitelisted by the resource's CORS spec.";
    custom_rejection("AccessForbidden", StatusCode::FORBIDDEN.as_u16(), message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_requested_headers_are_rejected() {
        let parse_headers = |header_count: usize| {
            let mut headers = HeaderMap::new();
            headers.insert(
                ACCESS_CONTROL_REQUEST_HEADERS,
                vec!["X-A"; header_count].join(",").parse().unwrap(),
            );
            parse_requested_header_names(&headers)
        };
        assert_eq!(
            parse_headers(PREFLIGHT_HEADERS_MAX).unwrap(),
            vec!["x-a"; PREFLIGHT_HEADERS_MAX]
        );
        assert_eq!(
            parse_headers(PREFLIGHT_HEADERS_MAX + 1).unwrap_err().code(),
            "AccessForbidden"
        );
    }
}

//! Which web pages may use a bucket (cross-origin resource sharing): a browser asks before it sends a request of another origin's page, and shows
//! the page only answers that say it may see them.
//!
//! Nothing here decides who may do what: whoever signs no request gets nothing by it.

mod rules;

pub use rules::{CorsRules, DOCUMENT, check};

use crate::errors::{self, Rejection, custom};
use crate::request::host;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, HeaderName,
    HeaderValue, ORIGIN, VARY,
};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode};
use parking_lot::Mutex;
use s3s::{Body, HttpResponse, S3ErrorCode};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_ops::Backend;
use tenfour_ops::users::ConfigRefresher;
use tenfour_types::BucketName;

/// What answers depend on where there are rules: caches have to know it, also of answers to requests that name no origin.
const VARY_VALUE: HeaderValue =
    HeaderValue::from_static("Origin, Access-Control-Request-Headers, Access-Control-Request-Method");

/// What can be asked for.
const METHODS: [&str; 5] = ["GET", "HEAD", "PUT", "POST", "DELETE"];

/// Pages send a few headers. Each is compared with all that a bucket's rules allow, and nobody has signed the question.
const HEADERS_MAX: usize = 100;

/// What browsers ask is answered by rules that are no older.
const RULES_MAX_AGE: Duration = Duration::from_secs(1);

/// Answers browsers, by the rules of buckets.
pub struct Cors {
    backend: Arc<dyn Backend>,
    refresher: ConfigRefresher,
    refreshed: Mutex<Option<Instant>>,
    domain: Option<String>,
}

/// A request that may come from a page, before it is answered.
pub struct CorsRequest {
    bucket: BucketName,
    origin: Option<HeaderValue>,
    method: Method,
}

impl Cors {
    /// Below this domain, hosts name buckets.
    pub fn new(backend: Arc<dyn Backend>, domain: Option<&String>) -> Self {
        let refresher = ConfigRefresher::new(backend.clone());
        Self { backend, refresher, refreshed: Mutex::default(), domain: domain.cloned() }
    }

    /// Whether a page may send the request that its browser describes. Nobody signs such a question.
    pub async fn preflight(&self, parts: &Parts) -> Result<HttpResponse, Rejection> {
        let insufficient = |text: String| custom("BadRequest", 400, text);
        let Some(origin) = parts.headers.get(ORIGIN) else {
            return Err(insufficient("Insufficient information. Origin request header needed.".to_owned()));
        };
        let method = header_str(&parts.headers, &ACCESS_CONTROL_REQUEST_METHOD);
        if !METHODS.contains(&method.unwrap_or_default()) {
            let text = format!("Invalid Access-Control-Request-Method: {}", method.unwrap_or("null"));
            return Err(insufficient(text));
        }
        let (method, requested) = (method.unwrap_or_default(), requested_headers(&parts.headers)?);
        let target = host::bucket_and_path(&parts.headers, &parts.uri, self.domain.as_deref());
        let Some((bucket, _)) = target else { return Err(not_enabled()) };
        let reply = |rules: Option<Arc<CorsRules>>| {
            let rules = rules.ok_or_else(not_enabled)?;
            let rule = rules.find(origin.to_str().unwrap_or_default(), method, &requested);
            let mut response = HttpResponse::new(Body::empty());
            rule.ok_or_else(not_allowed)?.add_headers(response.headers_mut(), origin);
            if !requested.is_empty()
                && let Ok(allowed) = HeaderValue::from_str(&requested.join(", "))
            {
                response.headers_mut().insert(ACCESS_CONTROL_ALLOW_HEADERS, allowed);
            }
            Ok(response)
        };
        let is_fresh = self.refreshed.lock().is_some_and(|at| at.elapsed() < RULES_MAX_AGE);
        let cached = reply(self.rules(&bucket));
        if is_fresh && cached.is_ok() {
            return cached;
        }
        // It may have been changed a moment ago.
        let started = Instant::now();
        match self.refresher.refreshed().await {
            Ok(_) => {
                *self.refreshed.lock() = Some(started);
                reply(self.rules(&bucket))
            }
            // A page that may send its request gets no more by it than who signs it may have.
            Err(error) => cached.map_err(|_| error.into()),
        }
    }

    /// What has to be known of a request, so that a page can be told of its answer. Nothing where no bucket has any rules.
    pub fn capture_request(&self, parts: &Parts) -> Option<CorsRequest> {
        if self.backend.config().settings.is_empty() && !parts.headers.contains_key(ORIGIN) {
            return None;
        }
        let (bucket, _) = host::bucket_and_path(&parts.headers, &parts.uri, self.domain.as_deref())?;
        Some(CorsRequest { bucket, origin: parts.headers.get(ORIGIN).cloned(), method: parts.method.clone() })
    }

    /// Lets a page see an answer, also one that refuses, if a rule of the bucket names its origin.
    pub fn add_headers(&self, request: &CorsRequest, headers: &mut HeaderMap) {
        let Some(rules) = self.rules(&request.bucket) else { return };
        headers.append(VARY, VARY_VALUE);
        let Some(origin) = &request.origin else { return };
        if let Some(rule) = rules.find(origin.to_str().unwrap_or_default(), request.method.as_str(), &[]) {
            rule.add_headers(headers, origin);
        }
    }

    fn rules(&self, bucket: &BucketName) -> Option<Arc<CorsRules>> {
        let config = self.backend.config();
        let bucket = config.buckets.get(bucket)?.id;
        CorsRules::for_bucket(config.settings.get(&bucket)?)
    }
}

fn header_str<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

/// The headers that the request would have, in lower case.
fn requested_headers(headers: &HeaderMap) -> Result<Vec<String>, Rejection> {
    let mut all = Vec::new();
    for value in headers.get_all(ACCESS_CONTROL_REQUEST_HEADERS) {
        let text = value.to_str().map_err(|_| {
            errors::rejection(
                S3ErrorCode::InvalidRequest,
                "Access-Control-Request-Headers contains invalid characters.",
            )
        })?;
        let names = text.split(',').map(str::trim).filter(|name| !name.is_empty());
        all.extend(names.map(str::to_ascii_lowercase));
        if all.len() > HEADERS_MAX {
            return Err(not_allowed());
        }
    }
    Ok(all)
}

fn not_enabled() -> Rejection {
    let status = StatusCode::FORBIDDEN.as_u16();
    custom("AccessForbidden", status, "CORSResponse: CORS is not enabled for this bucket.")
}

/// The text is Amazon's, with its misspelling: tools look for it.
fn not_allowed() -> Rejection {
    let text = "CORSResponse: This CORS request is not allowed. This is usually because the evalution of Origin, request method / \
                Access-Control-Request-Method or Access-Control-Request-Headers are not whitelisted by the resource's CORS spec.";
    custom("AccessForbidden", StatusCode::FORBIDDEN.as_u16(), text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_requested_headers_are_rejected() {
        let requested = |count: usize| {
            let mut headers = HeaderMap::new();
            headers.insert(ACCESS_CONTROL_REQUEST_HEADERS, vec!["X-A"; count].join(",").parse().unwrap());
            requested_headers(&headers)
        };
        assert_eq!(requested(HEADERS_MAX).unwrap(), vec!["x-a"; HEADERS_MAX]);
        assert_eq!(requested(HEADERS_MAX + 1).unwrap_err().code(), "AccessForbidden");
    }
}

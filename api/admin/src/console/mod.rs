//! Request handling for the web console's port. The port serves the console's pages without
//! authentication. It also serves the S3, IAM, STS and admin APIs, which require authentication.
//!
//! The pages and the APIs share one origin, so that the pages need no cross-origin requests. But
//! stored objects are then served from that origin too, and a script in an object could attack the
//! console. Each object is therefore served with headers that tell the browser to sandbox it. The
//! browser gives a sandboxed object a unique origin, and runs none of its scripts.

mod sign_in;

pub use crate::sts::oidc::code_flow::OAuthClient;
pub use sign_in::SignInConfig;

use crate::sts::oidc::Issuers;
use hyper::header::{
    ACCEPT, ALLOW, AUTHORIZATION, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG,
    HeaderName, HeaderValue, IF_NONE_MATCH, LOCATION, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
    X_FRAME_OPTIONS,
};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode};
use s3s::{Body, HttpResponse};
use serde_json::json;
use sign_in::SignInHandler;
use tenfour_console::Asset;
use tenfour_s3::HttpConfig;
use tenfour_s3::query::Query;

const PAGES_PREFIX: &str = "/-/console/";
/// Content security policy of the console's pages. It allows only resources from this gateway, and
/// no inline scripts or styles.
const PAGE_CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' blob: data:; \
     media-src 'self' blob:; connect-src 'self'; frame-ancestors 'none'; base-uri 'none'; \
     form-action 'none'";
/// Content security policy of a stored object opened as a document. The document can be viewed and
/// can start downloads, but cannot run scripts.
const OBJECT_CSP: &str = "sandbox allow-downloads";
const CROSS_ORIGIN_OPENER_POLICY: HeaderName =
    HeaderName::from_static("cross-origin-opener-policy");
/// The header in which a browser states how it will use the response. Scripts cannot forge this
/// header.
const SEC_FETCH_DEST: HeaderName = HeaderName::from_static("sec-fetch-dest");
/// `Sec-Fetch-Dest` values for which the browser runs the response as a script, in the origin of
/// the requesting page.
const SCRIPT_DESTINATIONS: [&str; 6] = [
    "script",
    "worker",
    "sharedworker",
    "serviceworker",
    "audioworklet",
    "paintworklet",
];

/// Settings specific to the console's listener.
#[derive(Clone, Debug, Default)]
pub struct ConsoleConfig {
    /// The public S3 port, used in the links that the console creates for sharing objects.
    pub s3_port: u16,
    /// Identity providers that users may sign in with, as an alternative to access keys.
    pub sign_in_providers: Vec<SignInConfig>,
}

/// Serves the console's pages and sign-in flow.
pub(crate) struct ConsoleHandler {
    /// JSON with the settings that the console page needs before sign-in.
    pre_sign_in_json: String,
    sign_in: SignInHandler,
}

impl ConsoleHandler {
    pub fn new(config: &ConsoleConfig, http_config: &HttpConfig, issuers: Issuers) -> Self {
        let to_provider_json = |provider: &SignInConfig| json!({ "name": provider.name, "url": provider.url, "role_arn": provider.role_arn });
        let pre_sign_in_json = json!({
            "region": http_config.region, "s3": { "port": config.s3_port, "tls": http_config.tls.is_some() },
            "providers": config.sign_in_providers.iter().map(to_provider_json).collect::<Vec<_>>(),
        });
        Self {
            pre_sign_in_json: pre_sign_in_json.to_string(),
            sign_in: SignInHandler::new(&config.sign_in_providers, issuers),
        }
    }

    /// Serves a request for a console page or for the sign-in flow. Also rejects a request that
    /// would load a stored object as a script. Returns `None` to pass any other request on to the
    /// S3 and admin APIs.
    ///
    /// `is_tls` says whether the browser used TLS.
    pub async fn serve_page(&self, parts: &Parts, is_tls: bool) -> Option<HttpResponse> {
        let path = parts.uri.path();
        if is_browser_request_for_root(parts) || path == PAGES_PREFIX.trim_end_matches('/') {
            return Some(redirect_response(PAGES_PREFIX));
        }
        let Some(page_path) = path.strip_prefix(PAGES_PREFIX) else {
            let message = "Scripts stored in buckets are not served on the console port. Load them from the \
                 S3 port.\n";
            return is_script_request(&parts.headers)
                .then(|| text_response(StatusCode::FORBIDDEN, message));
        };
        if !matches!(parts.method, Method::GET | Method::HEAD) {
            let mut response = text_response(
                StatusCode::METHOD_NOT_ALLOWED,
                "Console pages must be requested with GET.\n",
            );
            response
                .headers_mut()
                .insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            return Some(response);
        }
        let mut response = match page_path {
            "sign-in" => {
                let mut response = HttpResponse::new(Body::from(self.pre_sign_in_json.clone()));
                response
                    .headers_mut()
                    .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
                response
            }
            "sign-in/begin" => self.sign_in.redirect_to_provider(parts, is_tls).await,
            "sign-in/done" => self.sign_in.handle_callback(parts, is_tls).await,
            _ => match tenfour_console::find_asset(page_path) {
                Some(asset) => asset_response(asset, &parts.headers),
                None => text_response(
                    StatusCode::NOT_FOUND,
                    "Page not found. The console is at /-/console/\n",
                ),
            },
        };
        let headers = response.headers_mut();
        headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(PAGE_CSP));
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert(X_FRAME_OPTIONS, HeaderValue::from_static("DENY"));
        headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
        headers.insert(
            CROSS_ORIGIN_OPENER_POLICY,
            HeaderValue::from_static("same-origin"),
        );
        headers
            .entry(CACHE_CONTROL)
            .or_insert(HeaderValue::from_static("no-store"));
        Some(response)
    }
}

/// Whether a user opened the server's root URL in a browser. A ListBuckets request has the same
/// path, but is signed and does not accept HTML.
fn is_browser_request_for_root(parts: &Parts) -> bool {
    let accepts_html = |value: &HeaderValue| {
        value
            .to_str()
            .is_ok_and(|media_types| media_types.contains("text/html"))
    };
    parts.uri.path() == "/"
        && parts.method == Method::GET
        && parts.headers.get(ACCEPT).is_some_and(accepts_html)
        && !parts.headers.contains_key(AUTHORIZATION)
        && Query::parse(parts.uri.query()).is_some_and(|query| query.parameter_count() == 0)
}

/// Whether the browser would run the response as a script. The gateway must not serve a stored
/// object to such a request. The content security policy would not block the object, because it has
/// the same origin as the console's own scripts.
fn is_script_request(headers: &HeaderMap) -> bool {
    headers.get(SEC_FETCH_DEST).is_some_and(|destination| {
        SCRIPT_DESTINATIONS
            .iter()
            .any(|script_destination| destination == script_destination)
    })
}

/// Serves one of the console's static files. HTML is never cached. Other files are revalidated by
/// ETag.
fn asset_response(asset: &'static Asset, request_headers: &HeaderMap) -> HttpResponse {
    let if_none_match = request_headers
        .get(IF_NONE_MATCH)
        .and_then(|if_none_match| if_none_match.to_str().ok());
    let etag_matches =
        if_none_match.is_some_and(|if_none_match| if_none_match.contains(asset.etag));
    let is_html = asset.content_type.starts_with("text/html");
    let mut response = if etag_matches && !is_html {
        let mut response = HttpResponse::new(Body::empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else {
        HttpResponse::new(Body::from(bytes::Bytes::from_static(asset.bytes)))
    };
    let response_headers = response.headers_mut();
    response_headers.insert(CONTENT_TYPE, HeaderValue::from_static(asset.content_type));
    if !is_html {
        response_headers.insert(ETAG, HeaderValue::from_static(asset.etag));
        response_headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    }
    response
}

fn text_response(status: StatusCode, text: &'static str) -> HttpResponse {
    let mut response = HttpResponse::new(Body::from(text.to_owned()));
    *response.status_mut() = status;
    response.headers_mut().insert(
        CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    response
}

/// Redirects to the given URL, or to the console if the URL is not a valid header value.
fn redirect_response(location: &str) -> HttpResponse {
    let mut response = HttpResponse::new(Body::empty());
    *response.status_mut() = StatusCode::SEE_OTHER;
    let location =
        HeaderValue::from_str(location).unwrap_or(HeaderValue::from_static(PAGES_PREFIX));
    response.headers_mut().insert(LOCATION, location);
    response
}

/// Adds headers that sandbox a stored object. Without them, an object opened in the console's
/// origin could access the user's sign-in session.
pub(crate) fn add_sandbox_headers(headers: &mut HeaderMap) {
    headers.insert(
        CONTENT_SECURITY_POLICY,
        HeaderValue::from_static(OBJECT_CSP),
    );
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::Request;

    #[test]
    fn only_unsigned_browser_requests_for_root_are_redirected() {
        let is_redirected = |uri: &str, headers: &[(&str, &str)]| {
            let request = headers
                .iter()
                .fold(Request::get(uri), |request, (name, value)| {
                    request.header(*name, *value)
                });
            is_browser_request_for_root(&request.body(()).unwrap().into_parts().0)
        };
        let browser_accept = ("accept", "text/html,application/xhtml+xml,*/*;q=0.8");
        assert!(is_redirected("/", &[browser_accept]));
        assert!(
            !is_redirected("/", &[("accept", "*/*")])
                && !is_redirected("/", &[])
                && !is_redirected("/photos", &[browser_accept])
        );
        assert!(!is_redirected(
            "/",
            &[browser_accept, ("authorization", "AWS4-HMAC-SHA256 …")]
        ));
        assert!(!is_redirected("/?X-Amz-Signature=ab", &[browser_accept]));
    }
}

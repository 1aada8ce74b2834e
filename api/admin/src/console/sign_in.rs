//! Console sign-in with an OpenID Connect identity provider. The browser is redirected to the
//! provider, and comes back with an authorization code. The gateway exchanges that code for an ID
//! token. The console page then exchanges the token for credentials through STS.
//!
//! The gateway makes no access decision during sign-in, and stores no sign-in state. When the
//! browser returns from the provider, a secret in its cookie gives the gateway everything that it
//! needs. Any gateway with the same configuration can therefore finish a sign-in that another
//! gateway started.

use super::{OAuthClient, PAGES_PREFIX, redirect_response};
use crate::sts::oidc::Issuers;
use crate::sts::oidc::code_flow::{SignInAttempt, SignInError};
use hyper::header::{COOKIE, HOST, HeaderValue, SET_COOKIE};
use hyper::http::request::Parts;
use s3s::HttpResponse;
use tenfour_s3::query::{Query, percent_decode, percent_encode};
use tokio::sync::Semaphore;

/// Name of the cookie that holds the secret of a sign-in attempt.
const COOKIE_NAME: &str = "tenfour-sign-in";
const COOKIE_PATH: &str = "/-/console/sign-in";
/// Maximum duration of a sign-in attempt.
const ATTEMPT_TIMEOUT_SECONDS: u64 = 600;
/// Maximum number of concurrent requests to identity providers. The limit exists because
/// unauthenticated clients can trigger these requests.
const CONCURRENT_REQUESTS_MAX: usize = 8;

/// An identity provider for console sign-in.
#[derive(Clone, Debug)]
pub struct SignInConfig {
    /// Display name.
    pub name: String,
    /// Issuer URL, as registered in IAM.
    pub url: String,
    /// The OAuth client id and secret under which this cluster is registered with the provider.
    pub client: OAuthClient,
    /// The role that signed-in users assume.
    pub role_arn: String,
}

/// Redirects browsers to identity providers, and handles the callbacks.
pub struct SignInHandler {
    providers: Vec<SignInConfig>,
    issuers: Issuers,
    request_permits: Semaphore,
}

impl SignInHandler {
    pub fn new(providers: &[SignInConfig], issuers: Issuers) -> Self {
        Self {
            providers: providers.to_vec(),
            issuers,
            request_permits: Semaphore::new(CONCURRENT_REQUESTS_MAX),
        }
    }

    /// Redirects the browser to the provider named in the query.
    pub async fn redirect_to_provider(&self, parts: &Parts, is_tls: bool) -> HttpResponse {
        let start_attempt = async {
            let query = parse_query(parts);
            let provider_name = query.get("provider").unwrap_or_default();
            let provider = self
                .providers
                .iter()
                .find(|provider| provider.name == provider_name);
            let provider = provider.ok_or_else(|| SignInError::unknown_provider(provider_name))?;
            let _permit = self
                .request_permits
                .try_acquire()
                .map_err(|_| SignInError::too_many_sign_ins())?;
            let attempt = SignInAttempt::new();
            let authorization_url = provider
                .client
                .authorization_url(
                    self.issuers.for_url(&provider.url),
                    &attempt,
                    &build_callback_url(parts, is_tls),
                )
                .await?;
            let cookie_value = format!("{}.{}", attempt.secret(), percent_encode(&provider.name));
            Ok((authorization_url, cookie_value))
        };
        match start_attempt.await {
            Ok((authorization_url, cookie_value)) => with_sign_in_cookie(
                redirect_response(&authorization_url),
                &cookie_value,
                ATTEMPT_TIMEOUT_SECONDS,
                is_tls,
            ),
            Err(error) => error_redirect(&error),
        }
    }

    /// Handles the browser's return from the provider. Exchanges the authorization code for an ID
    /// token, and redirects to the console page with the token in the URL fragment.
    pub async fn handle_callback(&self, parts: &Parts, is_tls: bool) -> HttpResponse {
        let finish_attempt = async {
            let query = parse_query(parts);
            let (attempt, provider_name) =
                attempt_from_cookie(parts).ok_or_else(SignInError::attempt_expired)?;
            let provider = self
                .providers
                .iter()
                .find(|provider| provider.name == provider_name);
            let provider = provider.ok_or_else(|| SignInError::unknown_provider(&provider_name))?;
            if !attempt.matches_state(query.get("state").unwrap_or_default()) {
                return Err(SignInError::attempt_expired());
            }
            // All providers share the callback URL. Check the issuer, so that an authorization code
            // is sent only to the provider that issued it (RFC 9207).
            if query
                .get("iss")
                .is_some_and(|issuer| issuer != provider.url)
            {
                return Err(SignInError::rejected(
                    "the response's issuer is not the identity provider that the sign-in was started with",
                ));
            }
            if let Some(error_code) = query.get("error") {
                return Err(SignInError::rejected(
                    query.get("error_description").unwrap_or(error_code),
                ));
            }
            let authorization_code = query
                .get("code")
                .filter(|code| !code.is_empty())
                .ok_or_else(SignInError::attempt_expired)?;
            let _permit = self
                .request_permits
                .try_acquire()
                .map_err(|_| SignInError::too_many_sign_ins())?;
            let callback_url = build_callback_url(parts, is_tls);
            let id_token = provider
                .client
                .exchange_code(
                    self.issuers.for_url(&provider.url),
                    &attempt,
                    authorization_code,
                    &callback_url,
                )
                .await?;
            // The URL carries the provider's name, but not the role to assume. Anyone can craft
            // such a URL, so the page must take the role from the provider's configuration.
            let encoded_token = percent_encode(&id_token);
            let encoded_provider_name = percent_encode(&provider.name);
            Ok(format!(
                "{PAGES_PREFIX}#id_token={encoded_token}&provider={encoded_provider_name}"
            ))
        };
        let response = match finish_attempt.await {
            Ok(location) => redirect_response(&location),
            Err(error) => error_redirect(&error),
        };
        with_sign_in_cookie(response, "", 0, is_tls)
    }
}

fn parse_query(parts: &Parts) -> Query {
    Query::parse(parts.uri.query()).unwrap_or_default()
}

/// Redirects to the console page, which displays the error.
fn error_redirect(error: &SignInError) -> HttpResponse {
    let error = error.to_string();
    // The error may contain untrusted input. Log it as a string field, so that newlines are
    // escaped.
    tracing::info!(error, "console sign-in failed");
    redirect_response(&format!("{PAGES_PREFIX}#error={}", percent_encode(&error)))
}

/// Returns the callback URL, using the host name by which the browser reached this server.
fn build_callback_url(parts: &Parts, is_tls: bool) -> String {
    let host = parts
        .headers
        .get(HOST)
        .and_then(|host| host.to_str().ok())
        .unwrap_or_default();
    format!(
        "{}://{host}{PAGES_PREFIX}sign-in/done",
        if is_tls { "https" } else { "http" }
    )
}

/// Reads the sign-in attempt and its provider's name from the cookie.
fn attempt_from_cookie(parts: &Parts) -> Option<(SignInAttempt, String)> {
    let cookie_headers = parts
        .headers
        .get_all(COOKIE)
        .into_iter()
        .filter_map(|header_value| header_value.to_str().ok());
    let mut cookies = cookie_headers
        .flat_map(|cookie_header| cookie_header.split(';'))
        .filter_map(|cookie| cookie.trim().split_once('='));
    let (_, value) = cookies.find(|(name, _)| *name == COOKIE_NAME)?;
    let (secret, provider_name) = value.split_once('.')?;
    Some((
        SignInAttempt::from_secret(secret)?,
        percent_decode(provider_name, false)?,
    ))
}

fn with_sign_in_cookie(
    mut response: HttpResponse,
    cookie_value: &str,
    max_age_seconds: u64,
    is_tls: bool,
) -> HttpResponse {
    let secure_attribute = if is_tls { "; Secure" } else { "" };
    let cookie = format!(
        "{COOKIE_NAME}={cookie_value}; Path={COOKIE_PATH}; Max-Age={max_age_seconds}; HttpOnly; SameSite=Lax{secure_attribute}"
    );
    if let Ok(cookie) = HeaderValue::from_str(&cookie) {
        response.headers_mut().insert(SET_COOKIE, cookie);
    }
    response
}

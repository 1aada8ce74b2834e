//! Signing in with an identity provider: the page is sent there, and comes back with a token, for which STS gives it keys.
//!
//! The gateway decides nothing here, and keeps nothing: what it has to know when the browser comes back follows from a secret that the browser
//! has in a cookie. So any gateway with the same configuration can finish what another one began.

use super::{Client, PAGES_PREFIX, redirect};
use crate::sts::oidc::Issuers;
use crate::sts::oidc::code_flow::{SignInAttempt, SignInError};
use hyper::header::{COOKIE, HOST, HeaderValue, SET_COOKIE};
use hyper::http::request::Parts;
use s3s::HttpResponse;
use tenfour_s3::query::{Query, percent_decode, percent_encode};
use tokio::sync::Semaphore;

/// The cookie with the secret of an attempt.
const COOKIE_NAME: &str = "tenfour-sign-in";
/// Where it is sent.
const COOKIE_PATH: &str = "/-/console/sign-in";
/// An attempt takes no longer, seconds.
const ATTEMPT_SECONDS: u64 = 600;
/// Providers are asked for so many browsers at once: anybody can send them.
const CONCURRENT_REQUESTS_MAX: usize = 8;

/// An identity provider that people sign in with.
#[derive(Clone, Debug)]
pub struct SignInConfig {
    /// What the page calls it.
    pub name: String,
    /// Its issuer's URL, as IAM knows it.
    pub url: String,
    /// What it knows this cluster as, and by what.
    pub client: Client,
    /// The role that people have who sign in with it.
    pub role_arn: String,
}

/// Sends browsers to identity providers, and takes them back.
pub struct SignIn {
    providers: Vec<SignInConfig>,
    issuers: Issuers,
    permits: Semaphore,
}

impl SignIn {
    /// With these providers.
    pub fn new(providers: &[SignInConfig], issuers: Issuers) -> Self {
        Self { providers: providers.to_vec(), issuers, permits: Semaphore::new(CONCURRENT_REQUESTS_MAX) }
    }

    /// Sends a browser to the provider that the query names.
    pub async fn start(&self, parts: &Parts, is_tls: bool) -> HttpResponse {
        let started = async {
            let query = query(parts);
            let name = query.get("provider").unwrap_or_default();
            let provider = self.providers.iter().find(|provider| provider.name == name);
            let provider = provider.ok_or_else(|| SignInError::unknown(name))?;
            let _permit = self.permits.try_acquire().map_err(|_| SignInError::busy())?;
            let attempt = SignInAttempt::new();
            let to = provider
                .client
                .authorization_url(self.issuers.get(&provider.url), &attempt, &redirect_uri(parts, is_tls))
                .await?;
            let cookie = format!("{}.{}", attempt.secret(), percent_encode(&provider.name));
            Ok((to, cookie))
        };
        match started.await {
            Ok((to, cookie)) => with_cookie(redirect(&to), &cookie, ATTEMPT_SECONDS, is_tls),
            Err(error) => error_redirect(&error),
        }
    }

    /// Takes a browser back, and gives the page its token.
    pub async fn callback(&self, parts: &Parts, is_tls: bool) -> HttpResponse {
        let done = async {
            let query = query(parts);
            let (attempt, name) = attempt(parts).ok_or_else(SignInError::expired)?;
            let provider = self.providers.iter().find(|provider| provider.name == name);
            let provider = provider.ok_or_else(|| SignInError::unknown(&name))?;
            if !attempt.matches_state(query.get("state").unwrap_or_default()) {
                return Err(SignInError::expired());
            }
            // All providers send browsers to the same address: a code is for none but the one that gave it (RFC 9207).
            if query.get("iss").is_some_and(|issuer| issuer != provider.url) {
                return Err(SignInError::rejected("the response came from a different provider"));
            }
            if let Some(reason) = query.get("error") {
                return Err(SignInError::rejected(query.get("error_description").unwrap_or(reason)));
            }
            let code = query.get("code").filter(|code| !code.is_empty()).ok_or_else(SignInError::expired)?;
            let _permit = self.permits.try_acquire().map_err(|_| SignInError::busy())?;
            let callback_url = redirect_uri(parts, is_tls);
            let token = provider
                .client
                .exchange_code(self.issuers.get(&provider.url), &attempt, code, &callback_url)
                .await?;
            // Which role that is for is said by the configuration, not by an address that anybody can write.
            let (token, name) = (percent_encode(&token), percent_encode(&provider.name));
            Ok(format!("{PAGES_PREFIX}#id_token={token}&provider={name}"))
        };
        let response = match done.await {
            Ok(to) => redirect(&to),
            Err(error) => error_redirect(&error),
        };
        with_cookie(response, "", 0, is_tls)
    }
}

fn query(parts: &Parts) -> Query {
    Query::parse(parts.uri.query()).unwrap_or_default()
}

/// The page says what went wrong.
fn error_redirect(error: &SignInError) -> HttpResponse {
    let error = error.to_string();
    // As a text, whose line feeds are escaped: a part of it may be anybody's.
    tracing::info!(error, "console sign-in failed");
    redirect(&format!("{PAGES_PREFIX}#error={}", percent_encode(&error)))
}

/// Where the provider sends the browser afterwards: to this server, as the browser calls it.
fn redirect_uri(parts: &Parts, is_tls: bool) -> String {
    let host = parts.headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    format!("{}://{host}{PAGES_PREFIX}sign-in/done", if is_tls { "https" } else { "http" })
}

/// The attempt that a browser comes back from, and the name of its provider.
fn attempt(parts: &Parts) -> Option<(SignInAttempt, String)> {
    let cookies = parts.headers.get_all(COOKIE).into_iter().filter_map(|cookies| cookies.to_str().ok());
    let mut cookies =
        cookies.flat_map(|cookies| cookies.split(';')).filter_map(|cookie| cookie.trim().split_once('='));
    let (_, value) = cookies.find(|(name, _)| *name == COOKIE_NAME)?;
    let (secret, name) = value.split_once('.')?;
    Some((SignInAttempt::from_secret(secret)?, percent_decode(name, false)?))
}

fn with_cookie(mut response: HttpResponse, value: &str, seconds: u64, is_tls: bool) -> HttpResponse {
    let secure = if is_tls { "; Secure" } else { "" };
    let cookie = format!(
        "{COOKIE_NAME}={value}; Path={COOKIE_PATH}; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}"
    );
    if let Ok(cookie) = HeaderValue::from_str(&cookie) {
        response.headers_mut().insert(SET_COOKIE, cookie);
    }
    response
}

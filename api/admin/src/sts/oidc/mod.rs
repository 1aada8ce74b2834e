//! Identity providers (OpenID Connect): whether one of them issued a token, for whom, and to whom.
//!
//! A provider's keys are found by its discovery document and kept for an hour. A token by a key that is not among them makes them be read again,
//! but not more often than every ten seconds, whoever asks: anybody can send tokens.

pub mod code_flow;
mod fetch;
mod issuer;
mod jwt;

pub use issuer::{IdentityProviderConfig, Issuer, IssuerError, Issuers};
pub use jwt::Claims;

use fetch::Resource;
use jwt::{Key, UnverifiedToken};
use parking_lot::Mutex as Lock;
use serde::Deserialize;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tenfour_access::directory::OidcProvider;
use tenfour_types::Scaled as _;
use thiserror::Error;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Keys are read again when they are older.
const KEYS_TTL: Duration = Duration::from_secs(3600);
/// Keys are not asked for more often than this, whether that succeeds or fails.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(10);
/// Providers whose keys are kept; IAM has room for as many.
const PROVIDERS_MAX: usize = 100;
/// How far a provider's clock may be off, seconds.
const SKEW_SECONDS: u64 = 60;

/// Why a token is not taken.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TokenError {
    /// It is no token, or of no provider that is known.
    #[error("{0}")]
    Invalid(String),
    /// It was once good.
    #[error("Token expired: current date/time {now} must be before the expiration date/time {expires}")]
    Expired {
        /// Seconds since 1970.
        now: u64,
        /// Seconds since 1970.
        expires: u64,
    },
    /// The provider's keys could not be read. Why is for the log: anybody can send tokens.
    #[error("The identity provider could not be reached, or sent an invalid response")]
    Unreachable,
}

/// Why a provider's keys are not known.
#[derive(Debug, Error)]
enum ProviderError {
    #[error(transparent)]
    Unreachable(#[from] fetch::FetchError),
    #[error("{0}")]
    Malformed(&'static str),
}

impl From<ProviderError> for TokenError {
    fn from(error: ProviderError) -> Self {
        match error {
            ProviderError::Unreachable(_) => Self::Unreachable,
            ProviderError::Malformed(text) => invalid(text),
        }
    }
}

fn invalid(text: impl Into<String>) -> TokenError {
    TokenError::Invalid(text.into())
}

/// What is said of other texts.
pub const INVALID_JWT_MESSAGE: &str =
    "The ID Token provided is not a valid JWT. (You may see this error if you sent an Access Token)";

/// Who says that it issued a token; nothing proves it.
pub fn issuer(token: &str) -> Option<String> {
    UnverifiedToken::parse(token)?.issuer().map(str::to_owned)
}

/// What a token claims, if this provider issued it, for one of its clients, and it is valid now.
pub async fn claims(
    token: &str,
    provider: &OidcProvider,
    now_s: u64,
    issuers: &Issuers,
) -> Result<Claims, TokenError> {
    let token = UnverifiedToken::parse(token).ok_or_else(|| invalid(INVALID_JWT_MESSAGE))?;
    if token.issuer() != Some(provider.url.as_str()) {
        return Err(invalid("The token was issued by a different identity provider"));
    }
    let (cache, issuer) = (KeyCache::for_provider(&provider.url), issuers.get(&provider.url));
    let mut keys = cache.keys(false, issuer).await?;
    if token.verified_by(&keys).is_none() {
        keys = cache.keys(true, issuer).await?;
    }
    let no_key = || invalid("Couldn't retrieve verification key from your identity provider");
    let verified = token.verified_by(&keys).ok_or_else(no_key)?;
    let bad_signature = "The token's signature does not match the identity provider's key";
    let claims = verified.map_err(|_| invalid(bad_signature))?;
    check_validity_period(claims, now_s)?;
    if !audiences(claims).iter().any(|audience| provider.client_ids.contains(*audience)) {
        return Err(invalid("Incorrect token audience"));
    }
    if claims.get("sub").and_then(Value::as_str).is_none_or(str::is_empty) {
        return Err(invalid("Missing a required claim: sub"));
    }
    Ok(claims.clone())
}

/// For whom it was issued: the party that asked for it, if it says so, else all that it names.
pub fn audiences(claims: &Claims) -> Vec<&str> {
    match claims.get("azp").and_then(Value::as_str) {
        Some(party) => vec![party],
        None => claim_strings(claims.get("aud")),
    }
}

/// The texts of a claim: it, or those of its list.
pub fn claim_strings(claim: Option<&Value>) -> Vec<&str> {
    match claim {
        Some(Value::String(text)) => vec![text],
        Some(Value::Array(all)) => all.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    }
}

fn check_validity_period(claims: &Claims, now_s: u64) -> Result<(), TokenError> {
    // Providers write fractions too.
    let seconds =
        |name: &str| claims.get(name).and_then(Value::as_f64).map(|seconds| seconds.max(0.0) as u64);
    let expires = seconds("exp").ok_or_else(|| invalid("Missing a required claim: exp"))?;
    if expires.saturating_add(SKEW_SECONDS) <= now_s {
        return Err(TokenError::Expired { now: now_s, expires });
    }
    let latest = now_s.saturating_add(SKEW_SECONDS);
    if ["nbf", "iat"].into_iter().filter_map(seconds).any(|not_before| not_before > latest) {
        return Err(invalid(
            "Token is not valid yet: check the clocks of the identity provider and the gateway",
        ));
    }
    Ok(())
}

/// What is known of a provider's keys.
struct KeyCache {
    url: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_attempt: Option<Instant>,
    cached: Option<(Instant, Arc<Vec<Key>>)>,
    /// Why they could not be read when they were asked for last.
    error: Option<TokenError>,
}

impl State {
    fn keys(&self) -> Result<Arc<Vec<Key>>, TokenError> {
        match &self.cached {
            Some((at, keys)) if at.elapsed() < KEYS_TTL.scaled() => Ok(keys.clone()),
            _ => Err(self.error.clone().unwrap_or(TokenError::Unreachable)),
        }
    }
}

impl KeyCache {
    /// That of a provider: the same for all who ask, in the whole process.
    fn for_provider(url: &str) -> Arc<Self> {
        static ALL: LazyLock<Lock<HashMap<String, Arc<KeyCache>>>> = LazyLock::new(Lock::default);
        let mut all = ALL.lock();
        if let Some(cache) = all.get(url) {
            return cache.clone();
        }
        if all.len() >= PROVIDERS_MAX {
            // Some were of providers that were removed since. The others' are read again.
            all.clear();
        }
        let cache = Arc::new(Self { url: url.to_owned(), state: Mutex::default() });
        all.insert(url.to_owned(), cache.clone());
        cache
    }

    /// The keys; newer ones than are known, if that may be. Whoever waits for an answer has that one.
    async fn keys(&self, force_refresh: bool, issuer: Issuer<'_>) -> Result<Arc<Vec<Key>>, TokenError> {
        let mut state = self.state.lock().await;
        let recently_fetched =
            state.last_attempt.is_some_and(|at| at.elapsed() < MIN_FETCH_INTERVAL.scaled());
        if recently_fetched || !force_refresh && state.keys().is_ok() {
            return state.keys();
        }
        state.last_attempt = Some(Instant::now());
        match fetch_keys(issuer).await {
            Ok(keys) => state.cached = Some((Instant::now(), Arc::new(keys))),
            Err(error) => {
                tracing::warn!(provider = self.url, %error, "failed to fetch the keys of an identity provider");
                state.error = Some(error.into());
            }
        }
        state.keys()
    }
}

/// What a provider says of itself.
#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
    /// Where people sign in.
    authorization_endpoint: Option<String>,
    /// Where their browsers' codes are exchanged for tokens.
    token_endpoint: Option<String>,
    /// How the cluster may prove there who it is.
    #[serde(default)]
    token_endpoint_auth_methods_supported: Vec<String>,
}

/// Reads a provider's keys from the configured URL, or else from the one in its discovery document.
async fn fetch_keys(issuer: Issuer<'_>) -> Result<Vec<Key>, ProviderError> {
    let keys = match issuer.config.and_then(|config| config.jwks_url.as_deref()) {
        // The operator chose this URL, so it is trusted like the issuer's own.
        Some(url) => fetch::request(url, Issuer { url, ..issuer }, Resource::Keys).await?,
        None => fetch::request(&discovery(issuer).await?.jwks_uri, issuer, Resource::Keys).await?,
    };
    jwt::keys(&keys).ok_or(ProviderError::Malformed("The provider's keys are malformed"))
}

async fn discovery(issuer: Issuer<'_>) -> Result<Discovery, ProviderError> {
    let url = issuer.url;
    let at = format!("{}/.well-known/openid-configuration", url.trim_end_matches('/'));
    let document = fetch::request(&at, issuer, Resource::Discovery).await?;
    let discovery: Discovery = serde_json::from_slice(&document)
        .map_err(|_| ProviderError::Malformed("The provider's discovery document is malformed"))?;
    if discovery.issuer != url {
        return Err(ProviderError::Malformed(
            "The issuer in the provider's discovery document does not match its URL",
        ));
    }
    Ok(discovery)
}

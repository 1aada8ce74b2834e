//! Validates tokens from OpenID Connect identity providers: signature, validity period, issuer,
//! audience and subject.
//!
//! A provider's signing keys are located through its discovery document, and cached for an hour. A
//! token signed with an unknown key triggers a refresh. Unauthenticated clients can send such
//! tokens, so each provider's keys are refreshed at most once every ten seconds.

pub mod code_flow;
mod fetch;
mod issuer;
mod jwt;

pub use issuer::{IdentityProviderConfig, Issuer, IssuerError, Issuers};
pub use jwt::Claims;

use fetch::ProviderResource;
use jwt::{UnverifiedToken, VerificationKey};
use parking_lot::Mutex as SyncMutex;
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

/// How long a provider's signing keys are cached.
const KEYS_TTL: Duration = Duration::from_secs(3600);
/// Minimum interval between attempts to fetch one provider's keys.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of providers whose keys are cached. This equals IAM's limit on the number of
/// providers.
const CACHED_PROVIDERS_MAX: usize = 100;
/// Tolerated skew of a provider's clock.
const CLOCK_SKEW_SECONDS: u64 = 60;

/// Why a token was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TokenError {
    /// The token is malformed, or fails validation.
    #[error("{0}")]
    Invalid(String),
    #[error(
        "Token expired: current date/time {now} must be before the expiration date/time {expires}"
    )]
    Expired {
        /// Current time, in seconds since the Unix epoch.
        now: u64,
        /// The token's expiration time, in seconds since the Unix epoch.
        expires: u64,
    },
    /// The provider's keys could not be fetched. The cause is logged but not returned, because the
    /// caller is unauthenticated.
    #[error("The identity provider could not be reached, or sent an invalid response")]
    Unreachable,
}

/// Why a provider's discovery document or keys could not be read.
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
            ProviderError::Malformed(message) => invalid_token_error(message),
        }
    }
}

fn invalid_token_error(message: impl Into<String>) -> TokenError {
    TokenError::Invalid(message.into())
}

/// Error message for input that is not a JWT.
pub const INVALID_JWT_MESSAGE: &str = "The ID Token provided is not a valid JWT. (You may see this error if you sent an Access \
     Token)";

/// Returns a token's claimed issuer, without verifying it.
pub fn claimed_issuer(token: &str) -> Option<String> {
    UnverifiedToken::parse(token)?.issuer().map(str::to_owned)
}

/// Verifies that the token was issued by `provider`, is addressed to one of the provider's
/// registered client ids, and is currently valid. Returns the token's claims.
pub async fn verify_token(
    token: &str,
    provider: &OidcProvider,
    now_s: u64,
    issuers: &Issuers,
) -> Result<Claims, TokenError> {
    let token =
        UnverifiedToken::parse(token).ok_or_else(|| invalid_token_error(INVALID_JWT_MESSAGE))?;
    if token.issuer() != Some(provider.url.as_str()) {
        return Err(invalid_token_error(
            "The token's issuer (iss claim) does not match the identity provider's URL",
        ));
    }
    let key_cache = SigningKeyCache::for_provider(&provider.url);
    let issuer = issuers.for_url(&provider.url);
    let mut keys = key_cache.get_or_fetch(false, issuer).await?;
    if token.verify(&keys).is_none() {
        keys = key_cache.get_or_fetch(true, issuer).await?;
    }
    let no_key_error =
        || invalid_token_error("Couldn't retrieve verification key from your identity provider");
    let verification_result = token.verify(&keys).ok_or_else(no_key_error)?;
    let bad_signature_message = "The token's signature does not match the identity provider's key";
    let claims = verification_result.map_err(|_| invalid_token_error(bad_signature_message))?;
    check_validity_period(claims, now_s)?;
    if !audiences(claims)
        .iter()
        .any(|audience| provider.client_ids.contains(*audience))
    {
        return Err(invalid_token_error("Incorrect token audience"));
    }
    if claims
        .get("sub")
        .and_then(Value::as_str)
        .is_none_or(str::is_empty)
    {
        return Err(invalid_token_error("Missing a required claim: sub"));
    }
    Ok(claims.clone())
}

/// Returns the token's audiences. If the `azp` (authorized party) claim is present, it is the only
/// audience. Otherwise, the audiences are the values of `aud`.
pub fn audiences(claims: &Claims) -> Vec<&str> {
    match claims.get("azp").and_then(Value::as_str) {
        Some(authorized_party) => vec![authorized_party],
        None => claim_strings(claims.get("aud")),
    }
}

/// Returns the values of a claim, which may be one string or a list of strings.
pub fn claim_strings(claim: Option<&Value>) -> Vec<&str> {
    match claim {
        Some(Value::String(text)) => vec![text],
        Some(Value::Array(values)) => values.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    }
}

fn check_validity_period(claims: &Claims, now_s: u64) -> Result<(), TokenError> {
    // Some providers send fractional seconds.
    let time_claim_s = |name: &str| {
        claims
            .get(name)
            .and_then(Value::as_f64)
            .map(|seconds| seconds.max(0.0) as u64)
    };
    let expires_at_s =
        time_claim_s("exp").ok_or_else(|| invalid_token_error("Missing a required claim: exp"))?;
    if expires_at_s.saturating_add(CLOCK_SKEW_SECONDS) <= now_s {
        return Err(TokenError::Expired {
            now: now_s,
            expires: expires_at_s,
        });
    }
    let latest_allowed_start_s = now_s.saturating_add(CLOCK_SKEW_SECONDS);
    if ["nbf", "iat"]
        .into_iter()
        .filter_map(time_claim_s)
        .any(|not_before_s| not_before_s > latest_allowed_start_s)
    {
        return Err(invalid_token_error(
            "Token is not valid yet: check the clocks of the identity provider and the gateway",
        ));
    }
    Ok(())
}

/// The cached keys of one provider.
struct SigningKeyCache {
    provider_url: String,
    state: Mutex<KeyCacheState>,
}

#[derive(Default)]
struct KeyCacheState {
    last_fetch_attempt_at: Option<Instant>,
    cached_keys: Option<(Instant, Arc<Vec<VerificationKey>>)>,
    /// The error of the last failed fetch.
    last_fetch_error: Option<TokenError>,
}

impl KeyCacheState {
    fn unexpired_keys(&self) -> Result<Arc<Vec<VerificationKey>>, TokenError> {
        match &self.cached_keys {
            Some((fetched_at, keys)) if fetched_at.elapsed() < KEYS_TTL.scaled() => {
                Ok(keys.clone())
            }
            _ => Err(self
                .last_fetch_error
                .clone()
                .unwrap_or(TokenError::Unreachable)),
        }
    }
}

impl SigningKeyCache {
    /// Returns the process-wide cache for a provider.
    fn for_provider(url: &str) -> Arc<Self> {
        static CACHE_BY_PROVIDER_URL: LazyLock<SyncMutex<HashMap<String, Arc<SigningKeyCache>>>> =
            LazyLock::new(SyncMutex::default);
        let mut caches = CACHE_BY_PROVIDER_URL.lock();
        if let Some(cache) = caches.get(url) {
            return cache.clone();
        }
        if caches.len() >= CACHED_PROVIDERS_MAX {
            // IAM allows only `CACHED_PROVIDERS_MAX` providers, so some entries must belong to
            // deleted providers. Clear the whole map. The keys are fetched again on demand.
            caches.clear();
        }
        let cache = Arc::new(Self {
            provider_url: url.to_owned(),
            state: Mutex::default(),
        });
        caches.insert(url.to_owned(), cache.clone());
        cache
    }

    /// Returns the keys, first fetching them if they have expired or `force_refresh` is set.
    /// Fetches at most once per `MIN_FETCH_INTERVAL`. Concurrent callers share one fetch.
    async fn get_or_fetch(
        &self,
        force_refresh: bool,
        issuer: Issuer<'_>,
    ) -> Result<Arc<Vec<VerificationKey>>, TokenError> {
        let mut state = self.state.lock().await;
        let was_recently_attempted = state
            .last_fetch_attempt_at
            .is_some_and(|attempted_at| attempted_at.elapsed() < MIN_FETCH_INTERVAL.scaled());
        if was_recently_attempted || !force_refresh && state.unexpired_keys().is_ok() {
            return state.unexpired_keys();
        }
        state.last_fetch_attempt_at = Some(Instant::now());
        match fetch_keys(issuer).await {
            Ok(keys) => state.cached_keys = Some((Instant::now(), Arc::new(keys))),
            Err(error) => {
                tracing::warn!(
                    provider = self.provider_url,
                    %error,
                    "failed to fetch the keys of an identity provider"
                );
                state.last_fetch_error = Some(error.into());
            }
        }
        state.unexpired_keys()
    }
}

/// A provider's discovery document.
#[derive(Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    jwks_uri: String,
    /// Where users sign in.
    authorization_endpoint: Option<String>,
    /// Where authorization codes are exchanged for tokens.
    token_endpoint: Option<String>,
    /// Client authentication methods that the token endpoint accepts.
    #[serde(default)]
    token_endpoint_auth_methods_supported: Vec<String>,
}

/// Fetches a provider's keys from the configured `jwks_url`, or else from the URL in its discovery
/// document.
async fn fetch_keys(issuer: Issuer<'_>) -> Result<Vec<VerificationKey>, ProviderError> {
    let jwks_json = match issuer.config.and_then(|config| config.jwks_url.as_deref()) {
        // The operator configured `jwks_url`, so trust it like the issuer's own URL. It may be on
        // localhost, and the issuer's bearer token may be sent to it.
        Some(jwks_url) => {
            fetch::fetch_resource(
                jwks_url,
                Issuer {
                    url: jwks_url,
                    ..issuer
                },
                ProviderResource::SigningKeys,
            )
            .await?
        }
        None => {
            fetch::fetch_resource(
                &fetch_discovery_document(issuer).await?.jwks_uri,
                issuer,
                ProviderResource::SigningKeys,
            )
            .await?
        }
    };
    jwt::parse_key_set(&jwks_json).ok_or(ProviderError::Malformed(
        "The identity provider's key set (JWKS) is malformed",
    ))
}

async fn fetch_discovery_document(issuer: Issuer<'_>) -> Result<DiscoveryDocument, ProviderError> {
    let issuer_url = issuer.url;
    let discovery_url = format!(
        "{}/.well-known/openid-configuration",
        issuer_url.trim_end_matches('/')
    );
    let document_bytes =
        fetch::fetch_resource(&discovery_url, issuer, ProviderResource::Discovery).await?;
    let discovery_document: DiscoveryDocument =
        serde_json::from_slice(&document_bytes).map_err(|_| {
            ProviderError::Malformed("The identity provider's discovery document is malformed")
        })?;
    if discovery_document.issuer != issuer_url {
        return Err(ProviderError::Malformed(
            "The issuer in the provider's discovery document does not match the provider's URL",
        ));
    }
    Ok(discovery_document)
}

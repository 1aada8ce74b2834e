//! Browser sign-in through an identity provider, using the authorization code flow with PKCE
//! (OpenID Connect Core, RFC 6749 and RFC 7636).
//!
//! Each sign-in attempt has one random secret. The OAuth `state`, the `nonce` and the PKCE code
//! verifier are three different hashes of that secret. Knowing one hash reveals neither the secret
//! nor the other two hashes.

use super::fetch::{self, FormPost, ProviderResource};
use super::jwt::UnverifiedToken;
use super::{Issuer, ProviderError, fetch_discovery_document};
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde::Deserialize;
use tenfour_outbound::events::SecretToken;
use tenfour_s3::query::percent_encode;
use thiserror::Error;

/// Maximum number of characters of untrusted input that an error message may quote.
const QUOTED_CHARS_MAX: usize = 300;

/// A sign-in failure, worded for the end user.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("{0}")]
pub struct SignInError(String);

impl SignInError {
    /// No sign-in provider with this name is configured.
    pub fn unknown_provider(name: &str) -> Self {
        Self(format!(
            "The gateway's configuration has no [[sign_in]] entry named {:?}, so that identity \
             provider cannot be used",
            truncate_for_quoting(name)
        ))
    }

    pub fn too_many_sign_ins() -> Self {
        Self("Too many concurrent sign-ins. Try again in a few seconds".to_owned())
    }

    /// The browser's sign-in cookie is missing, or belongs to a different attempt than the
    /// provider's callback.
    pub fn attempt_expired() -> Self {
        Self(
            "This sign-in attempt has expired, or the browser does not accept cookies. Start again"
                .to_owned(),
        )
    }

    /// The sign-in failed for the given `reason`, which may be untrusted text from the provider.
    pub fn rejected(reason: &str) -> Self {
        Self(format!(
            "Sign-in with the identity provider failed: {}",
            truncate_for_quoting(reason)
        ))
    }
}

fn truncate_for_quoting(message: &str) -> String {
    message.chars().take(QUOTED_CHARS_MAX).collect()
}

impl From<ProviderError> for SignInError {
    fn from(error: ProviderError) -> Self {
        match error {
            // Anyone can start a sign-in without authenticating, so log the details of the failure
            // instead of revealing them to the browser.
            ProviderError::Unreachable(error) => {
                tracing::warn!(
                    error = error.to_string(),
                    "request to an identity provider failed"
                );
                let message = "The identity provider could not be reached, or sent an invalid response. See \
                     the gateway's log for details";
                Self(message.to_owned())
            }
            ProviderError::Malformed(message) => Self(message.to_owned()),
        }
    }
}

/// The OAuth client id and secret that this cluster uses with an identity provider.
#[derive(Clone, Debug)]
pub struct OAuthClient {
    pub id: String,
    /// `None` for a public OAuth client, which has no secret.
    pub secret: Option<SecretToken>,
}

/// A sign-in attempt, identified by a random secret.
pub struct SignInAttempt(String);

impl SignInAttempt {
    pub fn new() -> Self {
        Self(hex::encode(rand::random::<[u8; 32]>()))
    }

    /// Restores an attempt from its secret. Returns `None` if the secret is malformed.
    pub fn from_secret(secret: &str) -> Option<Self> {
        let is_valid = secret.len() == 64 && secret.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_valid.then(|| Self(secret.to_owned()))
    }

    pub fn secret(&self) -> &str {
        &self.0
    }

    /// Whether the `state` parameter of the provider's callback belongs to this attempt.
    pub fn matches_state(&self, state: &str) -> bool {
        state == self.hash_secret_for("state")
    }

    fn hash_secret_for(&self, purpose: &str) -> String {
        URL_SAFE_NO_PAD.encode(digest(&SHA256, format!("{purpose} {}", self.0).as_bytes()))
    }
}

impl OAuthClient {
    /// Returns the provider's login URL, to which the browser is sent. After the user has
    /// authenticated, the provider redirects to `redirect_uri`.
    pub async fn authorization_url(
        &self,
        issuer: Issuer<'_>,
        attempt: &SignInAttempt,
        redirect_uri: &str,
    ) -> Result<String, SignInError> {
        let authorization_endpoint = fetch_discovery_document(issuer)
            .await?
            .authorization_endpoint;
        let authorization_endpoint = authorization_endpoint.ok_or_else(|| {
            SignInError::rejected("the provider's discovery document has no authorization endpoint")
        })?;
        let code_challenge = URL_SAFE_NO_PAD.encode(digest(
            &SHA256,
            attempt.hash_secret_for("verifier").as_bytes(),
        ));
        let query = encode_form(&[
            ("response_type", "code"),
            ("scope", "openid profile email"),
            ("client_id", self.id.as_str()),
            ("redirect_uri", redirect_uri),
            ("state", attempt.hash_secret_for("state").as_str()),
            ("nonce", attempt.hash_secret_for("nonce").as_str()),
            ("code_challenge", code_challenge.as_str()),
            ("code_challenge_method", "S256"),
        ]);
        Ok(format!(
            "{authorization_endpoint}{}{query}",
            if authorization_endpoint.contains('?') {
                '&'
            } else {
                '?'
            }
        ))
    }

    /// Exchanges this attempt's authorization code for an ID token.
    pub async fn exchange_code(
        &self,
        issuer: Issuer<'_>,
        attempt: &SignInAttempt,
        authorization_code: &str,
        redirect_uri: &str,
    ) -> Result<String, SignInError> {
        #[derive(Deserialize)]
        struct TokenResponse {
            id_token: String,
        }
        let discovery_document = fetch_discovery_document(issuer).await?;
        let token_endpoint = discovery_document.token_endpoint.ok_or_else(|| {
            SignInError::rejected("the provider's discovery document has no token endpoint")
        })?;
        let code_verifier = attempt.hash_secret_for("verifier");
        let mut form_fields = vec![
            ("grant_type", "authorization_code"),
            ("code", authorization_code),
            ("redirect_uri", redirect_uri),
            ("code_verifier", code_verifier.as_str()),
        ];
        let supports_auth_method = |method: &str| {
            discovery_document
                .token_endpoint_auth_methods_supported
                .iter()
                .any(|supported_method| supported_method == method)
        };
        let mut authorization_header = None;
        if let Some(SecretToken(secret)) = &self.secret {
            if supports_auth_method("client_secret_post")
                && !supports_auth_method("client_secret_basic")
            {
                form_fields.push(("client_secret", secret.as_str()));
            } else {
                let basic_auth_credentials = format!(
                    "{}:{}",
                    encode_form_value(&self.id),
                    encode_form_value(secret)
                );
                authorization_header =
                    Some(format!("Basic {}", STANDARD.encode(basic_auth_credentials)));
            }
        }
        // Omit the `client_id` form field when using Basic authentication. Some providers treat the
        // field as a second authentication method, and RFC 6749 allows only one.
        if authorization_header.is_none() {
            form_fields.push(("client_id", self.id.as_str()));
        }
        let form_post = FormPost {
            encoded_body: encode_form(&form_fields),
            authorization_header,
        };
        let response_body = fetch::fetch_resource(
            &token_endpoint,
            issuer,
            ProviderResource::FormResponse(&form_post),
        )
        .await
        .map_err(ProviderError::from)?;
        let token_response: TokenResponse = serde_json::from_slice(&response_body).map_err(|_| {
            SignInError::rejected(
                "the provider's response has no ID token; check that the provider supports the `openid` scope",
            )
        })?;
        // Check only the nonce here. STS verifies the rest of the token later, when the web console
        // exchanges it for credentials. STS cannot check the nonce, because it does not know about
        // the sign-in attempt.
        let id_token = UnverifiedToken::parse(&token_response.id_token)
            .ok_or_else(|| SignInError::rejected("the provider's ID token cannot be parsed"))?;
        if id_token.string_claim("nonce") != Some(attempt.hash_secret_for("nonce").as_str()) {
            return Err(SignInError::rejected(
                "the provider's ID token belongs to a different sign-in attempt",
            ));
        }
        Ok(token_response.id_token)
    }
}

fn encode_form_value(value: &str) -> String {
    percent_encode(value).replace('/', "%2F")
}

fn encode_form(fields: &[(&str, &str)]) -> String {
    let encode_pair = |(name, value): &(&str, &str)| format!("{name}={}", encode_form_value(value));
    fields.iter().map(encode_pair).collect::<Vec<_>>().join("&")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_values_are_stable_and_hide_the_secret() {
        let attempt = SignInAttempt::new();
        let restored_attempt = SignInAttempt::from_secret(attempt.secret()).unwrap();
        assert_eq!(
            attempt.hash_secret_for("state"),
            restored_attempt.hash_secret_for("state")
        );
        assert_ne!(
            attempt.hash_secret_for("state"),
            attempt.hash_secret_for("nonce")
        );
        assert_ne!(
            attempt.hash_secret_for("state"),
            SignInAttempt::new().hash_secret_for("state")
        );
        assert_eq!(
            attempt.hash_secret_for("verifier").len(),
            43,
            "the verifier must have the minimum length that RFC 7636 requires"
        );
        assert!(
            restored_attempt.matches_state(&attempt.hash_secret_for("state"))
                && !restored_attempt.matches_state("")
        );
        assert!(
            SignInAttempt::from_secret("").is_none()
                && SignInAttempt::from_secret(&"x".repeat(64)).is_none()
        );
        assert_eq!(
            encode_form(&[("a", "b c/d&e"), ("f", "")]),
            "a=b%20c%2Fd%26e&f="
        );
    }
}

//! How a browser gets a token: the authorization code flow with a proof key (OpenID Connect Core, RFC 6749 and 7636).
//!
//! All that is sent to the provider follows from one secret of the attempt, by a hash: whoever sees what was sent learns neither the secret nor the
//! rest of it.

use super::fetch::{self, Post, Resource};
use super::jwt::Unverified;
use super::{Issuer, Unread, discovery};
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde::Deserialize;
use tenfour_outbound::events::Token;
use tenfour_s3::query::percent_encode;
use thiserror::Error;

/// So much is repeated of what somebody sent: anybody can ask.
const REPEATED_MAX: usize = 300;

/// Why somebody could not sign in, in words for him.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("{0}")]
pub struct SignInError(String);

impl SignInError {
    /// The configuration has none of this name.
    pub fn unknown(name: &str) -> Self {
        Self(format!("The gateway has no [[sign_in]] with the name {:?}", beginning(name)))
    }

    /// Too many sign in at once.
    pub fn busy() -> Self {
        Self("Too many people sign in at this moment: try again in a few seconds".to_owned())
    }

    /// The browser does not know that it has begun.
    pub fn too_late() -> Self {
        Self("This attempt to sign in is over, or the browser keeps no cookies: begin again".to_owned())
    }

    /// The provider refuses.
    pub fn refused(why: &str) -> Self {
        Self(format!("The identity provider refuses: {}", beginning(why)))
    }
}

fn beginning(text: &str) -> String {
    text.chars().take(REPEATED_MAX).collect()
}

impl From<Unread> for SignInError {
    fn from(error: Unread) -> Self {
        match error {
            // Whom the gateway reaches, and how, is for its log: anybody can begin to sign in.
            Unread::Silent(error) => {
                tracing::warn!(error = error.to_string(), "an identity provider could not be asked");
                let text = "The identity provider could not be reached, or did not answer as it should: the gateway's log says why";
                Self(text.to_owned())
            }
            Unread::Wrong(text) => Self(text.to_owned()),
        }
    }
}

/// What a provider knows this cluster as.
#[derive(Clone, Debug)]
pub struct Client {
    /// Its id.
    pub id: String,
    /// Its secret; none of a public client.
    pub secret: Option<Token>,
}

/// One attempt to sign in.
pub struct Attempt(String);

impl Attempt {
    /// A new one.
    pub fn begin() -> Self {
        Self(hex::encode(rand::random::<[u8; 32]>()))
    }

    /// The one with this secret.
    pub fn of(secret: &str) -> Option<Self> {
        let is_one = secret.len() == 64 && secret.bytes().all(|next| next.is_ascii_hexdigit());
        is_one.then(|| Self(secret.to_owned()))
    }

    /// By which it is known again.
    pub fn secret(&self) -> &str {
        &self.0
    }

    /// Whether an answer with this state is to it.
    pub fn is_answered_by(&self, state: &str) -> bool {
        state == self.derived("state")
    }

    fn derived(&self, what: &str) -> String {
        URL_SAFE_NO_PAD.encode(digest(&SHA256, format!("{what} {}", self.0).as_bytes()))
    }
}

impl Client {
    /// Where the browser is to go, so that the provider at this URL asks who sits there. `back` is where it goes afterwards.
    pub async fn begin(
        &self,
        issuer: Issuer<'_>,
        attempt: &Attempt,
        back: &str,
    ) -> Result<String, SignInError> {
        let at = discovery(issuer).await?.authorization_endpoint;
        let at = at.ok_or_else(|| SignInError::refused("it says of no page where people sign in"))?;
        let challenge = URL_SAFE_NO_PAD.encode(digest(&SHA256, attempt.derived("verifier").as_bytes()));
        let asked = form(&[
            ("response_type", "code"),
            ("scope", "openid profile email"),
            ("client_id", self.id.as_str()),
            ("redirect_uri", back),
            ("state", attempt.derived("state").as_str()),
            ("nonce", attempt.derived("nonce").as_str()),
            ("code_challenge", challenge.as_str()),
            ("code_challenge_method", "S256"),
        ]);
        Ok(format!("{at}{}{asked}", if at.contains('?') { '&' } else { '?' }))
    }

    /// The token for the code with which the browser came back from this attempt.
    pub async fn finish(
        &self,
        issuer: Issuer<'_>,
        attempt: &Attempt,
        code: &str,
        back: &str,
    ) -> Result<String, SignInError> {
        #[derive(Deserialize)]
        struct Answer {
            id_token: String,
        }
        let found = discovery(issuer).await?;
        let at = found
            .token_endpoint
            .ok_or_else(|| SignInError::refused("it says of no place where codes are exchanged"))?;
        let verifier = attempt.derived("verifier");
        let mut fields = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", back),
            ("code_verifier", verifier.as_str()),
        ];
        let takes =
            |method: &str| found.token_endpoint_auth_methods_supported.iter().any(|known| known == method);
        let mut authorization = None;
        if let Some(Token(secret)) = &self.secret {
            if takes("client_secret_post") && !takes("client_secret_basic") {
                fields.push(("client_secret", secret.as_str()));
            } else {
                let proof = format!("{}:{}", encoded(&self.id), encoded(secret));
                authorization = Some(format!("Basic {}", STANDARD.encode(proof)));
            }
        }
        // Some providers take a `client_id` beside Basic authentication for a second method, which RFC 6749 forbids.
        if authorization.is_none() {
            fields.push(("client_id", self.id.as_str()));
        }
        let post = Post { form: form(&fields), authorization };
        let answer = fetch::request(&at, issuer, Resource::Form(&post)).await.map_err(Unread::from)?;
        let answer: Answer = serde_json::from_slice(&answer)
            .map_err(|_| SignInError::refused("its answer has no token: does it know the scope `openid`?"))?;
        // STS verifies the rest of it. That it is of this attempt is known here alone.
        let token =
            Unverified::parse(&answer.id_token).ok_or_else(|| SignInError::refused("it gave no token"))?;
        if token.claim("nonce") != Some(attempt.derived("nonce").as_str()) {
            return Err(SignInError::refused("its token is of another attempt"));
        }
        Ok(answer.id_token)
    }
}

/// As forms have it.
fn encoded(text: &str) -> String {
    percent_encode(text).replace('/', "%2F")
}

fn form(fields: &[(&str, &str)]) -> String {
    let pair = |(name, value): &(&str, &str)| format!("{name}={}", encoded(value));
    fields.iter().map(pair).collect::<Vec<_>>().join("&")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_sent_follows_from_the_secret_and_tells_nothing_of_it() {
        let attempt = Attempt::begin();
        let again = Attempt::of(attempt.secret()).unwrap();
        assert_eq!(attempt.derived("state"), again.derived("state"));
        assert_ne!(attempt.derived("state"), attempt.derived("nonce"));
        assert_ne!(attempt.derived("state"), Attempt::begin().derived("state"));
        assert_eq!(attempt.derived("verifier").len(), 43, "as long as RFC 7636 wants it");
        assert!(again.is_answered_by(&attempt.derived("state")) && !again.is_answered_by(""));
        assert!(Attempt::of("").is_none() && Attempt::of(&"x".repeat(64)).is_none());
        assert_eq!(form(&[("a", "b c/d&e"), ("f", "")]), "a=b%20c%2Fd%26e&f=");
    }
}

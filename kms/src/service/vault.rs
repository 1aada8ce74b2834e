//! The transit engine of HashiCorp Vault and of OpenBao: the key stays there, and wraps what we are given.

use super::super::KeyError;
use super::client::{Answer, Client, Question};
use super::secret_file::{SecretFile, Text};
use super::{Made, decoded, key_of};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::{StatusCode, Uri};
use serde::Deserialize;
use serde_json::json;
use std::borrow::Cow;
use std::path::Path;
use tenfour_encryption::DataKey;

/// One engine.
pub struct Vault {
    mount: String,
    namespace: Option<HeaderValue>,
    token: SecretFile,
}

#[derive(Deserialize)]
struct Told<'a> {
    #[serde(default, borrow)]
    data: Data<'a>,
    #[serde(default)]
    errors: Vec<String>,
}

#[derive(Deserialize, Default)]
struct Data<'a> {
    #[serde(default, borrow)]
    plaintext: Cow<'a, str>,
    #[serde(default, borrow)]
    ciphertext: Cow<'a, str>,
}

impl Vault {
    /// The engine that is mounted there; `None`: no path or header can have these names.
    pub fn new(mount: &str, namespace: Option<&str>, token_file: &Path) -> Option<Self> {
        let mount = mount.trim_matches('/');
        format!("/v1/{mount}/")
            .parse::<Uri>()
            .ok()
            .filter(|uri| uri.query().is_none() && !mount.is_empty())?;
        let namespace = namespace.map(HeaderValue::from_str).transpose().ok()?;
        Some(Self { mount: mount.to_owned(), namespace, token: SecretFile::new(token_file) })
    }

    /// A new key, and what the engine makes of it.
    pub async fn make(&self, client: &Client, key: &str, context: &[u8]) -> Result<Made, KeyError> {
        let body = json!({ "bits": 256, "context": STANDARD.encode(context) });
        let answer = self.ask(client, "datakey/plaintext", key, &body.to_string()).await?;
        let told = self.read(&answer, key)?;
        Ok(Made { key: key_of(&decoded(&told.plaintext)?)?, wrapped: told.ciphertext.as_bytes().to_vec() })
    }

    /// The key that the engine has wrapped.
    pub async fn open(
        &self,
        client: &Client,
        key: &str,
        wrapped: &[u8],
        context: &[u8],
    ) -> Result<DataKey, KeyError> {
        let wrapped = std::str::from_utf8(wrapped).map_err(|_| KeyError::Damaged)?;
        let body = json!({ "ciphertext": wrapped, "context": STANDARD.encode(context) });
        let answer = self.ask(client, "decrypt", key, &body.to_string()).await?;
        key_of(&decoded(&self.read(&answer, key)?.plaintext)?)
    }

    /// A token that is refused may have been renewed a moment ago.
    async fn ask(&self, client: &Client, what: &str, key: &str, body: &str) -> Result<Answer, KeyError> {
        // It becomes part of a path.
        let is_known = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if key.is_empty() || !key.bytes().all(is_known) || key.starts_with('.') {
            return Err(KeyError::NoSuchKey(key.to_owned()));
        }
        let path = format!("/v1/{}/{what}/{key}", self.mount);
        let question = |token: &Text| {
            Ok(Question { path: path.clone(), headers: self.headers(token)?, body: body.to_owned().into() })
        };
        let token = self.token.text().await?;
        let answer = client.ask(&question(&token)?).await?;
        if answer.status == StatusCode::FORBIDDEN
            && let Some(newer) = self.token.newer(&token).await
        {
            return client.ask(&question(&newer)?).await;
        }
        Ok(answer)
    }

    fn headers(&self, token: &Text) -> Result<HeaderMap, KeyError> {
        let unusable =
            |_| KeyError::Unavailable("the token has characters that a header cannot have".to_owned());
        let mut token = HeaderValue::from_str(token.trim()).map_err(unusable)?;
        token.set_sensitive(true);
        let mut headers = HeaderMap::new();
        headers.insert("x-vault-token", token);
        headers.insert("x-vault-request", HeaderValue::from_static("true"));
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(namespace) = &self.namespace {
            headers.insert("x-vault-namespace", namespace.clone());
        }
        Ok(headers)
    }

    fn read<'a>(&self, answer: &'a Answer, key: &str) -> Result<Data<'a>, KeyError> {
        let told: Option<Told<'_>> = serde_json::from_slice(&answer.body).ok();
        if answer.status.is_success() {
            let unread = || KeyError::Unavailable("its answer is not that of a transit engine".to_owned());
            return told.map(|told| told.data).ok_or_else(unread);
        }
        let errors = told.map(|told| told.errors.join("; ")).unwrap_or_default();
        let says = |words: &str| errors.contains(words);
        Err(match answer.status {
            StatusCode::BAD_REQUEST if says("key not found") => KeyError::NoSuchKey(key.to_owned()),
            StatusCode::BAD_REQUEST if says("disallowed by policy") => KeyError::Disabled(key.to_owned()),
            StatusCode::BAD_REQUEST if says("authentication failed") || says("invalid ciphertext") => {
                KeyError::Damaged
            }
            // An expired token is the gateway's own fault, and passes when the token is renewed.
            StatusCode::FORBIDDEN if !says("invalid token") => {
                KeyError::Denied(format!("{}: {}", answer.status, errors.trim()))
            }
            StatusCode::NOT_FOUND => KeyError::Unavailable(format!("nothing is mounted at {:?}", self.mount)),
            status => KeyError::Unavailable(format!("it answers with {status}: {}", errors.trim())),
        })
    }
}

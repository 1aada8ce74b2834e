//! Client for the transit engine, the encryption service of HashiCorp Vault and OpenBao. The engine
//! wraps (encrypts) data keys with a named transit key, which never leaves the engine.

use super::super::KeyError;
use super::client::{KeyServiceClient, ServiceRequest, ServiceResponse};
use super::secret_file::{SecretFile, SecretText};
use super::{GeneratedKey, decode_base64, parse_key};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::{StatusCode, Uri};
use serde::Deserialize;
use serde_json::json;
use std::borrow::Cow;
use std::path::Path;
use tenfour_encryption::DataKey;

/// The settings for sending requests to one mounted transit engine.
pub struct VaultTransit {
    mount_path: String,
    namespace: Option<HeaderValue>,
    token_file: SecretFile,
}

#[derive(Deserialize)]
struct VaultResponse<'a> {
    #[serde(default, borrow)]
    data: TransitData<'a>,
    #[serde(default)]
    errors: Vec<String>,
}

#[derive(Deserialize, Default)]
struct TransitData<'a> {
    #[serde(default, borrow)]
    plaintext: Cow<'a, str>,
    #[serde(default, borrow)]
    ciphertext: Cow<'a, str>,
}

impl VaultTransit {
    /// Returns `None` if `mount_path` is not a valid URL path, or `namespace` is not a valid HTTP
    /// header value.
    pub fn new(mount_path: &str, namespace: Option<&str>, token_file: &Path) -> Option<Self> {
        let mount_path = mount_path.trim_matches('/');
        format!("/v1/{mount_path}/")
            .parse::<Uri>()
            .ok()
            .filter(|uri| uri.query().is_none() && !mount_path.is_empty())?;
        let namespace = namespace.map(HeaderValue::from_str).transpose().ok()?;
        Some(Self {
            mount_path: mount_path.to_owned(),
            namespace,
            token_file: SecretFile::new(token_file),
        })
    }

    /// Requests a new data key from the engine. Returns the key both in plaintext and wrapped with
    /// the transit key `key_name`.
    pub async fn generate_data_key(
        &self,
        client: &KeyServiceClient,
        key_name: &str,
        associated_data: &[u8],
    ) -> Result<GeneratedKey, KeyError> {
        let body = json!({ "bits": 256, "context": STANDARD.encode(associated_data) });
        let response = self
            .send_request(client, "datakey/plaintext", key_name, &body.to_string())
            .await?;
        let data = self.parse_response(&response, key_name)?;
        Ok(GeneratedKey {
            plaintext_key: parse_key(&decode_base64(&data.plaintext)?)?,
            wrapped_key: data.ciphertext.as_bytes().to_vec(),
        })
    }

    /// Sends a wrapped key to the engine to be unwrapped.
    pub async fn decrypt(
        &self,
        client: &KeyServiceClient,
        key_name: &str,
        wrapped_key: &[u8],
        associated_data: &[u8],
    ) -> Result<DataKey, KeyError> {
        let ciphertext = std::str::from_utf8(wrapped_key).map_err(|_| KeyError::Damaged)?;
        let body = json!({ "ciphertext": ciphertext, "context": STANDARD.encode(associated_data) });
        let response = self
            .send_request(client, "decrypt", key_name, &body.to_string())
            .await?;
        parse_key(&decode_base64(
            &self.parse_response(&response, key_name)?.plaintext,
        )?)
    }

    /// Sends a request. On a 403, retries once if the token file now holds a different token.
    async fn send_request(
        &self,
        client: &KeyServiceClient,
        operation: &str,
        key_name: &str,
        body: &str,
    ) -> Result<ServiceResponse, KeyError> {
        // Validate the key name, because it becomes part of the URL path.
        let is_allowed_in_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if key_name.is_empty()
            || !key_name.bytes().all(is_allowed_in_name)
            || key_name.starts_with('.')
        {
            return Err(KeyError::NoSuchKey(key_name.to_owned()));
        }
        let path = format!("/v1/{}/{operation}/{key_name}", self.mount_path);
        let build_request = |token: &SecretText| {
            Ok(ServiceRequest {
                path: path.clone(),
                headers: self.request_headers(token)?,
                body: body.to_owned().into(),
            })
        };
        let token = self.token_file.cached_text().await?;
        let response = client.send(&build_request(&token)?).await?;
        if response.status == StatusCode::FORBIDDEN
            && let Some(renewed_token) = self.token_file.reload_if_changed(&token).await
        {
            return client.send(&build_request(&renewed_token)?).await;
        }
        Ok(response)
    }

    fn request_headers(&self, token: &SecretText) -> Result<HeaderMap, KeyError> {
        let invalid_token_error = |_| {
            KeyError::Unavailable(
                "the Vault token contains characters that are not allowed in an HTTP header"
                    .to_owned(),
            )
        };
        let mut token_header = HeaderValue::from_str(token.trim()).map_err(invalid_token_error)?;
        token_header.set_sensitive(true);
        let mut headers = HeaderMap::new();
        headers.insert("x-vault-token", token_header);
        headers.insert("x-vault-request", HeaderValue::from_static("true"));
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(namespace) = &self.namespace {
            headers.insert("x-vault-namespace", namespace.clone());
        }
        Ok(headers)
    }

    fn parse_response<'a>(
        &self,
        response: &'a ServiceResponse,
        key_name: &str,
    ) -> Result<TransitData<'a>, KeyError> {
        let vault_response: Option<VaultResponse<'_>> = serde_json::from_slice(&response.body).ok();
        if response.status.is_success() {
            let malformed_response_error = || {
                KeyError::Unavailable(
                    "the key service's response is not a valid Vault transit engine response"
                        .to_owned(),
                )
            };
            return vault_response
                .map(|vault_response| vault_response.data)
                .ok_or_else(malformed_response_error);
        }
        let error_text = vault_response
            .map(|vault_response| vault_response.errors.join("; "))
            .unwrap_or_default();
        let error_text_contains = |phrase: &str| error_text.contains(phrase);
        Err(match response.status {
            StatusCode::BAD_REQUEST if error_text_contains("key not found") => {
                KeyError::NoSuchKey(key_name.to_owned())
            }
            StatusCode::BAD_REQUEST if error_text_contains("disallowed by policy") => {
                KeyError::Disabled(key_name.to_owned())
            }
            StatusCode::BAD_REQUEST
                if error_text_contains("authentication failed")
                    || error_text_contains("invalid ciphertext") =>
            {
                KeyError::Damaged
            }
            // Vault also returns 403 for an invalid or expired token. That failure is temporary,
            // because the token can be renewed, so the last match arm reports it as `Unavailable`.
            StatusCode::FORBIDDEN if !error_text_contains("invalid token") => {
                KeyError::DeniedByService(format!("{}: {}", response.status, error_text.trim()))
            }
            StatusCode::NOT_FOUND => KeyError::Unavailable(format!(
                "Vault has no secrets engine mounted at {:?}",
                self.mount_path
            )),
            status => KeyError::Unavailable(format!(
                "the key service responded with {status}: {}",
                error_text.trim()
            )),
        })
    }
}

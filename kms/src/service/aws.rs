//! Client for key services that implement the JSON API of AWS KMS.

use super::super::KeyError;
use super::client::{KeyServiceClient, ServiceRequest, ServiceResponse};
use super::secret_file::SecretFile;
use super::{GeneratedKey, decode_base64, parse_key};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::Uri;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use serde::Deserialize;
use serde_json::{Value, json};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::SystemTime;
use tenfour_encryption::DataKey;
use tenfour_types::sigv4::{CanonicalRequest, Signer, sha256_hex};

const DEFAULT_PROFILE: &str = "default";

/// An AWS KMS-compatible endpoint.
pub struct AwsKms {
    region: String,
    credentials_file: SecretFile,
    profile: Option<String>,
}

/// AWS credentials, parsed from lines such as `access_key = "AKIA…"` or AWS's own
/// `aws_access_key_id = AKIA…`.
#[derive(Clone, Copy, Default)]
struct Credentials<'a> {
    access_key: &'a str,
    secret_key: &'a str,
    session_token: Option<&'a str>,
}

#[derive(Deserialize)]
struct KmsResponse<'a> {
    #[serde(rename = "Plaintext", default, borrow)]
    plaintext: Cow<'a, str>,
    #[serde(rename = "CiphertextBlob", default, borrow)]
    ciphertext: Cow<'a, str>,
}

impl AwsKms {
    pub fn new(region: &str, credentials_file: &Path, profile: Option<String>) -> Self {
        Self {
            region: region.to_owned(),
            credentials_file: SecretFile::new(credentials_file),
            profile,
        }
    }

    /// Asks the service to generate a key. Returns the key both in plaintext and wrapped
    /// (encrypted) with the KMS key `key_id`.
    pub async fn generate_data_key(
        &self,
        client: &KeyServiceClient,
        key_id: &str,
        encryption_context: Option<&str>,
    ) -> Result<GeneratedKey, KeyError> {
        let body = json!({ "KeyId": key_id, "KeySpec": "AES_256", "EncryptionContext": parse_encryption_context(encryption_context)? });
        let response = self
            .send_signed_request(client, "GenerateDataKey", &body)
            .await?;
        let kms_response = parse_response(&response, key_id)?;
        Ok(GeneratedKey {
            plaintext_key: parse_key(&decode_base64(&kms_response.plaintext)?)?,
            wrapped_key: decode_base64(&kms_response.ciphertext)?.to_vec(),
        })
    }

    /// Asks the service to unwrap a key.
    ///
    /// `key_id` is used only in error messages. It is not sent, because it may be an alias that now
    /// points to a different KMS key. The service does not need it, because `wrapped_key`
    /// identifies the KMS key that encrypted it.
    pub async fn decrypt(
        &self,
        client: &KeyServiceClient,
        key_id: &str,
        wrapped_key: &[u8],
        encryption_context: Option<&str>,
    ) -> Result<DataKey, KeyError> {
        let ciphertext_base64 = STANDARD.encode(wrapped_key);
        let body = json!({ "CiphertextBlob": ciphertext_base64, "EncryptionContext": parse_encryption_context(encryption_context)? });
        let response = self.send_signed_request(client, "Decrypt", &body).await?;
        parse_key(&decode_base64(
            &parse_response(&response, key_id)?.plaintext,
        )?)
    }

    async fn send_signed_request(
        &self,
        client: &KeyServiceClient,
        operation: &str,
        body: &Value,
    ) -> Result<ServiceResponse, KeyError> {
        let credentials_text = self.credentials_file.cached_text().await?;
        let credentials = Credentials::parse(&credentials_text, self.profile.as_deref())
            .map_err(|error| KeyError::Unavailable(error.to_string()))?;
        let body = body.to_string();
        let headers =
            self.signed_request_headers(client.base_url(), &credentials, operation, &body);
        let headers = headers.map_err(|error| KeyError::Unavailable(error.to_string()))?;
        client
            .send(&ServiceRequest {
                path: "/".to_owned(),
                headers,
                body: body.into(),
            })
            .await
    }

    fn signed_request_headers(
        &self,
        base_url: &str,
        credentials: &Credentials<'_>,
        operation: &str,
        body: &str,
    ) -> Result<HeaderMap, hyper::http::Error> {
        let base_uri: Uri = base_url.parse().unwrap_or_default();
        let host = base_uri
            .authority()
            .map_or("", hyper::http::uri::Authority::as_str);
        let amz_target = format!("TrentService.{operation}");
        let mut signed_headers = vec![
            ("content-type", "application/x-amz-json-1.1"),
            ("host", host),
            ("x-amz-target", amz_target.as_str()),
        ];
        signed_headers.extend(
            credentials
                .session_token
                .map(|token| ("x-amz-security-token", token.trim())),
        );
        let signer = Signer {
            access_key: credentials.access_key,
            secret_key: credentials.secret_key,
            region: &self.region,
            service: "kms",
        };
        let path = format!("{}/", base_uri.path().trim_end_matches('/'));
        let request = CanonicalRequest {
            method: "POST",
            path: &path,
            query: "",
            headers: &signed_headers,
            payload_hash: &sha256_hex(body.as_bytes()),
        };
        let mut headers = HeaderMap::new();
        for (name, value) in signer.sign(&request, SystemTime::now()) {
            headers.insert(HeaderName::try_from(name)?, HeaderValue::from_str(&value)?);
        }
        Ok(headers)
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "profile {0:?} in the AWS KMS credentials file lacks `access_key` or `secret_key`: check the file and \
     the `profile` option"
)]
struct IncompleteProfileError(String);

impl<'a> Credentials<'a> {
    /// Reads the credentials of one profile. If `profile` is `None`, uses the file's only profile,
    /// or `default` if there are several. Lines before the first section header belong to
    /// `default`.
    fn parse(text: &'a str, profile: Option<&str>) -> Result<Self, IncompleteProfileError> {
        let mut profiles = BTreeMap::<&str, Self>::new();
        let mut current_profile = DEFAULT_PROFILE;
        for line in text.lines().map(str::trim) {
            if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
                current_profile = name.trim().strip_prefix("profile ").unwrap_or(name).trim();
                continue;
            }
            let Some((name, value)) = line.split_once('=') else {
                continue;
            };
            let value = value.trim().trim_matches('"');
            match name.trim() {
                "access_key" | "aws_access_key_id" => {
                    profiles.entry(current_profile).or_default().access_key = value;
                }
                "secret_key" | "aws_secret_access_key" => {
                    profiles.entry(current_profile).or_default().secret_key = value;
                }
                "session_token" | "aws_session_token" => {
                    profiles.entry(current_profile).or_default().session_token = Some(value);
                }
                _ => {}
            }
        }
        let only_profile = profiles
            .keys()
            .next()
            .copied()
            .filter(|_| profiles.len() == 1);
        let profile_name = profile.or(only_profile).unwrap_or(DEFAULT_PROFILE);
        let credentials = profiles.get(profile_name).filter(|credentials| {
            !credentials.access_key.is_empty() && !credentials.secret_key.is_empty()
        });
        credentials
            .copied()
            .ok_or_else(|| IncompleteProfileError(profile_name.to_owned()))
    }
}

/// Parses the client's encryption context, which must be a JSON object with string values.
fn parse_encryption_context(
    encryption_context: Option<&str>,
) -> Result<BTreeMap<String, String>, KeyError> {
    let invalid_context_error = |_| {
        KeyError::Rejected(
            "the encryption context must be a JSON object with string values".to_owned(),
        )
    };
    encryption_context.map_or_else(
        || Ok(BTreeMap::new()),
        |json| serde_json::from_str(json).map_err(invalid_context_error),
    )
}

fn parse_response<'a>(
    response: &'a ServiceResponse,
    key_id: &str,
) -> Result<KmsResponse<'a>, KeyError> {
    if response.status.is_success() {
        let malformed_response_error = |_| {
            KeyError::Unavailable(
                "the key service's response is not a valid AWS KMS response".to_owned(),
            )
        };
        return serde_json::from_slice(&response.body).map_err(malformed_response_error);
    }
    let error_body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    // Implementations name this field `message`, `Message`, or both.
    let message = error_body["message"]
        .as_str()
        .or(error_body["Message"].as_str())
        .unwrap_or_default();
    let error_type = error_body["__type"].as_str().unwrap_or_default();
    // Some implementations prefix the error type with a service name.
    Err(match error_type.rsplit('#').next().unwrap_or_default() {
        "AccessDeniedException" | "AccessDenied" => KeyError::DeniedByService(message.to_owned()),
        "NotFoundException" | "InvalidArnException" => KeyError::NoSuchKey(key_id.to_owned()),
        "DisabledException" | "KMSInvalidStateException" => KeyError::Disabled(key_id.to_owned()),
        "InvalidCiphertextException" | "IncorrectKeyException" => KeyError::Damaged,
        error_type => KeyError::Unavailable(format!(
            "the key service responded with {} {error_type}: {message}",
            response.status
        )),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_parse_in_both_formats() {
        let tenfour_format_credentials =
            Credentials::parse("access_key = \"AK\"\nsecret_key = \"a=b\"\n", None).unwrap();
        assert_eq!(
            (
                tenfour_format_credentials.access_key,
                tenfour_format_credentials.secret_key,
                tenfour_format_credentials.session_token
            ),
            ("AK", "a=b", None)
        );
        let aws_format_text = "[default]\naws_access_key_id = AK\naws_secret_access_key=s\naws_session_token = \
             t\nregion = x\n";
        let aws_format_credentials = Credentials::parse(aws_format_text, None).unwrap();
        assert_eq!(
            (
                aws_format_credentials.access_key,
                aws_format_credentials.secret_key,
                aws_format_credentials.session_token
            ),
            ("AK", "s", Some("t"))
        );
        assert!(Credentials::parse("access_key = \"AK\"", None).is_err());
    }

    #[test]
    fn profiles_are_not_mixed() {
        let default_profile = "[default]\naws_access_key_id = D\naws_secret_access_key = d\n";
        let kms_profile = "[profile kms]\naws_access_key_id = K\naws_secret_access_key = k\naws_session_token = \
             t\n";
        let parse_profile = |text: &str, profile| {
            let credentials = Credentials::parse(text, profile).ok()?;
            Some(
                [
                    credentials.access_key,
                    credentials.secret_key,
                    credentials.session_token.unwrap_or("-"),
                ]
                .concat(),
            )
        };
        for text in [
            format!("{default_profile}{kms_profile}"),
            format!("{kms_profile}{default_profile}"),
        ] {
            assert_eq!(parse_profile(&text, None).as_deref(), Some("Dd-"));
            assert_eq!(parse_profile(&text, Some("kms")).as_deref(), Some("Kkt"));
            assert_eq!(parse_profile(&text, Some("missing")), None);
        }
        assert_eq!(parse_profile(kms_profile, None).as_deref(), Some("Kkt"));
        assert_eq!(
            parse_profile(
                &format!(
                    "{kms_profile}{}",
                    default_profile.replace("default", "second")
                ),
                None
            ),
            None
        );
    }

    #[test]
    fn context_must_be_an_object_of_strings() {
        assert_eq!(
            parse_encryption_context(Some("{\"a\":\"b\"}")).unwrap()["a"],
            "b"
        );
        assert!(parse_encryption_context(None).unwrap().is_empty());
        assert!(parse_encryption_context(Some("{\"a\":1}")).is_err());
    }

    #[test]
    fn signature_covers_the_path_prefix() {
        let kms = AwsKms::new("eu-1", Path::new("unused"), None);
        let credentials = Credentials {
            access_key: "AK",
            secret_key: "s",
            session_token: None,
        };
        let signer = Signer {
            access_key: "AK",
            secret_key: "s",
            region: "eu-1",
            service: "kms",
        };
        for (url, path) in [
            ("https://kms.example", "/"),
            ("https://kms.example/prefix", "/prefix/"),
        ] {
            let headers = kms
                .signed_request_headers(url, &credentials, "Decrypt", "{}")
                .unwrap();
            let header = |name: &str| headers[name].to_str().unwrap();
            let request = CanonicalRequest {
                method: "POST",
                path,
                query: "",
                headers: &["content-type", "host", "x-amz-date", "x-amz-target"]
                    .map(|name| (name, header(name))),
                payload_hash: &sha256_hex(b"{}"),
            };
            assert_eq!(
                header("authorization"),
                signer.authorization_header(&request, header("x-amz-date"))
            );
        }
    }
}

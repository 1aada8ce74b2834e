//! The `[[sign_in]]` sections of a gateway's configuration file, which define identity providers
//! for console sign-in.

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use tenfour_admin::console::{OAuthClient, SignInConfig};
use tenfour_outbound::events::SecretToken;

/// One OpenID Connect identity provider. It must also be registered in IAM, and the trust policy of
/// `role_arn` must allow it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignInSection {
    /// The name shown in the console.
    pub name: String,
    /// The issuer's URL, as passed to `aws iam create-open-id-connect-provider`.
    pub url: String,
    /// The OAuth client id under which this cluster is registered with the provider.
    pub client_id: String,
    /// File with the OAuth client secret; unset for a public client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret_file: Option<PathBuf>,
    /// The role that users assume when they sign in with this provider.
    pub role_arn: String,
}

impl SignInSection {
    /// Validates the section and reads the client secret.
    pub fn to_config(&self) -> Result<SignInConfig> {
        let Self {
            name,
            url,
            client_id,
            client_secret_file,
            role_arn,
        } = self;
        if name.is_empty() || !(url.starts_with("https://") || url.starts_with("http://")) {
            bail!(
                "[[sign_in]] {name:?}: `name` must not be empty, and `url` must be an HTTP(S) URL such as \
                 https://id.example/realms/people"
            );
        }
        if !role_arn.starts_with("arn:aws:iam::") || !role_arn.contains(":role/") {
            bail!(
                "[[sign_in]] {name:?}: role_arn = {role_arn:?} is not a role ARN such as \
                 arn:aws:iam::000000000000:role/console"
            );
        }
        let read_secret = |path: &PathBuf| {
            let text = std::fs::read_to_string(path);
            text.with_context(|| {
                format!(
                    "[[sign_in]] {name:?}: failed to read the secret file {}",
                    path.display()
                )
            })
        };
        let secret = client_secret_file.as_ref().map(read_secret).transpose()?;
        let secret = secret.map(|secret| SecretToken(secret.trim().to_owned()));
        Ok(SignInConfig {
            name: name.clone(),
            url: url.clone(),
            client: OAuthClient {
                id: client_id.clone(),
                secret,
            },
            role_arn: role_arn.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn provider_requires_url_and_role_arn() {
        let build_section = |url: &str, role_arn: &str| SignInSection {
            name: "Company".into(),
            url: url.into(),
            client_id: "tenfour".into(),
            client_secret_file: None,
            role_arn: role_arn.into(),
        };
        let role_arn = "arn:aws:iam::000000000000:role/console";
        assert_eq!(
            build_section("https://id.example", role_arn)
                .to_config()
                .unwrap()
                .client
                .id,
            "tenfour"
        );
        let error_text = |section: SignInSection| section.to_config().unwrap_err().to_string();
        assert!(error_text(build_section("id.example", role_arn)).contains("https://id.example"));
        assert!(
            error_text(build_section("https://id.example", "console"))
                .contains("is not a role ARN")
        );
        let missing_secret_section = SignInSection {
            client_secret_file: Some("/none/secret".into()),
            ..build_section("https://id.example", role_arn)
        };
        assert!(error_text(missing_secret_section).contains("/none/secret"));
    }
}

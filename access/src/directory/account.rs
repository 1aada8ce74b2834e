//! Operations on the IAM account's alias and its OpenID Connect identity providers. The operations
//! do not modify the `Directory`. They return the changes, and the caller commits them.

use super::Directory;
use super::changes::{CreationInfo, DirectoryChanges};
use super::documents::{Account, Document as _, OidcProvider};
use super::error::IamError;
use super::names::check_tags;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of identity providers.
const PROVIDERS_MAX: usize = 100;
/// Maximum number of client ids (audiences) per provider.
const CLIENT_IDS_MAX: usize = 100;
/// Maximum number of certificate thumbprints per provider.
const THUMBPRINTS_MAX: usize = 5;
/// Maximum length of an issuer URL or client id, in characters.
const URL_OR_CLIENT_ID_CHARS_MAX: usize = 255;

fn validate_provider(provider: &OidcProvider) -> Result<(), IamError> {
    let is_sha1_hex = |thumbprint: &String| {
        thumbprint.len() == 40 && thumbprint.bytes().all(|byte| byte.is_ascii_hexdigit())
    };
    let is_valid_client_id =
        |client_id: &String| (1..=URL_OR_CLIENT_ID_CHARS_MAX).contains(&client_id.chars().count());
    if provider.client_ids.len() > CLIENT_IDS_MAX {
        return Err(IamError::quota_exceeded(
            "ClientIdsPerOpenIdConnectProvider",
            CLIENT_IDS_MAX,
        ));
    }
    if provider.thumbprints.len() > THUMBPRINTS_MAX {
        return Err(IamError::quota_exceeded(
            "ThumbprintsPerOpenIdConnectProvider",
            THUMBPRINTS_MAX,
        ));
    }
    if !provider.thumbprints.iter().all(is_sha1_hex) {
        return Err(IamError::InvalidInput(
            "A thumbprint must be 40 hexadecimal digits.".to_owned(),
        ));
    }
    if !provider.client_ids.iter().all(is_valid_client_id) {
        return Err(IamError::InvalidInput(format!(
            "A client ID must be 1 to {URL_OR_CLIENT_ID_CHARS_MAX} characters long."
        )));
    }
    check_tags(&provider.tags)
}

/// Returns a provider's name, which is its issuer URL without the scheme and the trailing slash.
/// Fails if the URL is invalid.
fn provider_name_from_url(url: &str) -> Result<&str, IamError> {
    let name = url
        .strip_prefix("https://")
        .or_else(|| url.strip_prefix("http://"));
    let name = name
        .map(|name| name.strip_suffix('/').unwrap_or(name))
        .unwrap_or_default();
    let is_allowed_byte = |byte: u8| byte.is_ascii_graphic() && !b"?#@\\\"<>".contains(&byte);
    if name.is_empty()
        || name.starts_with('/')
        || url.len() > URL_OR_CLIENT_ID_CHARS_MAX
        || !name.bytes().all(is_allowed_byte)
    {
        let message = "Invalid Open ID Connect Provider URL: it must be the token issuer, such as \
             https://login.example.org/realms/lab";
        return Err(IamError::ValidationError(message.to_owned()));
    }
    Ok(name)
}

impl Directory {
    pub fn account_alias(&self) -> Option<&str> {
        self.account.alias.as_deref()
    }

    /// Sets or removes the account alias.
    pub fn set_account_alias(&self, alias: Option<&str>) -> Result<DirectoryChanges, IamError> {
        let is_allowed_byte =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if alias.is_some_and(|alias| {
            !(3..=63).contains(&alias.len()) || !alias.bytes().all(is_allowed_byte)
        }) {
            let message = "An account alias must be 3 to 63 lower-case letters, digits or hyphens.";
            return Err(IamError::ValidationError(message.to_owned()));
        }
        DirectoryChanges::put_document(&Account {
            alias: alias.map(str::to_owned),
        })
    }

    /// Looks up an identity provider by ARN.
    pub fn provider(&self, arn: &str) -> Result<&OidcProvider, IamError> {
        let not_found_error =
            || IamError::NoSuchEntity(format!("OpenIDConnect Provider not found for arn {arn}"));
        self.providers()
            .find(|provider| provider.arn() == arn)
            .ok_or_else(not_found_error)
    }

    /// Registers an identity provider whose tokens the account trusts.
    pub fn create_provider(
        &self,
        url: &str,
        client_ids: BTreeSet<String>,
        thumbprints: BTreeSet<String>,
        tags: BTreeMap<String, String>,
        creation: &CreationInfo,
    ) -> Result<(DirectoryChanges, OidcProvider), IamError> {
        let name = provider_name_from_url(url)?.to_owned();
        let provider = OidcProvider {
            name,
            url: url.to_owned(),
            client_ids,
            thumbprints,
            created_s: creation.now_s,
            tags,
        };
        validate_provider(&provider)?;
        if self
            .providers
            .contains_key(&provider.name.to_ascii_lowercase())
        {
            let message = format!("Provider with url {url} already exists.");
            return Err(IamError::EntityAlreadyExists(message));
        }
        if self.providers.len() >= PROVIDERS_MAX {
            return Err(IamError::quota_exceeded(
                "OpenIdConnectProvidersPerAccount",
                PROVIDERS_MAX,
            ));
        }
        Ok((DirectoryChanges::put_document(&provider)?, provider))
    }

    /// Changes the client ids, thumbprints or tags of a provider.
    pub fn update_provider(
        &self,
        arn: &str,
        modify: impl FnOnce(&mut OidcProvider),
    ) -> Result<DirectoryChanges, IamError> {
        let mut provider = self.provider(arn)?.clone();
        modify(&mut provider);
        validate_provider(&provider)?;
        DirectoryChanges::put_document(&provider)
    }

    pub fn delete_provider(&self, arn: &str) -> Result<DirectoryChanges, IamError> {
        Ok(DirectoryChanges::remove_document(self.provider(arn)?))
    }
}

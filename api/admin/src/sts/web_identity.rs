//! `AssumeRoleWithWebIdentity`: assumes a role with an identity provider's token. Used by
//! Kubernetes service accounts and single sign-on users.

use super::super::ApiHandler;
use super::super::call::Call;
use super::super::response::{ApiError, Xml};
use super::assume::{AssumeRoleAttempt, RoleSessionRequest};
use super::issue;
use super::oidc::{self, Claims, TokenError, audiences, claim_strings};
use super::params::SessionTags;
use serde_json::Value;
use std::borrow::Cow;
use tenfour_access::condition_keys::SESSION_CLAIMS;
use tenfour_access::directory::{Document as _, OidcProvider};
use tenfour_access::{Identity, Principal};
use tenfour_metadata_client::api::Config;
use tenfour_ops::now_ms;
use tenfour_ops::requester::iam_directory;

/// Claim that carries session tags.
const TAGS_CLAIM: &str = "https://aws.amazon.com/tags";
/// Claim that carries the source identity.
const SOURCE_IDENTITY_CLAIM: &str = "https://aws.amazon.com/source_identity";
/// Claims that describe the token itself, and are not copied to condition keys. The audience claims
/// `aud` and `azp` do yield condition keys, but `claims_to_condition_keys` handles them separately.
const TOKEN_METADATA_CLAIMS: [&str; 7] = ["iss", "exp", "iat", "nbf", "jti", "azp", "aud"];

/// Handles `AssumeRoleWithWebIdentity`. The call is unsigned: the token authenticates the caller.
pub async fn assume_with_web_identity(api: &ApiHandler, call: &Call) -> Result<Xml, ApiError> {
    let mut session_request = RoleSessionRequest::from_parameters(&call.parameters)?;
    let token = call.parameters.get_required("WebIdentityToken")?;
    let issuer_url = oidc::claimed_issuer(token)
        .ok_or_else(|| invalid_token_error(oidc::INVALID_JWT_MESSAGE))?;
    // Look for the provider in the cached configuration first, so that an unauthenticated call does
    // not normally cause a query to the metadata service.
    let provider = match find_provider(&api.backend().config(), &issuer_url) {
        Some(provider) => Some(provider),
        None => find_provider(
            &*api.secret_key_provider.refresh_config().await?,
            &issuer_url,
        ),
    };
    let make_unknown_provider_error = || {
        invalid_token_error(format!(
            "No OpenIDConnect provider found in your account for {issuer_url}"
        ))
    };
    let trusted_provider = provider.ok_or_else(make_unknown_provider_error)?;
    let claims = oidc::verify_token(token, &trusted_provider, now_ms() / 1000, &api.oidc_issuers)
        .await
        .map_err(to_api_error)?;
    let (config, keyring) = issue::ensure_session_keyring(api.backend()).await?;
    if self::find_provider(&config, &issuer_url).as_ref() != Some(&trusted_provider) {
        // The provider was changed or deleted while the token was being verified.
        return Err(make_unknown_provider_error());
    }

    (session_request.tags, session_request.source_identity) =
        parse_tags_and_source_identity(&claims)?;
    let provider_name = trusted_provider.name.as_str();
    let provider_arn = trusted_provider.arn();
    let subject = claim_strings(claims.get("sub")).concat();
    let claim_condition_keys = claims_to_condition_keys(provider_name, &claims);
    let mut all_condition_keys = call.condition_keys.clone();
    for (key, value) in &claim_condition_keys {
        all_condition_keys.add(key, value.clone());
    }
    let identity = Identity {
        principal: Principal::web_identity(&provider_arn, &subject),
        identity_policies: Vec::new(),
        permissions_boundary: None,
        session_policies: Vec::new(),
        canonical_id: None,
    };
    // Copy the claims listed in `SESSION_CLAIMS` into the session, so that the role's policies can
    // use them in conditions and policy variables.
    let session_claim_keys = SESSION_CLAIMS.map(|claim| format!("{provider_name}:{claim}"));
    session_request.inherited_condition_keys = claim_condition_keys
        .into_iter()
        .filter(|(key, _)| session_claim_keys.contains(key))
        .collect();
    session_request
        .inherited_condition_keys
        .push(("aws:FederatedProvider".to_owned(), provider_arn.clone()));
    let action = "sts:AssumeRoleWithWebIdentity";
    let attempt = AssumeRoleAttempt {
        call,
        caller_identity: &identity,
        condition_keys: all_condition_keys,
        action,
        is_chained: false,
    };
    let assumed_role = attempt.authorize_and_issue(&config, &keyring, &session_request)?;
    let audience = audiences(&claims)
        .into_iter()
        .find(|audience| trusted_provider.client_ids.contains(*audience));
    let response = assumed_role
        .to_xml()
        .text_element("SubjectFromWebIdentityToken", subject);
    Ok(response
        .optional_text_element("Audience", audience)
        .text_element("Provider", provider_arn))
}

fn find_provider(config: &Config, issuer_url: &str) -> Option<OidcProvider> {
    iam_directory(config)
        .providers()
        .find(|provider| provider.url == issuer_url)
        .cloned()
}

fn invalid_token_error(message: impl Into<Cow<'static, str>>) -> ApiError {
    ApiError::new("InvalidIdentityToken", 400, message)
}

fn to_api_error(error: TokenError) -> ApiError {
    let code = match error {
        TokenError::Invalid(_) => "InvalidIdentityToken",
        TokenError::Expired { .. } => "ExpiredTokenException",
        TokenError::Unreachable => "IDPCommunicationError",
    };
    ApiError::new(code, 400, error.to_string())
}

/// Converts claims to condition keys named `<provider>:<claim>`, such as `id.example/realm:sub`.
///
/// A token with an authorized party (the `azp` claim) is treated specially, as in AWS.
/// `<provider>:aud` then holds the `azp` claim, and `<provider>:oaud` holds the `aud` claim.
fn claims_to_condition_keys(provider_name: &str, claims: &Claims) -> Vec<(String, String)> {
    let mut condition_keys = Vec::new();
    let mut add_condition_keys = |claim_name: &str, values: Vec<String>| {
        condition_keys.extend(
            values
                .into_iter()
                .map(|value| (format!("{provider_name}:{claim_name}"), value)),
        );
    };
    let to_owned_strings = |values: Vec<&str>| values.into_iter().map(str::to_owned).collect();
    add_condition_keys("aud", to_owned_strings(audiences(claims)));
    if claims.contains_key("azp") {
        add_condition_keys("oaud", to_owned_strings(claim_strings(claims.get("aud"))));
    }
    for (claim_name, value) in claims
        .iter()
        .filter(|(claim_name, _)| !TOKEN_METADATA_CLAIMS.contains(&claim_name.as_str()))
    {
        let values = match value {
            Value::Bool(_) | Value::Number(_) => vec![value.to_string()],
            value => to_owned_strings(claim_strings(Some(value))),
        };
        add_condition_keys(claim_name, values);
    }
    condition_keys
}

/// Extracts the session tags and source identity from a token's claims.
fn parse_tags_and_source_identity(
    claims: &Claims,
) -> Result<(SessionTags, Option<String>), ApiError> {
    let tags_claim = claims.get(TAGS_CLAIM);
    let principal_tags = tags_claim
        .and_then(|tags| tags.get("principal_tags"))
        .and_then(Value::as_object);
    let key_value_pairs = principal_tags
        .into_iter()
        .flatten()
        .map(|(key, value)| (key.clone(), claim_strings(Some(value)).concat()))
        .collect();
    let transitive_tag_keys =
        claim_strings(tags_claim.and_then(|tags| tags.get("transitive_tag_keys")));
    let tags = SessionTags {
        key_value_pairs,
        transitive_tag_keys: transitive_tag_keys.into_iter().map(str::to_owned).collect(),
    }
    .into_validated()?;
    let source_identity = claims
        .get(SOURCE_IDENTITY_CLAIM)
        .and_then(Value::as_str)
        .filter(|source_identity| !source_identity.is_empty());
    Ok((tags, source_identity.map(str::to_owned)))
}

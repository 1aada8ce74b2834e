//! Roles for who has a token of an identity provider: Kubernetes' service accounts, and people who log in there.

use super::super::Api;
use super::super::answer::{ApiError, Xml};
use super::super::call::Call;
use super::asked::Tags;
use super::assume::{Assuming, Wish};
use super::issue;
use super::oidc::{self, Claims, Untrusted, audiences, texts};
use serde_json::Value;
use std::borrow::Cow;
use tenfour_access::condition_keys::SESSION_CLAIMS;
use tenfour_access::directory::{Document as _, OidcProvider};
use tenfour_access::{Identity, Principal};
use tenfour_metadata_client::api::Config;
use tenfour_ops::now_ms;
use tenfour_ops::requester::directory;

/// Where a token has tags for the session.
const TAGS: &str = "https://aws.amazon.com/tags";
/// Where it says who begins the session.
const SOURCE: &str = "https://aws.amazon.com/source_identity";
/// Claims that are of the token itself. All others can be asked about by conditions.
const OF_TOKEN: [&str; 7] = ["iss", "exp", "iat", "nbf", "jti", "azp", "aud"];

/// `AssumeRoleWithWebIdentity`. Nobody signs it: the token says who asks.
pub async fn assume_role(api: &Api, call: &Call) -> Result<Xml, ApiError> {
    let mut wish = Wish::read(&call.parameters)?;
    let token = call.parameters.required("WebIdentityToken")?;
    let issuer = oidc::issuer(token).ok_or_else(|| invalid(oidc::NO_TOKEN))?;
    // Anybody can ask that: the metadata service is not asked for each.
    let provider = match provider(&api.backend().config(), &issuer) {
        Some(provider) => Some(provider),
        None => provider(&*api.users.refreshed().await?, &issuer),
    };
    let unknown = || invalid(format!("No OpenIDConnect provider found in your account for {issuer}"));
    let trusted = provider.ok_or_else(unknown)?;
    let claims = oidc::claims(token, &trusted, now_ms() / 1000, &api.issuers).await.map_err(refused)?;
    let (config, keys) = issue::newest(api.backend()).await?;
    if self::provider(&config, &issuer).as_ref() != Some(&trusted) {
        // It was changed while its token was verified.
        return Err(unknown());
    }

    (wish.tags, wish.source_identity) = asked_by(&claims)?;
    let (name, arn) = (trusted.name.as_str(), trusted.arn());
    let subject = texts(claims.get("sub")).concat();
    let known = conditions(name, &claims);
    let mut context = call.context.clone();
    for (key, value) in &known {
        context.add(key, value.clone());
    }
    let identity = Identity {
        principal: Principal::federated(&arn, &subject),
        policies: Vec::new(),
        boundary: None,
        session: Vec::new(),
        owner: None,
    };
    // These the session keeps: its role's policies may ask about them, or name a folder by them.
    let kept = SESSION_CLAIMS.map(|claim| format!("{name}:{claim}"));
    wish.handed_on = known.into_iter().filter(|(key, _)| kept.contains(key)).collect();
    wish.handed_on.push(("aws:FederatedProvider".to_owned(), arn.clone()));
    let action = "sts:AssumeRoleWithWebIdentity";
    let assuming = Assuming { call, identity: &identity, context, action, is_chained: false };
    let assumed = assuming.assume(&config, &keys, &wish)?;
    let audience = audiences(&claims).into_iter().find(|audience| trusted.client_ids.contains(*audience));
    let answer = assumed.answer().text("SubjectFromWebIdentityToken", subject);
    Ok(answer.maybe("Audience", audience).text("Provider", arn))
}

fn provider(config: &Config, issuer: &str) -> Option<OidcProvider> {
    directory(config).providers().find(|provider| provider.url == issuer).cloned()
}

fn invalid(text: impl Into<Cow<'static, str>>) -> ApiError {
    ApiError::new("InvalidIdentityToken", 400, text)
}

fn refused(error: Untrusted) -> ApiError {
    let code = match error {
        Untrusted::Invalid(_) => "InvalidIdentityToken",
        Untrusted::Expired { .. } => "ExpiredTokenException",
        Untrusted::Silent => "IDPCommunicationError",
    };
    ApiError::new(code, 400, error.to_string())
}

/// The claims as condition keys: `id.example/realm:sub`. Of the audience it is the party that asked for the token, where the token names one.
fn conditions(name: &str, claims: &Claims) -> Vec<(String, String)> {
    let mut known = Vec::new();
    let mut add = |claim: &str, values: Vec<String>| {
        known.extend(values.into_iter().map(|value| (format!("{name}:{claim}"), value)));
    };
    let owned = |values: Vec<&str>| values.into_iter().map(str::to_owned).collect();
    add("aud", owned(audiences(claims)));
    if claims.contains_key("azp") {
        add("oaud", owned(texts(claims.get("aud"))));
    }
    for (claim, value) in claims.iter().filter(|(claim, _)| !OF_TOKEN.contains(&claim.as_str())) {
        let values = match value {
            Value::Bool(_) | Value::Number(_) => vec![value.to_string()],
            value => owned(texts(Some(value))),
        };
        add(claim, values);
    }
    known
}

/// The session's tags and its source identity, which a provider puts into its tokens.
fn asked_by(claims: &Claims) -> Result<(Tags, Option<String>), ApiError> {
    let tags = claims.get(TAGS);
    let given = tags.and_then(|tags| tags.get("principal_tags")).and_then(Value::as_object);
    let all =
        given.into_iter().flatten().map(|(key, value)| (key.clone(), texts(Some(value)).concat())).collect();
    let transitive = texts(tags.and_then(|tags| tags.get("transitive_tag_keys")));
    let tags = Tags { all, transitive: transitive.into_iter().map(str::to_owned).collect() }.checked()?;
    let source = claims.get(SOURCE).and_then(Value::as_str).filter(|source| !source.is_empty());
    Ok((tags, source.map(str::to_owned)))
}

//! Stores a record for each issued join token. The records hold no secrets, because the token
//! itself is derived from the cluster key and the token id.

use super::documents_with_prefix;
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::Config;
use tenfour_report::units::format_age_since;

/// Each record is stored in the metadata service as a named document. The name is this prefix
/// followed by the token id in hex.
const TOKEN_PREFIX: &str = "join-token/";

/// The roles that a host can run.
pub const HOST_ROLES: [&str; 3] = ["meta", "node", "gateway"];

/// The stored record of a join token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TokenRecord {
    /// Creation time in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Expiry time in milliseconds since the Unix epoch.
    pub until_ms: u64,
    /// The roles that machines joining with this token may run.
    pub roles: Vec<String>,
}

/// Returns the records of all tokens that have not been revoked, by id. Some may have expired.
pub fn list_records(config: &Config) -> BTreeMap<u64, TokenRecord> {
    let parse_record = |(id, text)| {
        Some((
            u64::from_str_radix(id, 16).ok()?,
            serde_json::from_str(text).ok()?,
        ))
    };
    documents_with_prefix(config, TOKEN_PREFIX)
        .filter_map(parse_record)
        .collect()
}

/// Returns the document update that stores a token's record, or that deletes the record if
/// `token_record` is `None`.
pub fn document_update(
    token_id: u64,
    token_record: Option<&TokenRecord>,
) -> Result<(String, Option<String>)> {
    Ok((
        format!("{TOKEN_PREFIX}{token_id:016x}"),
        token_record.map(serde_json::to_string).transpose()?,
    ))
}

const NEW_TOKEN_HINT: &str = "create a new one with `tenfour admin token create`";

/// Why a join token was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTokenError {
    /// The cluster has no record of the token.
    #[error(
        "the join token was revoked, or has expired and been removed: {}",
        NEW_TOKEN_HINT
    )]
    Unknown,
    /// The token expired at this time, in milliseconds since the Unix epoch.
    #[error("the join token expired {} ago: {}", format_age_since(*.0), NEW_TOKEN_HINT)]
    Expired(u64),
    /// The token does not allow a requested role. Holds that role and the token's allowed roles.
    #[error("the join token is valid only for the roles {}, not for {}: {}", .1.join(", "), .0, NEW_TOKEN_HINT)]
    RoleNotAllowed(String, Vec<String>),
}

/// Checks that the token `token_id` exists, has not expired, and permits all of `requested_roles`.
pub fn validate_token(
    config: &Config,
    token_id: u64,
    requested_roles: &[String],
    now_ms: u64,
) -> Result<(), InvalidTokenError> {
    let Some(token_record) = list_records(config).remove(&token_id) else {
        return Err(InvalidTokenError::Unknown);
    };
    if token_record.until_ms <= now_ms {
        return Err(InvalidTokenError::Expired(token_record.until_ms));
    }
    match requested_roles
        .iter()
        .find(|role| !token_record.roles.contains(role))
    {
        Some(role) => Err(InvalidTokenError::RoleNotAllowed(
            role.clone(),
            token_record.roles,
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_metadata_client::api::cluster::Identities;

    #[test]
    fn token_is_valid_until_expiry_and_only_for_its_roles() {
        let token_record = TokenRecord {
            created_ms: 0,
            until_ms: 1000,
            roles: vec!["node".to_owned()],
        };
        let mut identities = Identities::default();
        let (name, text) = document_update(7, Some(&token_record)).unwrap();
        identities.documents.insert(name, text.unwrap());
        identities
            .documents
            .insert("key/s3".to_owned(), "{}".to_owned());
        let config = Config {
            identities: Arc::new(identities),
            ..Config::default()
        };
        assert_eq!(list_records(&config), BTreeMap::from([(7, token_record)]));
        let check_token =
            |id, role: &str, now_ms| validate_token(&config, id, &[role.to_owned()], now_ms);
        assert_eq!(check_token(7, "node", 999), Ok(()));
        for (id, role, now_ms, expected_message) in [
            (8, "node", 0, "revoked"),
            (7, "node", 1000, "expired"),
            (7, "gateway", 0, "not for gateway"),
        ] {
            assert!(
                check_token(id, role, now_ms)
                    .unwrap_err()
                    .to_string()
                    .contains(expected_message),
                "{expected_message}"
            );
        }
    }
}

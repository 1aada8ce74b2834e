//! Issues temporary credentials. Their secret keys and session tokens are derived from one
//! cluster-wide secret, which is created on first use.

use super::super::response::{ApiError, Xml};
use std::sync::Arc;
use tenfour_access::Session;
use tenfour_access::session::SessionSubject;
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection, Config};
use tenfour_ops::dates::iso_date;
use tenfour_ops::sessions::{
    self, SESSION_ACCESS_KEY_PREFIX, SESSION_SECRET_DOCUMENT, SessionKeyring, TOKEN_BYTES_MAX,
    new_session_secret_document,
};
use tenfour_ops::{Backend, OpError, now_ms};

/// Maximum number of attempts to create the cluster-wide secret. An attempt fails if it conflicts
/// with a concurrent IAM change.
const SECRET_CREATION_ATTEMPTS_MAX: usize = 8;
const ACCESS_KEY_ID_ALPHABET: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
const ACCESS_KEY_RANDOM_CHARS: usize = 16;

/// Parameters of the temporary credentials to issue.
pub struct CredentialsRequest {
    pub subject: SessionSubject,
    pub lifetime_seconds: u64,
    /// The text of each session policy.
    pub session_policies: Vec<String>,
    /// IAM condition keys and their values, which apply to every request made with these
    /// credentials.
    pub session_condition_keys: Vec<(String, String)>,
}

/// Temporary credentials, in the form that an STS response needs.
pub struct IssuedCredentials {
    /// The content of the response's `Credentials` element.
    pub credentials_xml: Xml,
    /// The session token's length as a percentage of `TOKEN_BYTES_MAX`. Reported as
    /// `PackedPolicySize`.
    pub packed_size_percent: u64,
}

/// Returns the latest cluster configuration and the session keyring, which holds the cluster-wide
/// secret. Creates the secret if it does not exist yet.
pub async fn ensure_session_keyring(
    backend: &dyn Backend,
) -> Result<(Arc<Config>, Arc<SessionKeyring>), ApiError> {
    for _ in 0..SECRET_CREATION_ATTEMPTS_MAX {
        let config = backend.refresh_config().await?;
        if let Some(keyring) = sessions::session_keyring(&config) {
            return Ok((config, keyring));
        }
        let secret_document = (
            SESSION_SECRET_DOCUMENT.to_owned(),
            Some(new_session_secret_document(rand::random())),
        );
        let expected_revision = config.identities.revision;
        let change = IdentityChange {
            expected_revision,
            documents: vec![secret_document],
            ..IdentityChange::default()
        };
        match backend
            .commit_cluster_command(ClusterCommand::ChangeIdentities { change })
            .await
        {
            Ok(_) | Err(OpError::Cluster(ClusterRejection::IdentitiesChanged)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(ApiError::new(
        "ServiceUnavailable",
        503,
        "Temporary credentials could not be issued because of too many concurrent IAM changes. Please try again.",
    ))
}

/// Issues temporary credentials. `config` must be the cluster configuration under which the call
/// was authorized, because the session token records that configuration's version.
pub fn issue_credentials(
    config: &Config,
    keyring: &SessionKeyring,
    request: CredentialsRequest,
) -> Result<IssuedCredentials, ApiError> {
    let issued_at_s = now_ms() / 1000;
    let expires_at_s = issued_at_s + request.lifetime_seconds;
    let mut session_condition_keys = request.session_condition_keys;
    session_condition_keys.push(("aws:TokenIssueTime".to_owned(), format_date(issued_at_s)));
    session_condition_keys.push(("aws:MultiFactorAuthPresent".to_owned(), "false".to_owned()));
    let access_key = format_access_key_id(rand::random());
    let CredentialsRequest {
        subject,
        session_policies,
        ..
    } = request;
    let session = Session {
        access_key,
        subject,
        policies: session_policies,
        context: session_condition_keys,
        issued_s: issued_at_s,
        expires_s: expires_at_s,
    };
    let session_token = keyring.issue_token(&session, config, rand::random()).ok_or_else(|| {
        let message = "Packed size of session tags and session policies exceeds the limit: the session token \
             would be too long.";
        ApiError::new("PackedPolicyTooLarge", 400, message)
    })?;
    let credentials_xml = Xml::default()
        .text_element("AccessKeyId", &session.access_key)
        .text_element(
            "SecretAccessKey",
            keyring.derive_secret_key(&session.access_key),
        )
        .text_element("SessionToken", &session_token)
        .text_element("Expiration", format_date(expires_at_s));
    Ok(IssuedCredentials {
        credentials_xml,
        packed_size_percent: (session_token.len() * 100).div_ceil(TOKEN_BYTES_MAX) as u64,
    })
}

/// Formats a time in Unix seconds as ISO 8601 without fractional seconds, as AWS STS does.
fn format_date(unix_time_s: u64) -> String {
    iso_date(unix_time_s * 1000).replace(".000Z", "Z")
}

fn format_access_key_id(random_bytes: [u8; ACCESS_KEY_RANDOM_CHARS]) -> String {
    let random_chars = random_bytes
        .iter()
        .map(|byte| char::from(ACCESS_KEY_ID_ALPHABET[usize::from(byte % 32)]));
    SESSION_ACCESS_KEY_PREFIX
        .chars()
        .chain(random_chars)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_dates_match_aws_format() {
        assert_eq!(format_access_key_id([0; 16]), "ASIAAAAAAAAAAAAAAAAA");
        assert_eq!(format_access_key_id([255; 16]), "ASIA7777777777777777");
        assert_eq!(format_date(1_000_000_000), "2001-09-09T01:46:40Z");
    }
}

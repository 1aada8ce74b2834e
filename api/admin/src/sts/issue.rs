//! Credentials are made here, and the secret that they come from when there is none yet.

use super::super::answer::{ApiError, Xml};
use std::sync::Arc;
use tenfour_access::Session;
use tenfour_access::session::SessionOf;
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRefusal, Config};
use tenfour_ops::dates::iso_date;
use tenfour_ops::sessions::{self, ACCESS_KEY_PREFIX, KEY_DOCUMENT, Keys, TOKEN_BYTES_MAX, new_key_document};
use tenfour_ops::{Backend, OpError, now_ms};

/// How often the secret is tried to be made: each time somebody else changed who there is meanwhile.
const ATTEMPTS_MAX: usize = 8;
/// What access keys are made of.
const LETTERS: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
const LETTERS_COUNT: usize = 16;

/// What credentials are to be issued for.
pub struct Wanted {
    /// Whose they are.
    pub of: SessionOf,
    /// How long they are good.
    pub seconds: u64,
    /// Policies that limit them.
    pub policies: Vec<String>,
    /// Condition keys that they bring.
    pub context: Vec<(String, String)>,
}

/// Credentials, for the answer.
pub struct Issued {
    /// `Credentials`.
    pub credentials: Xml,
    /// How full the token is, percent.
    pub packed: u64,
}

/// Buckets and users as they are now, with the secret that sessions come from.
pub async fn newest(backend: &dyn Backend) -> Result<(Arc<Config>, Arc<Keys>), ApiError> {
    for _ in 0..ATTEMPTS_MAX {
        let config = backend.refresh_config().await?;
        if let Some(keys) = sessions::keys(&config) {
            return Ok((config, keys));
        }
        let document = (KEY_DOCUMENT.to_owned(), Some(new_key_document(rand::random())));
        let revision = config.identities.revision;
        let change = IdentityChange { revision, documents: vec![document], ..IdentityChange::default() };
        match backend.cluster(ClusterCommand::ChangeIdentities { change }).await {
            Ok(_) | Err(OpError::Cluster(ClusterRefusal::IdentitiesChanged)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(ApiError::new("ServiceUnavailable", 503, "Users are being changed all the time. Please try again."))
}

/// Issues credentials by these users.
pub fn issue(config: &Config, keys: &Keys, wanted: Wanted) -> Result<Issued, ApiError> {
    let issued_s = now_ms() / 1000;
    let expires_s = issued_s + wanted.seconds;
    let mut context = wanted.context;
    context.push(("aws:TokenIssueTime".to_owned(), date(issued_s)));
    context.push(("aws:MultiFactorAuthPresent".to_owned(), "false".to_owned()));
    let access_key = access_key(rand::random());
    let Wanted { of, policies, .. } = wanted;
    let session = Session { access_key, of, policies, context, issued_s, expires_s };
    let token = keys.token(&session, config, rand::random()).ok_or_else(|| {
        let text = "Packed size of session tags and session policies exceeds the limit: a session token would be too long.";
        ApiError::new("PackedPolicyTooLarge", 400, text)
    })?;
    let credentials = Xml::default()
        .text("AccessKeyId", &session.access_key)
        .text("SecretAccessKey", keys.secret_key(&session.access_key))
        .text("SessionToken", &token)
        .text("Expiration", date(expires_s));
    Ok(Issued { credentials, packed: (token.len() * 100).div_ceil(TOKEN_BYTES_MAX) as u64 })
}

/// To the second, as Amazon writes them here.
fn date(seconds: u64) -> String {
    iso_date(seconds * 1000).replace(".000Z", "Z")
}

fn access_key(random: [u8; LETTERS_COUNT]) -> String {
    let letters = random.iter().map(|byte| char::from(LETTERS[usize::from(byte % 32)]));
    ACCESS_KEY_PREFIX.chars().chain(letters).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_dates_look_like_those_of_amazon() {
        assert_eq!(access_key([0; 16]), "ASIAAAAAAAAAAAAAAAAA");
        assert_eq!(access_key([255; 16]), "ASIA7777777777777777");
        assert_eq!(date(1_000_000_000), "2001-09-09T01:46:40Z");
    }
}

//! Session tokens for temporary credentials. A token holds its whole session in encrypted form.
//! Only the cluster's gateways can create or read one.
//!
//! ```text
//!   0  format = 1               u8
//!   1  config version at issue  u64, little-endian
//!   9  nonce                    [24]    random
//!  33  session JSON, encrypted with XChaCha20-Poly1305
//!   .  authentication tag       [16]
//! ```
//!
//! The first 9 bytes are the cipher's associated data. The text form is URL-safe base64.
//!
//! The cluster has one *session secret*, stored in an IAM document. Two kinds of key are derived
//! from it: the key that encrypts tokens, and each session's secret key. The latter also depends on
//! the session's access key.
//!
//! Removing or replacing the session secret therefore revokes all sessions. Changing a user's
//! secret key revokes that user's sessions.

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tenfour_access::Session;
use tenfour_access::session::SessionSubject;
use tenfour_metadata_client::api::Config;
use thiserror::Error;
use zeroize::Zeroizing;

/// Name of the IAM document that holds the cluster's session secret.
pub const SESSION_SECRET_DOCUMENT: &str = "sts/key";
pub const SESSION_ACCESS_KEY_PREFIX: &str = "ASIA";
/// Maximum length of a token's text form. The limit keeps request headers small enough for common
/// proxies, and lets an RDMA login fit in one message.
pub const TOKEN_BYTES_MAX: usize = 7168;

/// Limits how far a token's configuration version may be ahead of this gateway's. A token that is
/// slightly ahead may use a new session secret that this gateway has not seen yet. No gateway lags
/// by this many versions, so an undecryptable token that is further ahead is invalid.
const CONFIG_VERSIONS_AHEAD_MAX: u64 = 10_000;
const TOKEN_FORMAT_VERSION: u8 = 1;
const HEADER_BYTES: usize = 9;
const NONCE_BYTES: usize = 24;
const AUTH_TAG_BYTES: usize = 16;
const TOKEN_KEY_KDF_CONTEXT: &str = "tenfour 2026 session tokens v1";
const SECRET_KEY_KDF_CONTEXT: &str = "tenfour 2026 secret keys of sessions v1";
const DIGEST_KEY_KDF_CONTEXT: &str = "tenfour 2026 digests of secret keys in sessions v1";
/// Length of the digest of a user's secret key. It becomes 24 characters in base64.
const USER_SECRET_DIGEST_BYTES: usize = 18;
/// Length of a session's secret key. It becomes 40 characters in base64, like an AWS secret key.
const SECRET_KEY_BYTES: usize = 30;

/// Why a token was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum TokenError {
    /// The token was issued by another cluster or for another access key, or all sessions have been
    /// revoked.
    #[error(
        "the session token was not issued by this cluster, or does not belong to the access key"
    )]
    Invalid,
    #[error("the session token has expired")]
    Expired,
    /// The token was issued under a configuration newer than this gateway's copy.
    #[error(
        "this gateway cannot verify the session token yet: its cached users and roles are older \
         than the token"
    )]
    NewerThanConfig,
}

/// The keys that protect sessions. They are derived from the cluster's session secret, which only
/// the gateways use.
pub struct SessionKeyring {
    token_key: Zeroizing<[u8; 32]>,
    secret_derivation_key: [u8; 32],
    digest_key: [u8; 32],
}

/// JSON form of the IAM document that holds the session secret.
#[derive(Serialize, Deserialize)]
struct SessionSecretDocument {
    secret: String,
}

/// Returns the IAM document that stores a new session secret.
pub fn new_session_secret_document(session_secret: [u8; 32]) -> String {
    serde_json::to_string(&SessionSecretDocument {
        secret: hex::encode(session_secret),
    })
    .unwrap_or_default()
}

/// Returns the keyring, or `None` if no session has ever been issued.
pub fn session_keyring(config: &Config) -> Option<Arc<SessionKeyring>> {
    let keyring = config.version_cache.get_or_init(|| {
        let document_json = config.identities.documents.get(SESSION_SECRET_DOCUMENT)?;
        let document: SessionSecretDocument = serde_json::from_str(document_json).ok()?;
        let session_secret: [u8; 32] = hex::decode(document.secret).ok()?.try_into().ok()?;
        Some(Arc::new(SessionKeyring::new(&session_secret)))
    });
    Option::clone(&keyring)
}

/// Whether `access_key` has the prefix of a session's access key.
pub fn is_session_access_key(access_key: &str) -> bool {
    access_key.starts_with(SESSION_ACCESS_KEY_PREFIX)
}

/// Decrypts a token, and checks its access key and expiry.
pub fn verify_token(
    config: &Config,
    token: &str,
    access_key: &str,
    now_s: u64,
) -> Result<Session, TokenError> {
    let sealed_token = (token.len() <= TOKEN_BYTES_MAX)
        .then(|| URL_SAFE_NO_PAD.decode(token).ok())
        .flatten();
    let sealed_token = sealed_token.ok_or(TokenError::Invalid)?;
    let Some(session) =
        session_keyring(config).and_then(|keyring| keyring.decrypt_token(&sealed_token))
    else {
        let token_config_version = sealed_token
            .get(1..HEADER_BYTES)
            .and_then(|bytes| bytes.try_into().ok())
            .map(u64::from_le_bytes);
        let versions_ahead =
            token_config_version.and_then(|version| version.checked_sub(config.version.0));
        let is_newer_than_config = versions_ahead
            .is_some_and(|versions_ahead| (1..CONFIG_VERSIONS_AHEAD_MAX).contains(&versions_ahead));
        return Err(if is_newer_than_config {
            TokenError::NewerThanConfig
        } else {
            TokenError::Invalid
        });
    };
    if session.access_key != access_key {
        return Err(TokenError::Invalid);
    }
    if session.expires_s <= now_s {
        Err(TokenError::Expired)
    } else {
        Ok(session)
    }
}

/// Whether a session is still valid. Changing the cluster's session secret invalidates it. So does
/// changing the secret key of the user who created it. `secret_key` is the key that signed the
/// request.
pub fn is_session_valid(config: &Config, session: &Session, secret_key: &str) -> bool {
    let Some(keyring) = session_keyring(config)
        .filter(|keyring| keyring.derive_secret_key(&session.access_key) == secret_key)
    else {
        return false;
    };
    match &session.subject {
        SessionSubject::User {
            access_key,
            secret_digest,
        }
        | SessionSubject::Federated {
            access_key,
            secret_digest,
            ..
        } => config
            .users
            .get(access_key)
            .is_some_and(|user| keyring.digest_user_secret(&user.secret_key) == *secret_digest),
        SessionSubject::Role { .. } => true,
    }
}

impl SessionKeyring {
    fn new(session_secret: &[u8; 32]) -> Self {
        let derive = |context| blake3::derive_key(context, session_secret);
        Self {
            token_key: derive(TOKEN_KEY_KDF_CONTEXT).into(),
            secret_derivation_key: derive(SECRET_KEY_KDF_CONTEXT),
            digest_key: derive(DIGEST_KEY_KDF_CONTEXT),
        }
    }

    /// Returns a keyed digest of a user's secret key. Sessions store the digest, so that changing
    /// the secret key revokes them.
    pub fn digest_user_secret(&self, secret_key: &str) -> String {
        let hash = blake3::keyed_hash(&self.digest_key, secret_key.as_bytes());
        URL_SAFE_NO_PAD.encode(&hash.as_bytes()[..USER_SECRET_DIGEST_BYTES])
    }

    pub fn derive_secret_key(&self, access_key: &str) -> String {
        let hash = blake3::keyed_hash(&self.secret_derivation_key, access_key.as_bytes());
        URL_SAFE_NO_PAD.encode(&hash.as_bytes()[..SECRET_KEY_BYTES])
    }

    /// Creates the token for a session that is issued under `config`. Returns `None` if the token
    /// would exceed `TOKEN_BYTES_MAX`.
    pub fn issue_token(
        &self,
        session: &Session,
        config: &Config,
        nonce: [u8; NONCE_BYTES],
    ) -> Option<String> {
        let mut sealed_token = vec![TOKEN_FORMAT_VERSION];
        sealed_token.extend_from_slice(&config.version.0.to_le_bytes());
        let header = sealed_token.clone();
        let mut payload = serde_json::to_vec(session).ok()?;
        let (cipher, short_nonce) = xchacha_cipher_and_nonce(&self.token_key, &nonce)?;
        let tag = cipher
            .seal_in_place_separate_tag(short_nonce, Aad::from(header), &mut payload)
            .ok()?;
        sealed_token.extend_from_slice(&nonce);
        sealed_token.extend_from_slice(&payload);
        sealed_token.extend_from_slice(tag.as_ref());
        Some(URL_SAFE_NO_PAD.encode(sealed_token)).filter(|token| token.len() <= TOKEN_BYTES_MAX)
    }

    fn decrypt_token(&self, sealed_token: &[u8]) -> Option<Session> {
        let (header, rest) = sealed_token.split_first_chunk::<HEADER_BYTES>()?;
        let (nonce, rest) = rest.split_first_chunk::<NONCE_BYTES>()?;
        let (payload, tag) = rest.split_last_chunk::<AUTH_TAG_BYTES>()?;
        let mut payload = payload.to_vec();
        let (cipher, short_nonce) = xchacha_cipher_and_nonce(&self.token_key, nonce)?;
        cipher
            .open_in_place_separate_tag(short_nonce, Aad::from(header), tag, &mut payload)
            .ok()?;
        serde_json::from_slice(&payload)
            .ok()
            .filter(|_| header[0] == TOKEN_FORMAT_VERSION)
    }
}

/// Implements XChaCha20-Poly1305, which aws-lc-rs lacks, in terms of ChaCha20-Poly1305. Returns the
/// ChaCha20-Poly1305 cipher and nonce that are equivalent to `key` and `nonce`. See
/// draft-irtf-cfrg-xchacha, section 2.
fn xchacha_cipher_and_nonce(
    key: &[u8; 32],
    nonce: &[u8; NONCE_BYTES],
) -> Option<(LessSafeKey, Nonce)> {
    let subkey = hchacha20(key, nonce.first_chunk()?);
    let mut short_nonce = [0; 12];
    short_nonce[4..].copy_from_slice(&nonce[16..]);
    let key = UnboundKey::new(&CHACHA20_POLY1305, &*subkey).ok()?;
    Some((
        LessSafeKey::new(key),
        Nonce::assume_unique_for_key(short_nonce),
    ))
}

/// Derives XChaCha's subkey with HChaCha20. The subkey is the first and last rows of the ChaCha
/// state after 20 rounds.
fn hchacha20(key: &[u8; 32], nonce: &[u8; 16]) -> Zeroizing<[u8; 32]> {
    const COLUMNS: [[usize; 4]; 4] = [[0, 4, 8, 12], [1, 5, 9, 13], [2, 6, 10, 14], [3, 7, 11, 15]];
    const DIAGONALS: [[usize; 4]; 4] =
        [[0, 5, 10, 15], [1, 6, 11, 12], [2, 7, 8, 13], [3, 4, 9, 14]];
    let mut state = Zeroizing::new([0u32; 16]);
    let input = [&b"expand 32-byte k"[..], key, nonce]
        .into_iter()
        .flat_map(|part| part.as_chunks().0);
    state
        .iter_mut()
        .zip(input)
        .for_each(|(word, bytes)| *word = u32::from_le_bytes(*bytes));
    for _ in 0..10 {
        for [a, b, c, d] in COLUMNS.into_iter().chain(DIAGONALS) {
            for (x, y, z, rotation_bits) in
                [(a, b, d, 16), (c, d, b, 12), (a, b, d, 8), (c, d, b, 7)]
            {
                state[x] = state[x].wrapping_add(state[y]);
                state[z] = (state[z] ^ state[x]).rotate_left(rotation_bits);
            }
        }
    }
    let mut subkey = Zeroizing::new([0; 32]);
    let output = state[..4].iter().chain(&state[12..]);
    subkey
        .as_chunks_mut()
        .0
        .iter_mut()
        .zip(output)
        .for_each(|(bytes, word)| *bytes = word.to_le_bytes());
    subkey
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::User;
    use tenfour_metadata_client::api::cluster::Identities;
    use tenfour_types::ConfigVersion;

    fn config_with_secret(config_version: u64, secret_byte: u8) -> Config {
        let mut identities = Identities::default();
        identities.documents.insert(
            SESSION_SECRET_DOCUMENT.into(),
            new_session_secret_document([secret_byte; 32]),
        );
        Config {
            version: ConfigVersion(config_version),
            identities: Arc::new(identities),
            ..Config::default()
        }
    }

    fn sample_session() -> Session {
        Session {
            access_key: "ASIAEXAMPLE".into(),
            subject: SessionSubject::User {
                access_key: "alice".into(),
                secret_digest: String::new(),
            },
            policies: vec!["{\"Version\":\"2012-10-17\"}".into()],
            context: vec![("aws:TokenIssueTime".into(), "2026-11-23T00:00:00Z".into())],
            issued_s: 100,
            expires_s: 1000,
        }
    }

    #[test]
    fn token_round_trips_until_it_expires() {
        let config = config_with_secret(7, 1);
        let token = session_keyring(&config)
            .unwrap()
            .issue_token(&sample_session(), &config, [9; 24])
            .unwrap();
        assert_eq!(
            verify_token(&config, &token, "ASIAEXAMPLE", 999),
            Ok(sample_session())
        );
        assert_eq!(
            verify_token(&config, &token, "ASIAEXAMPLE", 1000),
            Err(TokenError::Expired)
        );
        assert_eq!(
            verify_token(&config, &token, "ASIAOTHER", 999),
            Err(TokenError::Invalid)
        );
    }

    /// Uses the test vector of draft-irtf-cfrg-xchacha, appendix A.3.1.
    #[test]
    fn xchacha20_poly1305_matches_the_specification() {
        let key = std::array::from_fn(|index| 0x80 + index as u8);
        let nonce = std::array::from_fn(|index| 0x40 + index as u8);
        let aad = Aad::from(b"PQRS\xc0\xc1\xc2\xc3\xc4\xc5\xc6\xc7");
        let mut plaintext =
            *b"Ladies and Gentlemen of the class of '99: If I could offer you only one tip \
                          for the future, sunscreen would be it.";
        let (cipher, short_nonce) = xchacha_cipher_and_nonce(&key, &nonce).unwrap();
        let tag = cipher
            .seal_in_place_separate_tag(short_nonce, aad, &mut plaintext)
            .unwrap();
        assert_eq!(hex::encode(tag), "c0875924c1c7987947deafd8780acf49");
    }

    #[test]
    fn tampered_token_is_rejected() {
        let config = config_with_secret(7, 1);
        let token = session_keyring(&config)
            .unwrap()
            .issue_token(&sample_session(), &config, [9; 24])
            .unwrap();
        let sealed_token = URL_SAFE_NO_PAD.decode(&token).unwrap();
        for index in 0..sealed_token.len() {
            let mut tampered_token = sealed_token.clone();
            tampered_token[index] ^= 1;
            assert!(
                verify_token(
                    &config,
                    &URL_SAFE_NO_PAD.encode(tampered_token),
                    "ASIAEXAMPLE",
                    1
                )
                .is_err(),
                "{index}"
            );
        }
        for malformed_token in [
            "",
            "x",
            "not base64!",
            &token[1..],
            &token[..40],
            &"A".repeat(TOKEN_BYTES_MAX + 1),
        ] {
            assert_eq!(
                verify_token(&config, malformed_token, "ASIAEXAMPLE", 1),
                Err(TokenError::Invalid),
                "{malformed_token}"
            );
        }
    }

    #[test]
    fn new_secret_revokes_old_tokens_and_stale_gateway_reports_newer_config() {
        let old_config = config_with_secret(7, 1);
        let new_config = config_with_secret(8, 2);
        let token_for = |config: &Config| {
            session_keyring(config)
                .unwrap()
                .issue_token(&sample_session(), config, [9; 24])
                .unwrap()
        };
        assert_eq!(
            verify_token(&new_config, &token_for(&old_config), "ASIAEXAMPLE", 1),
            Err(TokenError::Invalid)
        );
        assert_eq!(
            verify_token(&old_config, &token_for(&new_config), "ASIAEXAMPLE", 1),
            Err(TokenError::NewerThanConfig)
        );
        assert_eq!(
            verify_token(
                &Config::default(),
                &token_for(&new_config),
                "ASIAEXAMPLE",
                1
            ),
            Err(TokenError::NewerThanConfig)
        );
        let session_secret_key = |config: &Config, access_key| {
            session_keyring(config)
                .unwrap()
                .derive_secret_key(access_key)
        };
        assert_eq!(session_secret_key(&old_config, "ASIAEXAMPLE").len(), 40);
        assert_ne!(
            session_secret_key(&old_config, "ASIAEXAMPLE"),
            session_secret_key(&new_config, "ASIAEXAMPLE")
        );
        assert_ne!(
            session_secret_key(&old_config, "ASIAEXAMPLE"),
            session_secret_key(&old_config, "ASIAOTHER")
        );
    }

    #[test]
    fn rotating_user_secret_revokes_session() {
        let mut config = config_with_secret(7, 1);
        let keyring = session_keyring(&config).unwrap();
        let subject = SessionSubject::User {
            access_key: "alice".into(),
            secret_digest: keyring.digest_user_secret("leaked"),
        };
        let session = Session {
            subject,
            ..sample_session()
        };
        let session_secret_key = keyring.derive_secret_key("ASIAEXAMPLE");
        let mut is_valid_with_user_secret = |secret_key: &str| {
            let user = User {
                access_key: "alice".into(),
                secret_key: secret_key.into(),
                display_name: "alice".into(),
                enabled: true,
                root: false,
            };
            config.users.insert("alice".into(), user);
            super::is_session_valid(&config, &session, &session_secret_key)
        };
        assert!(is_valid_with_user_secret("leaked"));
        assert!(!is_valid_with_user_secret("renewed"));
        config.users.remove("alice");
        assert!(
            !super::is_session_valid(&config, &session, &session_secret_key),
            "the user was removed"
        );
    }

    #[test]
    fn oversized_session_gets_no_token() {
        let config = config_with_secret(7, 1);
        let oversized_session = Session {
            policies: vec!["x".repeat(TOKEN_BYTES_MAX)],
            ..sample_session()
        };
        assert_eq!(
            session_keyring(&config)
                .unwrap()
                .issue_token(&oversized_session, &config, [9; 24]),
            None
        );
    }
}

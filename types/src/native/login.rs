//! Mutual authentication of client and gateway. The secret key is never sent.
//!
//! ```text
//! client → gateway   greeting            private data in the RDMA connect request
//! gateway → client   greeting            private data in the accept message
//! client → gateway   Login               access key, date, region, proof
//! gateway → client   LoginResponse       proof, or an error
//!
//! signing key  = SigV4: HMAC(HMAC(HMAC(HMAC("AWS4" ‖ secret, date), region), "s3"), "aws4_request"), SHA-256
//! transcript   = BLAKE3 derive-key mode, context "tenfour S3 over RDMA login v1", over: client's greeting ‖ gateway's greeting ‖
//!                transport u8 ‖ then for access key, date and region: length u16 ‖ bytes ‖ channel binding (32 bytes, only if encrypted)
//! secret(label) = BLAKE3 keyed with the signing key, over: transcript (32) ‖ label (ASCII)
//! ```
//!
//! Four secrets are derived. The labels `client proof` and `gateway proof` yield the proofs. The
//! labels `client to gateway` and `gateway to client` yield the session keys.
//!
//! Each greeting contains a fresh nonce, which prevents replay. The distinct labels prevent
//! reflection. The `transport` byte prevents relaying a login from one transport (`shm`, `tcp` or
//! `verbs`) to another. As with any SigV4 signature, a recorded login allows offline guessing of
//! the secret key, so secret keys must be long and random.
//!
//! A side that supports encryption ends its nonce with `ENCRYPTION_MARKER`, so that its peer can
//! detect a downgrade to plaintext. TLS 1.3 marks its random values in a similar way.
//!
//! The channel binding is a value that is unique to one encrypted connection. With a man in the
//! middle, the two sides get different channel bindings, so the proofs do not match.
//!
//! The session token of temporary credentials is appended to the access key
//! ([`format_access_key`]), so that the transcript covers the token. A gateway without token
//! support treats the whole string as an unknown access key, and rejects the login.

use crate::codec::FieldReader;
use crate::{DecodeError, Wire};
use serde::{Deserialize, Serialize};
use std::fmt;

use super::{LOGIN_FIELD_BYTES_MAX, SESSION_TOKEN_BYTES_MAX, VERSION};

pub use crate::sigv4::{SigningKey, format_date, parse_date_to_epoch_days};

/// Length of a greeting.
pub const GREETING_BYTES: usize = 36;
const MAGIC: [u8; 3] = *b"S3R";
const TRANSCRIPT_CONTEXT: &str = "tenfour S3 over RDMA login v1";
const SESSION_TOKEN_SEPARATOR: &str = "?token=";
/// Suffix of the nonce if the sender supports encryption.
const ENCRYPTION_MARKER: [u8; 8] = *b"ENCRYPTS";
/// Prefix of the gateway's nonce if the gateway accepts CRCs instead of BLAKE3 digests on this
/// connection. The login proofs cover the nonce, so the marker cannot be added in transit.
const CRC64_MARKER: [u8; 8] = *b"CRC64SUM";
/// Prefix of the client's nonce if it supports direct reads, in which nodes write to the client
/// without going through the gateway.
const DIRECT_READS_MARKER: [u8; 8] = *b"DIRECTRD";
/// Follows the first 8 bytes of the nonce of a client that asks for the gateway's capabilities.
const CAPABILITIES_MARKER: [u8; 4] = *b"CAPS";

/// Each side's first message: 3 bytes of magic, the version and a nonce.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Greeting {
    pub version: u8,
    /// Random bytes, never reused. The first 12 and the last 8 bytes may be replaced with markers
    /// that announce optional features.
    pub nonce: [u8; 32],
}

impl Greeting {
    /// Creates a greeting with the current protocol version.
    pub fn new(nonce: [u8; 32]) -> Self {
        Self {
            version: VERSION,
            nonce,
        }
    }

    /// Marks the greeting as supporting encryption, if `can_encrypt` is set.
    pub fn with_encryption(mut self, can_encrypt: bool) -> Self {
        if can_encrypt && let Some(nonce_suffix) = self.nonce.last_chunk_mut() {
            *nonce_suffix = ENCRYPTION_MARKER;
        }
        self
    }

    /// Whether the greeting's sender can encrypt the connection.
    pub fn can_encrypt(&self) -> bool {
        self.nonce.ends_with(&ENCRYPTION_MARKER)
    }

    /// Marks a gateway's greeting as accepting CRC digests, if `accepts_crc64` is set.
    pub fn with_crc64(mut self, accepts_crc64: bool) -> Self {
        if accepts_crc64 && let Some(nonce_prefix) = self.nonce.first_chunk_mut() {
            *nonce_prefix = CRC64_MARKER;
        }
        self
    }

    /// Whether the gateway accepts [`super::crc64_digest`] and [`super::Operation::GetCrc64`].
    pub fn accepts_crc64(&self) -> bool {
        self.nonce.starts_with(&CRC64_MARKER)
    }

    /// Marks a client's greeting as asking for [`super::ToClient::Capabilities`].
    pub fn with_capabilities(mut self) -> Self {
        self.nonce[8..12].copy_from_slice(&CAPABILITIES_MARKER);
        self
    }

    pub fn wants_capabilities(&self) -> bool {
        self.nonce[8..12] == CAPABILITIES_MARKER
    }

    /// Marks a client's greeting as supporting direct reads.
    pub fn with_direct_reads(mut self) -> Self {
        self.nonce[..DIRECT_READS_MARKER.len()].copy_from_slice(&DIRECT_READS_MARKER);
        self
    }

    /// Whether the client accepts [`super::ToClient::DirectReads`].
    pub fn supports_direct_reads(&self) -> bool {
        self.nonce.starts_with(&DIRECT_READS_MARKER)
    }

    pub fn encode(&self) -> [u8; GREETING_BYTES] {
        let mut bytes = [0; GREETING_BYTES];
        bytes[..3].copy_from_slice(&MAGIC);
        bytes[3] = self.version;
        bytes[4..].copy_from_slice(&self.nonce);
        bytes
    }

    /// Decodes a greeting. Trailing bytes are an error.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const NAME: &str = "greeting";
        let mut fields = FieldReader(bytes);
        let mut read_fields = || {
            Some((
                fields.take::<3>()?,
                fields.u8()?,
                fields.take::<32>()?,
                fields.0.is_empty(),
            ))
        };
        match read_fields() {
            Some((MAGIC, VERSION, nonce, true)) => Ok(Self {
                version: VERSION,
                nonce,
            }),
            Some((MAGIC, peer_version, _, true)) => Err(DecodeError::Version {
                name: NAME,
                found: peer_version,
                newest: VERSION,
            }),
            _ => Err(DecodeError::Malformed { name: NAME }),
        }
    }
}

/// The client's login request, sent after the greetings.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Login {
    /// The access key, formatted by [`format_access_key`].
    pub access_key: String,
    /// The date of the signing key, `YYYYMMDD` in UTC. Must be within a day of the gateway's date.
    pub date: String,
    /// The region that the gateway serves.
    pub region: String,
    /// Proves that the client has the signing key; see [`LoginSecrets::client_proof`].
    pub proof: [u8; 32],
}

impl Wire for Login {
    const NAME: &'static str = "login";
}

/// The gateway's response to a login. All later messages have a [frame header](super::frame).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LoginResponse {
    /// The login succeeded. Holds the proof that the gateway has the signing key; see
    /// [`LoginSecrets::gateway_proof`].
    Accepted([u8; 32]),
    /// Authentication failed, or the gateway is at capacity. This response is not authenticated.
    Rejected(super::Refusal),
}

impl Wire for LoginResponse {
    const NAME: &'static str = "login response";
}

/// Formats the access key of a login, appending the session token if there is one.
pub fn format_access_key(access_key: &str, session_token: Option<&str>) -> String {
    match session_token {
        Some(token) => format!("{access_key}{SESSION_TOKEN_SEPARATOR}{token}"),
        None => access_key.to_owned(),
    }
}

impl Login {
    /// Splits the access key field into the access key and the session token.
    pub fn access_key_and_token(&self) -> (&str, Option<&str>) {
        match self.access_key.split_once(SESSION_TOKEN_SEPARATOR) {
            Some((access_key, token)) => (access_key, Some(token)),
            None => (&self.access_key, None),
        }
    }

    /// Whether all fields have valid lengths and formats.
    pub fn is_well_formed(&self) -> bool {
        let has_valid_length = |text: &str| (1..=LOGIN_FIELD_BYTES_MAX).contains(&text.len());
        let (access_key, token) = self.access_key_and_token();
        has_valid_length(access_key)
            && token.is_none_or(|token| (1..=SESSION_TOKEN_BYTES_MAX).contains(&token.len()))
            && has_valid_length(&self.region)
            && self.date.len() == 8
            && parse_date_to_epoch_days(&self.date).is_some()
    }
}

/// Derives a login's proofs and session keys from the signing key and the transcript.
pub struct LoginSecrets {
    signing_key: SigningKey,
    transcript_hash: [u8; 32],
}

/// The session's MAC keys, one for each direction.
#[derive(Clone)]
pub struct SessionKeys {
    pub to_gateway: [u8; 32],
    pub to_client: [u8; 32],
}

impl fmt::Debug for SessionKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SessionKeys(hidden)")
    }
}

/// Identifies a connection's transport in the login transcript.
#[derive(Clone, Copy, Debug)]
pub struct TransportBinding {
    code: u8,
    channel_binding: Option<[u8; 32]>,
}

impl TransportBinding {
    /// Creates the binding for a connection over the transport `transport_name` (`shm`, `tcp` or
    /// `verbs`). `channel_binding` is set if the connection is encrypted.
    ///
    /// Returns `None` if the connection is plaintext although this side wants encryption and the
    /// peer supports it. That indicates a downgrade attack.
    pub fn new(
        transport_name: &str,
        channel_binding: Option<[u8; 32]>,
        wants_encryption: bool,
        peer_greeting: &Greeting,
    ) -> Option<Self> {
        let is_downgraded =
            channel_binding.is_none() && wants_encryption && peer_greeting.can_encrypt();
        (!is_downgraded).then(|| Self {
            code: transport_code(transport_name),
            channel_binding,
        })
    }
}

/// Creates the binding for a plaintext connection from its transport code.
impl From<u8> for TransportBinding {
    fn from(transport_code: u8) -> Self {
        Self {
            code: transport_code,
            channel_binding: None,
        }
    }
}

impl LoginSecrets {
    /// Hashes the login transcript, which consists of the greetings, the transport and
    /// `credential_scope`. `credential_scope` holds the access key, date and region, in that order.
    /// For a plaintext connection, `transport` may be just a [`transport_code`].
    pub fn new(
        signing_key: SigningKey,
        client_greeting: &Greeting,
        gateway_greeting: &Greeting,
        transport: impl Into<TransportBinding>,
        credential_scope: (&str, &str, &str),
    ) -> Self {
        let transport = transport.into();
        let mut hasher = blake3::Hasher::new_derive_key(TRANSCRIPT_CONTEXT);
        hasher
            .update(&client_greeting.encode())
            .update(&gateway_greeting.encode())
            .update(&[transport.code]);
        for field in [credential_scope.0, credential_scope.1, credential_scope.2] {
            let length = u16::try_from(field.len()).unwrap_or(u16::MAX);
            hasher
                .update(&length.to_le_bytes())
                .update(field.as_bytes());
        }
        if let Some(binding) = &transport.channel_binding {
            hasher.update(binding);
        }
        Self {
            signing_key,
            transcript_hash: *hasher.finalize().as_bytes(),
        }
    }

    #[cfg(test)]
    pub(super) fn transcript_hash(&self) -> [u8; 32] {
        self.transcript_hash
    }

    fn derive_secret(&self, label: &str) -> blake3::Hash {
        blake3::Hasher::new_keyed(&self.signing_key.0)
            .update(&self.transcript_hash)
            .update(label.as_bytes())
            .finalize()
    }

    /// Returns the proof that the client sends.
    pub fn client_proof(&self) -> [u8; 32] {
        *self.derive_secret("client proof").as_bytes()
    }

    /// Checks the client's proof in constant time.
    pub fn verify_client_proof(&self, proof: [u8; 32]) -> bool {
        self.derive_secret("client proof") == blake3::Hash::from_bytes(proof)
    }

    /// Returns the proof that the gateway sends.
    pub fn gateway_proof(&self) -> [u8; 32] {
        *self.derive_secret("gateway proof").as_bytes()
    }

    /// Checks the gateway's proof in constant time.
    pub fn verify_gateway_proof(&self, proof: [u8; 32]) -> bool {
        self.derive_secret("gateway proof") == blake3::Hash::from_bytes(proof)
    }

    /// Returns the MAC keys for the rest of the session.
    pub fn session_keys(&self) -> SessionKeys {
        SessionKeys {
            to_gateway: *self.derive_secret("client to gateway").as_bytes(),
            to_client: *self.derive_secret("gateway to client").as_bytes(),
        }
    }
}

/// Returns the code that identifies a transport in the transcript, or 0 for an unknown transport.
pub fn transport_code(transport_name: &str) -> u8 {
    match transport_name {
        "shm" => 1,
        "tcp" => 2,
        "verbs" => 3,
        _ => 0,
    }
}

//! Binds the connection's encryption to the login, so that an intermediary can neither eavesdrop on
//! the connection nor downgrade it. The binding is needed because the handshake key is public.

use crate::native::config::ClientConfig;
use crate::native::error::Error;
use tenfour_rdma::Connection;
use tenfour_types::WireEncryption;
use tenfour_types::native::login::TransportBinding;
use tenfour_types::native::{CustomerKey, Greeting};

/// Builds the client's greeting, which says whether it allows encryption.
pub(super) fn greeting(nonce: [u8; 32], config: &ClientConfig) -> Greeting {
    Greeting::new(nonce).with_encryption(config.encryption != WireEncryption::Never)
}

/// Returns the connection properties that the login proofs cover.
pub(super) fn transport_binding(
    connection: &Connection,
    peer_greeting: &Greeting,
) -> Result<TransportBinding, Error> {
    let (provider_name, binding) = (
        connection.provider().to_string(),
        connection.channel_binding(),
    );
    let transport = TransportBinding::new(
        &provider_name,
        binding,
        connection.requested_encryption(),
        peer_greeting,
    );
    transport.ok_or(Error::Untrusted(
        "encryption was disabled by an intermediary (downgrade detected)",
    ))
}

/// Returns the customer key to send with requests, if any. Fails if a key is configured and the
/// connection is not encrypted.
pub(super) fn customer_key(
    connection: &Connection,
    config: &ClientConfig,
) -> Result<Option<CustomerKey>, Error> {
    match &config.customer_key {
        Some(_) if !connection.is_encrypted() => Err(Error::Untrusted(
            "the connection is not encrypted, so the customer key cannot be sent",
        )),
        key => Ok(key.clone()),
    }
}

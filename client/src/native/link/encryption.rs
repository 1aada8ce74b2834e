//! Binds the connection's encryption to the login, so that a man in the middle can neither read the
//! traffic nor downgrade it to plaintext. Transport encryption alone prevents neither attack. Its
//! handshake uses a well-known key, so it does not authenticate the peer.

use crate::native::config::ClientConfig;
use crate::native::error::Error;
use tenfour_rdma::Connection;
use tenfour_types::WireEncryption;
use tenfour_types::native::login::TransportBinding;
use tenfour_types::native::{CustomerKey, Greeting};

/// Builds the client's handshake message. It announces support for direct reads from storage nodes,
/// and says whether the client allows encryption.
pub(super) fn build_greeting(nonce: [u8; 32], config: &ClientConfig) -> Greeting {
    Greeting::new(nonce)
        .with_direct_reads()
        .with_capabilities()
        .with_encryption(config.encryption != WireEncryption::Never)
}

/// Returns the connection properties that client and gateway both include in their login proofs.
/// Including them ties the login to this connection. Fails if the connection was downgraded to
/// plaintext.
pub(super) fn transport_binding(
    connection: &Connection,
    gateway_greeting: &Greeting,
) -> Result<TransportBinding, Error> {
    let provider_name = connection.provider().to_string();
    let channel_binding = connection.channel_binding();
    let transport_binding = TransportBinding::new(
        &provider_name,
        channel_binding,
        connection.requested_encryption(),
        gateway_greeting,
    );
    transport_binding.ok_or(Error::Untrusted(
        "encryption was disabled by an intermediary (downgrade detected)",
    ))
}

/// Returns the SSE-C customer key to send with requests, if any. Fails if a key is configured and
/// the connection is not encrypted.
pub(super) fn customer_key_to_send(
    connection: &Connection,
    config: &ClientConfig,
) -> Result<Option<CustomerKey>, Error> {
    match &config.customer_key {
        Some(_) if !connection.is_encrypted() => Err(Error::Untrusted(
            "the connection is not encrypted, so the customer key cannot be sent",
        )),
        customer_key => Ok(customer_key.clone()),
    }
}

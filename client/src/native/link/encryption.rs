//! What a login says of encryption, so that nobody between client and gateway reads along or keeps them from it: everybody has the key by which
//! the connection was made.

use crate::native::config::ClientConfig;
use crate::native::error::Error;
use tenfour_rdma::Connection;
use tenfour_types::WireEncryption;
use tenfour_types::native::login::TransportBinding;
use tenfour_types::native::{CustomerKey, Greeting};

/// That of a client which may encrypt.
pub(super) fn greeting(nonce: [u8; 32], config: &ClientConfig) -> Greeting {
    Greeting::new(nonce).with_encryption(config.encryption != WireEncryption::Never)
}

/// What the proofs of the login cover of the connection.
pub(super) fn transport_binding(
    connection: &Connection,
    peer_greeting: &Greeting,
) -> Result<TransportBinding, Error> {
    let (name, binding) = (connection.provider().to_string(), connection.channel_binding());
    let transport = TransportBinding::new(&name, binding, connection.wanted_encryption(), peer_greeting);
    transport.ok_or(Error::Untrusted("encryption was disabled by an intermediary (downgrade detected)"))
}

/// The key that goes with requests, if the client has one: never where others could read it.
pub(super) fn customer_key(
    connection: &Connection,
    config: &ClientConfig,
) -> Result<Option<CustomerKey>, Error> {
    match &config.customer_key {
        Some(_) if !connection.is_encrypted() => {
            Err(Error::Untrusted("the connection is not encrypted, so the customer key cannot be sent"))
        }
        key => Ok(key.clone()),
    }
}

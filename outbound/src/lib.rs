//! Connections from a gateway to other services.
//!
//! Start at [`events`], which sends messages to webhooks, NATS and Kafka. [`http_client`] is the
//! servers' only HTTP client.

pub mod events;
pub mod http_client;
pub mod percent;
pub mod tls_client;

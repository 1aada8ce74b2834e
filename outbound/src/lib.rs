//! Connections from a gateway to other services.
//!
//! [`events`] sends messages to webhooks, NATS and Kafka. [`tls_client`] configures TLS for key services and identity providers.

pub mod events;
pub mod percent;
pub mod tls_client;

//! Connections from a gateway to other services.
//!
//! The main module is [`events`], which sends messages to webhooks, NATS and Kafka. All outgoing
//! HTTP requests of tenfour's servers go through [`http_client`].

pub mod events;
pub mod http_client;
pub mod percent;
pub mod tls_client;

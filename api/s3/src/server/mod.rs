//! The HTTP server: the listener, connections and their limits, TLS, and the top-level request
//! handler.

pub mod connection;
pub mod connection_limiter;
pub mod handler;
mod header_case;
mod library;
pub mod listen_socket;
pub mod proxies;
pub mod readiness;
pub mod request_log;
mod socket;
pub mod tls;
mod tracker;

//! The server: the socket that listens, its connections and their limits, TLS, and the way of one request through all that is beside this folder.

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

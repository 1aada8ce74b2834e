//! The server: the socket that listens, its connections and their limits, TLS, and the way of one request through all that is beside this folder.

pub mod connection;
pub mod connection_limiter;
pub mod entrance;
pub mod handler;
mod library;
pub mod proxies;
pub mod readiness;
pub mod seen;
mod socket;
mod spelling;
pub mod tls;
mod watch;

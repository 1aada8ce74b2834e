//! The clients of a run: their workloads, endpoints and history.

pub mod direct;
pub mod endpoint;
pub mod expiry;
pub mod history;
pub mod permissions;
pub mod retrying;
pub mod sent;
pub mod sharing;
pub mod value;
pub mod versioned;
pub mod workload;

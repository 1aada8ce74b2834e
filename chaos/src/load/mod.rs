//! The clients of a chaos test run: their workloads, their gateway connections, and the history of
//! their operations.

pub mod direct;
pub mod endpoint;
pub mod expiry;
pub mod history;
pub mod permissions;
pub mod remotes;
pub mod retrying;
pub mod sent;
pub mod sharing;
pub mod value;
pub mod versioned;
pub mod workload;

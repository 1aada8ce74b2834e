//! The clients of a run: what they do, through which gateways, and what they saw.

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

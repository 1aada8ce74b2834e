//! The counters and key status of this machine's gateways. [`tenfour_report`] covers the rest of
//! the cluster.

pub mod counters;
pub mod keys;

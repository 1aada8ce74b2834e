//! Reports on this machine's gateways: their counters, and the status of the encryption keys.
//! [`tenfour_report`] covers the rest of the cluster.

pub mod counters;
pub mod keys;

//! Reports on the counters of the gateways on this machine, and on the status of the encryption
//! keys. The reports on the rest of the cluster are in [`tenfour_report`].

pub mod counters;
pub mod keys;

//! Single-machine clusters: their directory, processes and listen addresses.

pub mod addresses;
pub mod capacity;
pub mod cluster;
pub mod console;
pub mod fabric;
pub mod keys;
pub mod layout;
pub mod lost_metadata;
pub mod rdma_endpoints;
pub mod stopped;
pub mod supervisor;

//! What is known of a cluster: that of [`tenfour_report`], and what only this machine knows of its gateways.

pub mod counters;
pub mod keys;

pub use tenfour_report::{
    backups, cluster_status, disks, events, garbage, gateways, health, level, lifecycle, locations,
    metadata_groups, model, orders, overview, rebalancing, repair, scrub, sizing, space, splitting, stripes,
    usage, verdict,
};

//! Background tasks that run on the leaders of the metadata Raft groups:
//!
//! - `detector` detects failed nodes, disks and gateways.
//! - `links` evaluates reports of broken links and wrong clocks.
//! - `balancer` balances shards across disks.
//! - `hosts` makes hosts the failure domains of an existing cluster.
//! - `fences` forwards cluster configuration changes to the other groups.
//! - `backfill` fills in derived data that older releases did not write.
//! - `caches` expires the objects of cache buckets.
//! - `time` commits the cluster's clock.
//! - `joint_consensus` completes interrupted membership changes.

pub(super) mod backfill;
pub(super) mod balancer;
pub(super) mod caches;
pub(super) mod detector;
pub(super) mod fences;
pub(super) mod hosts;
pub(super) mod joint_consensus;
pub(super) mod time;

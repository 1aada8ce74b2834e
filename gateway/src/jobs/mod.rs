//! The gateway's background jobs:
//!
//! - `backup` backs up the metadata.
//! - `delivery` sends bucket event notifications.
//! - `encrypt` encrypts existing objects in place.
//! - `import` copies buckets from other S3 stores.
//! - `lifecycle` expires objects and uploads.
//! - `repack` combines small objects into full stripes.
//! - `link_reports` reports broken network links.
//! - `replication` replicates buckets to other S3 stores.
//! - `restripe` rewrites objects in the cluster's current erasure-coding layout.
//!
//! The `assignment` module gives each metadata group's work to one live gateway.

mod assignment;
pub(crate) mod backup;
pub(crate) mod delivery;
pub mod encrypt;
pub mod import;
pub(crate) mod lifecycle;
mod link_reports;
pub(crate) mod repack;
mod replication;
pub(crate) mod restripe;

pub use assignment::COMMAND_GATEWAY_SUFFIX;

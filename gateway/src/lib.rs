//! The gateway's data path. It implements PUT and GET, writes shards to the storage nodes
//! (`fanout`), and reads them back (`gather`). It also packs small objects into shared stripes, and
//! caches hot data.
//!
//! Start with `put.rs` and `get.rs`, which list their protocols step by step. The front ends in
//! `api/` reach them through [`tenfour_ops::Backend`], which [`Gateway`] implements. Background
//! work is in [`jobs`].

mod backend;
mod cache;
pub mod commit;
mod etag;
pub mod failpoints;
mod fanout;
mod gateway;
mod gather;
mod get;
mod import;
pub mod jobs;
mod latency;
mod memory;
mod nodes;
mod pack;
mod put;
mod quota;
mod readiness;
mod shared;
mod shares;
mod single_flight;
mod stripe;
mod usage;
mod verify;

pub use etag::EtagKind;
pub use gateway::{
    CACHE_BYTES_DEFAULT, Gateway, GatewayConfig, POOL_BYTES_DEFAULT, POOL_BYTES_MIN, StartError,
};
pub use get::ObjectReader;
pub use jobs::backup::BackupError;
pub use jobs::restripe::RestripePassResult;

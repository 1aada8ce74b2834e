//! The gateway: S3 over HTTP and over RDMA, the PUT and GET pipelines, and the fan-out to fourteen nodes.

mod acls;
pub mod audit;
mod backend;
mod backup;
mod cache;
pub mod commit;
pub mod counters;
mod delivery;
pub mod doors;
mod duties;
pub mod encrypt;
mod etag;
pub mod events;
mod fanout;
mod gateway;
mod gather;
mod get;
pub mod http;
pub mod keys;
mod latency;
mod lifecycle;
mod memory;
mod nodes;
pub mod notification;
pub mod ops;
mod pack;
mod percent;
pub mod points;
mod put;
mod quota;
pub mod rdma;
mod readiness;
mod repack;
pub mod sessions;
mod shared;
mod single_flight;
mod stripe;
pub mod tls_client;
pub mod trace;
pub mod transfer;
pub mod transport;
mod usage;
mod verify;

pub use backup::{BackupError, BackupKeeper};
pub use delivery::EventDelivery;
pub use etag::EtagKind;
pub use gateway::{
    CACHE_BYTES_DEFAULT, Gateway, GatewayConfig, POOL_BYTES_DEFAULT, POOL_BYTES_MIN, StartError,
};
pub use get::ObjectReader;
pub use lifecycle::LifecycleKeeper;
pub use repack::Repacker;

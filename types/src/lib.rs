//! Types that all tenfour crates share: ids, names, object and stripe metadata, the on-disk shard
//! format, protocol messages and limits.
//!
//! Start with [`Manifest`], which describes an object version, and [`StripeRow`], which locates a
//! stripe's shards. [`record`] defines a shard's layout on disk. [`shard_service`] is the protocol
//! that storage nodes serve, and [`native`] is the protocol between RDMA clients and gateways.
//! [`limits`] defines the sizes and bounds.
//!
//! This crate defines the encodings of data on disk and on the network. It never does I/O, blocks
//! or reads a clock.

mod address;
pub mod append;
pub mod backoff;
pub mod bugs;
pub mod codec;
pub mod direct;
pub mod flow;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod ids;
mod invariant;
pub mod level;
pub mod limits;
mod log_limiter;
mod manifest;
pub mod metrics;
pub mod native;
mod notice;
mod object;
pub mod rdma_token;
pub mod record;
mod remote;
mod shape;
mod shard;
pub mod shard_service;
pub mod shared_map;
pub mod sigv4;
mod stripe;
pub mod text;
mod time_scale;
mod version;
mod wire_encryption;
pub mod xml;

pub use address::{HostName, HostPort, HostPortError, is_host_name};
pub use codec::{DecodeError, Wire};
pub use ids::key_slot;
pub use ids::{
    BucketId, ClusterId, CommandId, ConfigVersion, Digest, DiskId, Epoch, LeaseId, MetaGroupId,
    NodeId, PlacementGroupId, ShardIndex, StripeId, UploadId,
};
pub use invariant::ARE_INVARIANTS_CHECKED;
pub use level::Level;
pub use log_limiter::{LogLimiter, REPEAT_INTERVAL};
pub use manifest::{Body, Extent, Manifest, PartRef};
pub use notice::Notice;
pub use object::{BucketName, Checksum, ChecksumKind, ETag, Headers, NameError, ObjectKey};
pub use remote::Remote;
pub use shape::Shape;
pub use shared_map::SharedMap;
pub use stripe::{PlacementOverride, StripeRow, shard_bytes};
pub use time_scale::{Scaled, TimeScale, TimeScaleError};
pub use version::{
    Attributes, Encryption, EncryptionKind, ForeignId, Retention, RetentionMode, VersionAccess,
    VersionId, VersionIdError, VersionRef, Versioning,
};
pub use wire_encryption::{WireEncryption, WireEncryptionError};

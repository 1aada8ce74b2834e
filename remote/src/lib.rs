//! Imports from and replicates to other S3 stores (remotes), through their public S3 API.
//!
//! Only operators configure [`remotes`]. Users cannot specify addresses themselves. [`client`] is
//! the S3 client for a remote. A copied version keeps its identity, such as its version id and
//! modification time ([`tenfour_ops::identity`]).

pub mod client;
pub mod import;
pub mod remotes;
pub mod replication;

//! Imports from and replicates to other S3 stores, through their public S3 API.
//!
//! Operators configure [`remotes`]; users cannot specify addresses themselves. [`client`] talks to
//! a remote. Versions keep their identity when they are copied ([`tenfour_ops::identity`]).

pub mod client;
pub mod import;
pub mod remotes;
pub mod replication;

//! Tests of the `tenfour` binary. Most of them start a real cluster. `common::TestDirectory` holds
//! a lock, so that only one cluster runs at a time.

mod bench;
mod client_limits;
mod cluster;
mod common;
mod fabric;
mod faults;
mod full;
mod growth;
mod handles;
mod hardware;
mod heal;
mod host_names;
mod import;
mod import_iam;
mod jobs;
mod join;
mod messages;
mod metrics;
mod minio;
mod one_file;
mod operators;
mod partial;
mod quotas;
mod released;
mod remote;
mod replication;
mod restore;
mod splits;
mod upgrade;

//! Tests of the `tenfour` binary. Most run a real cluster; `common::TestFolder` lets only one run at a time.

mod bench;
mod cluster;
mod common;
mod fabric;
mod faults;
mod figures;
mod full;
mod growth;
mod heal;
mod host_names;
mod join;
mod messages;
mod one_file;
mod operators;
mod quotas;
mod released;
mod restore;
mod splits;
mod upgrade;

//! Integration tests of the metadata service, through its public API. The replicas run in one
//! process and talk over loopback TCP.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod bootstrap;
mod config;
mod damaged;
mod faults;
mod harness;
mod joining;
mod locations;
mod members;
mod restore;
mod rollbacks;
mod service;
mod slow_links;
mod splits;

//! Integration tests with three replicas in one process over loopback TCP, using only the public
//! API.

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

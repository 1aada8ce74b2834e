//! Three replicas in one process over loopback TCP, used through the public handle only.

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

//! Integration tests of the fabric (this crate's RDMA-style transport), run on every provider:
//! shared memory, TCP and verbs.
#![allow(clippy::unwrap_used)] // Test helpers may panic too.

#[macro_use]
mod common;

mod conformance;
mod conformance_rejections;
#[cfg(feature = "verbs")]
mod devices;
mod encryption;
mod foreign;
mod processes;
mod recorder;
mod several_providers;

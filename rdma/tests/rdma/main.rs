//! Integration tests of this crate's RDMA-style transport, which is called the fabric. They run on
//! each of its providers: shared memory, TCP and RDMA verbs.
#![allow(clippy::unwrap_used)] // Test helpers may panic too.

#[macro_use]
mod common;

mod conformance;
mod conformance_rejections;
mod devices;
mod encryption;
mod foreign;
mod processes;
mod recorder;
mod several_providers;

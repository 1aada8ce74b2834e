//! Tests of the chaos harness itself.
#![allow(clippy::unwrap_used)] // Test helpers may panic too.

mod appends;
mod checkers;
mod disks;
mod split;

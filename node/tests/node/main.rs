//! Integration tests of this crate, in one binary to avoid linking the same dependencies
//! repeatedly.
#![allow(clippy::unwrap_used)] // Also for helper functions outside `#[test]`.

mod damaged;
mod model;
#[cfg(feature = "planted-bugs")]
mod planted;
mod repair;
mod service;
mod storage;
mod support;

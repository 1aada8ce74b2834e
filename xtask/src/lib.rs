//! Lint tests for the repository itself. Run them with `cargo test -p xtask`, which builds no
//! product crate.
//!
//! Start at the module of the check that failed:
//!
//! - `edges`: which crate may depend on which. A new crate needs a row in `ALLOWED_DEPENDENCIES`.
//! - `circles`: no import cycles among the modules of a crate.
//! - `tidy`: rules for module comments, `unsafe` code, paths named in documents, and fuzz targets.
#![cfg(test)]

mod circles;
mod edges;
mod source;
mod tidy;

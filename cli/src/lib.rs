//! The `tenfour` binary: its command line and the operators' commands.
//!
//! Start at [`program`], which parses the arguments and dispatches to [`commands`], to the servers
//! in [`tenfour_daemon`], or to the benchmarks and host checks, which have their own crates.

pub mod commands;
pub mod demo;
pub mod program;

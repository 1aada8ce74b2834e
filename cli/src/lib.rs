//! The `tenfour` binary: its command line and the operators' commands.
//!
//! Start at [`program`], which parses the arguments and dispatches the command. The operators'
//! commands are in [`commands`], and the servers are in [`tenfour_daemon`]. The benchmarks and host
//! checks have their own crates.

pub mod commands;
pub mod demo;
pub mod program;
mod version;

//! The chaos test harness. It runs a real cluster under load and faults, and checks that the store
//! upheld its guarantees.
//!
//! Modules that drive a test run:
//!
//! - [`run`]: executes one run, whose load and faults are derived from a random seed;
//! - [`cluster`]: starts the processes;
//! - [`load::workload`]: runs the clients;
//! - [`load::history`]: records what the clients observed;
//! - [`schedule`]: plans the faults;
//! - [`faults`]: injects them, using [`net`] for network partitions.
//!
//! Modules that evaluate the run:
//!
//! - [`checks::register`] and [`checks::listing`]: check the clients' history;
//! - [`checks::convergence`] and [`checks::disks`]: check the stripes;
//! - [`checks::replicas`]: checks the metadata replicas;
//! - [`resources`]: checks the processes' resource usage;
//! - [`report`] and [`html`]: present the results.
//!
//! The checkers are largely independent of the code under test. The history checkers assume only S3
//! semantics. [`checks::disks`] scans the data files with its own code, although it shares the
//! storage node's record decoders.

pub mod bounds;
pub mod checks;
pub mod cluster;
pub mod direct_reads;
pub mod faults;
pub mod hosts;
pub mod html;
pub mod load;
pub mod net;
pub mod report;
pub mod resources;
pub mod run;
pub mod schedule;
pub mod split;
mod violation;

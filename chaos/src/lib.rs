//! The chaos test harness: runs a real cluster under load and faults, and checks that the store
//! upheld its guarantees.
//!
//! [`run`] executes one test run, whose load and faults are derived from a random seed. [`cluster`]
//! starts the processes, and [`load::workload`] records a [`load::history`] of what its clients
//! observed. Meanwhile [`faults`] injects the faults that [`schedule`] has planned, using [`net`]
//! for partitions.
//!
//! Afterwards, [`checks::register`] and [`checks::listing`] check the history.
//! [`checks::convergence`] and [`checks::disks`] check the stripes, [`checks::replicas`] checks the
//! metadata, and [`resources`] checks the processes. [`report`] and [`html`] present the results.
//!
//! The history checkers assume only S3 semantics. [`checks::disks`] uses the production code's
//! record decoders, but scans the segment files with its own code.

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

//! Turns configuration into running servers: metadata replicas, storage nodes, gateways and the
//! exporter. This crate contains no protocol logic.
//!
//! Start reading at [`process`], which wires up and runs each server from its [`config`] file.
//! [`local`] supervises a whole cluster on one machine. [`connect`] and [`internal_gateway`] give
//! commands access to a running cluster.

pub mod config;
pub mod connect;
pub mod exit;
pub mod exporter;
pub mod files;
pub mod hosts;
mod http_server;
pub mod internal_gateway;
pub mod joining;
pub mod local;
pub mod log;
pub mod metrics;
pub mod mounts;
pub mod process;
pub mod report;
pub mod table;
pub mod tar;
pub mod verify;

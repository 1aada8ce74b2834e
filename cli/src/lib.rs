//! The one binary's parts: configuration, wiring, supervision, operator commands. No protocol logic.

pub mod bench;
pub mod commands;
pub mod config;
pub mod connect;
pub mod demo;
pub mod files;
pub mod hosts;
mod http_server;
pub mod joining;
pub mod local;
pub mod log;
pub mod metrics;
mod mounts;
pub mod process;
pub mod program;
pub mod report;
pub mod table;
mod tar;

pub use tenfour_report::units;

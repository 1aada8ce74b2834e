//! Operator commands: running a single-machine cluster, inspecting a cluster, and administering it.

pub mod admin;
pub mod check;
pub mod config;
mod discrepancies;
pub mod generate;
mod hosts;
pub mod import;
pub mod join;
pub mod operation;
pub mod remotes;
pub mod session;
pub mod status;
pub mod support;
pub mod top;
pub mod up;

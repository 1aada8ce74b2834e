//! What operators run: a cluster on one machine, a look at a cluster, and changes to it.

pub mod admin;
pub mod check;
pub mod config;
pub mod join;
pub mod status;
pub mod support;
pub mod top;
pub mod up;

//! Background jobs: lifecycle expiration, repacking, metadata backups, event delivery, and encryption in place.
//!
//! `duties` assigns each metadata group's work to one live gateway.

pub(crate) mod backup;
pub(crate) mod delivery;
mod duties;
pub mod encrypt;
pub(crate) mod lifecycle;
pub(crate) mod repack;

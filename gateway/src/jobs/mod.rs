//! Background jobs: lifecycle expiration, repacking (compaction of small-object packs), restriping,
//! metadata backups, event delivery, replication, imports, and encryption in place.
//!
//! The `assignment` module gives each metadata group's work to one live gateway.

mod assignment;
pub(crate) mod backup;
pub(crate) mod delivery;
pub mod encrypt;
pub mod import;
pub(crate) mod lifecycle;
pub(crate) mod repack;
mod replication;
pub(crate) mod restripe;

pub use assignment::COMMAND_GATEWAY_SUFFIX;

//! Deliberately planted bugs, used to verify that the tests catch them.
//!
//! They exist only in builds with the `planted-bugs` feature, where one is selected by name in
//! `TENFOUR_PLANTED_BUG` or by a test. In all other builds [`is_planted`] is the constant `false`,
//! and the dependent code is compiled out.

/// Whether this build includes the planted bugs.
pub const COMPILED_IN: bool = cfg!(feature = "planted-bugs");
/// Environment variable that selects a bug.
pub const ENV_VAR: &str = "TENFOUR_PLANTED_BUG";
/// In a build with planted bugs, a metadata replica that finds this file in its directory removes
/// it and makes its Raft cores panic.
pub const RAFT_PANIC_FILE: &str = "inject-raft-panic";

/// A bug that can be planted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Bug {
    /// A node acknowledges a write before its group commit is flushed.
    AckBeforeFsync = 1,
    /// A new segment's directory entry is not synced.
    DirectoryNotFsynced,
    /// Nodes and gateways accept bytes that do not match their digest.
    DigestIgnored,
    /// A metadata replica serves reads without confirming its leadership.
    FollowerRead,
    /// A retried command is applied again.
    NoReplyCache,
    /// A commit based on a stale cluster map is treated as based on the newest.
    NoEpochCheck,
    /// A buffer granted to a node is reused while the node can still write to it.
    BufferReuse,
    /// Garbage collection assumes that a stripe not committed within half a second never will be.
    CollectByClock,
    /// The copy of a shard on its home disk can be garbage-collected after repair has verified it,
    /// but before the override is cleared.
    NoPin,
    /// An object's bytes are subtracted from a stripe twice, so the stripe is freed while other
    /// objects still use it.
    SubtractTwice,
    /// A version is deleted although it is locked.
    NoObjectLock,
    /// A delete marker is not stored, so the version it should hide reappears.
    MarkerLost,
    /// Lifecycle deletes by key, even if the expired version has been replaced.
    ExpireByName,
    /// A gateway keeps authorizing with its cached buckets and users after learning that they are
    /// stale.
    StalePermissions,
    /// A gateway keeps using the first policy that it read for a bucket.
    StalePolicy,
    /// Decryption ignores the authentication tag.
    AuthTagIgnored,
    /// The stripe id of an encrypted package is not authenticated.
    StripeNotAuthenticated,
    /// A package's number within its stripe is not authenticated.
    NumberNotAuthenticated,
    /// The flag that marks the last package is not authenticated.
    EndNotAuthenticated,
    /// A metadata replica stays in service after a task of one of its Raft groups has died.
    DeadCoreIgnored,
    /// A reader takes a lost data shard of a shortened stripe for an omitted one, and returns zeros.
    LostShardIsZero,
}

/// No planted bug has the given name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("known bugs: {}", Bug::ALL.map(Bug::name).join(", "))]
pub struct UnknownBug;

impl Bug {
    pub const ALL: [Self; 21] = [
        Self::AckBeforeFsync,
        Self::DirectoryNotFsynced,
        Self::DigestIgnored,
        Self::FollowerRead,
        Self::NoReplyCache,
        Self::NoEpochCheck,
        Self::BufferReuse,
        Self::CollectByClock,
        Self::NoPin,
        Self::SubtractTwice,
        Self::NoObjectLock,
        Self::MarkerLost,
        Self::ExpireByName,
        Self::StalePermissions,
        Self::StalePolicy,
        Self::AuthTagIgnored,
        Self::StripeNotAuthenticated,
        Self::NumberNotAuthenticated,
        Self::EndNotAuthenticated,
        Self::DeadCoreIgnored,
        Self::LostShardIsZero,
    ];

    /// Looks up a bug by name. The error lists the known names.
    pub fn from_name(name: &str) -> Result<Self, UnknownBug> {
        Self::ALL
            .into_iter()
            .find(|bug| bug.name() == name)
            .ok_or(UnknownBug)
    }

    /// Returns the name by which the bug is selected.
    pub fn name(self) -> &'static str {
        match self {
            Self::AckBeforeFsync => "ack-before-fsync",
            Self::DirectoryNotFsynced => "folder-not-fsynced",
            Self::DigestIgnored => "digest-ignored",
            Self::FollowerRead => "follower-read",
            Self::NoReplyCache => "no-reply-cache",
            Self::NoEpochCheck => "no-epoch-check",
            Self::BufferReuse => "buffer-reuse",
            Self::CollectByClock => "collect-by-clock",
            Self::NoPin => "no-pin",
            Self::SubtractTwice => "credit-twice",
            Self::NoObjectLock => "no-object-lock",
            Self::MarkerLost => "marker-lost",
            Self::ExpireByName => "expire-by-name",
            Self::StalePermissions => "old-rights",
            Self::StalePolicy => "policy-kept",
            Self::AuthTagIgnored => "seal-ignored",
            Self::StripeNotAuthenticated => "stripe-not-sealed",
            Self::NumberNotAuthenticated => "number-not-sealed",
            Self::EndNotAuthenticated => "end-not-sealed",
            Self::DeadCoreIgnored => "dead-core-ignored",
            Self::LostShardIsZero => "lost-shard-is-zero",
        }
    }
}

#[cfg(feature = "planted-bugs")]
pub use planted::{is_planted, plant};

/// Always false: this build has no planted bugs.
#[cfg(not(feature = "planted-bugs"))]
#[inline(always)]
pub const fn is_planted(_: Bug) -> bool {
    false
}

#[cfg(feature = "planted-bugs")]
mod planted {
    use super::{Bug, ENV_VAR};
    use std::sync::atomic::{AtomicU8, Ordering};

    const NONE: u8 = 0;
    const UNINITIALIZED: u8 = u8::MAX;
    static PLANTED: AtomicU8 = AtomicU8::new(UNINITIALIZED);

    /// Whether `bug` is the one planted in this process.
    pub fn is_planted(bug: Bug) -> bool {
        let mut planted_code = PLANTED.load(Ordering::Relaxed);
        if planted_code == UNINITIALIZED {
            let selected = std::env::var(ENV_VAR)
                .ok()
                .and_then(|name| Bug::from_name(&name).ok());
            plant(selected);
            planted_code = selected.map_or(NONE, |bug| bug as u8);
        }
        planted_code == bug as u8
    }

    /// Selects the planted bug for this process.
    pub fn plant(bug: Option<Bug>) {
        PLANTED.store(bug.map_or(NONE, |bug| bug as u8), Ordering::Relaxed);
    }
}

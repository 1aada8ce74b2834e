//! Bugs that are planted on purpose, so that the checks which should catch them can be seen to do it.
//!
//! Only a build with the feature `planted-bugs` has any; there one of them is chosen, by its name in `TENFOUR_PLANTED_BUG` or by a test. In every other
//! build [`is_planted`] is the constant `false`, and what hangs on it is not compiled in.

/// Whether this build has any.
pub const COMPILED_IN: bool = cfg!(feature = "planted-bugs");
/// The variable of the environment that chooses one.
pub const ENV_VAR: &str = "TENFOUR_PLANTED_BUG";
/// In a build with planted bugs, a metadata replica that finds this file in its directory removes it and makes its Raft cores panic.
pub const RAFT_PANIC_FILE: &str = "inject-raft-panic";

/// What can be wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Bug {
    /// A node answers before its group commit was flushed.
    AckBeforeFsync = 1,
    /// A new segment's name is not made durable.
    DirectoryNotFsynced,
    /// Nodes and gateways take bytes that are not those of their digest.
    DigestIgnored,
    /// A metadata replica answers reads from its table, whoever leads.
    FollowerRead,
    /// A command that is sent again happens again.
    NoReplyCache,
    /// A commit by an old map is taken for one by the newest.
    NoEpochCheck,
    /// Memory into which a node was to write is used again after a while, and the node can write to it still.
    BufferReuse,
    /// Garbage collection goes by a clock: whoever has not committed after half a second never will.
    CollectByClock,
    /// Between the look at a copy at home and the end of the override that names another one, the first is garbage.
    NoPin,
    /// What an object held of a stripe is given back twice, so that the stripe goes while others still live in it.
    CreditTwice,
    /// A version is deleted although it is locked.
    NoObjectLock,
    /// A delete marker is not stored, so that what it hid is back.
    MarkerLost,
    /// Lifecycle deletes whatever has the name of what expired.
    ExpireByName,
    /// A gateway goes on deciding by the buckets and users that it knows, although it learned that there are newer ones.
    StalePermissions,
    /// A gateway goes on deciding by the first policy that it read of a bucket.
    StalePolicy,
    /// What is encrypted is decrypted, whatever its tag says.
    AuthTagIgnored,
    /// The stripe in which a package lies is not authenticated with it.
    StripeNotAuthenticated,
    /// Nor is its number there.
    NumberNotAuthenticated,
    /// Nor whether it is the last one.
    EndNotAuthenticated,
    /// A metadata replica stays in service after a task of one of its Raft groups has died.
    DeadCoreIgnored,
}

/// No planted bug has the given name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("known bugs: {}", Bug::ALL.map(Bug::name).join(", "))]
pub struct UnknownBug;

impl Bug {
    /// All of them.
    pub const ALL: [Self; 20] = [
        Self::AckBeforeFsync,
        Self::DirectoryNotFsynced,
        Self::DigestIgnored,
        Self::FollowerRead,
        Self::NoReplyCache,
        Self::NoEpochCheck,
        Self::BufferReuse,
        Self::CollectByClock,
        Self::NoPin,
        Self::CreditTwice,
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
    ];

    /// The one of that name.
    pub fn from_name(name: &str) -> Result<Self, UnknownBug> {
        Self::ALL.into_iter().find(|bug| bug.name() == name).ok_or(UnknownBug)
    }

    /// As it is chosen.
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
            Self::CreditTwice => "credit-twice",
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
        }
    }
}

#[cfg(feature = "planted-bugs")]
pub use planted::{is_planted, plant};

/// Whether this is to be wrong: not in this build.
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
    const NOT_READ: u8 = u8::MAX;
    static PLANTED: AtomicU8 = AtomicU8::new(NOT_READ);

    /// Whether this is to be wrong.
    pub fn is_planted(bug: Bug) -> bool {
        let mut planted = PLANTED.load(Ordering::Relaxed);
        if planted == NOT_READ {
            let found = std::env::var(ENV_VAR).ok().and_then(|name| Bug::from_name(&name).ok());
            plant(found);
            planted = found.map_or(NONE, |bug| bug as u8);
        }
        planted == bug as u8
    }

    /// Chooses for this process, from now on.
    pub fn plant(bug: Option<Bug>) {
        PLANTED.store(bug.map_or(NONE, |bug| bug as u8), Ordering::Relaxed);
    }
}

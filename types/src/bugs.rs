//! Deliberately planted bugs, used to verify that the tests catch them.
//!
//! The bugs exist only in builds with the `planted-bugs` feature. At most one bug is enabled at a
//! time: `TENFOUR_PLANTED_BUG` names it, or a test calls `plant`. In builds without the feature,
//! [`is_planted`] is the constant `false`, and the buggy code is compiled out.

/// Whether this build includes the planted bugs.
pub const ARE_COMPILED_IN: bool = cfg!(feature = "planted-bugs");
/// Environment variable that selects a bug.
pub const ENV_VAR: &str = "TENFOUR_PLANTED_BUG";
/// Name of a trigger file. In a build with planted bugs, a metadata replica that finds this file in
/// its directory removes the file and makes its Raft core tasks panic.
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
    NoCommandDeduplication,
    /// A commit made with a stale cluster map epoch is accepted instead of rejected.
    NoEpochCheck,
    /// A buffer is reused while a node still has RDMA write access to it.
    BufferReuse,
    /// Garbage collection treats a stripe as abandoned if it is not committed within half a second.
    GcByTimeout,
    /// Garbage collection may delete a shard from its assigned disk while the stripe's metadata
    /// still locates the shard on a substitute disk (a placement override). Repair may have just
    /// verified the deleted shard. It then clears the override, and the shard is lost.
    VerifiedCopyNotPinned,
    /// An object's size is subtracted twice from its stripe's live bytes, so the stripe is freed
    /// while other objects still use it.
    LiveBytesSubtractedTwice,
    /// An object version is deleted although Object Lock protects it.
    NoObjectLock,
    /// A delete marker is not stored, so the version it should hide reappears.
    DeleteMarkerLost,
    /// Lifecycle expiration deletes by key instead of by version. If the key has just been
    /// overwritten, it deletes the new version instead of the expired one.
    ExpireByKey,
    /// A gateway keeps authorizing requests against its cached buckets and users after learning
    /// that the cache is stale.
    StalePermissions,
    /// A gateway keeps using the first policy that it read for a bucket.
    StalePolicy,
    /// Decryption ignores the authentication tag.
    AuthTagIgnored,
    /// Objects are encrypted in chunks called packages. With this bug, a package's authenticated
    /// data omits the stripe id.
    StripeNotAuthenticated,
    /// A package's number within its stripe is not authenticated.
    PackageNumberNotAuthenticated,
    /// The flag that marks the last package is not authenticated.
    LastPackageFlagNotAuthenticated,
    /// A metadata replica stays in service after the core task of one of its Raft groups has died.
    DeadRaftCoreIgnored,
    /// A stripe may have fewer than 10 data shards; the omitted shards count as zeros. With this
    /// bug, a reader also treats a lost data shard as zeros.
    LostShardIsZero,
    /// A batched lookup leaves no entry in its response for a key that does not exist. Each later
    /// key is then paired with the wrong object.
    BatchOmitsMissingKeys,
    /// The gateway reuses the memory of a loaded object for another object while clients still read
    /// that memory with one-sided RDMA READs.
    LoadedCopyReused,
    /// An object handle stays open after its user has lost permission to read the object.
    HandleOutlivesPermission,
    /// In a direct read (from node to client, bypassing the gateway), a node sends a chunk without
    /// verifying the block CRCs.
    DirectReadUnverified,
    /// In a direct read, a client gives up on a node and requests the chunk from another process.
    /// It does not first revoke that node's write access to its buffer.
    DirectGrantNotRevoked,
}

/// No planted bug has the given name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("unknown planted bug; expected one of: {}", Bug::ALL.map(Bug::name).join(", "))]
pub struct UnknownBug;

impl Bug {
    pub const ALL: [Self; 26] = [
        Self::AckBeforeFsync,
        Self::DirectoryNotFsynced,
        Self::DigestIgnored,
        Self::FollowerRead,
        Self::NoCommandDeduplication,
        Self::NoEpochCheck,
        Self::BufferReuse,
        Self::GcByTimeout,
        Self::VerifiedCopyNotPinned,
        Self::LiveBytesSubtractedTwice,
        Self::NoObjectLock,
        Self::DeleteMarkerLost,
        Self::ExpireByKey,
        Self::StalePermissions,
        Self::StalePolicy,
        Self::AuthTagIgnored,
        Self::StripeNotAuthenticated,
        Self::PackageNumberNotAuthenticated,
        Self::LastPackageFlagNotAuthenticated,
        Self::DeadRaftCoreIgnored,
        Self::LostShardIsZero,
        Self::BatchOmitsMissingKeys,
        Self::LoadedCopyReused,
        Self::HandleOutlivesPermission,
        Self::DirectReadUnverified,
        Self::DirectGrantNotRevoked,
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
            Self::NoCommandDeduplication => "no-reply-cache",
            Self::NoEpochCheck => "no-epoch-check",
            Self::BufferReuse => "buffer-reuse",
            Self::GcByTimeout => "collect-by-clock",
            Self::VerifiedCopyNotPinned => "no-pin",
            Self::LiveBytesSubtractedTwice => "credit-twice",
            Self::NoObjectLock => "no-object-lock",
            Self::DeleteMarkerLost => "marker-lost",
            Self::ExpireByKey => "expire-by-name",
            Self::StalePermissions => "old-rights",
            Self::StalePolicy => "policy-kept",
            Self::AuthTagIgnored => "seal-ignored",
            Self::StripeNotAuthenticated => "stripe-not-sealed",
            Self::PackageNumberNotAuthenticated => "number-not-sealed",
            Self::LastPackageFlagNotAuthenticated => "end-not-sealed",
            Self::DeadRaftCoreIgnored => "dead-core-ignored",
            Self::LostShardIsZero => "lost-shard-is-zero",
            Self::BatchOmitsMissingKeys => "batch-omits-missing",
            Self::LoadedCopyReused => "loaded-copy-reused",
            Self::HandleOutlivesPermission => "handle-outlives-right",
            Self::DirectReadUnverified => "direct-unverified",
            Self::DirectGrantNotRevoked => "direct-late-write",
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

    const NO_BUG_CODE: u8 = 0;
    const UNINITIALIZED: u8 = u8::MAX;
    static PLANTED_BUG_CODE: AtomicU8 = AtomicU8::new(UNINITIALIZED);

    /// Whether `bug` is the one planted in this process.
    pub fn is_planted(bug: Bug) -> bool {
        let mut planted_code = PLANTED_BUG_CODE.load(Ordering::Relaxed);
        if planted_code == UNINITIALIZED {
            let selected_bug = std::env::var(ENV_VAR)
                .ok()
                .and_then(|name| Bug::from_name(&name).ok());
            plant(selected_bug);
            planted_code = selected_bug.map_or(NO_BUG_CODE, |bug| bug as u8);
        }
        planted_code == bug as u8
    }

    /// Selects the planted bug for this process.
    pub fn plant(bug: Option<Bug>) {
        PLANTED_BUG_CODE.store(bug.map_or(NO_BUG_CODE, |bug| bug as u8), Ordering::Relaxed);
    }
}

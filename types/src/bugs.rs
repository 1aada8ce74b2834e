//! Deliberately planted bugs, used to verify that the tests catch them.
//!
//! The bugs exist only in builds with the `planted-bugs` feature. In other builds, [`is_planted`]
//! is the constant `false`, and the buggy code is compiled out.
//!
//! At most one bug is enabled at a time. Select it with the environment variable
//! `TENFOUR_PLANTED_BUG`, or by calling `plant` in a test.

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
    /// A storage node acknowledges a write before flushing it to disk.
    AckBeforeFsync = 1,
    /// A storage node creates a segment file without syncing its directory.
    DirectoryNotFsynced,
    /// Nodes and gateways accept bytes that do not match their digest.
    DigestIgnored,
    /// A metadata replica serves reads without confirming its leadership.
    FollowerRead,
    /// The metadata service applies a retried command a second time.
    NoCommandDeduplication,
    /// The metadata service commits a stripe without checking whether its shards were placed with
    /// an outdated cluster map.
    NoEpochCheck,
    /// A buffer is reused while a node still has RDMA write access to it.
    BufferReuse,
    /// Garbage collection treats a stripe as abandoned if it is not committed within half a second.
    GcByTimeout,
    /// Garbage collection deletes a shard from its assigned disk while repair is moving the shard
    /// back there from a substitute disk.
    ///
    /// Repair first verifies the shard on the assigned disk, and then removes the substitute disk
    /// from the stripe's metadata. If the shard is deleted between these steps, it is lost.
    VerifiedCopyNotPinned,
    /// Deleting an object subtracts its size twice from its stripe's count of live bytes. The
    /// stripe is then freed while other objects still use it.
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
    /// Encryption does not authenticate the stripe id of a package. A package is the unit of
    /// encryption, like a TLS record.
    StripeNotAuthenticated,
    /// Encryption does not authenticate a package's index within the stripe.
    PackageNumberNotAuthenticated,
    /// Encryption does not authenticate the flag that marks the last package.
    LastPackageFlagNotAuthenticated,
    /// A metadata replica stays in service after the core task of one of its Raft groups has died.
    DeadRaftCoreIgnored,
    /// A reader treats a lost data shard as all zeros. Zeros are correct only for the shards that a
    /// shortened stripe (fewer than 10 data shards) does not store.
    LostShardIsZero,
    /// The response to a batched lookup omits the keys that do not exist. Each later key is then
    /// paired with the wrong object.
    BatchOmitsMissingKeys,
    /// A gateway reuses the buffer of an in-memory copy of an object while clients still read it
    /// with one-sided RDMA READs.
    LoadedCopyReused,
    /// An object handle stays open after its user has lost permission to read the object.
    HandleOutlivesPermission,
    /// A node skips the CRC check in a direct read, where it sends data straight to the client.
    DirectReadUnverified,
    /// In a direct read, a client requests a slow node's data from another process without first
    /// revoking that node's write access to the buffer.
    DirectGrantNotRevoked,
    /// A gateway substitutes disks without a limit, so that one node may get any number of a
    /// stripe's shards.
    UnboundedSubstitution,
    /// An import skips the second page of its source's listing.
    ListingPageSkipped,
    /// A writer's repeated append is stored again, at the object's end.
    AppendDuplicated,
    /// An append that lost the race for its offset is acknowledged.
    AppendLost,
    /// A disk that returns behind its recorded progress, as after a restore from a snapshot, counts
    /// as holding all its shards.
    TrustRolledBackDisk,
}

/// No planted bug has the given name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("unknown planted bug; expected one of: {}", Bug::ALL.map(Bug::name).join(", "))]
pub struct UnknownBug;

impl Bug {
    pub const ALL: [Self; 31] = [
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
        Self::UnboundedSubstitution,
        Self::ListingPageSkipped,
        Self::AppendDuplicated,
        Self::AppendLost,
        Self::TrustRolledBackDisk,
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
            Self::UnboundedSubstitution => "unbounded-substitution",
            Self::ListingPageSkipped => "listing-page-skipped",
            Self::AppendDuplicated => "append-duplicated",
            Self::AppendLost => "append-lost",
            Self::TrustRolledBackDisk => "trust-rolled-back-disk",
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
    const UNINITIALIZED_CODE: u8 = u8::MAX;
    static PLANTED_BUG_CODE: AtomicU8 = AtomicU8::new(UNINITIALIZED_CODE);

    /// Whether `bug` is the one planted in this process.
    pub fn is_planted(bug: Bug) -> bool {
        let mut planted_code = PLANTED_BUG_CODE.load(Ordering::Relaxed);
        if planted_code == UNINITIALIZED_CODE {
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

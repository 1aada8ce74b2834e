//! Versions of an object: how clients name them, and what is kept beside the bytes of each and may change.

use serde::{Deserialize, Serialize};
use std::fmt;
use thiserror::Error;

/// Whether a bucket keeps what is overwritten and deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Versioning {
    /// It was never enabled: each key has one version at most, the null version.
    #[default]
    Off,
    /// Each PUT adds a version, and a DELETE a marker.
    Enabled,
    /// PUT and DELETE replace the null version; the others stay.
    Suspended,
}

/// A version among those of its key. Clients see 32 hexadecimal digits, or `null` for the version that was written while the bucket kept none.
///
/// Invariant: the newer of two has the higher `order`, and a key has one null version at most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct VersionId {
    /// Rises with each version of the key.
    pub order: u64,
    /// Random, so that nobody can guess the whole; 0 for the null version.
    pub nonce: u64,
}

impl VersionId {
    /// Whether it is the null version.
    pub const fn is_null(self) -> bool {
        self.nonce == 0
    }

    /// All digits, also of a null version: where a listing goes on.
    pub fn to_marker(self) -> String {
        format!("{:016x}{:016x}", self.order, self.nonce)
    }
}

impl fmt::Display for VersionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_null() { f.write_str(NULL) } else { f.write_str(&self.to_marker()) }
    }
}

const NULL: &str = "null";

/// A version as a client names it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VersionRef {
    /// The null version, whichever it is.
    Null,
    /// This one.
    Id(VersionId),
}

/// What no version is called.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("a version id must be `null` or an id from an earlier response")]
pub struct VersionIdError;

impl std::str::FromStr for VersionRef {
    type Err = VersionIdError;

    fn from_str(text: &str) -> Result<Self, VersionIdError> {
        if text == NULL {
            return Ok(Self::Null);
        }
        let is_id = text.len() == 32 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let (order, nonce) = text.split_at_checked(16).filter(|_| is_id).ok_or(VersionIdError)?;
        let number = |digits| u64::from_str_radix(digits, 16).map_err(|_| VersionIdError);
        Ok(Self::Id(VersionId { order: number(order)?, nonce: number(nonce)? }))
    }
}

/// What belongs to a version beside its manifest. It may grow at its end: what was stored without a field has it empty.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Attributes {
    /// Which version it is. Of one that was stored before there were any: the oldest, and null.
    pub id: VersionId,
    /// It says that the object was deleted, and has no bytes.
    pub is_marker: bool,
    /// When a newer version took its place, milliseconds since 1970; 0 for the current one.
    pub replaced_ms: u64,
    /// Its tags, in the order in which they were given.
    pub tags: Vec<(String, String)>,
    /// Until when it cannot be deleted.
    pub retention: Option<Retention>,
    /// It cannot be deleted until somebody says otherwise.
    pub legal_hold: bool,
    /// The storage class that its client chose.
    pub storage_class: Option<String>,
    /// Somebody has said whether it is held.
    pub hold_was_set: bool,
    /// To whom it belongs and who else may use it, where that is not the bucket's owner alone.
    pub access: Option<Box<VersionAccess>>,
    /// How its bytes are encrypted; `None`: not at all.
    pub encryption: Option<Box<Encryption>>,
}

/// How a version's bytes are encrypted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Encryption {
    /// Who has the key that wraps the data key.
    pub kind: EncryptionKind,
    /// The data key, wrapped.
    pub data_key: Vec<u8>,
    /// The id of the key that wraps it; empty where the client has it.
    pub key_id: String,
    /// The context that a client gave with SSE-KMS, as the JSON that it sent.
    pub context: Option<String>,
    /// The bucket's setting `BucketKeyEnabled`, as clients are told it.
    pub bucket_key: bool,
}

/// Who has the key that wraps a data key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EncryptionKind {
    /// The cluster (SSE-S3).
    S3,
    /// A key service, or the cluster's keyring, by a key that the client named (SSE-KMS).
    Kms,
    /// The client, who sends it with each request (SSE-C).
    Customer,
}

/// To whom a version belongs, and who else may use it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VersionAccess {
    /// The access key of its owner; `None`: the bucket's owner.
    pub owner: Option<String>,
    /// The grants of its access control list, as text; `None`: its owner has full control, and nobody else is named.
    pub grants: Option<String>,
}

/// Until when a version cannot be deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Retention {
    /// Who may shorten it.
    pub mode: RetentionMode,
    /// Milliseconds since 1970.
    pub until_ms: u64,
}

/// Who may shorten a retention.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RetentionMode {
    /// Users with a right of its own, when they ask for that.
    Governance,
    /// Nobody.
    Compliance,
}

impl Attributes {
    /// Says to whom it belongs, and who else may use it.
    pub fn set_access(&mut self, owner: Option<String>, grants: Option<String>) {
        let access = VersionAccess { owner, grants };
        self.access = (access != VersionAccess::default()).then(|| Box::new(access));
    }

    /// The access key of whom it belongs to, where that is not the bucket's owner.
    pub fn owner(&self) -> Option<&str> {
        self.access.as_ref()?.owner.as_deref()
    }

    /// The grants of its access control list, as text.
    pub fn grants(&self) -> Option<&str> {
        self.access.as_ref()?.grants.as_deref()
    }

    /// Whether the version may be deleted at a time, by someone who bypasses governance or not.
    pub fn is_deletable(&self, now_ms: u64, bypass: bool) -> bool {
        let allows_delete = |retention: Retention| {
            retention.until_ms <= now_ms || (bypass && retention.mode == RetentionMode::Governance)
        };
        !self.legal_hold && self.retention.is_none_or(allows_delete)
    }

    /// Whether a retention may take the place of the one that is there.
    pub fn can_change_retention(&self, new: Option<Retention>, now_ms: u64, bypass: bool) -> bool {
        let Some(old) = self.retention.filter(|old| old.until_ms > now_ms) else { return true };
        let is_no_weaker = new.is_some_and(|new| {
            new.until_ms >= old.until_ms && (new.mode == old.mode || new.mode == RetentionMode::Compliance)
        });
        is_no_weaker || (bypass && old.mode == RetentionMode::Governance)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_ids_round_trip() {
        let id = VersionId { order: 7, nonce: u64::MAX };
        assert_eq!(id.to_string(), "0000000000000007ffffffffffffffff");
        assert_eq!(id.to_string().parse(), Ok(VersionRef::Id(id)));
        let null = VersionId { order: 9, nonce: 0 };
        assert_eq!(null.to_string(), "null");
        assert_eq!("null".parse(), Ok(VersionRef::Null));
        assert_eq!(null.to_marker().parse(), Ok(VersionRef::Id(null)));
        for bad in ["", "Null", "7", &"g".repeat(32), &"A".repeat(32), &"é".repeat(16), &"+".repeat(32)] {
            assert_eq!(bad.parse::<VersionRef>(), Err(VersionIdError), "{bad}");
        }
    }

    #[test]
    fn retention_restricts_deletion_and_shortening() {
        let current =
            |mode| Attributes { retention: Some(Retention { mode, until_ms: 10 }), ..Attributes::default() };
        let (governed, compliant) = (current(RetentionMode::Governance), current(RetentionMode::Compliance));
        assert_eq!([9, 10].map(|now| governed.is_deletable(now, false)), [false, true]);
        assert_eq!([9, 10].map(|now| governed.is_deletable(now, true)), [true, true]);
        assert_eq!([9, 10].map(|now| compliant.is_deletable(now, true)), [false, true]);
        assert!(!Attributes { legal_hold: true, ..Attributes::default() }.is_deletable(u64::MAX, true));

        let retention = |mode, until_ms| Some(Retention { mode, until_ms });
        for (current, new, bypass, allowed) in [
            (&compliant, retention(RetentionMode::Compliance, 11), false, true),
            (&compliant, retention(RetentionMode::Compliance, 9), true, false),
            (&compliant, retention(RetentionMode::Governance, 11), true, false),
            (&compliant, None, true, false),
            (&governed, retention(RetentionMode::Compliance, 10), false, true),
            (&governed, retention(RetentionMode::Governance, 9), false, false),
            (&governed, retention(RetentionMode::Governance, 9), true, true),
            (&governed, None, false, false),
            (&governed, None, true, true),
        ] {
            assert_eq!(current.can_change_retention(new, 5, bypass), allowed, "{current:?} {new:?} {bypass}");
            assert!(
                current.can_change_retention(new, 10, false),
                "an expired retention may always be changed"
            );
        }
    }
}

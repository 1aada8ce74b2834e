//! Object versions: their ids and their mutable attributes, such as tags, Object Lock and ACLs.

use serde::{Deserialize, Serialize};

mod id;

pub use id::{ForeignId, VersionId, VersionIdError, VersionRef};

/// A bucket's versioning state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Versioning {
    /// Versioning was never enabled: each key has at most one version, the null version.
    #[default]
    Off,
    /// Each PUT adds a version, and each DELETE a delete marker.
    Enabled,
    /// PUT and DELETE replace the null version; other versions are kept.
    Suspended,
}

/// The mutable attributes of an object version, stored alongside its immutable manifest. New fields
/// may be appended to this struct. When older data is decoded, those fields take their default
/// values.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Attributes {
    /// The version id. An object that was stored before tenfour supported versioning counts as the
    /// null version, and has the lowest `VersionId::sequence`.
    pub id: VersionId,
    /// Whether this is a delete marker, which has no data.
    pub is_marker: bool,
    /// When the version became noncurrent, in milliseconds since the Unix epoch. 0 if the version
    /// is current or the time was not recorded.
    pub replaced_ms: u64,
    /// Object tags, in the order in which the client sent them.
    pub tags: Vec<(String, String)>,
    /// Object Lock retention.
    pub retention: Option<Retention>,
    /// Prevents deletion until the hold is removed.
    pub legal_hold: bool,
    /// The storage class that the client requested.
    pub storage_class: Option<String>,
    /// Whether a legal hold status (on or off) has ever been set on this version.
    pub hold_was_set: bool,
    /// The owner and ACL. If `None`, the bucket's owner owns the version and nobody else has a
    /// grant.
    pub access: Option<Box<VersionAccess>>,
    /// `None` if the data is not encrypted.
    pub encryption: Option<Box<Encryption>>,
}

/// The server-side encryption parameters of a version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Encryption {
    pub kind: EncryptionKind,
    /// The key that encrypts the object's data, itself encrypted (wrapped) with another key.
    pub data_key: Vec<u8>,
    /// The id of the key that wraps the data key; empty for SSE-C.
    pub key_id: String,
    /// The SSE-KMS encryption context, as the JSON that the client sent.
    pub context: Option<String>,
    /// The `BucketKeyEnabled` flag that is reported to clients.
    pub bucket_key: bool,
}

/// The source of the key that wraps a data key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EncryptionKind {
    /// A key that the cluster manages (SSE-S3).
    S3,
    /// A key that the client named (SSE-KMS). It is held by an external key management service or
    /// in the cluster's keyring.
    Kms,
    /// A key that the client sends with each request (SSE-C).
    Customer,
}

/// The owner and ACL of a version.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VersionAccess {
    /// The access key id of the user who owns the version, or `None` if the bucket's owner owns it.
    pub owner: Option<String>,
    /// The ACL grants, as text. `None` means full control for the owner, and no other grants.
    pub grants: Option<String>,
}

/// An Object Lock retention period, during which a version cannot be deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Retention {
    pub mode: RetentionMode,
    /// End of the period, in milliseconds since the Unix epoch.
    pub until_ms: u64,
}

/// Determines who may shorten a retention period.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RetentionMode {
    /// A user who has the bypass permission may shorten the period. The request must explicitly ask
    /// for the bypass.
    Governance,
    /// No user may shorten the period.
    Compliance,
}

impl Attributes {
    /// Sets the owner and ACL grants.
    pub fn set_access(&mut self, owner: Option<String>, grants: Option<String>) {
        let access = VersionAccess { owner, grants };
        self.access = (access != VersionAccess::default()).then(|| Box::new(access));
    }

    /// Returns the owner's access key, or `None` for the bucket's owner.
    pub fn owner(&self) -> Option<&str> {
        self.access.as_ref()?.owner.as_deref()
    }

    /// Returns the ACL grants, as text.
    pub fn grants(&self) -> Option<&str> {
        self.access.as_ref()?.grants.as_deref()
    }

    /// Returns whether Object Lock allows deleting the version at `now_ms`. `bypass_governance`
    /// overrides governance-mode retention.
    pub fn is_deletable(&self, now_ms: u64, bypass_governance: bool) -> bool {
        let retention_allows_delete = |retention: Retention| {
            retention.until_ms <= now_ms
                || (bypass_governance && retention.mode == RetentionMode::Governance)
        };
        !self.legal_hold && self.retention.is_none_or(retention_allows_delete)
    }

    /// Returns whether `new_retention` may replace the current retention.
    pub fn can_change_retention(
        &self,
        new_retention: Option<Retention>,
        now_ms: u64,
        bypass_governance: bool,
    ) -> bool {
        let Some(current_retention) = self
            .retention
            .filter(|retention| retention.until_ms > now_ms)
        else {
            return true;
        };
        let is_at_least_as_strict = new_retention.is_some_and(|requested| {
            requested.until_ms >= current_retention.until_ms
                && (requested.mode == current_retention.mode
                    || requested.mode == RetentionMode::Compliance)
        });
        is_at_least_as_strict
            || (bypass_governance && current_retention.mode == RetentionMode::Governance)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_restricts_deletion_and_shortening() {
        let attributes_with_retention = |mode| Attributes {
            retention: Some(Retention { mode, until_ms: 10 }),
            ..Attributes::default()
        };
        let governance_locked = attributes_with_retention(RetentionMode::Governance);
        let compliance_locked = attributes_with_retention(RetentionMode::Compliance);
        assert_eq!(
            [9, 10].map(|now| governance_locked.is_deletable(now, false)),
            [false, true]
        );
        assert_eq!(
            [9, 10].map(|now| governance_locked.is_deletable(now, true)),
            [true, true]
        );
        assert_eq!(
            [9, 10].map(|now| compliance_locked.is_deletable(now, true)),
            [false, true]
        );
        assert!(
            !Attributes {
                legal_hold: true,
                ..Attributes::default()
            }
            .is_deletable(u64::MAX, true)
        );

        let make_retention = |mode, until_ms| Some(Retention { mode, until_ms });
        for (attributes, new_retention, bypass_governance, is_allowed) in [
            (
                &compliance_locked,
                make_retention(RetentionMode::Compliance, 11),
                false,
                true,
            ),
            (
                &compliance_locked,
                make_retention(RetentionMode::Compliance, 9),
                true,
                false,
            ),
            (
                &compliance_locked,
                make_retention(RetentionMode::Governance, 11),
                true,
                false,
            ),
            (&compliance_locked, None, true, false),
            (
                &governance_locked,
                make_retention(RetentionMode::Compliance, 10),
                false,
                true,
            ),
            (
                &governance_locked,
                make_retention(RetentionMode::Governance, 9),
                false,
                false,
            ),
            (
                &governance_locked,
                make_retention(RetentionMode::Governance, 9),
                true,
                true,
            ),
            (&governance_locked, None, false, false),
            (&governance_locked, None, true, true),
        ] {
            assert_eq!(
                attributes.can_change_retention(new_retention, 5, bypass_governance),
                is_allowed,
                "{attributes:?} {new_retention:?} {bypass_governance}"
            );
            assert!(
                attributes.can_change_retention(new_retention, 10, false),
                "an expired retention may always be changed"
            );
        }
    }
}

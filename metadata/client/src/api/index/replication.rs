//! The queue of object versions that wait to be replicated to another site. Each queued version is
//! a task, which a gateway claims and then sends to the destination.

use serde::{Deserialize, Serialize};
use tenfour_types::{Attributes, BucketId, EncryptionKind, Headers, LeaseId, ObjectKey, VersionId};

/// Key under which the replication configuration is stored in a bucket's settings.
pub const DOCUMENT_NAME: &str = "replication";
/// The header that holds a version's [`ReplicationStatus`]. The metadata service stores and updates
/// it with the version's other headers, so that reads need no extra lookup.
pub const STATUS_HEADER: &str = "x-amz-replication-status";
/// Maximum number of [`ReplicationBacklog`]s per response.
pub const BACKLOGS_MAX: usize = 512;
/// Flags in the top bits of [`Task::revision`]. Each says that an attribute has not changed since it
/// was last sent, so an existing replica keeps its own value. They are set from level 5 on.
pub const TAGS_UNCHANGED: u64 = 1 << 61;
pub const LEGAL_HOLD_UNCHANGED: u64 = 1 << 62;
pub const RETENTION_UNCHANGED: u64 = 1 << 63;
/// A task with all flags is queued only in case the destination lacks the version.
pub const ALL_UNCHANGED: u64 = TAGS_UNCHANGED | LEGAL_HOLD_UNCHANGED | RETENTION_UNCHANGED;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicationStatus {
    /// The version is queued. A version that is committed with this status is added to the queue
    /// automatically.
    Pending,
    Completed,
    /// The version stays in the list of failures until it is retried or deleted.
    Failed,
    /// The version was received from another cluster. If the receiving bucket is itself replicated
    /// later, the version is queued only by a resync or by a change of its attributes.
    Replica,
}

impl ReplicationStatus {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "PENDING",
            Self::Completed => "COMPLETED",
            Self::Failed => "FAILED",
            Self::Replica => "REPLICA",
        }
    }

    pub fn from_headers(headers: &Headers) -> Option<Self> {
        let header_value = headers.get(STATUS_HEADER)?;
        [Self::Pending, Self::Completed, Self::Failed, Self::Replica]
            .into_iter()
            .find(|status| status.as_str() == header_value)
    }

    /// Replaces the status in `headers`.
    pub fn write_to(self, headers: &mut Headers) {
        Self::remove_from(headers);
        let header = (STATUS_HEADER.to_owned(), self.as_str().to_owned());
        headers.0.push(header);
    }

    pub fn remove_from(headers: &mut Headers) {
        headers.0.retain(|(name, _)| name != STATUS_HEADER);
    }
}

/// The part of a replication rule that selects versions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RuleFilter {
    pub prefix: String,
    /// A version must have all of these tags.
    pub tags: Vec<(String, String)>,
    pub includes_markers: bool,
    /// Whether versions that are encrypted with SSE-KMS are replicated.
    pub includes_kms: bool,
    /// Whether versions that are older than the rule are replicated.
    pub includes_existing: bool,
}

impl RuleFilter {
    /// Returns whether the version's key and tags match the rule. Of all matching rules, the one
    /// with the highest priority applies. The version is replicated only if
    /// [`RuleFilter::includes_version_kind`] is true for that rule.
    pub fn matches(&self, key: &str, attributes: &Attributes) -> bool {
        key.starts_with(&self.prefix) && self.tags.iter().all(|tag| attributes.tags.contains(tag))
    }

    pub fn includes_version_kind(&self, attributes: &Attributes) -> bool {
        let encryption = attributes.encryption.as_deref();
        let is_kms = encryption.is_some_and(|encryption| encryption.kind == EncryptionKind::Kms);
        (self.includes_markers || !attributes.is_marker) && (self.includes_kms || !is_kms)
    }
}

/// A request to scan a bucket's existing versions and queue them for replication.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExistingVersionScan {
    /// Identifies the scan; never 0. The scan starts over when it is sent with a new id.
    pub id: u64,
    /// Highest priority first.
    pub filters: Vec<RuleFilter>,
    /// Whether to queue versions that were received from another cluster.
    pub includes_replicas: bool,
}

/// A change to a bucket's replication queue. Repeating a change is harmless, so the metadata
/// service does not deduplicate retransmissions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum QueueChange {
    Task {
        key: ObjectKey,
        version: VersionId,
        change: TaskChange,
    },
    /// Queues the next batch of existing versions.
    ///
    /// The command's config version must equal that of the metadata Raft group that applies it.
    /// This proves that the group knows the replication rules, and already rejects writes that were
    /// authorized before those rules existed. The scan could miss such a write.
    Scan {
        scan: ExistingVersionScan,
        now_ms: u64,
    },
    /// Records why the destination is not accepting versions. An empty string clears the error.
    SetError(String),
    /// Removes the next batch of tasks of a bucket that is no longer replicated. As for `Scan`, the
    /// command's config version must equal the group's.
    Discard,
    /// Like `Scan`, but a version that is already replicated and has not changed since is queued with
    /// [`ALL_UNCHANGED`]. Requires feature level 5.
    ScanForMissing {
        scan: ExistingVersionScan,
        now_ms: u64,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TaskChange {
    /// Claims a pending task for a gateway, or renews the claim. Stores `attempt` in the task if
    /// the task's current value equals `expected_claim`. Otherwise fails with
    /// `PreconditionFailed`.
    Claim {
        /// The expected [`Task::revision`]; `None` when a claim is being renewed.
        expected_revision: Option<u64>,
        expected_claim: Option<TaskClaim>,
        claim: TaskClaim,
    },
    /// Records that the destination has the version, with its attributes as of `revision`. If the
    /// attributes have changed since, the task stays pending.
    Complete {
        revision: u64,
        /// The version id that the destination assigned, if it does not preserve the source's
        /// version ids.
        destination_version_id: Option<String>,
        now_ms: u64,
    },
    /// Marks a pending task as failed, unless the version has changed since `revision`.
    Fail { revision: u64, error: String },
    /// Makes a failed task pending again.
    Retry,
    /// Removes a pending task without sending it, unless the version has changed since `revision`.
    Cancel { revision: u64 },
}

/// A gateway's claim on a task. It also holds the state that another gateway needs to take over an
/// interrupted transfer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TaskClaim {
    /// The metadata lease of the gateway that is sending the version. It identifies that gateway's
    /// session.
    pub holder_lease: LeaseId,
    /// Other gateways leave the task alone until this time, in milliseconds since the Unix epoch.
    pub expires_ms: u64,
    /// The id of the key's newest version at the destination, before the first attempt to send this
    /// version. If the destination's newest version has another id now, an earlier attempt
    /// succeeded.
    pub previous_destination_version_id: Option<String>,
    /// The multipart upload at the destination.
    pub upload_id: Option<String>,
}

/// The replication of one version, which is pending or has failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Task {
    pub key: ObjectKey,
    pub version: VersionId,
    pub size: u64,
    /// Time of the oldest change that is not yet replicated, in milliseconds since the Unix epoch.
    pub pending_since_ms: u64,
    /// Changes whenever the version's tags, retention or legal hold do.
    pub revision: u64,
    pub claim: Option<TaskClaim>,
    /// Why the task failed; empty while it is pending.
    pub error: String,
}

/// A task, and the related version ids at the destination. The ids are recorded only for
/// destinations that assign their own version ids.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TaskWithDestinationIds {
    pub task: Task,
    /// The destination's id for this version.
    pub destination_version_id: Option<String>,
    /// Set if a newer version of the key has already been replicated. It is the destination's id
    /// for the newest such version.
    pub newer_destination_version_id: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TaskState {
    /// Listed by `Task::pending_since_ms`, except that the versions of one key are listed in
    /// version order, oldest first.
    Pending,
    /// Listed by key.
    Failed,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TaskPage {
    pub tasks: Vec<TaskWithDestinationIds>,
    /// The cursor of the next page; `None` on the last page.
    pub next_cursor: Option<Vec<u8>>,
}

/// A number of versions, and their total size.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TaskTotals {
    pub version_count: u64,
    pub bytes: u64,
}

/// The state of a bucket's replication queue in one metadata group. Just after a group is split,
/// both resulting groups count all tasks. The counts become exact once each group has deleted the
/// rows that belong to the other.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReplicationBacklog {
    pub pending: TaskTotals,
    pub failed: TaskTotals,
    /// Why the destination is not accepting versions; empty if it is.
    pub error: String,
    /// The id of the latest [`ExistingVersionScan`]; 0 before the first.
    pub scan_id: u64,
    /// The last version that the scan has visited; `None` once it has finished.
    pub scan_cursor: Option<(String, VersionId)>,
}

impl ReplicationBacklog {
    pub fn has_finished_scan(&self, scan_id: u64) -> bool {
        self.scan_id == scan_id && self.scan_cursor.is_none()
    }
}

/// A backlog, with its bucket and its age.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BucketBacklog {
    pub bucket: BucketId,
    pub backlog: ReplicationBacklog,
    /// The lowest [`Task::pending_since_ms`] of the pending tasks.
    pub oldest_pending_ms: Option<u64>,
}

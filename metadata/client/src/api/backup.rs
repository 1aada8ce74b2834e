//! What group 0 knows of the backups of the metadata: enough to number them, to tell how old they are, which are kept, and what the next may build on.
//!
//! It is never needed to find one: a backup is found by looking at the disks.

use serde::{Deserialize, Serialize};
use tenfour_types::{MetaGroupId, TargetId};

/// The holder of the lease that keeps readable what the newest backup names: no gateway's.
pub const BACKUP_HOLDER: &str = "the newest metadata backup";
/// Whole backups that are kept of a cluster below level 3; older ones are removed from the disks.
pub const BACKUPS_KEPT: usize = 3;
/// Full backups that are kept at least, once there are so many, with all increments since: however old they are.
pub const FULL_KEPT_MIN: usize = 2;
/// And at most, however young they are.
pub const FULL_KEPT_MAX: usize = 6;

/// The backups.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Backups {
    /// The number that was given out last, also when nothing came of it.
    pub last_started: u64,
    /// Backups that are complete and kept, the newest last.
    pub kept: Vec<BackupInfo>,
}

impl Backups {
    /// The newest whole one.
    pub fn newest(&self) -> Option<&BackupInfo> {
        self.kept.last()
    }

    /// The highest number of a whole one; that of the newest may be lower, since full backups take long.
    pub fn highest(&self) -> u64 {
        self.kept.iter().map(|kept| kept.number).max().unwrap_or(0)
    }

    /// Whether the stripes of this backup may be removed: a later one is whole, and it is not kept. So what is under way, and
    /// what this cluster has not heard of, stays.
    pub fn is_obsolete(&self, backup: u64) -> bool {
        backup < self.highest() && self.kept.iter().all(|kept| kept.number != backup)
    }
}

/// A whole backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupInfo {
    /// Its number.
    pub number: u64,
    /// When the groups were cut, by the clock of who did it, milliseconds since 1970.
    pub taken_ms: u64,
    /// Length of all snapshots, bytes.
    pub bytes: u64,
    /// The log index that each group was cut at. From level 3 on only the newest one's is remembered.
    pub applied: Vec<(MetaGroupId, u64)>,
}

/// The backups, and how they build on each other, from level 3 on.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BackupSeries {
    /// All of them.
    pub backups: Backups,
    /// Those that are full.
    pub full: FullBackups,
}

impl BackupSeries {
    /// As [`Backups::is_obsolete`]. A full backup is under way for hours, while increments become whole.
    pub fn is_obsolete(&self, backup: u64) -> bool {
        backup != self.full.last_started && self.backups.is_obsolete(backup)
    }

    /// Whether a full backup is under way, or was given up and nobody has noticed yet.
    pub fn is_full_in_progress(&self) -> bool {
        self.full.last_started > self.full.kept.last().map_or(0, |full| full.number)
    }
}

/// The full backups among those that are kept.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FullBackups {
    /// The number of the one that was begun last.
    pub last_started: u64,
    /// The highest number of a whole backup when it was begun: increments that follow on it have higher ones.
    pub started_after: u64,
    /// Which series the newest backup belongs to, a random number: increments follow only on backups of their own. 0: there is none, since this state
    /// has just been restored, and the next backup is a full one.
    pub series: u128,
    /// In the order of their numbers.
    pub kept: Vec<FullBackup>,
}

/// One of them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FullBackup {
    /// Its number.
    pub number: u64,
    /// Increments that follow on it have higher numbers.
    pub after: u64,
    /// When it was cut, milliseconds since 1970.
    pub taken_ms: u64,
    /// Its length, bytes.
    pub bytes: u64,
    /// Targets that were out of service for good when it was begun.
    pub lost: Vec<TargetId>,
}

/// A backup that has just become whole, from level 3 on.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FinishedBackup {
    /// Which.
    pub backup: BackupInfo,
    /// The series that it belongs to.
    pub series: u128,
    /// When it is a full one, the targets that were out of service for good when it was begun.
    pub lost: Option<Vec<TargetId>>,
    /// It has to stay possible to restore the cluster as it was at this time or later, milliseconds since 1970.
    pub keep_from_ms: u64,
}

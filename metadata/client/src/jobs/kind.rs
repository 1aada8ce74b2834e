//! The kinds of background job.

use std::str::FromStr;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JobKind {
    Repair,
    Scrub,
    Collect,
    Backup,
    Lifecycle,
    Repack,
    Merge,
    Restripe,
    Encrypt,
    Import,
    Replication,
    Events,
    /// Link probes, topology files and the removal of old backups. It cannot be paused.
    Housekeeping,
}

/// What a job's rate and limit count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JobUnit {
    Bytes,
    Items(&'static str),
}

impl JobKind {
    pub const ALL: [Self; 13] = [
        Self::Repair,
        Self::Scrub,
        Self::Collect,
        Self::Backup,
        Self::Lifecycle,
        Self::Repack,
        Self::Merge,
        Self::Restripe,
        Self::Encrypt,
        Self::Import,
        Self::Replication,
        Self::Events,
        Self::Housekeeping,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Repair => "repair",
            Self::Scrub => "scrub",
            Self::Collect => "collect",
            Self::Backup => "backup",
            Self::Lifecycle => "lifecycle",
            Self::Repack => "repack",
            Self::Merge => "merge",
            Self::Restripe => "restripe",
            Self::Encrypt => "encrypt",
            Self::Import => "import",
            Self::Replication => "replication",
            Self::Events => "events",
            Self::Housekeeping => "housekeeping",
        }
    }

    /// Returns `None` if the job has no rate to limit.
    pub fn unit(self) -> Option<JobUnit> {
        match self {
            Self::Collect => Some(JobUnit::Items("shards")),
            Self::Lifecycle => Some(JobUnit::Items("versions")),
            Self::Backup | Self::Events | Self::Housekeeping => None,
            _ => Some(JobUnit::Bytes),
        }
    }

    /// Describes what does not happen while the job is paused.
    pub fn effect_of_pause(self) -> &'static str {
        match self {
            Self::Repair => "lost shards are not rebuilt, and no shards move",
            Self::Scrub => "damaged shards are found only by reads",
            Self::Collect => "deleted objects keep their space",
            Self::Backup => "the metadata is not backed up, and deleted objects keep their space",
            Self::Lifecycle => "objects do not expire",
            Self::Repack => "small objects are not combined into full stripes",
            Self::Merge => "small appends are not combined into full stripes",
            Self::Restripe => "stripes keep their shape",
            Self::Encrypt => "`tenfour admin encrypt` waits",
            Self::Import => "imports copy only the objects that clients request",
            Self::Replication => "buckets are not replicated",
            Self::Events => "events are queued but not sent",
            Self::Housekeeping => "broken links are not reported",
        }
    }
}

impl FromStr for JobKind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let mut kinds = Self::ALL.into_iter();
        kinds
            .find(|kind| kind.name().eq_ignore_ascii_case(name))
            .ok_or_else(|| {
                format!(
                    "no such job; the jobs are {}",
                    Self::ALL.map(Self::name).join(", ")
                )
            })
    }
}

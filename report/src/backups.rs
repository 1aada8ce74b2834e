//! Reports on metadata backups.

use crate::units::{ByteSize, counted, format_age_since};
use serde_json::{Value, json};
use tenfour_metadata_client::api::backup::BackupAudit;
use tenfour_metadata_client::api::{BackupCatalog, BackupSeries, queries};
use tenfour_metadata_client::{Metadata, MetadataError};

/// The retained backups, divided into those that can be restored and those that cannot.
#[derive(Clone, Debug, Default)]
pub struct KeptBackups {
    pub restorable: BackupCatalog,
    pub unrestorable_count: usize,
    pub audit: BackupAudit,
}

impl From<BackupSeries> for KeptBackups {
    fn from(series: BackupSeries) -> Self {
        let restorable = series.restorable();
        Self {
            unrestorable_count: series.backups.retained.len() - restorable.retained.len(),
            restorable,
            audit: series.audit,
        }
    }
}

impl KeptBackups {
    pub async fn fetch(metadata: &Metadata) -> Result<Self, MetadataError> {
        match metadata.cluster_query(queries::BackupSeries).await {
            Err(MetadataError::FeatureLevelTooLow { .. }) => Ok(Self {
                restorable: metadata.cluster_query(queries::Backups).await?,
                ..Self::default()
            }),
            result => result.map(Self::from),
        }
    }

    /// Returns no backups if the query fails, as it does during an upgrade from a release without
    /// backups.
    pub async fn fetch_or_empty(metadata: &Metadata) -> Self {
        Self::fetch(metadata).await.unwrap_or_default()
    }

    /// Whether a restorable backup lacks shards that no unreachable disk can bring back.
    pub fn has_lost_shards(&self) -> bool {
        self.audit.degraded_count > 0 && self.audit.unreachable_disks.is_empty()
    }

    /// Returns a line for each problem that [`Self::to_text`] shows, with what to do.
    pub fn describe_problems(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.unrestorable_count > 0 {
            lines.push(format!(
                "{} of the metadata backups cannot be restored: bring back any disks that are \
                 missing, and take a new one with `tenfour admin backup-metadata`",
                self.unrestorable_count
            ));
        }
        if self.audit.degraded_count > 0 {
            lines.push(format!(
                "shards of {} are missing: if repair does not rebuild them, start the nodes that \
                 are down, or add space",
                counted(self.audit.degraded_count, "metadata backup")
            ));
        }
        lines
    }

    /// Formats the backup line of `tenfour status`.
    pub fn to_text(&self) -> String {
        let retained = &self.restorable.retained;
        let mut parts = vec![match self.restorable.newest() {
            Some(newest_backup) => format!(
                "metadata backup: {} ago; {} kept, {}",
                format_age_since(newest_backup.taken_ms),
                retained.len(),
                ByteSize(retained.iter().map(|backup| backup.bytes).sum())
            ),
            None if self.unrestorable_count > 0 => "metadata backup: NONE".to_owned(),
            None => "metadata backup: NONE yet".to_owned(),
        }];
        if self.audit.degraded_count > 0 {
            parts.push(format!("{} with missing shards", self.audit.degraded_count));
        }
        if self.unrestorable_count > 0 {
            let condition = match self.audit.unreachable_disks.len() {
                0 => String::new(),
                1 => " while 1 disk is unreachable".to_owned(),
                disk_count => format!(" while {disk_count} disks are unreachable"),
            };
            parts.push(format!(
                "{} CANNOT BE RESTORED{condition}",
                self.unrestorable_count
            ));
        }
        parts.join("; ")
    }

    /// Returns the newest restorable backup as JSON, or null if there is none.
    pub fn as_json(&self) -> Value {
        json!(self.restorable.newest().map(|newest| json!({
            "number": newest.number, "taken_ms": newest.taken_ms, "bytes": newest.bytes, "kept": self.restorable.retained.len(),
            "unrestorable": self.unrestorable_count, "degraded": self.audit.degraded_count, "nodes_that_may_be_lost": self.audit.node_tolerance,
        })))
    }
}

/// Returns the restorable backups, or an empty catalog if the query fails.
pub async fn fetch_catalog_or_empty(metadata: &Metadata) -> BackupCatalog {
    KeptBackups::fetch_or_empty(metadata).await.restorable
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::BackupInfo;

    #[test]
    fn unrestorable_backups_do_not_count_as_kept() {
        let backup = |number| BackupInfo {
            number,
            taken_ms: 1,
            bytes: 100,
            applied_indexes: Vec::new(),
        };
        let mut series = BackupSeries::default();
        series.backups.retained = vec![backup(4), backup(5), backup(6)];
        // Backup 2 has expired since the audit.
        series.audit.unrestorable = vec![2, 6];
        let backups = KeptBackups::from(series);
        let json = backups.as_json();
        assert_eq!(
            [&json["number"], &json["kept"], &json["unrestorable"]],
            [&json!(5), &json!(2), &json!(1)]
        );
        assert!(backups.to_text().ends_with("1 CANNOT BE RESTORED"));
    }
}

//! Reports on metadata backups.

use crate::units::{ByteSize, format_age_since};
use serde_json::{Value, json};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::{BackupCatalog, ClusterQuery, ClusterResponse};

/// Returns the catalog of the cluster's metadata backups, or an empty catalog if the query fails.
/// The query is expected to fail during an upgrade from a release that did not support backups.
pub async fn fetch_catalog_or_empty(metadata: &Metadata) -> BackupCatalog {
    match metadata.cluster_query(ClusterQuery::Backups).await {
        Ok(ClusterResponse::Backups(backups)) => backups,
        _ => BackupCatalog::default(),
    }
}

/// Formats the backup line of `tenfour status`.
pub fn to_text(backups: &BackupCatalog) -> String {
    match backups.newest() {
        None => "metadata backup: NONE yet".to_owned(),
        Some(newest_backup) => {
            let total_bytes = backups.retained.iter().map(|backup| backup.bytes).sum();
            let (age, retained_count) = (
                format_age_since(newest_backup.taken_ms),
                backups.retained.len(),
            );
            format!(
                "metadata backup: {age} ago; {retained_count} kept, {}",
                ByteSize(total_bytes)
            )
        }
    }
}

/// Returns the newest backup as JSON, or null if there is none.
pub fn as_json(backups: &BackupCatalog) -> Value {
    json!(backups.newest().map(|newest| json!({
        "number": newest.number, "taken_ms": newest.taken_ms, "bytes": newest.bytes, "kept": backups.retained.len(),
    })))
}

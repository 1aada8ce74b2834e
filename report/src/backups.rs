//! Reports on metadata backups.

use crate::units::{ByteSize, format_age_since};
use serde_json::{Value, json};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::BackupCatalog;
use tenfour_metadata_client::api::queries;

/// Returns the catalog of the cluster's metadata backups, or an empty catalog if the query fails.
/// The query is expected to fail during an upgrade from a release that did not support backups.
pub async fn fetch_catalog_or_empty(metadata: &Metadata) -> BackupCatalog {
    metadata
        .cluster_query(queries::Backups)
        .await
        .unwrap_or_default()
}

/// Formats the backup line of `tenfour status`.
pub fn to_text(catalog: &BackupCatalog) -> String {
    match catalog.newest() {
        None => "metadata backup: NONE yet".to_owned(),
        Some(newest_backup) => {
            let total_bytes = catalog.retained.iter().map(|backup| backup.bytes).sum();
            let age = format_age_since(newest_backup.taken_ms);
            let retained_count = catalog.retained.len();
            format!(
                "metadata backup: {age} ago; {retained_count} kept, {}",
                ByteSize(total_bytes)
            )
        }
    }
}

/// Returns the newest backup as JSON, or null if there is none.
pub fn as_json(catalog: &BackupCatalog) -> Value {
    json!(catalog.newest().map(|newest| json!({
        "number": newest.number, "taken_ms": newest.taken_ms, "bytes": newest.bytes, "kept": catalog.retained.len(),
    })))
}

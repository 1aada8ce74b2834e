//! Reports on metadata backups.

use crate::units::{ByteSize, format_age_since};
use serde_json::{Value, json};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::{Backups, ClusterQuery, ClusterResponse};

/// Returns the cluster's backups, or none if the query fails, as during an upgrade from a version
/// without backups.
pub async fn fetch(metadata: &Metadata) -> Backups {
    match metadata.cluster_query(ClusterQuery::Backups).await {
        Ok(ClusterResponse::Backups(backups)) => backups,
        _ => Backups::default(),
    }
}

/// Formats the backup line of `tenfour status`.
pub fn to_text(backups: &Backups) -> String {
    match backups.newest() {
        None => "metadata backup: NONE yet".to_owned(),
        Some(newest) => {
            let bytes = backups.retained.iter().map(|backup| backup.bytes).sum();
            let (age, kept_count) = (format_age_since(newest.taken_ms), backups.retained.len());
            format!(
                "metadata backup: {age} ago; {kept_count} kept, {}",
                ByteSize(bytes)
            )
        }
    }
}

/// Returns the newest backup as JSON, or null if there is none.
pub fn as_json(backups: &Backups) -> Value {
    json!(backups.newest().map(|newest| json!({
        "number": newest.number, "taken_ms": newest.taken_ms, "bytes": newest.bytes, "kept": backups.retained.len(),
    })))
}

//! Reports the cluster's feature level, and whether an upgrade is in progress. The level is a
//! version number that determines which protocol features the cluster may use.

use tenfour_metadata_client::api::LevelStatus;

/// Formats the feature level as a short phrase.
pub fn to_text(status: &LevelStatus) -> String {
    match status.max_supported > status.level {
        true => format!(
            "level {} of {}, being upgraded",
            status.level, status.max_supported
        ),
        false => format!("level {}", status.level),
    }
}

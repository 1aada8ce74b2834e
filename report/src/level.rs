//! The level of what the cluster says and stores, and whether it is being upgraded.

use tenfour_metadata_client::api::LevelStatus;

/// In a few words.
pub fn to_text(status: &LevelStatus) -> String {
    match status.newest > status.level {
        true => format!("level {} of {}, being upgraded", status.level, status.newest),
        false => format!("level {}", status.level),
    }
}

//! The cluster's level as operators see it.

use serde::{Deserialize, Serialize};
use tenfour_types::Level;

/// The cluster's level, and what prevents raising it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LevelStatus {
    /// The current level.
    pub level: Level,
    /// The highest level that the responding replica supports.
    pub newest: Level,
    /// Descriptions of the processes that support less, or have not reported; empty if the level
    /// can be raised.
    pub behind: Vec<String>,
}

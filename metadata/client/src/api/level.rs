//! The cluster feature level, as reported to operators. The level determines which message and
//! storage formats are enabled.

use serde::{Deserialize, Serialize};
use tenfour_types::Level;

/// The cluster feature level, and what prevents raising it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LevelStatus {
    /// The current level.
    pub level: Level,
    /// The highest level that the responding metadata replica supports.
    pub max_supported: Level,
    /// Descriptions of the processes that support only a lower level, or have not reported their
    /// level. Empty if the level can be raised.
    pub lagging_processes: Vec<String>,
}

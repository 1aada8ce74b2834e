//! The cluster's level as operators see it.

use serde::{Deserialize, Serialize};
use tenfour_types::Level;

/// At which level the cluster is, and what keeps it there.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LevelStatus {
    /// What may be sent and stored now.
    pub level: Level,
    /// The newest that the answering replica speaks.
    pub newest: Level,
    /// Who speaks less than that, or has not been heard, in words; empty when the cluster can be raised.
    pub behind: Vec<String>,
}

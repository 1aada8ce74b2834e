//! Notices that gateways and nodes send with their link reports.

use serde::{Deserialize, Serialize};

/// A sentence from a running process, for `tenfour status`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Notice {
    /// Whether it affects the cluster's health, or only explains something.
    pub is_warning: bool,
    pub text: String,
}

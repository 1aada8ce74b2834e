//! The target of a native request.

use serde::{Deserialize, Serialize};

/// What an [`Operation`](super::Operation) acts on.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Target {
    /// The object's current version.
    Object,
    /// A write reports the version that it created, and a listing returns all versions.
    Versions,
    Version(String),
    /// Opens a handle for this version, or for the current one.
    NewHandle(Option<String>),
    /// The version that a handle of this session pins.
    Handle(u64),
    /// The bucket itself, or the user's buckets if the name is empty.
    Bucket,
}

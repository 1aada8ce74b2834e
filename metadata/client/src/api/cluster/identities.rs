//! IAM documents for users, groups, roles and policies. The metadata service stores them without
//! interpreting them.

use super::User;
use serde::{Deserialize, Serialize};
use tenfour_types::SharedMap;

/// Maximum size of one IAM document.
pub const IAM_DOCUMENT_BYTES_MAX: usize = 256 << 10;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Identities {
    /// Incremented by every change.
    pub revision: u64,
    /// Document texts by name, such as `user/alice`.
    pub documents: SharedMap<String, String>,
}

/// An atomic change to IAM documents and access keys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct IdentityChange {
    /// The revision that the change is based on. The change is rejected if there is a newer
    /// revision.
    pub expected_revision: u64,
    /// The documents to write, as (name, text). A text of `None` removes the document.
    pub documents: Vec<(String, Option<String>)>,
    /// Users (one per access key) to create or update.
    pub put_users: Vec<User>,
    pub removed_access_keys: Vec<String>,
}

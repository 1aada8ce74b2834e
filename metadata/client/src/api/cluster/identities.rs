//! IAM's documents: who there is beside users with one key, and what they may do. This service keeps them and does not read them.

use super::User;
use serde::{Deserialize, Serialize};
use tenfour_types::SharedMap;

/// Longest document, bytes.
pub const IDENTITY_BYTES_MAX: usize = 256 << 10;

/// All of them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Identities {
    /// Rises with every change of them.
    pub revision: u64,
    /// By name, such as `user/alice`.
    pub documents: SharedMap<String, String>,
}

/// What becomes of identities, all or none of it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct IdentityChange {
    /// The revision by which it was decided: refused when there is a newer one.
    pub revision: u64,
    /// Documents by name; `None` removes one.
    pub documents: Vec<(String, Option<String>)>,
    /// Access keys that are made or changed.
    pub put_users: Vec<User>,
    /// Access keys that go.
    pub removed_users: Vec<String>,
}

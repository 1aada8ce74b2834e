//! Sessions (temporary credentials), as encoded in their session tokens.

use serde::{Deserialize, Serialize};

/// A key in [`Session::context`] that marks a federated user whose name was not authorized.
///
/// The caller of `GetFederationToken` chooses the federated user's name. If the caller is not
/// authorized to use that name, the session gets this key. The session then does not receive the
/// permissions that policies grant to a federated user of that name.
pub const UNAUTHORIZED_NAME_KEY: &str = "tenfour:UnauthorizedName";

/// The contents of a session token. The token is the only record of the session; the cluster stores
/// none.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// The temporary access key id, which starts with `ASIA`.
    pub access_key: String,
    /// The user or role that the session acts as.
    #[serde(rename = "of")]
    pub subject: SessionSubject,
    /// Session policies, as JSON. They further restrict the permissions of the session's user or
    /// role.
    pub policies: Vec<String>,
    /// Condition keys and values that are added to the session's requests, such as the claims of a
    /// web identity.
    pub context: Vec<(String, String)>,
    /// Issue time in seconds since the Unix epoch.
    pub issued_s: u64,
    /// Expiry time in seconds since the Unix epoch.
    pub expires_s: u64,
}

/// The identity that a session acts as.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SessionSubject {
    /// A session in which a user acts as itself, created with `GetSessionToken`.
    User {
        /// The access key that requested the session.
        access_key: String,
        /// Digest of that access key's secret at issue time. Changing the secret invalidates the
        /// session.
        secret_digest: String,
    },
    /// A session of an assumed role.
    Role {
        role: String,
        /// The role's unique id. A role that is recreated with the same name gets a different id.
        id: String,
        name: String,
    },
    /// A federated user, created with `GetFederationToken`.
    Federated {
        /// The access key of the user who requested the token.
        access_key: String,
        /// Digest of that access key's secret at issue time.
        secret_digest: String,
        /// The federated user's name.
        name: String,
    },
}

//! Temporary credentials, as encoded in their session token.

use serde::{Deserialize, Serialize};

/// Key in [`Session::context`] that marks a federated user whose name was not authorized by the
/// issuer's policies. Permissions granted to that name do not apply to such a session.
pub const UNAUTHORIZED_NAME: &str = "tenfour:UnauthorizedName";

/// The contents of a session token. The cluster stores no record of a session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// Starts with `ASIA`.
    pub access_key: String,
    pub of: SessionSubject,
    /// Session policies as JSON. They further restrict the subject's permissions.
    pub policies: Vec<String>,
    /// Condition keys that the session supplies, such as the claims of a web identity.
    pub context: Vec<(String, String)>,
    /// Issue time in seconds since the Unix epoch.
    pub issued_s: u64,
    /// Expiry time in seconds since the Unix epoch.
    pub expires_s: u64,
}

/// The identity that a session acts as.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SessionSubject {
    /// A user's own session.
    User {
        /// The access key that requested the session.
        access_key: String,
        /// Digest of the secret key at issue time. Changing the secret invalidates the session.
        secret_digest: String,
    },
    /// A session of an assumed role.
    Role {
        /// The role's name.
        role: String,
        /// The role's unique id. A role recreated with the same name has a different one.
        id: String,
        /// The session name.
        name: String,
    },
    /// A federated user, created with `GetFederationToken`.
    Federated {
        /// The issuing user's access key.
        access_key: String,
        /// Digest of the issuing user's secret key at issue time.
        secret_digest: String,
        /// The federated user's name.
        name: String,
    },
}

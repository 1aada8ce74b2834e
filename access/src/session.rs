//! Temporary credentials, as their token describes them.

use serde::{Deserialize, Serialize};

/// Marks, in [`Session::context`], a federated user whose issuer had no policy that allows its name. Grants to that name give it nothing.
pub const UNAUTHORIZED_NAME: &str = "tenfour:UnauthorizedName";

/// What is known of a session: it needs no lookup of its own.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// Its access key, which begins with `ASIA`.
    pub access_key: String,
    /// Whose it is.
    pub of: SessionSubject,
    /// Policies that limit it further, as JSON.
    pub policies: Vec<String>,
    /// Condition keys that it brings, such as the claims of a web identity.
    pub context: Vec<(String, String)>,
    /// When it was issued, seconds since 1970.
    pub issued_s: u64,
    /// When it ends, seconds since 1970.
    pub expires_s: u64,
}

/// Whose session it is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SessionSubject {
    /// A user's, by the access key that asked for it.
    User {
        /// That access key.
        access_key: String,
        /// What stands for the secret key that it had: with another one, the session is nobody's.
        secret_digest: String,
    },
    /// That of who assumed a role.
    Role {
        /// The role's name.
        role: String,
        /// Its unique id: a role that is made again is another.
        id: String,
        /// What the session is called.
        name: String,
    },
    /// That of somebody for whom a user asked for credentials.
    Federated {
        /// The user's access key.
        access_key: String,
        /// As of `User`.
        secret_digest: String,
        /// Who it is.
        name: String,
    },
}

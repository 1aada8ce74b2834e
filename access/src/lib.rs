//! Who may do what: one decision, by the language that Amazon's IAM has for it.
//!
//! Pure: no I/O, no clock, no chance. Whatever is not understood denies.

pub mod acl;
pub mod acl_request;
pub mod bucket_defaults;
pub mod builtin;
pub mod condition_keys;
pub mod context;
pub mod decision;
pub mod directory;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub mod policy;
pub mod principal;
pub mod request;
pub mod session;

pub use acl::Acl;
pub use context::Context;
pub use decision::{ApplicablePolicies, Decision, MatchedStatement, decide, matching_statements};
pub use directory::{Credential, Directory, Identity};
pub use policy::{NamedPolicy, Network, Policy, PolicyError};
pub use principal::{ACCOUNT, Principal, PrincipalKind};
pub use request::Request;
pub use session::Session;

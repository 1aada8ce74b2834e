//! Access control: IAM identities, policies, ACLs and authorization decisions, compatible with
//! Amazon's IAM.
//!
//! Start at [`decision`], which evaluates a [`request`] against the applicable policies. [`policy`]
//! parses and matches policy documents, [`directory`] holds users, groups and roles, and [`acl`]
//! implements the ACLs of buckets and objects.
//!
//! The crate is pure: it uses no I/O, clocks or randomness. It fails closed: a request is denied if
//! its policies cannot be interpreted.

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
pub use context::ConditionContext;
pub use decision::{
    ApplicablePolicies, Decision, MatchedStatement, authorize_request, matching_statements,
};
pub use directory::{Credential, Directory, Identity};
pub use policy::{NamedPolicy, Network, Policy, PolicyError};
pub use principal::{ACCOUNT_ID, Principal, PrincipalKind};
pub use request::Request;
pub use session::Session;

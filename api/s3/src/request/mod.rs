//! Processes a request before its operation runs:
//!
//! - `guard` validates the request.
//! - [`signature`] checks how it is signed.
//! - [`path_prefix`] and [`resign`] undo what proxies have done to its signature.
//! - [`credentials`] and [`session`] identify the requester, and `auth` authorizes the request.
//! - `active` counts the requests in progress by user, and ends those of a disabled user.
//! - [`host`] determines the bucket.
//! - `normalize` and `form` rewrite the request for the S3 library (`s3s`).

pub(crate) mod active;
pub(crate) mod auth;
pub(crate) mod canonical;
pub mod credentials;
pub(crate) mod form;
pub(crate) mod form_policy;
pub(crate) mod form_signature;
pub(crate) mod guard;
pub(crate) mod headers;
pub(crate) mod hoisted;
pub mod host;
pub(crate) mod normalize;
pub mod path_prefix;
pub mod resign;
pub mod session;
pub mod signature;
pub(crate) mod subresource;
#[cfg(test)]
mod test_requests;
pub(crate) mod unsupported;

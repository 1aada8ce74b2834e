//! Request processing before the operation runs: validation (`guard`), signature checks
//! ([`signature`]), identity and bucket resolution ([`credentials`], [`session`], `auth`,
//! [`host`]), and rewriting for the S3 library (`normalize`, `form`).

pub(crate) mod auth;
pub mod credentials;
pub(crate) mod form;
pub(crate) mod form_policy;
pub(crate) mod form_signature;
pub(crate) mod guard;
pub(crate) mod headers;
pub(crate) mod hoisted;
pub mod host;
pub(crate) mod normalize;
pub mod session;
pub mod signature;
pub(crate) mod subresource;
#[cfg(test)]
mod test_requests;
pub(crate) mod unsupported;

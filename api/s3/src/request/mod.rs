//! Requests before their operation: what is refused (`guard`), how they are signed ([`signature`]),
//! by whom and for which bucket ([`credentials`], [`session`], `auth`, [`host`]), and what the S3
//! library has to be handed in other words (`normalize`, `form`).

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

//! Requests before their operation: what is refused ([`guard`]), how they are signed ([`signature`]), by whom and for which bucket ([`credentials`], [`session`], [`auth`], [`host`]),
//! and what the S3 library has to be handed in other words ([`normalize`], [`form`]).

pub mod auth;
pub mod credentials;
pub mod form;
pub mod form_policy;
pub mod form_signature;
pub mod guard;
pub mod headers;
pub mod hoisted;
pub mod host;
pub mod normalize;
pub mod session;
pub mod signature;
pub mod subresource;
#[cfg(test)]
mod test_requests;
pub mod unsupported;

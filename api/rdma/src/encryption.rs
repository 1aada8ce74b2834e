//! What requests over RDMA say of encryption at rest: SSE-S3 and SSE-KMS in headers, as over HTTP, and a client's key (SSE-C) beside the request.
//!
//! Invariant: a client's key is taken over an encrypted connection alone.

use crate::context::Context;
use tenfour_encryption::DataKey;
use tenfour_kms::{Asked, CustomerKey};
use tenfour_ops::encryption::asked::{self, AES256, OWN, is_about, two_modes};
use tenfour_ops::facts;
use tenfour_ops::refusal::Refusal;
use tenfour_ops::requester::Wants;
use tenfour_types::Headers;
use tenfour_types::native::{self, Request};

impl Context {
    /// The key that came with a request.
    pub(super) fn customer_key(
        &self,
        request: &Request,
        key: Option<native::CustomerKey>,
    ) -> Result<Option<CustomerKey>, Refusal> {
        let Some(key) = key else { return Ok(None) };
        if !self.outgoing.connection.is_encrypted() {
            let text =
                "A request with a key of the client's (SSE-C) must be made over an encrypted connection.";
            return Err(Refusal::new("InvalidRequest", text));
        }
        if !request.takes_customer_key() {
            return Err(Refusal::new(
                "InvalidRequest",
                "This operation takes no key of the client's (SSE-C).",
            ));
        }
        Ok(Some(CustomerKey(DataKey::new(key.0))))
    }
}

/// The same request, for policies that ask about its key: with what its headers would say over HTTP.
pub(super) fn knowing(wants: Wants, key: Option<&CustomerKey>) -> Wants {
    match key {
        Some(_) => wants.knowing(facts::of_headers(|name| (name == OWN.algorithm).then_some(AES256))),
        None => wants,
    }
}

/// How a new object is to be encrypted; what its headers say of that is taken out of them.
pub(super) fn of_new(headers: &mut Headers, key: Option<CustomerKey>) -> Result<Option<Asked>, Refusal> {
    if [OWN.algorithm, OWN.key, OWN.md5].into_iter().any(|name| headers.get(name).is_some()) {
        let text = "Over RDMA a key of the client's (SSE-C) is no header: give it to the client as its customer key.";
        return Err(Refusal::new("InvalidRequest", text));
    }
    let asked = asked::of_new(|name| headers.get(name), false)?;
    headers.0.retain(|(name, _)| !is_about(name));
    match (asked, key) {
        (Some(_), Some(_)) => Err(two_modes()),
        (asked, key) => Ok(key.map(Asked::Customer).or(asked)),
    }
}

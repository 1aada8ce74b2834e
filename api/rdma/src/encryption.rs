//! Server-side encryption for requests over RDMA. SSE-S3 and SSE-KMS are requested in headers, as
//! over HTTP. An SSE-C key (customer key) is sent in a separate field alongside the request.
//!
//! Invariant: a customer key is accepted only over an encrypted connection.

use crate::context::SessionContext;
use tenfour_encryption::DataKey;
use tenfour_kms::{CustomerKey, EncryptionRequest};
use tenfour_ops::condition_keys;
use tenfour_ops::encryption::request_headers::{
    self, ALGORITHM_AES256, SSE_C_HEADERS, conflicting_methods_error, is_encryption_header,
};
use tenfour_ops::rejection::Rejection;
use tenfour_ops::requester::AccessRequest;
use tenfour_types::Headers;
use tenfour_types::native::{self, Request, Target};

impl SessionContext {
    /// Validates the customer key that was sent with a request.
    pub(super) fn validate_customer_key(
        &self,
        request: &Request,
        target: &Target,
        customer_key: Option<native::CustomerKey>,
    ) -> Result<Option<CustomerKey>, Rejection> {
        let Some(customer_key) = customer_key else {
            return Ok(None);
        };
        if !self.sender.connection.is_encrypted() {
            let message = "A request with a customer-provided key (SSE-C) must be made over an encrypted \
                 connection.";
            return Err(Rejection::new("InvalidRequest", message));
        }
        if *target == Target::Bucket || !request.takes_customer_key() {
            return Err(Rejection::new(
                "InvalidRequest",
                "This operation does not accept a customer-provided key (SSE-C).",
            ));
        }
        Ok(Some(CustomerKey(DataKey::new(customer_key.0))))
    }
}

/// Adds the IAM condition keys that the SSE-C headers would set over HTTP.
pub(super) fn with_customer_key_conditions(
    access_request: AccessRequest,
    customer_key: Option<&CustomerKey>,
) -> AccessRequest {
    match customer_key {
        Some(_) => access_request.with_condition_keys(condition_keys::from_headers(|name| {
            (name == SSE_C_HEADERS.algorithm).then_some(ALGORITHM_AES256)
        })),
        None => access_request,
    }
}

/// Returns the encryption requested for a new object, and removes the encryption headers.
pub(super) fn take_requested_encryption(
    headers: &mut Headers,
    customer_key: Option<CustomerKey>,
) -> Result<Option<EncryptionRequest>, Rejection> {
    if [
        SSE_C_HEADERS.algorithm,
        SSE_C_HEADERS.key,
        SSE_C_HEADERS.md5,
    ]
    .into_iter()
    .any(|name| headers.get(name).is_some())
    {
        let message = "Over RDMA, a customer-provided key (SSE-C) cannot be sent in headers. Pass it to the \
             SDK as the request's customer key.";
        return Err(Rejection::new("InvalidRequest", message));
    }
    let encryption_request = request_headers::parse_for_write(|name| headers.get(name), false)?;
    headers.0.retain(|(name, _)| !is_encryption_header(name));
    match (encryption_request, customer_key) {
        (Some(_), Some(_)) => Err(conflicting_methods_error()),
        (encryption_request, customer_key) => Ok(customer_key
            .map(EncryptionRequest::SseC)
            .or(encryption_request)),
    }
}

//! Response post-processing: adds headers, and corrects the bodies that the S3 library (s3s) writes
//! differently from Amazon S3.

pub(crate) mod early;
mod explain;
pub(crate) mod headers;
pub(crate) mod posted;
pub mod xml;

pub use explain::RequestErrorContext;
use headers::PartialContent;
use hyper::StatusCode;
use s3s::{Body, HttpResponse};

/// Adjusts a response from s3s to match S3.
pub fn postprocess(response: &mut HttpResponse, error_context: &RequestErrorContext<'_>) {
    posted::apply_success_action(response);
    explain::add_error_details(response, error_context);
    xml::postprocess_xml(response);
    xml::remove_second_declaration(response);
    if response.status() == StatusCode::NOT_MODIFIED {
        *response.body_mut() = Body::empty();
    }
    if response
        .extensions_mut()
        .remove::<PartialContent>()
        .is_some()
    {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
}

//! Converts SDK errors to the Python exceptions defined in `python/tenfour/errors.py`.

use pyo3::prelude::{PyAnyMethods, PyErr, PyResult, Python};
use tenfour_client::ClientError;
use tenfour_client::native::Error;
use tenfour_rdma::LeaseError;

/// Converts an SDK error to an exception.
pub fn to_exception(py: Python<'_>, error: &Error) -> PyErr {
    new_exception(
        py,
        exception_class_name(error),
        &error.to_string(),
        error.code(),
        error.is_retryable(),
    )
}

/// Creates an exception of the named class in `tenfour.errors`.
pub fn new_exception(
    py: Python<'_>,
    class_name: &str,
    message: &str,
    code: Option<&str>,
    is_retryable: bool,
) -> PyErr {
    let build_exception = || -> PyResult<PyErr> {
        let class = py.import("tenfour.errors")?.getattr(class_name)?;
        Ok(PyErr::from_value(class.call1((
            message,
            code,
            is_retryable,
        ))?))
    };
    build_exception().unwrap_or_else(|error| error)
}

fn exception_class_name(error: &Error) -> &'static str {
    match error {
        Error::Refused(rejection) => class_name_for_code(&rejection.code),
        Error::Connect(_)
        | Error::Broken
        | Error::Http(
            ClientError::Unreachable(_) | ClientError::Connection(_) | ClientError::TimedOut,
        ) => "Unreachable",
        Error::OutcomeUnknown => "OutcomeUnknown",
        Error::Corrupt => "Corrupt",
        Error::Memory(LeaseError::Overloaded) | Error::Grant(_) => "Busy",
        Error::Memory(LeaseError::LargerThanPool { .. })
        | Error::Config(_)
        | Error::Buffer(_)
        | Error::Http(ClientError::Endpoint(_)) => "InvalidRequest",
        Error::NotModified => "Error",
        Error::Untrusted(_) | Error::Http(_) => "ProtocolError",
    }
}

/// Maps the gateway's S3 error codes to exception classes.
fn class_name_for_code(code: &str) -> &'static str {
    match code {
        "NoSuchKey" | "NoSuchVersion" | "NoSuchBucket" | "NoSuchUpload" | "NotFound" => "NotFound",
        "AccessDenied"
        | "InvalidAccessKeyId"
        | "SignatureDoesNotMatch"
        | "RequestTimeTooSkewed"
        | "AccountProblem"
        | "ExpiredToken" => "AccessDenied",
        "PreconditionFailed" | "StaleHandle" => "PreconditionFailed",
        "InvalidWriteOffset" => "InvalidWriteOffset",
        "BufferTooSmall" => "BufferTooSmall",
        "SlowDown" | "ServiceUnavailable" | "OperationAborted" | "RequestTimeout" => "Busy",
        "XAmzContentSHA256Mismatch" => "Corrupt",
        // Only read-only calls fail with `InternalError`. For writes, the SDK converts it to
        // `OutcomeUnknown`.
        "InternalError" | "InsufficientStorage" => "Error",
        _ => "InvalidRequest",
    }
}

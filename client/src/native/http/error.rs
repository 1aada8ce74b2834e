//! Classifies HTTP errors. For each, decides whether the request may have taken effect, and whether
//! it can be retried.

use crate::ClientError;
use crate::native::error::{AttemptFailure, Error};
use crate::xml::element_text;
use http::StatusCode;
use tenfour_types::native::{Refusal, Retry};

pub(super) fn classify_http_error(error: ClientError, is_mutation: bool) -> AttemptFailure {
    match error {
        ClientError::Status {
            status: StatusCode::NOT_MODIFIED,
            ..
        } => AttemptFailure::not_applied(Error::NotModified),
        ClientError::Status { status, text } => {
            let reported_code = element_text(&text, "Code");
            let has_s3_error_code = reported_code.is_some();
            let message = element_text(&text, "Message").unwrap_or_else(|| status.to_string());
            let mut rejection = rejection_from_code(
                reported_code.unwrap_or_else(|| code_for_status(status).to_owned()),
                message,
            );
            // A gateway's 503 has an S3 error code, and means that the request had no effect. A 503
            // without a code comes from a proxy, which may have lost its gateway connection
            // mid-request.
            if status == StatusCode::SERVICE_UNAVAILABLE && !has_s3_error_code {
                rejection.retry = Retry::OutcomeUnknown;
            }
            rejection.into()
        }
        ClientError::Unreachable(_) => AttemptFailure::connection_broken(false),
        ClientError::Connection(_) | ClientError::TimedOut => {
            AttemptFailure::connection_broken(is_mutation)
        }
        other => AttemptFailure::not_applied(Error::Http(other)),
    }
}

pub(super) fn rejection_from_code(code: String, message: String) -> Refusal {
    let retry = match code.as_str() {
        "SlowDown" | "ServiceUnavailable" | "OperationAborted" | "RequestTimeout" => Retry::Later,
        "InternalError" => Retry::OutcomeUnknown,
        _ => Retry::Never,
    };
    Refusal {
        code,
        message,
        retry,
    }
}

/// Infers the S3 error code from the HTTP status. HEAD responses and proxy errors need this,
/// because they carry no code.
fn code_for_status(status: StatusCode) -> &'static str {
    match status.as_u16() {
        401 | 403 => "AccessDenied",
        404 => "NoSuchKey",
        408 => "RequestTimeout",
        412 => "PreconditionFailed",
        416 => "InvalidRange",
        429 => "SlowDown",
        503 => "ServiceUnavailable",
        500..600 => "InternalError",
        _ => "InvalidRequest",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_down_is_retryable_and_has_no_effect() {
        let failure = classify_http_error(
            ClientError::Status {
                status: StatusCode::SERVICE_UNAVAILABLE,
                text: "<Code>SlowDown</Code><Message>m</Message>".into(),
            },
            true,
        );
        assert!(!failure.may_have_applied && failure.error.is_retryable());
    }

    #[test]
    fn failures_report_whether_outcome_is_known() {
        let classify_error = |error: ClientError| {
            let failure = classify_http_error(error, true);
            (failure.may_have_applied, failure.error.is_retryable())
        };
        let classify_status = |status_code: u16| {
            classify_error(ClientError::Status {
                status: StatusCode::from_u16(status_code).unwrap(),
                text: String::new(),
            })
        };
        assert_eq!(
            classify_error(ClientError::Unreachable("refused".into())),
            (false, true)
        );
        assert_eq!(
            classify_error(ClientError::Connection("reset".into())),
            (true, true)
        );
        assert_eq!([500, 502, 503, 504].map(classify_status), [(true, true); 4]);
        assert_eq!([429, 408].map(classify_status), [(false, true); 2]);
        assert_eq!([400, 403, 404].map(classify_status), [(false, false); 3]);
    }
}

//! Early responses for slow server-side copies. Like S3, the gateway sends status 200 before the
//! copy has finished. It then sends spaces until the result or error is known. Without this, the
//! client would time out and disconnect, which would cancel the copy.

use super::xml::{EarlyResponse, XML_DECLARATION};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use s3s::{Body, HttpError, HttpResponse};
use std::future::Future;
use std::time::Duration;
use tokio::time::timeout;
use tracing::warn;

/// How long to wait for a copy before sending status 200 early. This must be shorter than client
/// timeouts. It must also be longer than a copy may wait in a queue, so that an overloaded gateway
/// can still respond with an error status.
pub const EARLY_RESPONSE_DELAY: Duration = Duration::from_secs(20);
/// Interval between keep-alive spaces.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the copy's response if it is ready within `max_wait`, and otherwise a streaming 200
/// response.
pub async fn respond_to_copy<F>(
    max_wait: Duration,
    copy_future: F,
) -> Result<HttpResponse, HttpError>
where
    F: Future<Output = Result<HttpResponse, HttpError>> + Send + 'static,
{
    let mut copy_future = Box::pin(copy_future);
    if let Ok(result) = timeout(max_wait, &mut copy_future).await {
        return result;
    }
    let body_stream = stream::unfold(Some(copy_future), |copy_future| async move {
        let mut copy_future = copy_future?;
        Some(match timeout(KEEPALIVE_INTERVAL, &mut copy_future).await {
            Ok(copy_result) => (
                copy_result.map(|copy_response| late_response_body(&copy_response)),
                None,
            ),
            Err(_) => (Ok(Bytes::from_static(b" ")), Some(copy_future)),
        })
    });
    let xml_declaration_stream = stream::iter([Ok(Bytes::from_static(XML_DECLARATION))]);
    let frames = xml_declaration_stream
        .chain(body_stream)
        .map(|bytes: Result<Bytes, HttpError>| bytes.map(Frame::data));
    let mut response = HttpResponse::new(Body::http_body_unsync(StreamBody::new(frames)));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    response.extensions_mut().insert(EarlyResponse);
    Ok(response)
}

/// Returns the body of a response that was ready only after status 200 had been sent. Logs the
/// response if it is an error.
fn late_response_body(response: &HttpResponse) -> Bytes {
    let body = response.body().bytes().unwrap_or_default();
    if !response.status().is_success() {
        warn!(
            status = response.status().as_u16(),
            response = %String::from_utf8_lossy(&body),
            "an object copy failed after status 200 had been sent to the client"
        );
    }
    body
}

#[cfg(test)]
mod tests {
    use super::super::xml::remove_second_declaration;
    use super::*;
    use crate::errors::to_s3_error;
    use http_body_util::BodyExt as _;
    use hyper::Request;
    use s3s::dto::{CopyObjectInput, CopyObjectOutput, CopyObjectResult};
    use s3s::service::S3ServiceBuilder;
    use s3s::{S3, S3Request, S3Response, S3Result};
    use tenfour_ops::OpError;
    use tokio::sync::{Mutex, oneshot};

    /// A mock S3 service whose CopyObject completes when the test sends its outcome.
    struct SlowCopyMock(Mutex<oneshot::Receiver<S3Result<()>>>);

    #[async_trait::async_trait]
    impl S3 for SlowCopyMock {
        async fn copy_object(
            &self,
            _: S3Request<CopyObjectInput>,
        ) -> S3Result<S3Response<CopyObjectOutput>> {
            (&mut *self.0.lock().await).await.unwrap()?;
            let copy_object_result = Some(CopyObjectResult::default());
            Ok(S3Response::new(CopyObjectOutput {
                copy_object_result,
                ..Default::default()
            }))
        }
    }

    async fn run_copy(max_wait: Duration, copy_result: S3Result<()>) -> (u16, String) {
        let (result_sender, result_receiver) = oneshot::channel();
        let service = S3ServiceBuilder::new(SlowCopyMock(Mutex::new(result_receiver))).build();
        let request = Request::put("/bucket/key").header("x-amz-copy-source", "/bucket/other");
        let request = request.body(Body::empty()).unwrap();
        let response_future = respond_to_copy(max_wait, async move { service.call(request).await });
        let mut received_body = Vec::new();
        let mut response = if max_wait.is_zero() {
            let mut early_response = response_future.await.unwrap();
            remove_second_declaration(&mut early_response);
            while !received_body.ends_with(b" ") {
                let frame = early_response
                    .body_mut()
                    .frame()
                    .await
                    .expect("the body should continue until the copy is done");
                received_body.extend(frame.unwrap().into_data().unwrap());
            }
            result_sender.send(copy_result).unwrap();
            early_response
        } else {
            result_sender.send(copy_result).unwrap();
            response_future.await.unwrap()
        };
        let status = response.status().as_u16();
        received_body.extend(response.body_mut().store_all_limited(10_000).await.unwrap());
        (status, String::from_utf8(received_body).unwrap())
    }

    #[tokio::test]
    async fn long_copy_responds_before_completion() {
        let no_such_key_error = || Err(to_s3_error(OpError::NoSuchKey));
        let assert_copy_response =
            async |max_wait, copy_result, expected_status, expected_text: &str| {
                let copy_future = timeout(Duration::from_secs(60), run_copy(max_wait, copy_result));
                let (actual_status, response_body) = copy_future
                    .await
                    .expect("keep-alive bytes should arrive before the copy is done");
                assert_eq!(actual_status, expected_status, "{response_body}");
                assert!(
                    response_body.starts_with("<?xml ") && response_body.contains(expected_text),
                    "{response_body}"
                );
                assert_eq!(response_body.matches("<?xml").count(), 1, "{response_body}");
            };
        tokio::join!(
            assert_copy_response(Duration::ZERO, Ok(()), 200, "<CopyObjectResult"),
            assert_copy_response(
                Duration::ZERO,
                no_such_key_error(),
                200,
                "<Code>NoSuchKey</Code>"
            ),
            assert_copy_response(EARLY_RESPONSE_DELAY, Ok(()), 200, "<CopyObjectResult"),
            assert_copy_response(
                EARLY_RESPONSE_DELAY,
                no_such_key_error(),
                404,
                "<Code>NoSuchKey</Code>"
            ),
        );
    }
}

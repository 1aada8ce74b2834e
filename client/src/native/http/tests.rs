//! Tests the HTTP fallback against a mock server, with responses that a real gateway does not send:
//! late, malformed, or from a proxy.

use super::super::{Client, ClientConfig, Endpoint, Error, GetOptions, Precondition, PutOptions};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::timeout;

const RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);
const OK_RESPONSE: &str = "HTTP/1.1 200 OK\r\netag: \"00000000000000000000000000000000\"\r\ncontent-length: \
     0\r\nconnection: close\r\n\r\n";
const BAD_GATEWAY_RESPONSE: &str =
    "HTTP/1.1 502 Bad Gateway\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
/// A proxy's response after it lost its connection to the gateway, possibly mid-request.
const UPSTREAM_LOST_RESPONSE: &str = "HTTP/1.1 503 Service Unavailable\r\ncontent-type: text/plain\r\ncontent-length: \
     19\r\nconnection: close\r\n\r\nupstream disconnect";

/// Starts a mock HTTP server, and returns a client for it. On each connection, the server sends
/// `response` after `delay`, and then sends nothing more.
async fn client_with_fixed_response(response: &'static str, delay: Duration) -> Client {
    client_with_mock_handler(move |_| response, delay).await
}

/// Like `client_with_fixed_response`, with a response that depends on the request.
async fn client_with_mock_handler(
    respond: impl Fn(&str) -> &'static str + Clone + Send + 'static,
    delay: Duration,
) -> Client {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let respond = respond.clone();
            tokio::spawn(async move {
                let mut request = vec![0; 1 << 16];
                let bytes_read = stream.read(&mut request).await.unwrap_or(0);
                let response = respond(&String::from_utf8_lossy(&request[..bytes_read]));
                tokio::time::sleep(delay).await;
                if bytes_read > 0 && stream.write_all(response.as_bytes()).await.is_ok() {
                    while stream
                        .read(&mut request)
                        .await
                        .is_ok_and(|bytes_read| bytes_read > 0)
                    {}
                }
            });
        }
    });
    client_for_url(&format!("http://{address}")).await
}

async fn client_for_url(url: &str) -> Client {
    let mut config = ClientConfig::new("user", "secret");
    config.fallback_http = Some(url.to_owned());
    config.answer_deadline = RESPONSE_TIMEOUT;
    config.retry.attempts_max = 2;
    (config.retry.patience, config.retry.pause) = (Duration::ZERO, Duration::from_millis(1));
    Client::connect(config).await.unwrap()
}

async fn put_object_of_size(client: &Client, size: usize) -> Result<(), Error> {
    let body = client.buffer(size).await.unwrap().freeze();
    client
        .put_object("bucket", "key", &body, &PutOptions::default())
        .await
        .map(drop)
}

async fn head_test_object(client: &Client) -> Result<(), Error> {
    client
        .head_object("bucket", "key", &GetOptions::default())
        .await
        .map(drop)
}

#[tokio::test]
async fn response_timeout_grows_with_transfer_size() {
    let slow_client = client_with_fixed_response(OK_RESPONSE, 3 * RESPONSE_TIMEOUT).await;
    let start_time = Instant::now();
    put_object_of_size(&slow_client, 1 << 20).await.unwrap();
    assert!(start_time.elapsed() > 2 * RESPONSE_TIMEOUT);
    let small_put_result = put_object_of_size(&slow_client, 100).await;
    assert!(
        matches!(small_put_result, Err(Error::OutcomeUnknown)),
        "{small_put_result:?}"
    );
    let head_result = head_test_object(&slow_client).await;
    assert!(matches!(head_result, Err(Error::Broken)), "{head_result:?}");
}

#[tokio::test]
async fn unresponsive_rdma_endpoint_does_not_block_http_fallback() {
    let silent_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = client_with_fixed_response(OK_RESPONSE, Duration::ZERO).await;
    let config = &mut Arc::get_mut(&mut client.inner).unwrap().config;
    config.endpoints = vec![Endpoint::Tcp(silent_listener.local_addr().unwrap())];
    config.connect_deadline = Duration::from_secs(3600);
    for _ in 0..3 {
        timeout(Duration::from_secs(60), put_object_of_size(&client, 100))
            .await
            .expect("the PUT completes over HTTP")
            .unwrap();
    }
}

#[tokio::test]
async fn failure_to_connect_is_reported_as_having_no_effect() {
    // Get the address of a closed port, by binding a listener and dropping it immediately.
    let address = TcpListener::bind("127.0.0.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    let unreachable_client = client_for_url(&format!("http://{address}")).await;
    for result in [
        put_object_of_size(&unreachable_client, 100).await,
        head_test_object(&unreachable_client).await,
    ] {
        assert!(matches!(result, Err(Error::Broken)), "{result:?}");
    }
}

#[tokio::test]
async fn call_gives_up_after_connect_timeout_if_server_never_responded() {
    let address = TcpListener::bind("127.0.0.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    let mut unreachable_client = client_for_url(&format!("http://{address}")).await;
    let config = &mut Arc::get_mut(&mut unreachable_client.inner).unwrap().config;
    (config.retry.patience, config.connect_deadline) =
        (Duration::from_secs(24 * 3600), Duration::ZERO);
    let head_result = timeout(
        Duration::from_secs(60),
        head_test_object(&unreachable_client),
    )
    .await
    .expect("a HEAD to an address that never responded should give up after the connect timeout");
    assert!(
        matches!(head_result, Err(Error::Broken)) && !unreachable_client.has_reached_server(),
        "{head_result:?}"
    );
    let failing_client = client_with_fixed_response(BAD_GATEWAY_RESPONSE, Duration::ZERO).await;
    head_test_object(&failing_client).await.unwrap_err();
    assert!(failing_client.has_reached_server());
}

#[tokio::test]
async fn proxy_failure_leaves_outcome_unknown_only_for_writes() {
    for (response, expected_code) in [
        (BAD_GATEWAY_RESPONSE, "InternalError"),
        (UPSTREAM_LOST_RESPONSE, "ServiceUnavailable"),
    ] {
        let failing_client = client_with_fixed_response(response, Duration::ZERO).await;
        let put_result = put_object_of_size(&failing_client, 100).await;
        assert!(
            matches!(put_result, Err(Error::OutcomeUnknown)),
            "{put_result:?}"
        );
        let delete_result = failing_client
            .delete_object("bucket", "key", &Precondition::None)
            .await;
        assert!(
            matches!(delete_result, Err(Error::OutcomeUnknown)),
            "{delete_result:?}"
        );
        let head_error = head_test_object(&failing_client).await.unwrap_err();
        assert_eq!(
            (head_error.code(), head_error.is_retryable()),
            (Some(expected_code), true)
        );
    }
}

#[tokio::test]
async fn head_retries_without_checksums_when_access_is_denied() {
    const FORBIDDEN_RESPONSE: &str =
        "HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    let respond = |request: &str| {
        if request.contains("x-amz-checksum-mode") {
            FORBIDDEN_RESPONSE
        } else {
            OK_RESPONSE
        }
    };
    let client = client_with_mock_handler(respond, Duration::ZERO).await;
    head_test_object(&client).await.unwrap();
    let error =
        head_test_object(&client_with_fixed_response(FORBIDDEN_RESPONSE, Duration::ZERO).await)
            .await
            .unwrap_err();
    assert_eq!(error.code(), Some("AccessDenied"));
}

#[tokio::test]
async fn response_for_wrong_range_is_rejected() {
    const WHOLE_OBJECT_RESPONSE: &str = "HTTP/1.1 200 OK\r\netag: \"00000000000000000000000000000000\"\r\ncontent-length: \
         3\r\nconnection: close\r\n\r\nabc";
    let client = client_with_fixed_response(WHOLE_OBJECT_RESPONSE, Duration::ZERO).await;
    let buffer = client.buffer(3).await.unwrap();
    let options = GetOptions {
        range: super::Range::From(1, Some(2)),
        ..GetOptions::default()
    };
    let (_, result) = client.get_object("bucket", "key", buffer, &options).await;
    assert!(matches!(result, Err(Error::Untrusted(_))), "{result:?}");
}

#[tokio::test]
async fn append_fails_if_the_server_ignores_the_offset() {
    let client = client_with_fixed_response(OK_RESPONSE, Duration::ZERO).await;
    let body = client.buffer(1).await.unwrap().freeze();
    let result = client
        .append_object("bucket", "key", 5, &body, &PutOptions::default())
        .await;
    assert_eq!(result.unwrap_err().code(), Some("NotImplemented"));
}

#[tokio::test]
async fn waiting_read_polls_slowly_if_the_server_ignores_the_wait() {
    let (request_tx, request_rx) = std::sync::mpsc::channel();
    let respond = move |_: &str| {
        request_tx.send(()).unwrap();
        "HTTP/1.1 416 Range Not Satisfiable\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
    };
    let client = client_with_mock_handler(respond, Duration::ZERO).await;
    let result = client
        .read_beyond("bucket", "key", 0, 1, Duration::from_millis(250))
        .await;
    assert_eq!(result.unwrap(), b"");
    assert!(request_rx.try_iter().count() <= 5);
}

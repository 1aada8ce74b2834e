//! Tests HTTP requests that carry an RDMA token, on a gateway that cannot use RDMA. A token
//! describes the client's memory. The gateway rejects such a request as invalid, declines it as
//! unsupported, or serves it without using the token. A rejected request must store nothing, and
//! must leave existing objects and uploads unchanged.
//!
//! The tests also cover control requests, which set up and end RDMA sessions. There are two control
//! protocols: `s3rdma-rc`, and the protocol of AMD's hipObject library.
//!
//! The backend is `Model`, which keeps objects in memory.

use super::{
    DC_TOKEN, REPLY_HEADER, TOKEN_HEADER, create_photos_bucket, create_upload, queue_pair_token,
    rdma_put_request, read_over_http, send_ok, status_error_and_reply,
};
use crate::support::client::TestRequest;
use crate::support::model::Model;
use crate::support::{ALICE, BOB, ModelServer};
use hyper::StatusCode;
use std::sync::atomic::Ordering;
use tenfour_api_rdma::token::TokenConfig;
use tenfour_rdma::Provider;
use tenfour_s3::HttpConfig;

const SESSION_CONTROL_PATHS: [&str; 5] = [
    "/.s3rdma-rc/connect",
    "/.s3rdma-rc/disconnect",
    "/.hipobj-rc/prepare",
    "/.hipobj-rc/ready",
    "/.hipobj-rc/cancel",
];

/// Returns well-formed tokens that a gateway without RDMA cannot serve. The last one is in the
/// `s3rdma-rc` (reliable connection) format.
fn unservable_tokens() -> Vec<String> {
    let rc_token = format!("rc:{}:00007f12a4000000:00100000:0001a2b3", "5a".repeat(16));
    let subrange_token = format!("{DC_TOKEN}:00007f12a4000000:0000000000100000");
    vec![
        DC_TOKEN.to_owned(),
        format!("{DC_TOKEN};"),
        subrange_token.clone(),
        "7f0012345000:c00000:ofi1:rxm.1:020012340a00000100ff:1f".to_owned(),
        "0:10:ofi2:verbs;ofi_rxm:0200:1:more".to_owned(),
        format!("{subrange_token};"),
        queue_pair_token(),
        format!("{}:1:2", queue_pair_token()),
        rc_token,
    ]
}

async fn start_server() -> ModelServer {
    create_photos_bucket(ModelServer::start().await).await
}

#[tokio::test]
async fn unservable_put_is_501_and_stores_nothing() {
    let server = start_server().await;
    send_ok(
        TestRequest::new("PUT", "/photos/old", ALICE).body("old"),
        &server,
    )
    .await;
    let upload_id = create_upload(&server, "/photos/parts").await;
    let counts_before = (
        server.model.object_and_upload_counts(),
        server.model.put_count.load(Ordering::SeqCst),
    );
    for token in unservable_tokens() {
        for path in [
            "/photos/new",
            "/photos/old",
            &format!("/photos/parts?partNumber=1&uploadId={upload_id}"),
        ] {
            let response = rdma_put_request(path, &token).send(server.address).await;
            assert_eq!(
                status_error_and_reply(&response),
                (501, "RDMANotSupported".into(), Some("501")),
                "{path} {token}"
            );
            assert!(
                response.text().contains("over HTTP"),
                "the error should suggest HTTP: {}",
                response.text()
            );
        }
    }
    assert_eq!(
        (
            server.model.object_and_upload_counts(),
            server.model.put_count.load(Ordering::SeqCst)
        ),
        counts_before
    );
    assert_eq!(read_over_http(&server, "/photos/new").await, None);
    assert_eq!(
        read_over_http(&server, "/photos/old").await.unwrap(),
        b"old"
    );
    let parts_xml = send_ok(
        TestRequest::new("GET", &format!("/photos/parts?uploadId={upload_id}"), ALICE),
        &server,
    )
    .await
    .text();
    assert!(!parts_xml.contains("<Part>"), "{parts_xml}");
    server.stop().await;
}

#[tokio::test]
async fn descriptor_in_unknown_header_never_empties_an_object() {
    let server = start_server().await;
    let put_request = |path: &str| TestRequest::new("PUT", path, ALICE);
    let empty_put = |path: &str| put_request(path).header("content-length", "0");
    send_ok(put_request("/photos/old").body("old"), &server).await;
    let upload_id = create_upload(&server, "/photos/parts").await;
    let part_path = format!("/photos/parts?partNumber=1&uploadId={upload_id}");
    for (name, value) in [
        ("x-acme-rdma", "opaque"),
        ("rdma", "opaque"),
        ("rdma-buffer", ""),
        ("x-amz-rdma", "opaque"),
        ("x-acme-s3rdma-key", "opaque"),
        ("x-acme-rdmav2", "opaque"),
        ("x_acme_rdma_info", "opaque"),
        ("x-acme-gpu-buffer", DC_TOKEN),
        ("x-amz-meta-acme-rdma", DC_TOKEN),
    ] {
        for request in [
            empty_put("/photos/old"),
            empty_put(&part_path),
            TestRequest::new("GET", "/photos/old", ALICE),
        ] {
            let response = request.header(name, value).send(server.address).await;
            assert_eq!(
                status_error_and_reply(&response),
                (501, "RDMANotSupported".into(), Some("501")),
                "{name}"
            );
        }
    }
    for name in ["x-acme-rdma", "RDMA-Token", "x-amz-rdma"] {
        let request = empty_put(&format!("/photos/old?{name}=opaque"));
        assert_eq!(request.send(server.address).await.status, 501, "{name}");
    }
    assert_eq!(
        read_over_http(&server, "/photos/old").await.unwrap(),
        b"old"
    );

    let request_with_body = put_request("/photos/old").body("new");
    send_ok(request_with_body.header("x-acme-rdma", DC_TOKEN), &server).await;
    assert_eq!(
        read_over_http(&server, "/photos/old").await.unwrap(),
        b"new"
    );
    for (name, value) in [
        ("x-forwardmap", "on"),
        ("x-amz-meta-rdma", "enabled"),
        ("x-amz-meta-sample", DC_TOKEN),
    ] {
        send_ok(empty_put("/photos/empty").header(name, value), &server).await;
    }
    server.stop().await;
}

#[tokio::test]
async fn malformed_token_is_400_for_put_upload_part_and_get() {
    let server = start_server().await;
    send_ok(
        TestRequest::new("PUT", "/photos/old", ALICE).body("old"),
        &server,
    )
    .await;
    let upload_id = create_upload(&server, "/photos/parts").await;
    let counts_before = (
        server.model.object_and_upload_counts(),
        server.model.put_count.load(Ordering::SeqCst),
    );
    let zero_length_token = format!("rc:{}:0:0:1", "00".repeat(16));
    for token in [
        "nonsense",
        "rc:",
        "rc:12:0:1:2",
        &DC_TOKEN[1..],
        &zero_length_token,
        &"0".repeat(87),
        "MDAwMA==",
    ] {
        let part_path = format!("/photos/parts?partNumber=1&uploadId={upload_id}");
        for path in ["/photos/new", "/photos/old", &part_path] {
            let response = rdma_put_request(path, token).send(server.address).await;
            assert_eq!(
                status_error_and_reply(&response),
                (400, "InvalidRDMAToken".into(), None),
                "{path} {token}"
            );
        }
        let request_with_body = rdma_put_request("/photos/new", token).body("a body beside it");
        let request_with_body = TestRequest {
            headers: vec![(TOKEN_HEADER.into(), token.into())],
            ..request_with_body
        };
        assert_eq!(
            status_error_and_reply(&request_with_body.send(server.address).await).1,
            "InvalidRDMAToken",
            "{token}"
        );
        let get_response = TestRequest::new("GET", "/photos/old", ALICE)
            .header(TOKEN_HEADER, token)
            .send(server.address)
            .await;
        assert_eq!(
            status_error_and_reply(&get_response),
            (400, "InvalidRDMAToken".into(), None),
            "{token}"
        );
    }
    assert_eq!(
        (
            server.model.object_and_upload_counts(),
            server.model.put_count.load(Ordering::SeqCst)
        ),
        counts_before
    );
    assert_eq!(
        read_over_http(&server, "/photos/old").await.unwrap(),
        b"old"
    );
    server.stop().await;
}

#[tokio::test]
async fn token_header_must_be_signed_and_sent_once() {
    let server = start_server().await;
    for token in unservable_tokens() {
        let unsigned_token_request = TestRequest::new("PUT", "/photos/k", ALICE)
            .header("content-length", "0")
            .unsigned_header(TOKEN_HEADER, &token);
        let response = unsigned_token_request.send(server.address).await;
        assert_eq!(
            status_error_and_reply(&response),
            (403, "AccessDenied".into(), None)
        );
        let get_response = TestRequest::new("GET", "/photos/k", ALICE)
            .unsigned_header(TOKEN_HEADER, &token)
            .send(server.address)
            .await;
        assert_eq!(
            status_error_and_reply(&get_response),
            (403, "AccessDenied".into(), None)
        );
        let duplicate_header_response = rdma_put_request("/photos/k", &token)
            .unsigned_header(TOKEN_HEADER, &token)
            .send(server.address)
            .await;
        assert_eq!(
            status_error_and_reply(&duplicate_header_response).1,
            "InvalidRequest"
        );
        let wrong_secret_request = TestRequest {
            credentials: (ALICE.0.into(), "wrong".into()),
            ..rdma_put_request("/photos/k", &token)
        };
        assert_eq!(
            status_error_and_reply(&wrong_secret_request.send(server.address).await).1,
            "SignatureDoesNotMatch"
        );
        let other_user_request = TestRequest {
            credentials: (BOB.0.into(), BOB.1.into()),
            ..rdma_put_request("/photos/k", &token)
        };
        assert_eq!(
            status_error_and_reply(&other_user_request.send(server.address).await).1,
            "AccessDenied"
        );
    }
    assert_eq!(server.model.object_and_upload_counts(), (0, 0));
    server.stop().await;
}

#[tokio::test]
async fn unservable_get_falls_back_to_http_with_reason() {
    let server = start_server().await;
    send_ok(
        TestRequest::new("PUT", "/photos/k", ALICE).body("hello world"),
        &server,
    )
    .await;
    send_ok(
        TestRequest::new("PUT", "/photos/empty", ALICE).header("content-length", "0"),
        &server,
    )
    .await;
    for token in unservable_tokens() {
        let get_request =
            |path: &str| TestRequest::new("GET", path, ALICE).header(TOKEN_HEADER, &token);
        let get_response = send_ok(get_request("/photos/k"), &server).await;
        assert_eq!(
            (get_response.status, get_response.text().as_str()),
            (StatusCode::OK, "hello world"),
            "{token}"
        );
        assert_eq!(get_response.headers[REPLY_HEADER], "501");
        assert_eq!(get_response.headers["content-length"], "11");
        assert!(
            get_response.headers["x-tenfour-transport"]
                .to_str()
                .unwrap()
                .starts_with("http")
        );
        assert!(
            !get_response.headers["x-tenfour-transport"]
                .to_str()
                .unwrap()
                .contains("verbs")
        );
        assert!(
            get_response.headers["x-tenfour-rdma-reason"]
                .to_str()
                .unwrap()
                .contains("over HTTP")
        );
        assert!(
            !get_response
                .headers
                .contains_key("x-amz-rdma-bytes-transferred")
        );
        let range_response = send_ok(
            get_request("/photos/k").header("range", "bytes=6-"),
            &server,
        )
        .await;
        assert_eq!(
            (range_response.status, range_response.text().as_str()),
            (StatusCode::PARTIAL_CONTENT, "world")
        );
        assert_eq!(range_response.headers[REPLY_HEADER], "501");
        let invalid_range_response = send_ok(
            get_request("/photos/k").header("range", "lines=1-2"),
            &server,
        )
        .await;
        assert_eq!(
            (
                invalid_range_response.text().as_str(),
                &invalid_range_response.headers[REPLY_HEADER]
            ),
            ("hello world", &"501".parse().unwrap())
        );
        assert_eq!(
            send_ok(get_request("/photos/empty"), &server).await.text(),
            ""
        );
        assert_eq!(
            status_error_and_reply(&get_request("/photos/none").send(server.address).await).1,
            "NoSuchKey"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn operations_without_object_data_ignore_the_token() {
    let server = start_server().await;
    send_ok(
        TestRequest::new("PUT", "/photos/k", ALICE).body("hello"),
        &server,
    )
    .await;
    for token in unservable_tokens()
        .iter()
        .map(String::as_str)
        .chain(["nonsense"])
    {
        let request_with_token =
            |method, path: &str| TestRequest::new(method, path, ALICE).header(TOKEN_HEADER, token);
        let head_response = send_ok(request_with_token("HEAD", "/photos/k"), &server).await;
        assert_eq!(
            (
                &head_response.headers["content-length"],
                head_response.headers.get(REPLY_HEADER)
            ),
            (&"5".parse().unwrap(), None)
        );
        send_ok(
            request_with_token("PUT", "/photos/copy").header("x-amz-copy-source", "/photos/k"),
            &server,
        )
        .await;
        assert_eq!(
            read_over_http(&server, "/photos/copy").await.unwrap(),
            b"hello"
        );
        assert!(
            send_ok(request_with_token("GET", "/photos?list-type=2"), &server)
                .await
                .text()
                .contains("<KeyCount>2<")
        );
        send_ok(request_with_token("POST", "/photos/up?uploads"), &server).await;
        send_ok(request_with_token("HEAD", "/photos"), &server).await;
        send_ok(request_with_token("DELETE", "/photos/copy"), &server).await;
        assert_eq!(read_over_http(&server, "/photos/copy").await, None);
    }
    server.stop().await;
}

/// If a request has both a body and an RDMA token, the gateway either stores the body or rejects
/// the request. It never stores the contents of the client's RDMA buffer in place of the body.
#[tokio::test]
async fn body_with_token_is_stored_or_rejected_never_replaced() {
    let server = start_server().await;
    let request_with_token = |token: &str, path: &str| {
        TestRequest::new("PUT", path, ALICE)
            .header(TOKEN_HEADER, token)
            .body("by http")
    };
    for token in [DC_TOKEN.to_owned(), queue_pair_token()] {
        let response = send_ok(request_with_token(&token, "/photos/k"), &server).await;
        assert_eq!(response.headers[REPLY_HEADER], "501");
        assert_eq!(
            read_over_http(&server, "/photos/k").await.unwrap(),
            b"by http"
        );
        send_ok(TestRequest::new("DELETE", "/photos/k", ALICE), &server).await;
    }
    let rc_token = unservable_tokens().pop().unwrap();
    assert_eq!(
        status_error_and_reply(
            &request_with_token(&rc_token, "/photos/k")
                .send(server.address)
                .await
        )
        .1,
        "InvalidRequest"
    );
    // A request with an `s3rdma-rc` token must not use aws-chunked framing, even if its decoded
    // body is empty.
    let chunked_request = rdma_put_request("/photos/k", &rc_token);
    let chunked_request = TestRequest {
        headers: vec![(TOKEN_HEADER.into(), rc_token.clone())],
        ..chunked_request
    };
    let chunked_request = chunked_request
        .header("x-amz-decoded-content-length", "0")
        .header("x-amz-trailer", "x-amz-checksum-crc32")
        .payload_hash("STREAMING-UNSIGNED-PAYLOAD-TRAILER")
        .body("0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n");
    assert_eq!(
        status_error_and_reply(&chunked_request.send(server.address).await).1,
        "InvalidRequest"
    );
    let hashed_payload_response = rdma_put_request("/photos/k", &rc_token)
        .payload_hash(&"ab".repeat(32))
        .send(server.address)
        .await;
    assert_eq!(
        status_error_and_reply(&hashed_payload_response).1,
        "InvalidRequest"
    );
    // The request announces a trailing checksum, but has no body that could carry the trailer.
    for algorithm in ["crc32", "sha512"] {
        let trailer_request = rdma_put_request("/photos/k", &rc_token)
            .header("x-amz-trailer", &format!("x-amz-checksum-{algorithm}"));
        assert_eq!(
            status_error_and_reply(&trailer_request.send(server.address).await).1,
            "InvalidRequest",
            "{algorithm}"
        );
    }
    assert_eq!(server.model.object_and_upload_counts(), (0, 0));
    server.stop().await;
}

fn control_request(path: &str) -> TestRequest {
    TestRequest::new("POST", path, ALICE).header("content-length", "0")
}

fn s3rdma_connect_request() -> TestRequest {
    control_request("/.s3rdma-rc/connect")
        .header(TOKEN_HEADER, &queue_pair_token())
        .header("x-amz-rdma-psn", "00a1b2")
}

fn hipobject_prepare_request(object_path: &str, http_method: &str) -> TestRequest {
    control_request("/.hipobj-rc/prepare")
        .header("x-amz-rdma-protocol", "hipobj-rc-v2")
        .header(TOKEN_HEADER, &queue_pair_token())
        .header("x-amz-rdma-psn", "00a1b2")
        .header("x-amz-rdma-cookie", "deadbeef")
        .header("x-amz-rdma-op", http_method)
        .header("x-amz-rdma-target", object_path)
        .header("x-amz-rdma-size", "5")
}

fn control_request_with_session(path: &str) -> TestRequest {
    control_request(path)
        .header("x-amz-rdma-protocol", "hipobj-rc-v2")
        .header("x-amz-rdma-session", &"5a".repeat(16))
        .header("x-amz-rdma-cookie", "deadbeef")
}

#[tokio::test]
async fn control_requests_are_authenticated_and_validated() {
    let server = start_server().await;
    for path in SESSION_CONTROL_PATHS {
        for method in ["POST", "GET", "PUT"] {
            let wrong_secret_response = TestRequest::new(method, path, (ALICE.0, "wrong"))
                .send(server.address)
                .await;
            assert_eq!(
                status_error_and_reply(&wrong_secret_response).1,
                "SignatureDoesNotMatch",
                "{path}"
            );
            let unknown_user_response = TestRequest::new(method, path, ("NOBODY", "wrong"))
                .send(server.address)
                .await;
            assert_eq!(
                status_error_and_reply(&unknown_user_response).1,
                "InvalidAccessKeyId",
                "{path}"
            );
            let unsigned_header_response = TestRequest::new(method, path, ALICE)
                .unsigned_header("x-amz-rdma-psn", "1")
                .send(server.address)
                .await;
            assert_eq!(
                status_error_and_reply(&unsigned_header_response).1,
                "AccessDenied",
                "{path}"
            );
        }
        for method in ["GET", "PUT", "DELETE", "HEAD"] {
            let response = TestRequest::new(method, path, ALICE)
                .send(server.address)
                .await;
            assert_eq!(
                response.status,
                StatusCode::METHOD_NOT_ALLOWED,
                "{method} {path}"
            );
        }
        let with_body_response = TestRequest::new("POST", path, ALICE)
            .body("x")
            .send(server.address)
            .await;
        assert_eq!(
            status_error_and_reply(&with_body_response).1,
            "InvalidRequest",
            "{path}"
        );
        let bad_checksum_response = control_request(path)
            .header("x-amz-checksum-crc32", "DUoRhQ==")
            .send(server.address)
            .await;
        assert_eq!(
            status_error_and_reply(&bad_checksum_response).1,
            "BadDigest",
            "{path}"
        );
    }
    let response = control_request("/.s3rdma-rc/other")
        .send(server.address)
        .await;
    assert_eq!(response.status, StatusCode::NOT_FOUND);
    assert_eq!(
        control_request("/.other/connect")
            .send(server.address)
            .await
            .code(),
        "InvalidBucketName"
    );
    assert_eq!(server.model.object_and_upload_counts(), (0, 0));
    server.stop().await;
}

#[tokio::test]
async fn gateway_without_rdma_declines_s3rdma_and_hipobject_sessions() {
    let server = start_server().await;
    send_ok(
        TestRequest::new("PUT", "/photos/k", ALICE).body("hello world"),
        &server,
    )
    .await;
    let response = s3rdma_connect_request().send(server.address).await;
    assert_eq!(
        status_error_and_reply(&response),
        (501, "RDMANotSupported".into(), Some("501"))
    );
    for (object_path, http_method) in [("/photos/k", "GET"), ("/photos/new", "PUT")] {
        let response = hipobject_prepare_request(object_path, http_method)
            .send(server.address)
            .await;
        assert_eq!(
            status_error_and_reply(&response),
            (501, "RDMANotSupported".into(), Some("501")),
            "{http_method}"
        );
        assert_eq!(
            response.headers["x-amz-rdma-protocol-status"],
            "unsupported"
        );
    }
    let unsupported_version_request =
        control_request("/.hipobj-rc/prepare").header("x-amz-rdma-protocol", "hipobj-rc-v3");
    let unsupported_version_response = unsupported_version_request.send(server.address).await;
    assert_eq!(
        (
            unsupported_version_response.status.as_u16(),
            &unsupported_version_response.headers["x-amz-rdma-protocol-status"]
        ),
        (501, &"unsupported".parse().unwrap())
    );
    let ready_response = control_request_with_session("/.hipobj-rc/ready")
        .header("x-amz-rdma-qpn", "12")
        .send(server.address)
        .await;
    assert_eq!(
        status_error_and_reply(&ready_response),
        (404, "NoSuchRDMASession".into(), None)
    );
    for path in ["/.hipobj-rc/cancel", "/.s3rdma-rc/disconnect"] {
        assert_eq!(
            control_request_with_session(path)
                .send(server.address)
                .await
                .status,
            StatusCode::NO_CONTENT
        );
    }
    assert_eq!(
        (
            server.model.object_and_upload_counts().0,
            read_over_http(&server, "/photos/new").await
        ),
        (1, None)
    );
    server.stop().await;
}

#[tokio::test]
async fn invalid_control_requests_get_specific_errors() {
    let server = start_server().await;
    send_ok(
        TestRequest::new("PUT", "/photos/k", ALICE).body("hello world"),
        &server,
    )
    .await;
    let replace_header = |request: TestRequest, name: &str, value: &str| {
        let mut request = request;
        request
            .headers
            .retain(|(header_name, _)| header_name != name);
        request.header(name, value)
    };
    for (request, expected_status_and_code) in [
        (
            control_request("/.s3rdma-rc/connect"),
            (400, "InvalidArgument"),
        ),
        (
            replace_header(s3rdma_connect_request(), TOKEN_HEADER, "nonsense"),
            (400, "InvalidRDMAToken"),
        ),
        (
            replace_header(s3rdma_connect_request(), "x-amz-rdma-psn", "0"),
            (400, "InvalidRDMAToken"),
        ),
        (
            replace_header(s3rdma_connect_request(), TOKEN_HEADER, DC_TOKEN),
            (501, "RDMANotSupported"),
        ),
        (
            control_request("/.s3rdma-rc/disconnect"),
            (400, "InvalidArgument"),
        ),
        (
            hipobject_prepare_request("/nowhere/k", "PUT"),
            (404, "NoSuchBucket"),
        ),
        (
            hipobject_prepare_request("/Bad_Name/k", "PUT"),
            (400, "InvalidBucketName"),
        ),
        (
            hipobject_prepare_request("/photos", "PUT"),
            (400, "InvalidArgument"),
        ),
        (
            hipobject_prepare_request("/photos/", "PUT"),
            (400, "InvalidArgument"),
        ),
        (
            hipobject_prepare_request("/photos/k%F", "PUT"),
            (400, "InvalidArgument"),
        ),
        (
            hipobject_prepare_request("/photos/k?acl", "PUT"),
            (400, "InvalidArgument"),
        ),
        (
            hipobject_prepare_request("/photos/k?partNumber=1", "PUT"),
            (400, "InvalidArgument"),
        ),
        (
            hipobject_prepare_request("/photos/k", "DELETE"),
            (400, "InvalidArgument"),
        ),
        (
            hipobject_prepare_request("/photos/k", "PUT").header("x-amz-rdma-offset", "1"),
            (400, "InvalidArgument"),
        ),
        (
            replace_header(
                hipobject_prepare_request("/photos/k", "PUT"),
                "x-amz-rdma-size",
                "0",
            ),
            (400, "InvalidArgument"),
        ),
        (
            replace_header(
                hipobject_prepare_request("/photos/k", "PUT"),
                "x-amz-rdma-cookie",
                "1",
            ),
            (400, "InvalidArgument"),
        ),
        (
            TestRequest {
                credentials: (BOB.0.into(), BOB.1.into()),
                ..hipobject_prepare_request("/photos/k", "GET")
            },
            (403, "AccessDenied"),
        ),
        (
            TestRequest {
                credentials: (BOB.0.into(), BOB.1.into()),
                ..hipobject_prepare_request("/photos/k", "PUT")
            },
            (403, "AccessDenied"),
        ),
    ] {
        let response = request.send(server.address).await;
        assert_eq!(
            (response.status.as_u16(), response.code().as_str()),
            expected_status_and_code,
            "{:?}",
            request.headers
        );
    }
    assert_eq!(server.model.object_and_upload_counts(), (1, 0));
    server.stop().await;
}

/// With virtual-hosted addressing, the paths that control RDMA sessions are ordinary object keys.
#[tokio::test]
async fn virtual_hosted_key_may_match_a_control_path() {
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    let config = HttpConfig {
        domain: Some("s3.test".to_owned()),
        ..HttpConfig::default()
    };
    let server = create_photos_bucket(ModelServer::start_with_model(model, config).await).await;
    let address = server.address;
    let mut request = TestRequest::new("PUT", "/.s3rdma-rc/connect", ALICE).body("a key");
    request
        .headers
        .push(("host".into(), "photos.s3.test".into()));
    let response = request.send(address).await;
    assert_eq!(response.status, StatusCode::OK, "{}", response.text());
    assert_eq!(
        read_over_http(&server, "/photos/.s3rdma-rc/connect")
            .await
            .unwrap(),
        b"a key"
    );
    server.stop().await;
}

/// A gateway that is configured for RDMA but has no device reports why it declines RDMA requests.
#[tokio::test]
async fn missing_device_is_reported_with_reason() {
    let Err(unavailable_reason) = Provider::Verbs.check_available() else {
        println!("skipped: this test needs a machine without an RDMA device");
        return;
    };
    let token_config = TokenConfig {
        memory_bytes: 16 << 20,
        ..TokenConfig::default()
    };
    let counters = token_config.counters.clone();
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    let server = create_photos_bucket(
        ModelServer::start_with_model(
            model,
            HttpConfig {
                rdma_tokens: token_config,
                ..HttpConfig::default()
            },
        )
        .await,
    )
    .await;
    send_ok(
        TestRequest::new("PUT", "/photos/k", ALICE).body("hello"),
        &server,
    )
    .await;
    for request in [
        s3rdma_connect_request(),
        hipobject_prepare_request("/photos/k", "GET"),
        rdma_put_request("/photos/new", &unservable_tokens().pop().unwrap()),
    ] {
        let response = request.send(server.address).await;
        assert_eq!(
            status_error_and_reply(&response),
            (501, "RDMANotSupported".into(), Some("501"))
        );
        assert!(
            response.text().contains(&unavailable_reason.to_string()),
            "{} should contain {unavailable_reason}",
            response.text()
        );
    }
    let get_request = TestRequest::new("GET", "/photos/k", ALICE)
        .header(TOKEN_HEADER, &unservable_tokens().pop().unwrap());
    let get_response = send_ok(get_request, &server).await;
    assert_eq!(
        (
            get_response.text().as_str(),
            &get_response.headers[REPLY_HEADER]
        ),
        ("hello", &"501".parse().unwrap())
    );
    assert_eq!(counters.declined_requests.load(Ordering::SeqCst), 4);
    assert_eq!(server.model.object_and_upload_counts(), (1, 0));
    server.stop().await;
}

//! Tests RDMA requests that are rejected, declined or ignored, using the reference model. Existing
//! objects and uploads must be unchanged, and nothing may be stored.

use super::{
    DC_TOKEN, REPLY_HEADER, TOKEN_HEADER, create_upload, outcome, put, queue_pair, read_over_http,
    send_ok, with_bucket,
};
use crate::support::client::TestRequest;
use crate::support::model::Model;
use crate::support::{ALICE, BOB, ModelServer};
use hyper::StatusCode;
use std::sync::atomic::Ordering;
use tenfour_api_rdma::token::TokenConfig;
use tenfour_rdma::Provider;
use tenfour_s3::HttpConfig;

const CONTROL_PATHS: [&str; 5] = [
    "/.s3rdma-rc/connect",
    "/.s3rdma-rc/disconnect",
    "/.hipobj-rc/prepare",
    "/.hipobj-rc/ready",
    "/.hipobj-rc/cancel",
];

/// Well-formed descriptors that cannot be served.
fn unservable_tokens() -> Vec<String> {
    let rc = format!("rc:{}:00007f12a4000000:00100000:0001a2b3", "5a".repeat(16));
    let longer = format!("{DC_TOKEN}:00007f12a4000000:0000000000100000");
    vec![
        DC_TOKEN.to_owned(),
        format!("{DC_TOKEN};"),
        longer.clone(),
        "7f0012345000:c00000:ofi1:rxm.1:020012340a00000100ff:1f".to_owned(),
        "0:10:ofi2:verbs;ofi_rxm:0200:1:more".to_owned(),
        format!("{longer};"),
        queue_pair(),
        format!("{}:1:2", queue_pair()),
        rc,
    ]
}

async fn start() -> ModelServer {
    with_bucket(ModelServer::start().await).await
}

#[tokio::test]
async fn unservable_put_is_501_and_stores_nothing() {
    let server = start().await;
    send_ok(
        TestRequest::new("PUT", "/photos/old", ALICE).body("old"),
        &server,
    )
    .await;
    let id = create_upload(&server, "/photos/parts").await;
    let before = (
        server.model.counts(),
        server.model.puts.load(Ordering::SeqCst),
    );
    for token in unservable_tokens() {
        for path in [
            "/photos/new",
            "/photos/old",
            &format!("/photos/parts?partNumber=1&uploadId={id}"),
        ] {
            let response = put(path, &token).send(server.address).await;
            assert_eq!(
                outcome(&response),
                (501, "RDMANotSupported".into(), Some("501")),
                "{path} {token}"
            );
            assert!(
                response.text().contains("over HTTP"),
                "the error suggests HTTP: {}",
                response.text()
            );
        }
    }
    assert_eq!(
        (
            server.model.counts(),
            server.model.puts.load(Ordering::SeqCst)
        ),
        before
    );
    assert_eq!(read_over_http(&server, "/photos/new").await, None);
    assert_eq!(
        read_over_http(&server, "/photos/old").await.unwrap(),
        b"old"
    );
    let parts = send_ok(
        TestRequest::new("GET", &format!("/photos/parts?uploadId={id}"), ALICE),
        &server,
    )
    .await
    .text();
    assert!(!parts.contains("<Part>"), "{parts}");
    server.stop().await;
}

#[tokio::test]
async fn malformed_descriptor_is_400_on_all_data_paths() {
    let server = start().await;
    send_ok(
        TestRequest::new("PUT", "/photos/old", ALICE).body("old"),
        &server,
    )
    .await;
    let id = create_upload(&server, "/photos/parts").await;
    let before = (
        server.model.counts(),
        server.model.puts.load(Ordering::SeqCst),
    );
    let zero = format!("rc:{}:0:0:1", "00".repeat(16));
    for token in [
        "nonsense",
        "rc:",
        "rc:12:0:1:2",
        &DC_TOKEN[1..],
        &zero,
        &"0".repeat(87),
        "MDAwMA==",
    ] {
        let part = format!("/photos/parts?partNumber=1&uploadId={id}");
        for path in ["/photos/new", "/photos/old", &part] {
            let response = put(path, token).send(server.address).await;
            assert_eq!(
                outcome(&response),
                (400, "InvalidRDMAToken".into(), None),
                "{path} {token}"
            );
        }
        let body = put("/photos/new", token).body("a body beside it");
        let body = TestRequest {
            headers: vec![(TOKEN_HEADER.into(), token.into())],
            ..body
        };
        assert_eq!(
            outcome(&body.send(server.address).await).1,
            "InvalidRDMAToken",
            "{token}"
        );
        let get_response = TestRequest::new("GET", "/photos/old", ALICE)
            .header(TOKEN_HEADER, token)
            .send(server.address)
            .await;
        assert_eq!(
            outcome(&get_response),
            (400, "InvalidRDMAToken".into(), None),
            "{token}"
        );
    }
    assert_eq!(
        (
            server.model.counts(),
            server.model.puts.load(Ordering::SeqCst)
        ),
        before
    );
    assert_eq!(
        read_over_http(&server, "/photos/old").await.unwrap(),
        b"old"
    );
    server.stop().await;
}

#[tokio::test]
async fn descriptor_must_be_signed_and_unique() {
    let server = start().await;
    for token in unservable_tokens() {
        let unsigned = TestRequest::new("PUT", "/photos/k", ALICE)
            .header("content-length", "0")
            .unsigned(TOKEN_HEADER, &token);
        let response = unsigned.send(server.address).await;
        assert_eq!(outcome(&response), (403, "AccessDenied".into(), None));
        let get_response = TestRequest::new("GET", "/photos/k", ALICE)
            .unsigned(TOKEN_HEADER, &token)
            .send(server.address)
            .await;
        assert_eq!(outcome(&get_response), (403, "AccessDenied".into(), None));
        let duplicated = put("/photos/k", &token)
            .unsigned(TOKEN_HEADER, &token)
            .send(server.address)
            .await;
        assert_eq!(outcome(&duplicated).1, "InvalidRequest");
        let wrong = TestRequest {
            user: (ALICE.0.into(), "wrong".into()),
            ..put("/photos/k", &token)
        };
        assert_eq!(
            outcome(&wrong.send(server.address).await).1,
            "SignatureDoesNotMatch"
        );
        let other = TestRequest {
            user: (BOB.0.into(), BOB.1.into()),
            ..put("/photos/k", &token)
        };
        assert_eq!(outcome(&other.send(server.address).await).1, "AccessDenied");
    }
    assert_eq!(server.model.counts(), (0, 0));
    server.stop().await;
}

#[tokio::test]
async fn unservable_get_falls_back_to_http_with_reason() {
    let server = start().await;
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
        let get = |path: &str| TestRequest::new("GET", path, ALICE).header(TOKEN_HEADER, &token);
        let get_response = send_ok(get("/photos/k"), &server).await;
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
        let part = send_ok(get("/photos/k").header("range", "bytes=6-"), &server).await;
        assert_eq!(
            (part.status, part.text().as_str()),
            (StatusCode::PARTIAL_CONTENT, "world")
        );
        assert_eq!(part.headers[REPLY_HEADER], "501");
        let whole = send_ok(get("/photos/k").header("range", "lines=1-2"), &server).await;
        assert_eq!(
            (whole.text().as_str(), &whole.headers[REPLY_HEADER]),
            ("hello world", &"501".parse().unwrap())
        );
        assert_eq!(send_ok(get("/photos/empty"), &server).await.text(), "");
        assert_eq!(
            outcome(&get("/photos/none").send(server.address).await).1,
            "NoSuchKey"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn operations_without_a_data_path_ignore_the_descriptor() {
    let server = start().await;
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
        let head = send_ok(request_with_token("HEAD", "/photos/k"), &server).await;
        assert_eq!(
            (
                &head.headers["content-length"],
                head.headers.get(REPLY_HEADER)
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

/// A request body is stored, and never replaced by an RDMA transfer.
#[tokio::test]
async fn body_with_descriptor_is_stored_or_rejected_never_replaced() {
    let server = start().await;
    let request_with_token = |token: &str, path: &str| {
        TestRequest::new("PUT", path, ALICE)
            .header(TOKEN_HEADER, token)
            .body("by http")
    };
    for token in [DC_TOKEN.to_owned(), queue_pair()] {
        let stored = send_ok(request_with_token(&token, "/photos/k"), &server).await;
        assert_eq!(stored.headers[REPLY_HEADER], "501");
        assert_eq!(
            read_over_http(&server, "/photos/k").await.unwrap(),
            b"by http"
        );
        send_ok(TestRequest::new("DELETE", "/photos/k", ALICE), &server).await;
    }
    let rc = unservable_tokens().pop().unwrap();
    assert_eq!(
        outcome(
            &request_with_token(&rc, "/photos/k")
                .send(server.address)
                .await
        )
        .1,
        "InvalidRequest"
    );
    // An empty body in aws-chunked framing.
    let chunked = put("/photos/k", &rc);
    let chunked = TestRequest {
        headers: vec![(TOKEN_HEADER.into(), rc.clone())],
        ..chunked
    };
    let chunked = chunked
        .header("x-amz-decoded-content-length", "0")
        .header("x-amz-trailer", "x-amz-checksum-crc32")
        .payload("STREAMING-UNSIGNED-PAYLOAD-TRAILER")
        .body("0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n");
    assert_eq!(
        outcome(&chunked.send(server.address).await).1,
        "InvalidRequest"
    );
    let hashed = put("/photos/k", &rc)
        .payload(&"ab".repeat(32))
        .send(server.address)
        .await;
    assert_eq!(outcome(&hashed).1, "InvalidRequest");
    // A trailing checksum, which cannot arrive without a body.
    for kind in ["crc32", "sha512"] {
        let trailer_request =
            put("/photos/k", &rc).header("x-amz-trailer", &format!("x-amz-checksum-{kind}"));
        assert_eq!(
            outcome(&trailer_request.send(server.address).await).1,
            "InvalidRequest",
            "{kind}"
        );
    }
    assert_eq!(server.model.counts(), (0, 0));
    server.stop().await;
}

fn control(path: &str) -> TestRequest {
    TestRequest::new("POST", path, ALICE).header("content-length", "0")
}

fn connect() -> TestRequest {
    control("/.s3rdma-rc/connect")
        .header(TOKEN_HEADER, &queue_pair())
        .header("x-amz-rdma-psn", "00a1b2")
}

fn prepare(target: &str, op: &str) -> TestRequest {
    control("/.hipobj-rc/prepare")
        .header("x-amz-rdma-protocol", "hipobj-rc-v2")
        .header(TOKEN_HEADER, &queue_pair())
        .header("x-amz-rdma-psn", "00a1b2")
        .header("x-amz-rdma-cookie", "deadbeef")
        .header("x-amz-rdma-op", op)
        .header("x-amz-rdma-target", target)
        .header("x-amz-rdma-size", "5")
}

fn session(path: &str) -> TestRequest {
    control(path)
        .header("x-amz-rdma-protocol", "hipobj-rc-v2")
        .header("x-amz-rdma-session", &"5a".repeat(16))
        .header("x-amz-rdma-cookie", "deadbeef")
}

#[tokio::test]
async fn control_requests_are_signed_like_any_other() {
    let server = start().await;
    for path in CONTROL_PATHS {
        for method in ["POST", "GET", "PUT"] {
            let wrong = TestRequest::new(method, path, (ALICE.0, "wrong"))
                .send(server.address)
                .await;
            assert_eq!(outcome(&wrong).1, "SignatureDoesNotMatch", "{path}");
            let unknown_user = TestRequest::new(method, path, ("NOBODY", "wrong"))
                .send(server.address)
                .await;
            assert_eq!(outcome(&unknown_user).1, "InvalidAccessKeyId", "{path}");
            let unsigned = TestRequest::new(method, path, ALICE)
                .unsigned("x-amz-rdma-psn", "1")
                .send(server.address)
                .await;
            assert_eq!(outcome(&unsigned).1, "AccessDenied", "{path}");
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
        let with_body = TestRequest::new("POST", path, ALICE)
            .body("x")
            .send(server.address)
            .await;
        assert_eq!(outcome(&with_body).1, "InvalidRequest", "{path}");
        let bad_checksum = control(path)
            .header("x-amz-checksum-crc32", "DUoRhQ==")
            .send(server.address)
            .await;
        assert_eq!(outcome(&bad_checksum).1, "BadDigest", "{path}");
    }
    let other = control("/.s3rdma-rc/other").send(server.address).await;
    assert_eq!(other.status, StatusCode::NOT_FOUND);
    assert_eq!(
        control("/.other/connect").send(server.address).await.code(),
        "InvalidBucketName"
    );
    assert_eq!(server.model.counts(), (0, 0));
    server.stop().await;
}

#[tokio::test]
async fn gateway_without_rdma_declines_in_each_protocols_format() {
    let server = start().await;
    send_ok(
        TestRequest::new("PUT", "/photos/k", ALICE).body("hello world"),
        &server,
    )
    .await;
    let declined = connect().send(server.address).await;
    assert_eq!(
        outcome(&declined),
        (501, "RDMANotSupported".into(), Some("501"))
    );
    for (target, op) in [("/photos/k", "GET"), ("/photos/new", "PUT")] {
        let declined = prepare(target, op).send(server.address).await;
        assert_eq!(
            outcome(&declined),
            (501, "RDMANotSupported".into(), Some("501")),
            "{op}"
        );
        assert_eq!(
            declined.headers["x-amz-rdma-protocol-status"],
            "unsupported"
        );
    }
    let other = control("/.hipobj-rc/prepare").header("x-amz-rdma-protocol", "hipobj-rc-v3");
    let other = other.send(server.address).await;
    assert_eq!(
        (
            other.status.as_u16(),
            &other.headers["x-amz-rdma-protocol-status"]
        ),
        (501, &"unsupported".parse().unwrap())
    );
    let ready = session("/.hipobj-rc/ready")
        .header("x-amz-rdma-qpn", "12")
        .send(server.address)
        .await;
    assert_eq!(outcome(&ready), (404, "NoSuchRDMASession".into(), None));
    for path in ["/.hipobj-rc/cancel", "/.s3rdma-rc/disconnect"] {
        assert_eq!(
            session(path).send(server.address).await.status,
            StatusCode::NO_CONTENT
        );
    }
    assert_eq!(
        (
            server.model.counts().0,
            read_over_http(&server, "/photos/new").await
        ),
        (1, None)
    );
    server.stop().await;
}

#[tokio::test]
async fn invalid_control_requests_get_specific_errors() {
    let server = start().await;
    send_ok(
        TestRequest::new("PUT", "/photos/k", ALICE).body("hello world"),
        &server,
    )
    .await;
    let with_header = |call: TestRequest, name: &str, value: &str| {
        let mut call = call;
        call.headers.retain(|(header_name, _)| header_name != name);
        call.header(name, value)
    };
    for (call, expected) in [
        (control("/.s3rdma-rc/connect"), (400, "InvalidArgument")),
        (
            with_header(connect(), TOKEN_HEADER, "nonsense"),
            (400, "InvalidRDMAToken"),
        ),
        (
            with_header(connect(), "x-amz-rdma-psn", "0"),
            (400, "InvalidRDMAToken"),
        ),
        (
            with_header(connect(), TOKEN_HEADER, DC_TOKEN),
            (501, "RDMANotSupported"),
        ),
        (control("/.s3rdma-rc/disconnect"), (400, "InvalidArgument")),
        (prepare("/nowhere/k", "PUT"), (404, "NoSuchBucket")),
        (prepare("/Bad_Name/k", "PUT"), (400, "InvalidBucketName")),
        (prepare("/photos", "PUT"), (400, "InvalidArgument")),
        (prepare("/photos/", "PUT"), (400, "InvalidArgument")),
        (prepare("/photos/k%F", "PUT"), (400, "InvalidArgument")),
        (prepare("/photos/k?acl", "PUT"), (400, "InvalidArgument")),
        (
            prepare("/photos/k?partNumber=1", "PUT"),
            (400, "InvalidArgument"),
        ),
        (prepare("/photos/k", "DELETE"), (400, "InvalidArgument")),
        (
            prepare("/photos/k", "PUT").header("x-amz-rdma-offset", "1"),
            (400, "InvalidArgument"),
        ),
        (
            with_header(prepare("/photos/k", "PUT"), "x-amz-rdma-size", "0"),
            (400, "InvalidArgument"),
        ),
        (
            with_header(prepare("/photos/k", "PUT"), "x-amz-rdma-cookie", "1"),
            (400, "InvalidArgument"),
        ),
        (
            TestRequest {
                user: (BOB.0.into(), BOB.1.into()),
                ..prepare("/photos/k", "GET")
            },
            (403, "AccessDenied"),
        ),
        (
            TestRequest {
                user: (BOB.0.into(), BOB.1.into()),
                ..prepare("/photos/k", "PUT")
            },
            (403, "AccessDenied"),
        ),
    ] {
        let response = call.send(server.address).await;
        assert_eq!(
            (response.status.as_u16(), response.code().as_str()),
            expected,
            "{:?}",
            call.headers
        );
    }
    assert_eq!(server.model.counts(), (1, 0));
    server.stop().await;
}

/// In virtual-hosted requests, the control paths are ordinary keys.
#[tokio::test]
async fn virtual_hosted_key_may_match_a_control_path() {
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    let config = HttpConfig {
        domain: Some("s3.test".to_owned()),
        ..HttpConfig::default()
    };
    let server = with_bucket(ModelServer::with_model(model, config).await).await;
    let address = server.address;
    let mut call = TestRequest::new("PUT", "/.s3rdma-rc/connect", ALICE).body("a key");
    call.headers.push(("host".into(), "photos.s3.test".into()));
    let stored = call.send(address).await;
    assert_eq!(stored.status, StatusCode::OK, "{}", stored.text());
    assert_eq!(
        read_over_http(&server, "/photos/.s3rdma-rc/connect")
            .await
            .unwrap(),
        b"a key"
    );
    server.stop().await;
}

/// Tests the error on a machine that is configured for RDMA but has no device.
#[tokio::test]
async fn missing_device_is_reported_with_reason() {
    let Err(reason) = Provider::Verbs.available() else {
        println!("this machine has a device: nothing to see here");
        return;
    };
    let tokens = TokenConfig {
        memory_bytes: 16 << 20,
        ..TokenConfig::default()
    };
    let counters = tokens.counters.clone();
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    let server = with_bucket(
        ModelServer::with_model(
            model,
            HttpConfig {
                tokens,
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
    for call in [
        connect(),
        prepare("/photos/k", "GET"),
        put("/photos/new", &unservable_tokens().pop().unwrap()),
    ] {
        let response = call.send(server.address).await;
        assert_eq!(
            outcome(&response),
            (501, "RDMANotSupported".into(), Some("501"))
        );
        assert!(
            response.text().contains(&reason.to_string()),
            "{} should contain {reason}",
            response.text()
        );
    }
    let get_response = TestRequest::new("GET", "/photos/k", ALICE)
        .header(TOKEN_HEADER, &unservable_tokens().pop().unwrap());
    let get_response = send_ok(get_response, &server).await;
    assert_eq!(
        (
            get_response.text().as_str(),
            &get_response.headers[REPLY_HEADER]
        ),
        ("hello", &"501".parse().unwrap())
    );
    assert_eq!(counters.declined.load(Ordering::SeqCst), 4);
    assert_eq!(server.model.counts(), (1, 0));
    server.stop().await;
}

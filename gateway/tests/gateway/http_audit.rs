//! Tests the audit log and S3 server access logging.

use crate::native_front;
use crate::support::client::{TestRequest, TestResponse, send_on_new_connection};
use crate::support::model::Model;
use crate::support::rdma_front::{RawClient, RdmaTestServer};
use crate::support::{ALICE, BOB, ModelServer};
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::{Request, StatusCode};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_ops::Backend as _;
use tenfour_ops::audit::{AuditConfig, AuditLog, AuditTarget, LogFileConfig, OnFailure};
use tenfour_rdma::Provider;
use tenfour_s3::HttpConfig;
use tenfour_types::BucketName;
use tenfour_types::native::{self, Operation, Precondition, Retry, ToClient};
use tokio::time::{Instant, sleep};

const POLL_TIMEOUT: Duration = Duration::from_secs(20);

fn open_audit_log(path: &Path, on_failure: OnFailure) -> AuditLog {
    let target = AuditTarget::File(LogFileConfig {
        path: path.to_owned(),
        rotate_bytes: 0,
        max_rotated_files: 1,
    });
    AuditLog::open(AuditConfig { target, on_failure }).unwrap()
}

fn model_backend_with_users() -> Model {
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    model.add_user(BOB.0, BOB.1, false);
    model
}

async fn send_ok(request: TestRequest, address: SocketAddr) -> TestResponse {
    let response = request.send(address).await;
    assert!(
        response.status.is_success(),
        "{} {}",
        response.status,
        response.text()
    );
    response
}

fn put_request(path: &str, body: &str) -> TestRequest {
    let body = body.to_owned();
    TestRequest::new("PUT", path, ALICE)
        .header("content-length", &body.len().to_string())
        .body(body)
}

fn unsigned_get_request(path: &str) -> Request<Full<Bytes>> {
    Request::get(path)
        .header("host", "localhost")
        .body(Full::default())
        .unwrap()
}

/// Extracts a string or number field from a JSON line.
fn json_field<'a>(line: &'a str, field_name: &str) -> &'a str {
    let rest = line
        .split_once(&format!("\"{field_name}\":"))
        .map_or("", |(_, rest)| rest);
    rest.split([',', '}'])
        .next()
        .unwrap_or_default()
        .trim_matches('"')
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_request_logs_one_line_without_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let log_path = dir.path().join("audit.log");
    let audit_log = open_audit_log(&log_path, OnFailure::DropLines);
    let config = HttpConfig {
        audit: audit_log.clone(),
        ..HttpConfig::default()
    };
    let server = ModelServer::start_with_model(model_backend_with_users(), config).await;
    send_ok(put_request("/photos", ""), server.address).await;
    send_ok(
        put_request("/photos/a%20b", "hello").header("user-agent", "test \"1\""),
        server.address,
    )
    .await;
    let get_response = send_ok(
        TestRequest::new("GET", "/photos/a%20b", ALICE),
        server.address,
    )
    .await;
    for error_response in [
        TestRequest::new("GET", "/photos/a%20b", BOB).send(server.address).await,
        // A common mistake: the secret key is passed as the access key.
        TestRequest::new("GET", "/photos/a%20b", (ALICE.1, ALICE.1)).send(server.address).await,
        send_on_new_connection(server.address, unsigned_get_request("/photos/k?X-Amz-Credential=ALICE%2F20261122%2Fus-east-1%2Fs3%2Faws4_request&X-Amz-Signature=c0ffee&X-Amz-Security-Token=t0ken")).await,
    ] {
        assert!(error_response.status.is_client_error(), "{}", error_response.status);
    }
    server.stop().await;
    audit_log.close().await;
    let log_text = std::fs::read_to_string(&log_path).unwrap();
    let lines: Vec<&str> = log_text.lines().collect();
    let field_values = |name: &str| {
        lines
            .iter()
            .map(|line| json_field(line, name))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        field_values("method"),
        ["PUT", "PUT", "GET", "GET", "GET", "GET"],
        "{log_text}"
    );
    assert_eq!(
        field_values("access_key"),
        ["ALICE", "ALICE", "ALICE", "BOB", "", "ALICE"],
        "{log_text}"
    );
    assert_eq!(
        field_values("status")[..4],
        ["200", "200", "200", "403"],
        "{log_text}"
    );
    assert_eq!(
        field_values("error")[2..5],
        ["", "AccessDenied", "InvalidAccessKeyId"],
        "{log_text}"
    );
    assert_eq!(
        (field_values("bytes_in")[1], field_values("bytes_out")[2]),
        ("5", "5"),
        "{log_text}"
    );
    assert_eq!(field_values("path")[1], "/photos/a%20b");
    assert_eq!(
        field_values("request_id")[2],
        get_response.headers["x-amz-request-id"].to_str().unwrap()
    );
    assert!(
        lines
            .iter()
            .all(|line| json_field(line, "source") == "127.0.0.1"
                && json_field(line, "transport") == "http")
    );
    assert!(
        lines[1].contains(r#""user_agent":"test \"1\"""#),
        "{log_text}"
    );
    for secret in [ALICE.1, BOB.1, "c0ffee", "t0ken", "Signature"] {
        assert!(!log_text.contains(secret), "{log_text}");
    }
    let counters = audit_log.counters();
    let expected_counters = [
        ("audit_lines", 6),
        ("audit_lines_dropped", 0),
        ("bucket_log_lines_dropped", 0),
    ];
    assert_eq!(
        counters,
        expected_counters.map(|(name, count)| (name.to_owned(), count))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_requests_are_rejected_while_required_audit_log_is_unwritable() {
    let dir = tempfile::tempdir().unwrap();
    let log_dir = dir.path().join("logs");
    std::fs::create_dir(&log_dir).unwrap();
    let log_path = log_dir.join("audit.log");
    let audit_log = open_audit_log(&log_path, OnFailure::Reject);
    let server = ModelServer::start_with_model(
        model_backend_with_users(),
        HttpConfig {
            audit: audit_log.clone(),
            ..HttpConfig::default()
        },
    )
    .await;
    send_ok(put_request("/photos", ""), server.address).await;
    std::fs::remove_dir_all(&log_dir).unwrap();
    let wait_for_status = async |expected_status: StatusCode| {
        let started_at = Instant::now();
        loop {
            let response = TestRequest::new("GET", "/photos", ALICE)
                .send(server.address)
                .await;
            if response.status == expected_status {
                return response;
            }
            assert!(started_at.elapsed() < POLL_TIMEOUT, "{}", response.status);
            sleep(Duration::from_millis(20)).await;
        }
    };
    let error_response = wait_for_status(StatusCode::SERVICE_UNAVAILABLE).await;
    assert!(
        error_response.text().contains("audit log"),
        "{}",
        error_response.text()
    );
    let readiness_status = async || {
        send_on_new_connection(server.address, unsigned_get_request("/-/ready"))
            .await
            .status
    };
    assert_eq!(readiness_status().await, StatusCode::SERVICE_UNAVAILABLE);
    std::fs::create_dir(&log_dir).unwrap();
    wait_for_status(StatusCode::OK).await;
    assert_eq!(readiness_status().await, StatusCode::OK);
    server.stop().await;
    audit_log.close().await;
    let log_text = std::fs::read_to_string(&log_path).unwrap();
    assert!(
        log_text.contains("\"status\":503") && log_text.contains("\"status\":200"),
        "the audit log should contain both a 503 and a 200 response: {log_text}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_over_rdma_are_logged_too() {
    let dir = tempfile::tempdir().unwrap();
    let log_path = dir.path().join("audit.log");
    let audit_log = open_audit_log(&log_path, OnFailure::DropLines);
    let model = native_front::model_with_bucket().await;
    let bob_bucket_name = BucketName::new("theirs").unwrap();
    let create_bucket_command = ClusterCommand::CreateBucket {
        name: bob_bucket_name,
        owner_access_key: BOB.0.into(),
        created_ms: 1,
    };
    model
        .commit_cluster_command(create_bucket_command)
        .await
        .unwrap();
    let rdma_server = RdmaTestServer::start(model, |config| config.audit = audit_log.clone()).await;
    let client = rdma_server
        .connect_client(Provider::Shm, native_front::ALICE)
        .await;
    native_front::put_bytes(&client, "a b", b"hello")
        .await
        .unwrap();
    client
        .delete_object("theirs", "k", &Precondition::None)
        .await
        .unwrap_err();
    drop(client);
    rdma_server.stop().await;
    audit_log.close().await;
    let log_text = std::fs::read_to_string(&log_path).unwrap();
    let extract_request_fields = |line| {
        ["transport", "access_key", "method", "path", "status"].map(|name| json_field(line, name))
    };
    let request_fields: Vec<_> = log_text.lines().map(extract_request_fields).collect();
    let expected_request_fields = [
        ["rdma", "ALICE", "PUT", "/photos/a%20b", "200"],
        ["rdma", "ALICE", "DELETE", "/theirs/k", "null"],
    ];
    assert_eq!(request_fields, expected_request_fields, "{log_text}");
    let extract_decision_fields = |line| {
        ["principal", "action", "resource", "decision", "reason"].map(|name| json_field(line, name))
    };
    let decision_fields: Vec<_> = log_text.lines().map(extract_decision_fields).collect();
    let alice_arn = "arn:aws:iam::000000000000:user/ALICE";
    let owner_reason = "the bucket owner has full access";
    let expected_decision_fields = [
        [
            alice_arn,
            "s3:PutObject",
            "arn:aws:s3:::photos/a b",
            "allow",
            owner_reason,
        ],
        [
            alice_arn,
            "s3:DeleteObject",
            "arn:aws:s3:::theirs/k",
            "deny",
            "no policy allows the request",
        ],
    ];
    assert_eq!(decision_fields, expected_decision_fields, "{log_text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rdma_requests_are_rejected_while_required_audit_log_is_unwritable() {
    let dir = tempfile::tempdir().unwrap();
    let log_dir = dir.path().join("logs");
    std::fs::create_dir(&log_dir).unwrap();
    let audit_log = open_audit_log(&log_dir.join("audit.log"), OnFailure::Reject);
    let rdma_server = RdmaTestServer::start(native_front::model_with_bucket().await, |config| {
        config.audit = audit_log.clone();
    })
    .await;
    let mut raw_client = RawClient::log_in(&rdma_server.shm_endpoint, native_front::ALICE)
        .await
        .unwrap();
    let mut request_id = 0;
    let mut send_delete = async || {
        request_id += 1;
        let operation = Operation::Delete {
            precondition: Precondition::None,
        };
        let request = native::Request {
            bucket: "photos".into(),
            key: "k".into(),
            expected_owner: None,
            operation,
        };
        raw_client.send_request(request_id, request).await;
        match raw_client.receive().await {
            Some(ToClient::Reply { result, .. }) => result,
            other => panic!("{other:?}"),
        }
    };
    send_delete().await.unwrap();
    std::fs::remove_dir_all(&log_dir).unwrap();
    let started_at = Instant::now();
    let error = loop {
        match send_delete().await {
            Err(error) => break error,
            Ok(_) => assert!(started_at.elapsed() < POLL_TIMEOUT),
        }
        sleep(Duration::from_millis(20)).await;
    };
    assert_eq!(
        (&*error.code, error.retry),
        ("ServiceUnavailable", Retry::Later),
        "{error}"
    );
    assert!(error.message.contains("audit log"), "{error}");
    std::fs::create_dir(&log_dir).unwrap();
    while send_delete().await.is_err() {
        assert!(started_at.elapsed() < POLL_TIMEOUT);
        sleep(Duration::from_millis(20)).await;
    }
    rdma_server.stop().await;
}

fn put_logging_request(target_bucket: &str, extra_xml: &str) -> TestRequest {
    let xml = format!(
        "<BucketLoggingStatus><LoggingEnabled><TargetBucket>{target_bucket}</TargetBucket><TargetPrefix>p/</TargetPrefix>{extra_xml}</LoggingEnabled>\
         </BucketLoggingStatus>"
    );
    put_request("/photos?logging", &xml)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_log_is_delivered_to_target_bucket() {
    let model = model_backend_with_users();
    let server = ModelServer::start_with_model(model.clone(), HttpConfig::default()).await;
    for bucket_path in ["/photos", "/logs"] {
        send_ok(put_request(bucket_path, ""), server.address).await;
    }
    send_ok(
        TestRequest::new("PUT", "/theirs", BOB).header("content-length", "0"),
        server.address,
    )
    .await;
    for (target_bucket, expected_message) in [
        ("theirs", "must be the same"),
        ("nowhere", "does not exist"),
    ] {
        let error_response = put_logging_request(target_bucket, "")
            .send(server.address)
            .await;
        assert_eq!(error_response.code(), "InvalidTargetBucketForLogging");
        assert!(
            error_response.text().contains(expected_message),
            "{}",
            error_response.text()
        );
    }
    let key_format_xml = "<TargetObjectKeyFormat><PartitionedPrefix><PartitionDateSource>EventTime</PartitionDateSource></PartitionedPrefix></TargetObjectKeyFormat>";
    send_ok(put_logging_request("logs", key_format_xml), server.address).await;
    let logging_config_xml = send_ok(
        TestRequest::new("GET", "/photos?logging", ALICE),
        server.address,
    )
    .await
    .text();
    assert!(
        logging_config_xml.contains("<TargetBucket>logs</TargetBucket>")
            && logging_config_xml.contains(key_format_xml),
        "{logging_config_xml}"
    );
    send_ok(put_request("/photos/a%20b", "hello"), server.address).await;
    send_ok(
        TestRequest::new("GET", "/photos/a%20b", ALICE)
            .header("range", "bytes=1-2")
            .header("referer", "http://page/?Signature=c0ffee"),
        server.address,
    )
    .await;
    send_on_new_connection(
        server.address,
        unsigned_get_request("/photos/none?X-Amz-Signature=c0ffee"),
    )
    .await;
    send_ok(TestRequest::new("GET", "/logs", ALICE), server.address).await;
    server.stop().await;

    let server = ModelServer::start_with_model(model, HttpConfig::default()).await;
    let listing_xml = send_ok(TestRequest::new("GET", "/logs", ALICE), server.address)
        .await
        .text();
    let log_key = listing_xml
        .split_once("<Key>")
        .and_then(|(_, rest)| rest.split_once("</Key>"))
        .unwrap()
        .0
        .to_owned();
    assert!(
        log_key.starts_with("p/000000000000/us-east-1/photos/") && log_key.contains("-00-00-00-"),
        "{log_key}"
    );
    let log_text = send_ok(
        TestRequest::new("GET", &format!("/logs/{log_key}"), ALICE),
        server.address,
    )
    .await
    .text();
    server.stop().await;
    let lines: Vec<&str> = log_text.lines().collect();
    assert_eq!(lines.len(), 4, "{log_text}");
    assert!(
        lines.iter().all(|line| line.starts_with("ALICE photos [")),
        "{log_text}"
    );
    assert!(
        lines[0].contains(" REST.GET.LOGGING_STATUS - \"GET /photos?logging HTTP/1.1\" 200 - "),
        "{log_text}"
    );
    assert!(
        lines[1].contains(" REST.PUT.OBJECT a%20b \"PUT /photos/a%20b HTTP/1.1\" 200 - - 5 "),
        "{log_text}"
    );
    assert!(
        lines[2].contains(" REST.GET.OBJECT a%20b \"GET /photos/a%20b HTTP/1.1\" 206 - 2 5 "),
        "{log_text}"
    );
    assert!(
        lines[2].contains(" \"http://page/?Signature=HIDDEN\" ")
            && lines[2].contains(" SigV4 - AuthHeader "),
        "{log_text}"
    );
    assert!(
        lines[3].contains("\"GET /photos/none?X-Amz-Signature=HIDDEN HTTP/1.1\" 4"),
        "{log_text}"
    );
    assert!(!log_text.contains("c0ffee"), "{log_text}");
}

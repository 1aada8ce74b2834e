//! Tests that the audit log names every object that a request touches. If a request needs several
//! permissions, the log must show its main IAM action, such as `s3:PutObject` for a PUT that also
//! sets tags.

use crate::support::client::TestRequest;
use crate::support::model::Model;
use crate::support::{ALICE, BOB, ModelServer};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tenfour_ops::audit::AuditLog;
use tenfour_s3::HttpConfig;

struct AuditedServer {
    server: ModelServer,
    audit_log: AuditLog,
}

impl AuditedServer {
    async fn start() -> Self {
        let model = Model::default();
        model.add_user(ALICE.0, ALICE.1, false);
        model.add_user(BOB.0, BOB.1, false);
        let audit_log = AuditLog::default().with_recent_requests();
        let server = ModelServer::start_with_model(
            model,
            HttpConfig {
                audit: audit_log.clone(),
                ..HttpConfig::default()
            },
        )
        .await;
        let audited_server = Self { server, audit_log };
        audited_server
            .send_and_read_audit_lines(request_with_body("PUT", "/photos", ""), 1)
            .await;
        audited_server
    }

    /// Sends a request, waits until the audit log has `line_count` lines for it, and returns those
    /// lines.
    async fn send_and_read_audit_lines(
        &self,
        request: TestRequest,
        line_count: usize,
    ) -> Vec<Value> {
        let response = request.send(self.server.address).await;
        let request_id = response.headers["x-amz-request-id"].to_str().unwrap();
        let started_at = Instant::now();
        loop {
            let lines = self.audit_log.recent_request_lines(1000).unwrap();
            let lines = lines
                .iter()
                .rev()
                .map(|line| serde_json::from_str::<Value>(line).unwrap());
            let lines: Vec<Value> = lines
                .filter(|line| line["request_id"] == request_id)
                .collect();
            if lines.len() == line_count {
                return lines;
            }
            assert!(started_at.elapsed() < Duration::from_secs(20), "{lines:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

fn request_with_body(method: &'static str, path: &str, body: &str) -> TestRequest {
    TestRequest::new(method, path, ALICE)
        .header("content-length", &body.len().to_string())
        .header("content-md5", &STANDARD.encode(Md5::digest(body)))
        .body(body.to_owned())
}

fn summarize_audit_lines(lines: &[Value]) -> Vec<String> {
    let summarize_line = |line: &Value| {
        let field_names = ["action", "resource", "decision", "version_id", "error"];
        let values: Vec<&str> = field_names
            .iter()
            .filter_map(|field| line[*field].as_str())
            .collect();
        values.join(" ").replace("arn:aws:s3:::", "")
    };
    lines.iter().map(summarize_line).collect()
}

#[tokio::test]
async fn main_action_is_logged_when_additional_permissions_are_checked() {
    let audited_server = AuditedServer::start().await;
    let tagged_put = request_with_body("PUT", "/photos/a", "x").header("x-amz-tagging", "a=b");
    assert_eq!(
        summarize_audit_lines(
            &audited_server
                .send_and_read_audit_lines(tagged_put, 1)
                .await
        ),
        ["s3:PutObject photos/a allow"]
    );
    let missing_key_get = TestRequest::new("GET", "/photos/missing", ALICE);
    assert_eq!(
        summarize_audit_lines(
            &audited_server
                .send_and_read_audit_lines(missing_key_get, 1)
                .await
        ),
        ["s3:GetObject photos/missing allow NoSuchKey"]
    );
    let governance_bypass_delete = TestRequest::new("DELETE", "/photos/a", ALICE)
        .header("x-amz-bypass-governance-retention", "true");
    assert_eq!(
        summarize_audit_lines(
            &audited_server
                .send_and_read_audit_lines(governance_bypass_delete, 1)
                .await
        ),
        ["s3:DeleteObject photos/a allow"]
    );
    audited_server.server.stop().await;
}

#[tokio::test]
async fn creating_bucket_with_settings_is_logged_as_create_bucket() {
    let audited_server = AuditedServer::start().await;
    let create_with_ownership =
        request_with_body("PUT", "/owned", "").header("x-amz-object-ownership", "ObjectWriter");
    assert_eq!(
        summarize_audit_lines(
            &audited_server
                .send_and_read_audit_lines(create_with_ownership, 1)
                .await
        ),
        ["s3:CreateBucket owned allow"]
    );
    let body = "<CreateBucketConfiguration><Tags><Tag><Key>a</Key><Value>b</Value></Tag></Tags>\
                </CreateBucketConfiguration>";
    let create_with_tags = request_with_body("PUT", "/tagged", body);
    assert_eq!(
        summarize_audit_lines(
            &audited_server
                .send_and_read_audit_lines(create_with_tags, 1)
                .await
        ),
        ["s3:CreateBucket tagged allow"]
    );
    audited_server.server.stop().await;
}

#[tokio::test]
async fn copy_logs_its_source() {
    let audited_server = AuditedServer::start().await;
    audited_server
        .send_and_read_audit_lines(request_with_body("PUT", "/photos/a", "x"), 1)
        .await;
    audited_server
        .send_and_read_audit_lines(
            TestRequest::new("PUT", "/bobs", BOB).header("content-length", "0"),
            1,
        )
        .await;
    let copy_request =
        |source| TestRequest::new("PUT", "/photos/b", ALICE).header("x-amz-copy-source", source);
    let lines = audited_server
        .send_and_read_audit_lines(copy_request("photos/a"), 2)
        .await;
    assert_eq!(
        summarize_audit_lines(&lines),
        ["s3:PutObject photos/b allow", "s3:GetObject photos/a allow"]
    );
    assert_eq!(
        (&lines[0]["entry"], &lines[1]["entry"]),
        (&Value::Null, &json!(1))
    );
    assert!(
        lines[0]["bytes_out"] != 0 && lines[1]["bytes_out"] == 0,
        "the response bytes should be counted only in the request's first audit line"
    );
    let lines = audited_server
        .send_and_read_audit_lines(copy_request("bobs/secret"), 2)
        .await;
    assert_eq!(
        summarize_audit_lines(&lines)[1],
        "s3:GetObject bobs/secret deny AccessDenied"
    );
    audited_server.server.stop().await;
}

#[tokio::test]
async fn multi_object_delete_logs_each_key_with_its_outcome() {
    let audited_server = AuditedServer::start().await;
    let deny_statement = json!({ "Effect": "Deny", "Principal": "*", "Action": "s3:DeleteObject", "Resource": "arn:aws:s3:::photos/kept" });
    let policy = json!({ "Version": "2012-10-17", "Statement": [deny_statement] }).to_string();
    assert_eq!(
        audited_server
            .send_and_read_audit_lines(request_with_body("PUT", "/photos?policy", &policy), 1)
            .await[0]["error"],
        Value::Null
    );
    let body = "<Delete><Object><Key>a</Key></Object><Object><Key>kept</Key></Object>\
                <Object><Key>b</Key><VersionId>null</VersionId></Object></Delete>";
    let lines = audited_server
        .send_and_read_audit_lines(request_with_body("POST", "/photos?delete", body), 3)
        .await;
    let expected = [
        "s3:DeleteObject photos/a allow",
        "s3:DeleteObject photos/kept deny AccessDenied",
        "s3:DeleteObjectVersion photos/b allow null",
    ];
    assert_eq!(summarize_audit_lines(&lines), expected);
    audited_server.server.stop().await;
}

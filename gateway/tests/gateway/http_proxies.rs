//! Tests requests that come through a proxy, such as a load balancer. Policies and the audit log
//! must see the original client's address, and signatures must survive what proxies change.

use crate::support::client::{
    TestRequest, TestResponse, post_form_request, send_on_new_connection,
};
use crate::support::model::Model;
use crate::support::{ALICE, ModelServer};
use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, StatusCode};
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_ops::audit::{AuditConfig, AuditLog, AuditTarget, LogFileConfig, OnFailure};
use tenfour_ops::requester::POLICY_DOCUMENT;
use tenfour_s3::{HttpConfig, TrustedProxies};
use tenfour_types::sigv4::{ALGORITHM, CanonicalRequest, SigningKey, canonical_query};
use time::{Duration, OffsetDateTime};

/// Denies reads unless they use TLS and come from 203.0.113.0/24.
const RESTRICTIVE_POLICY: &str = r#"{"Version": "2012-10-17", "Statement": [
    {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*", "Condition": {"Bool": {"aws:SecureTransport": "false"}}},
    {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*", "Condition": {"NotIpAddress": {"aws:SourceIp": "203.0.113.0/24"}}}]}"#;

/// Sends one GET for each set of forwarding headers. Returns the statuses of the responses, and the
/// source addresses that the audit log recorded for the GETs.
async fn send_gets_via_proxies(
    trusted_proxies: TrustedProxies,
    forwarding_header_sets: &[&[(&str, &str)]],
) -> (Vec<StatusCode>, Vec<String>) {
    let dir = tempfile::tempdir().unwrap();
    let audit_log_path = dir.path().join("audit.log");
    let audit_target = AuditTarget::File(LogFileConfig {
        path: audit_log_path.clone(),
        rotate_bytes: 0,
        max_rotated_files: 1,
    });
    let audit_log = AuditLog::open(AuditConfig {
        target: audit_target,
        on_failure: OnFailure::DropLines,
    })
    .unwrap();
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    let config = HttpConfig {
        trusted_proxies,
        audit: audit_log.clone(),
        ..HttpConfig::default()
    };
    let server = ModelServer::start_with_model(model, config).await;
    for path in ["/photos", "/photos/a"] {
        let response = TestRequest::new("PUT", path, ALICE)
            .header("content-length", "0")
            .send(server.address)
            .await;
        assert_eq!(response.status, StatusCode::OK, "{}", response.text());
    }
    server.model.update_config(|config| {
        let documents = [(POLICY_DOCUMENT.to_owned(), RESTRICTIVE_POLICY.to_owned())].into();
        let settings = Arc::new(BucketSettings {
            documents,
            ..BucketSettings::default()
        });
        config.settings = config
            .buckets
            .values()
            .map(|bucket| (bucket.id, settings.clone()))
            .collect();
    });
    let mut statuses = Vec::new();
    for headers in forwarding_header_sets {
        let request = TestRequest::new("GET", "/photos/a", ALICE);
        let request = headers.iter().fold(request, |request, (name, value)| {
            request.header(name, value)
        });
        statuses.push(request.send(server.address).await.status);
    }
    server.stop().await;
    audit_log.close().await;
    let log_text = std::fs::read_to_string(&audit_log_path).unwrap();
    let parse_source_address = |line: &str| {
        let entry: serde_json::Value = serde_json::from_str(line).unwrap();
        entry["source"].as_str().unwrap_or("nobody").to_owned()
    };
    (
        statuses,
        log_text.lines().skip(2).map(parse_source_address).collect(),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_and_audit_log_see_clients_behind_trusted_proxies() {
    let allowed_client_header = ("x-forwarded-for", "203.0.113.9");
    let denied_client_header = ("x-forwarded-for", "192.0.2.1");
    let forwarding_header_sets: [&[_]; 4] = [
        &[allowed_client_header],
        &[denied_client_header],
        &[],
        &[allowed_client_header, ("x-forwarded-proto", "http")],
    ];
    let trusted_proxies = TrustedProxies::new(&["127.0.0.0/8"], true).unwrap();
    let (statuses, source_addresses) =
        send_gets_via_proxies(trusted_proxies, &forwarding_header_sets).await;
    assert_eq!(statuses, [200_u16, 403, 403, 403]);
    assert_eq!(
        source_addresses,
        ["203.0.113.9", "192.0.2.1", "127.0.0.1", "203.0.113.9"]
    );
    // Both of the following requests are denied. In the first, the proxy is not configured as
    // terminating TLS, so the request counts as insecure. In the second, the peer is not a trusted
    // proxy, so its forwarding headers are ignored.
    let (statuses, source_addresses) = send_gets_via_proxies(
        TrustedProxies::new(&["127.0.0.1"], false).unwrap(),
        &forwarding_header_sets[..1],
    )
    .await;
    assert_eq!(
        (statuses, source_addresses),
        (vec![StatusCode::FORBIDDEN], vec!["203.0.113.9".to_owned()])
    );
    let proxies_excluding_localhost = TrustedProxies::new(&["203.0.113.0/24"], true).unwrap();
    let (statuses, source_addresses) = send_gets_via_proxies(
        proxies_excluding_localhost,
        &[&[allowed_client_header, ("x-forwarded-proto", "https")]],
    )
    .await;
    assert_eq!(
        (statuses, source_addresses),
        (vec![StatusCode::FORBIDDEN], vec!["127.0.0.1".to_owned()])
    );
}

/// Starts a server with the object `photos/k`.
async fn start_behind(trusted_proxies: TrustedProxies) -> ModelServer {
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    let config = HttpConfig {
        trusted_proxies,
        accepts_any_region: true,
        ..HttpConfig::default()
    };
    let server = ModelServer::start_with_model(model, config).await;
    for (path, body) in [("/photos", ""), ("/photos/k", "data")] {
        let request = TestRequest::new("PUT", path, ALICE).body(body);
        assert_eq!(request.send(server.address).await.status, StatusCode::OK);
    }
    server
}

fn local_proxy() -> TrustedProxies {
    TrustedProxies::new(&["127.0.0.1"], false).unwrap()
}

/// Removes `prefix` from the path and reports it, as a proxy does.
async fn forward(
    server: &ModelServer,
    mut request: Request<Full<Bytes>>,
    prefix: &str,
) -> TestResponse {
    let uri = request.uri().to_string();
    let rest = uri.strip_prefix(prefix).unwrap().trim_start_matches('/');
    *request.uri_mut() = format!("/{rest}").parse().unwrap();
    let headers = request.headers_mut();
    headers.append("x-forwarded-prefix", prefix.parse().unwrap());
    send_on_new_connection(server.address, request).await
}

async fn send_under(server: &ModelServer, request: TestRequest, prefix: &str) -> TestResponse {
    forward(server, request.build(server.address), prefix).await
}

fn presigned_get(path: &str, region: &str, age: Duration) -> Request<Full<Bytes>> {
    let signed_at = OffsetDateTime::now_utc() - age;
    let date = signed_at.date().to_string().replace('-', "");
    let (hour, minute, second) = signed_at.to_hms();
    let timestamp = format!("{date}T{hour:02}{minute:02}{second:02}Z");
    let scope = format!("{date}/{region}/s3/aws4_request");
    let credential = format!("{}/{scope}", ALICE.0);
    let query = canonical_query([
        ("X-Amz-Algorithm", ALGORITHM),
        ("X-Amz-Credential", &credential),
        ("X-Amz-Date", &timestamp),
        ("X-Amz-Expires", "600"),
        ("X-Amz-SignedHeaders", "host"),
    ]);
    let canonical_request = CanonicalRequest {
        method: "GET",
        path,
        query: &query,
        headers: &[("host", "localhost")],
        payload_hash: "UNSIGNED-PAYLOAD",
    };
    let string_to_sign = canonical_request.string_to_sign(&timestamp, &scope);
    let signature = SigningKey::derive_for_scope(ALICE.1, &scope).sign(string_to_sign.as_bytes());
    let uri = format!("{path}?{query}&X-Amz-Signature={}", hex::encode(signature));
    let request = Request::get(uri).header("host", "localhost");
    request.body(Full::default()).unwrap()
}

#[tokio::test]
async fn store_is_served_under_a_sub_path() {
    let server = start_behind(local_proxy()).await;
    let prefix = "/api/s3";
    let key = "/api/s3/photos/a//../%C3%A4%20%2B%25";
    let put_request = TestRequest::new("PUT", key, ALICE).body("odd");
    let response = send_under(&server, put_request, prefix).await;
    assert_eq!(response.status, StatusCode::OK, "{}", response.text());
    let get_request = TestRequest::new("GET", &key[prefix.len()..], ALICE);
    assert_eq!(get_request.send(server.address).await.text(), "odd");
    // An application may also sign the path without the prefix.
    let get_request = get_request.unsigned_header("x-forwarded-prefix", prefix);
    assert_eq!(get_request.send(server.address).await.text(), "odd");
    for root in ["/api/s3", "/api/s3/"] {
        let response = send_under(&server, TestRequest::new("GET", root, ALICE), prefix).await;
        assert!(response.text().contains("<Name>photos</Name>"), "{root}");
        let sts_request = TestRequest::new("POST", root, ALICE)
            .header("content-type", "application/x-www-form-urlencoded")
            .body("Action=GetCallerIdentity&Version=2011-06-15")
            .service("sts");
        let response = send_under(&server, sts_request, prefix).await;
        assert_eq!(response.status, StatusCode::OK, "{}", response.text());
    }
    for region in ["us-east-1", "US"] {
        let response = forward(&server, presigned_get(key, region, Duration::ZERO), prefix).await;
        assert_eq!(response.text(), "odd");
        let response = forward(&server, presigned_get(key, region, Duration::HOUR), prefix).await;
        assert_eq!(response.code(), "AccessDenied");
    }
    let now = OffsetDateTime::now_utc();
    let form = post_form_request("/api/s3/photos", ALICE, now, now + Duration::HOUR);
    let response = forward(&server, form, prefix).await;
    assert_eq!(
        response.headers["location"],
        "http://localhost/api/s3/photos/k"
    );
    let forged_request = TestRequest::new("GET", key, (ALICE.0, "wrong"));
    let response = send_under(&server, forged_request, prefix).await;
    assert_eq!(response.code(), "SignatureDoesNotMatch");
    assert!(response.text().contains(key), "{}", response.text());
    let create_request = TestRequest::new("PUT", "/api/s3/api", ALICE);
    let response = send_under(&server, create_request, prefix).await;
    assert_eq!(response.code(), "InvalidRequest");
    server.stop().await;
}

#[tokio::test]
async fn path_prefix_cannot_redirect_a_signature_to_another_object() {
    let get = |path| TestRequest::new("GET", path, ALICE);
    let server = start_behind(TrustedProxies::default()).await;
    let response = send_under(&server, get("/s3/photos/k"), "/s3").await;
    assert_eq!(response.code(), "SignatureDoesNotMatch");
    server.stop().await;
    // This signature is for the key `photos/k`. The proxy passes on the client's header.
    let server = start_behind(local_proxy()).await;
    let response = send_under(&server, get("/photos/photos/k"), "/photos").await;
    assert_eq!(response.code(), "SignatureDoesNotMatch");
    server.stop().await;
    let server = start_behind(local_proxy().with_path_prefix("/photos").unwrap()).await;
    let response = send_under(&server, get("/photos/photos/k"), "/photos").await;
    assert_eq!(response.text(), "data");
    let response = send_under(&server, get("/s3/photos/k"), "/s3").await;
    assert_eq!(response.code(), "SignatureDoesNotMatch");
    // Under the prefix, this signature is for the bucket `k`.
    let replayed_request = get("/photos/k").unsigned_header("x-forwarded-prefix", "/photos");
    let response = replayed_request.send(server.address).await;
    assert_eq!(response.code(), "SignatureDoesNotMatch");
    server.stop().await;
}

#[tokio::test]
async fn signature_survives_a_changed_accept_encoding_only() {
    let server = start_behind(TrustedProxies::default()).await;
    let send_changed = async |request: TestRequest, name: &'static str, value: Option<&str>| {
        let mut request = request.build(server.address);
        request.headers_mut().remove(name);
        if let Some(value) = value {
            request.headers_mut().insert(name, value.parse().unwrap());
        }
        send_on_new_connection(server.address, request).await
    };
    let get =
        |encoding| TestRequest::new("GET", "/photos/k", ALICE).header("accept-encoding", encoding);
    for (signed, arrived) in [
        ("identity", Some("br, zstd")),
        ("identity", None),
        ("gzip", Some("gzip, br")),
        ("gzip", None),
        ("deflate", Some("deflate")),
    ] {
        let response = send_changed(get(signed), "accept-encoding", arrived).await;
        assert_eq!(response.text(), "data", "{signed} {arrived:?}");
    }
    let sts_request = TestRequest::new(
        "GET",
        "/?Action=GetCallerIdentity&Version=2011-06-15",
        ALICE,
    )
    .header("accept-encoding", "identity")
    .service("sts");
    let response = send_changed(sts_request, "accept-encoding", Some("br")).await;
    assert_eq!(response.status, StatusCode::OK, "{}", response.text());
    let conditional_request = get("gzip").header("if-none-match", "a");
    let response = send_changed(conditional_request, "if-none-match", Some("b")).await;
    assert_eq!(response.code(), "SignatureDoesNotMatch");
    server.stop().await;
}

#[tokio::test]
async fn signed_requests_reach_objects_at_minio_health_paths() {
    let server = start_behind(TrustedProxies::default()).await;
    let path = "/minio/health/live";
    for (path, body) in [("/minio", ""), (path, "object")] {
        let request = TestRequest::new("PUT", path, ALICE).body(body);
        assert_eq!(request.send(server.address).await.status, StatusCode::OK);
    }
    let response = TestRequest::new("GET", path, ALICE)
        .send(server.address)
        .await;
    assert_eq!(response.text(), "object");
    let probe = Request::get(path).header("host", "x").body(Full::default());
    let response = send_on_new_connection(server.address, probe.unwrap()).await;
    assert_eq!(response.text(), "ok\n");
    server.stop().await;
}

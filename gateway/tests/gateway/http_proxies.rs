//! Tests requests that come through a proxy, such as a load balancer. Policies and the audit log
//! must see the original client's address.

use crate::support::client::TestRequest;
use crate::support::model::Model;
use crate::support::{ALICE, ModelServer};
use hyper::StatusCode;
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_ops::audit::{AuditConfig, AuditLog, AuditTarget, LogFileConfig, OnFailure};
use tenfour_ops::requester::POLICY_DOCUMENT;
use tenfour_s3::{HttpConfig, TrustedProxies};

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

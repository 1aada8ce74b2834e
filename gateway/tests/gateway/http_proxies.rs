//! Load balancers in front of a gateway: who their clients are, for policies and for the audit log.

use crate::support::client::Call;
use crate::support::model::Model;
use crate::support::{ALICE, World};
use hyper::StatusCode;
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_ops::audit::{AuditConfig, AuditLog, AuditTarget, FileTarget, OnFailure};
use tenfour_ops::requester::POLICY;
use tenfour_s3::{HttpConfig, Proxies};

/// Nobody reads but over TLS and from this network.
const FENCED: &str = r#"{"Version": "2012-10-17", "Statement": [
    {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*", "Condition": {"Bool": {"aws:SecureTransport": "false"}}},
    {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*", "Condition": {"NotIpAddress": {"aws:SourceIp": "203.0.113.0/24"}}}]}"#;

/// What GETs are answered with that say to be forwarded for somebody, and from where the audit log has them.
async fn read(proxies: Proxies, forwarded: &[&[(&str, &str)]]) -> (Vec<StatusCode>, Vec<String>) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("audit.log");
    let target = AuditTarget::File(FileTarget { path: path.clone(), rotate_bytes: 0, keep: 1 });
    let audit = AuditLog::open(AuditConfig { target, on_failure: OnFailure::Drop }).unwrap();
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    let config = HttpConfig { proxies, audit: audit.clone(), ..HttpConfig::default() };
    let world = World::over(model, config).await;
    for path in ["/photos", "/photos/a"] {
        let answer = Call::new("PUT", path, ALICE).header("content-length", "0").send(world.address).await;
        assert_eq!(answer.status, StatusCode::OK, "{}", answer.text());
    }
    world.model.change(|config| {
        let documents = [(POLICY.to_owned(), FENCED.to_owned())].into();
        let settings = Arc::new(BucketSettings { documents, ..BucketSettings::default() });
        config.settings = config.buckets.values().map(|bucket| (bucket.id, settings.clone())).collect();
    });
    let mut answers = Vec::new();
    for headers in forwarded {
        let call = Call::new("GET", "/photos/a", ALICE);
        let call = headers.iter().fold(call, |call, (name, value)| call.header(name, value));
        answers.push(call.send(world.address).await.status);
    }
    world.stop().await;
    audit.close().await;
    let text = std::fs::read_to_string(&path).unwrap();
    let source = |line: &str| {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        line["source"].as_str().unwrap_or("nobody").to_owned()
    };
    (answers, text.lines().skip(2).map(source).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_and_the_audit_log_know_the_clients_of_trusted_proxies() {
    let (inside, outside) = (("x-forwarded-for", "203.0.113.9"), ("x-forwarded-for", "192.0.2.1"));
    let forwarded: [&[_]; 4] = [&[inside], &[outside], &[], &[inside, ("x-forwarded-proto", "http")]];
    let trusted = Proxies::new(&["127.0.0.0/8"], true).unwrap();
    let (answers, sources) = read(trusted, &forwarded).await;
    assert_eq!(answers, [200_u16, 403, 403, 403]);
    assert_eq!(sources, ["203.0.113.9", "192.0.2.1", "127.0.0.1", "203.0.113.9"]);
    // Where TLS does not end there, and for everybody else, the connection counts.
    let (answers, sources) = read(Proxies::new(&["127.0.0.1"], false).unwrap(), &forwarded[..1]).await;
    assert_eq!((answers, sources), (vec![StatusCode::FORBIDDEN], vec!["203.0.113.9".to_owned()]));
    let others = Proxies::new(&["203.0.113.0/24"], true).unwrap();
    let (answers, sources) = read(others, &[&[inside, ("x-forwarded-proto", "https")]]).await;
    assert_eq!((answers, sources), (vec![StatusCode::FORBIDDEN], vec!["127.0.0.1".to_owned()]));
}

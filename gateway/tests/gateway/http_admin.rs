//! Tests the admin API's permissions and effects against a real cluster.

use crate::support::client::{TestRequest, TestResponse, send_on_new_connection};
use crate::support::front::spawn_http_server;
use crate::support::harness::Cluster;
use http_body_util::Full;
use hyper::{Request, StatusCode};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::{ClusterCommand, User};
use tenfour_placement::{ClusterMap, DiskState};
use tenfour_types::NodeId;

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");
const ALICE_CREDENTIALS: (&str, &str) = ("ALICE", "alice-secret-key");
const POLL_TIMEOUT: Duration = Duration::from_secs(60);

async fn send_admin_request(
    address: SocketAddr,
    credentials: (&str, &str),
    method: &'static str,
    path: &str,
    body: &str,
) -> TestResponse {
    let request =
        TestRequest::new(method, &format!("/-/admin/v1/{path}"), credentials).body(body.to_owned());
    request.service("tenfour").send(address).await
}

async fn get_admin_json(address: SocketAddr, credentials: (&str, &str), path: &str) -> Value {
    let response = send_admin_request(address, credentials, "GET", path, "").await;
    assert_eq!(
        response.status,
        StatusCode::OK,
        "{path}: {}",
        response.text()
    );
    assert_eq!(response.headers["content-type"], "application/json");
    serde_json::from_str(&response.text()).unwrap()
}

async fn send_admin_expecting_error(
    address: SocketAddr,
    credentials: (&str, &str),
    method: &'static str,
    path: &str,
    body: &str,
) -> (u16, Value) {
    let response = send_admin_request(address, credentials, method, path, body).await;
    assert!(!response.status.is_success(), "{path}: {}", response.text());
    (
        response.status.as_u16(),
        serde_json::from_str(&response.text()).unwrap(),
    )
}

/// Sends an IAM API request as root. `form_parameters` holds its URL-encoded parameters.
async fn call_iam(address: SocketAddr, form_parameters: &str) {
    let request = TestRequest::new("POST", "/", ROOT_CREDENTIALS)
        .body(format!("Version=2010-05-08&{form_parameters}"));
    let request = request
        .header("content-type", "application/x-www-form-urlencoded")
        .service("iam");
    let response = request.send(address).await;
    assert_eq!(response.status, StatusCode::OK, "{}", response.text());
}

/// Replaces Alice's IAM policy with one that allows only `action`.
async fn allow_alice_only(address: SocketAddr, action: &str) {
    let policy = json!({
        "Version": "2012-10-17", "Statement": [{ "Effect": "Allow", "Action": action, "Resource": "*" }],
    });
    let encoded_policy = policy.to_string().replace('"', "%22").replace(' ', "%20");
    call_iam(
        address,
        &format!(
            "Action=PutUserPolicy&UserName=alice&PolicyName=p&PolicyDocument={encoded_policy}"
        ),
    )
    .await;
}

fn is_node_draining(map: &ClusterMap, node_id: u32) -> bool {
    let mut node_disks = map
        .disks
        .values()
        .filter(|disk| disk.node == NodeId(node_id))
        .peekable();
    node_disks.peek().is_some() && node_disks.all(|disk| disk.state == DiskState::Draining)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn viewing_cluster_and_draining_node_require_separate_permissions() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let (address, server_task) = spawn_http_server(&gateway).await;
    let access_key = ALICE_CREDENTIALS.0.to_owned();
    let secret_key = ALICE_CREDENTIALS.1.to_owned();
    let user = User {
        access_key,
        secret_key,
        display_name: "alice".to_owned(),
        enabled: true,
        root: false,
    };
    cluster
        .run_cluster_command(ClusterCommand::PutUser { user })
        .await;

    cluster.spawn_heartbeat_task();
    let cluster_info = get_admin_json(address, ROOT_CREDENTIALS, "cluster").await;
    assert_eq!(
        (
            &cluster_info["nodes_that_may_be_lost"],
            cluster_info["nodes"].as_array().unwrap().len()
        ),
        (&json!(4), 14)
    );
    let health = cluster_info["health"].to_string();
    assert!(
        health.contains("All 14 nodes are up; the cluster can tolerate losing any 4."),
        "{health}"
    );
    assert!(
        cluster_info["nodes"][0]["targets"][0]["id"].is_u64()
            && cluster_info["nodes"][0]["endpoints"][0].is_string()
    );
    let root_identity = get_admin_json(address, ROOT_CREDENTIALS, "whoami").await;
    assert_eq!(
        (
            &root_identity["root"],
            root_identity["may"].as_array().unwrap().len()
        ),
        (&json!(true), 3)
    );

    // An ordinary user may create buckets, but has no admin API permissions by default.
    let alice_identity = get_admin_json(address, ALICE_CREDENTIALS, "whoami").await;
    assert_eq!(
        (
            &alice_identity["user"],
            &alice_identity["root"],
            &alice_identity["may"]
        ),
        (&json!("alice"), &json!(false), &json!([]))
    );
    for path in [
        "cluster",
        "usage",
        "traffic",
        "audit",
        "history",
        "services",
        "deployment",
    ] {
        let (status, error_body) =
            send_admin_expecting_error(address, ALICE_CREDENTIALS, "GET", path, "").await;
        assert_eq!(
            (status, &error_body["code"]),
            (403, &json!("AccessDenied")),
            "{path}"
        );
    }
    allow_alice_only(address, "tenfour:GetCluster").await;
    assert_eq!(
        get_admin_json(address, ALICE_CREDENTIALS, "cluster").await["cluster"],
        cluster_info["cluster"]
    );
    assert_eq!(
        get_admin_json(address, ALICE_CREDENTIALS, "whoami").await["may"],
        json!(["tenfour:GetCluster"])
    );
    let force_body = r#"{"force": true}"#;
    assert_eq!(
        send_admin_expecting_error(
            address,
            ALICE_CREDENTIALS,
            "POST",
            "nodes/3/drain",
            force_body
        )
        .await
        .0,
        403
    );
    assert!(!is_node_draining(
        &*cluster.push_latest_map_to_nodes().await,
        3
    ));

    // Even with the permission, a drain without `force` is rejected, with a warning that the drain
    // would be costly. With `force`, the drain succeeds.
    allow_alice_only(address, "tenfour:UpdateCluster").await;
    assert_eq!(
        send_admin_expecting_error(address, ALICE_CREDENTIALS, "GET", "cluster", "")
            .await
            .0,
        403,
        "the new policy must replace the one that allowed GetCluster"
    );
    let (status, error_body) =
        send_admin_expecting_error(address, ALICE_CREDENTIALS, "POST", "nodes/3/drain", "").await;
    assert_eq!(
        (status, &error_body["code"], &error_body["overridden_by"]),
        (409, &json!("Costly"), &json!("force"))
    );
    assert!(
        error_body["message"]
            .as_str()
            .unwrap()
            .ends_with("add a node first"),
        "{error_body}"
    );
    let drain_response = send_admin_request(
        address,
        ALICE_CREDENTIALS,
        "POST",
        "nodes/3/drain",
        force_body,
    )
    .await;
    assert!(
        drain_response.text().contains("draining node 3:"),
        "{} {}",
        drain_response.status,
        drain_response.text()
    );
    assert!(is_node_draining(
        &*cluster.push_latest_map_to_nodes().await,
        3
    ));
    // The node holds no data, so its state may be either draining or already drained.
    assert_ne!(
        get_admin_json(address, ROOT_CREDENTIALS, "cluster").await["nodes"][3]["state"],
        "up"
    );
    let add_response =
        send_admin_request(address, ALICE_CREDENTIALS, "POST", "nodes/3/add", "").await;
    assert_eq!(
        add_response.status,
        StatusCode::OK,
        "{}",
        add_response.text()
    );
    assert!(!is_node_draining(
        &*cluster.push_latest_map_to_nodes().await,
        3
    ));
    server_task.abort();
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_traffic_and_explain_endpoints_report_data_and_reject_bad_input() {
    let cluster = Cluster::start_small().await;
    let gateway = cluster.start_gateway().await;
    let (address, server_task) = spawn_http_server(&gateway).await;
    let create_response = TestRequest::new("PUT", "/photos", ROOT_CREDENTIALS)
        .send(address)
        .await;
    assert_eq!(
        create_response.status,
        StatusCode::OK,
        "{}",
        create_response.text()
    );
    let put_request = TestRequest::new("PUT", "/photos/a", ROOT_CREDENTIALS)
        .header("content-length", "5")
        .body("hello");
    assert_eq!(put_request.send(address).await.status, StatusCode::OK);

    let started_at = Instant::now();
    let first_page = loop {
        let response =
            send_admin_request(address, ROOT_CREDENTIALS, "GET", "usage?limit=1", "").await;
        if response.status == StatusCode::OK {
            break serde_json::from_str::<Value>(&response.text()).unwrap();
        }
        // Retry until the new cluster has finished its first usage count.
        assert!(started_at.elapsed() < POLL_TIMEOUT, "{}", response.text());
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    assert_eq!(
        (&first_page["buckets"][0]["name"], &first_page["next"]),
        (&json!("bucket"), &json!("bucket"))
    );
    let second_page = get_admin_json(address, ROOT_CREDENTIALS, "usage?after=bucket").await;
    assert_eq!(second_page["next"], Value::Null);
    let photos_usage = &second_page["buckets"][0];
    assert_eq!(
        (
            &photos_usage["name"],
            &photos_usage["objects"],
            &photos_usage["bytes"]
        ),
        (&json!("photos"), &json!(1), &json!(5))
    );
    assert_eq!(photos_usage["quota_bytes"], Value::Null);

    let traffic = get_admin_json(address, ROOT_CREDENTIALS, "traffic").await;
    assert_eq!(traffic["counters"]["puts"], 1, "{traffic}");
    assert!(traffic["uptime_seconds"].as_f64().unwrap() > 0.0 && traffic["gateway"].is_string());
    // Poll, because the gateway counts a request only after it has sent the response.
    let put_stats = loop {
        let traffic = get_admin_json(address, ROOT_CREDENTIALS, "traffic").await;
        let request_stats = traffic["requests"].as_array().unwrap();
        match request_stats
            .iter()
            .find(|stats| stats["operation"] == "PutObject")
        {
            Some(stats) => break stats.clone(),
            None => assert!(started_at.elapsed() < POLL_TIMEOUT, "{traffic}"),
        }
    };
    assert_eq!(
        (&put_stats["status"], &put_stats["count"]),
        (&json!("2xx"), &json!(1))
    );
    assert!(
        put_stats["seconds"]["p99"].as_f64().unwrap() > 0.0,
        "{put_stats}"
    );

    let explain_body =
        json!({ "user": "root", "action": "s3:GetObject", "resource": "arn:aws:s3:::photos/a" })
            .to_string();
    let response =
        send_admin_request(address, ROOT_CREDENTIALS, "POST", "explain", &explain_body).await;
    let explanation: Value = serde_json::from_str(&response.text()).unwrap();
    assert_eq!(
        (&explanation["allowed"], &explanation["reason"]),
        (&json!(true), &json!("root has full access"))
    );

    for (method, path, body, expected_status, expected_code) in [
        ("GET", "nothing", "", 404, "NotFound"),
        ("GET", "nodes/3/drain", "", 405, "MethodNotAllowed"),
        ("POST", "nodes/99/drain", "", 409, "Impossible"),
        ("POST", "nodes/3/replace", "", 400, "InvalidRequest"),
        (
            "POST",
            "nodes/3/drain",
            r#"{"forse": true}"#,
            400,
            "InvalidRequest",
        ),
        (
            "POST",
            "explain",
            r#"{"user": "nobody", "action": "s3:GetObject", "resource": "*"}"#,
            400,
            "InvalidRequest",
        ),
        ("GET", "usage?limit=0", "", 400, "InvalidRequest"),
        ("GET", "audit", "", 404, "NotRemembered"),
    ] {
        let (actual_status, error_body) =
            send_admin_expecting_error(address, ROOT_CREDENTIALS, method, path, body).await;
        assert_eq!(
            (actual_status, &error_body["code"]),
            (expected_status, &json!(expected_code)),
            "{method} {path}: {error_body}"
        );
    }
    // The admin API rejects unsigned requests, and requests signed for the service `s3` instead of
    // `tenfour`.
    let unsigned_request = Request::get("/-/admin/v1/cluster")
        .header("host", "localhost")
        .body(Full::default())
        .unwrap();
    assert_eq!(
        send_on_new_connection(address, unsigned_request)
            .await
            .status,
        StatusCode::FORBIDDEN
    );
    let s3_signed_response = TestRequest::new("GET", "/-/admin/v1/cluster", ROOT_CREDENTIALS)
        .send(address)
        .await;
    assert!(
        s3_signed_response.status == StatusCode::FORBIDDEN
            && s3_signed_response.text().contains("SignatureDoesNotMatch"),
        "{}",
        s3_signed_response.text()
    );
    server_task.abort();
    gateway.shutdown().await;
}

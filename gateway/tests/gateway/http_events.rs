//! Tests that S3 requests trigger bucket notifications, and that a webhook receives them.

use crate::support::client::{TestRequest, TestResponse};
use crate::support::front::spawn_http_server;
use crate::support::harness::Cluster;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tenfour_metadata_client::api::index::EventBacklog;
use tenfour_metadata_client::api::{IndexQuery, IndexResponse};
use tenfour_outbound::events::{EventTarget, EventsConfig, SecretToken};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::timeout;

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

/// A webhook that forwards accepted events to a channel.
struct MockWebhook {
    address: SocketAddr,
    event_receiver: mpsc::UnboundedReceiver<String>,
    is_unavailable: Arc<AtomicBool>,
}

impl MockWebhook {
    async fn start_listening() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (event_sender, event_receiver) = mpsc::unbounded_channel();
        let is_unavailable = Arc::new(AtomicBool::new(false));
        let is_unavailable_for_task = is_unavailable.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let event_sender = event_sender.clone();
                let is_unavailable = is_unavailable_for_task.clone();
                let service = service_fn(move |request: Request<Incoming>| {
                    let event_sender = event_sender.clone();
                    let is_unavailable = is_unavailable.clone();
                    async move {
                        let is_authorized =
                            request.headers()["authorization"] == "Bearer open sesame";
                        let body = request.into_body().collect().await.unwrap().to_bytes();
                        let mut response = Response::new(Full::<Bytes>::default());
                        if is_unavailable.load(Ordering::Relaxed) || !is_authorized {
                            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
                        } else {
                            let _ = event_sender.send(String::from_utf8(body.to_vec()).unwrap());
                        }
                        Ok::<_, Infallible>(response)
                    }
                });
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Self {
            address,
            event_receiver,
            is_unavailable,
        }
    }

    async fn next_event(&mut self) -> String {
        timeout(EVENT_TIMEOUT, self.event_receiver.recv())
            .await
            .expect("timed out waiting for an event")
            .unwrap()
    }

    fn to_event_target(&self) -> EventTarget {
        let token = Some(SecretToken("open sesame".into()));
        EventTarget::Webhook {
            url: format!("http://{}/hook", self.address),
            token,
        }
    }
}

/// Extracts the first string or number field with this name, at any nesting depth.
fn json_field<'a>(json: &'a str, field_name: &str) -> &'a str {
    let rest = json
        .split_once(&format!("\"{field_name}\":"))
        .map_or("", |(_, rest)| rest);
    rest.split([',', '}'])
        .next()
        .unwrap_or_default()
        .trim_matches('"')
}

fn notification_config_xml(notification_rules: &[(&str, &str, &str)]) -> Vec<u8> {
    let rule_xml = |(target_name, event_type, prefix): &(&str, &str, &str)| {
        format!(
            "<QueueConfiguration><Id>{target_name}{event_type}</Id><Queue>arn:tenfour:sqs::{target_name}:webhook</Queue><Event>{event_type}</Event><Filter><S3Key>\
             <FilterRule><Name>prefix</Name><Value>{prefix}</Value></FilterRule></S3Key></Filter></QueueConfiguration>"
        )
    };
    let rules_xml: String = notification_rules.iter().map(rule_xml).collect();
    format!("<NotificationConfiguration>{rules_xml}</NotificationConfiguration>").into_bytes()
}

fn request_with_body(method: &'static str, path: &str, body: Vec<u8>) -> TestRequest {
    TestRequest::new(method, path, ROOT_CREDENTIALS)
        .header("content-length", &body.len().to_string())
        .body(body)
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_reach_their_target_in_order_despite_outage() {
    let cluster = Cluster::start_small().await;
    let mut first_webhook = MockWebhook::start_listening().await;
    let mut second_webhook = MockWebhook::start_listening().await;
    let mut config = cluster.gateway_config();
    let event_targets = vec![
        ("one".to_owned(), first_webhook.to_event_target()),
        ("other".to_owned(), second_webhook.to_event_target()),
    ];
    config.events = EventsConfig {
        region: "us-east-1".into(),
        targets: event_targets,
    };
    let gateway = cluster.start_gateway_with(config).await;
    let delivery_guard = gateway.start_event_delivery();
    let (address, server_task) = spawn_http_server(&gateway).await;
    send_ok(
        TestRequest::new("PUT", "/photos", ROOT_CREDENTIALS),
        address,
    )
    .await;

    let config_xml = notification_config_xml(&[
        ("one", "s3:ObjectCreated:*", "in/"),
        ("other", "s3:ObjectRemoved:*", ""),
    ]);
    send_ok(
        request_with_body("PUT", "/photos?notification", config_xml),
        address,
    )
    .await;
    for webhook in [&mut first_webhook, &mut second_webhook] {
        let test_event = webhook.next_event().await;
        assert_eq!(
            (
                json_field(&test_event, "Event"),
                json_field(&test_event, "Bucket")
            ),
            ("s3:TestEvent", "photos")
        );
    }
    let stored_config = send_ok(
        TestRequest::new("GET", "/photos?notification", ROOT_CREDENTIALS),
        address,
    )
    .await
    .text();
    assert!(
        stored_config.contains("<Queue>arn:tenfour:sqs::one:webhook</Queue>"),
        "{stored_config}"
    );
    assert!(
        stored_config.contains("<Name>Prefix</Name>"),
        "{stored_config}"
    );

    send_ok(
        request_with_body("PUT", "/photos/out", b"no event".to_vec()),
        address,
    )
    .await;
    send_ok(
        request_with_body("PUT", "/photos/in/a%20b", b"hello".to_vec()),
        address,
    )
    .await;
    let event = first_webhook.next_event().await;
    let event_field = |name| json_field(&event, name);
    assert_eq!(
        [
            event_field("eventName"),
            event_field("key"),
            event_field("size")
        ],
        ["ObjectCreated:Put", "in/a+b", "5"]
    );
    assert_eq!(
        [event_field("sourceIPAddress"), event_field("eTag")],
        ["127.0.0.1", "5d41402abc4b2a76b9719d911017c592"]
    );
    assert!(
        !event.contains("versionId") && event_field("x-amz-request-id").len() == 16,
        "{event}"
    );

    first_webhook.is_unavailable.store(true, Ordering::Relaxed);
    let copy_request = TestRequest::new("PUT", "/photos/in/a%20b", ROOT_CREDENTIALS)
        .header("x-amz-copy-source", "/photos/out")
        .header("x-amz-metadata-directive", "REPLACE");
    send_ok(copy_request, address).await;
    for size in 0..40 {
        send_ok(
            request_with_body("PUT", &format!("/photos/in/{}", size % 4), vec![1; size]),
            address,
        )
        .await;
    }
    send_ok(
        TestRequest::new("DELETE", "/photos/out", ROOT_CREDENTIALS),
        address,
    )
    .await;
    send_ok(
        TestRequest::new("DELETE", "/photos/never", ROOT_CREDENTIALS),
        address,
    )
    .await;
    let removal_event = second_webhook.next_event().await;
    assert_eq!(
        [
            json_field(&removal_event, "eventName"),
            json_field(&removal_event, "key")
        ],
        ["ObjectRemoved:Delete", "out"]
    );

    let first_webhook_backlog = async || {
        let mut combined_backlog = EventBacklog::default();
        for group in gateway.metadata().index_groups() {
            let query = IndexQuery::Events {
                notification_target: String::new(),
                limit: 0,
            };
            match gateway
                .metadata()
                .query(group, query)
                .await
                .unwrap()
                .response
            {
                IndexResponse::Events(page) => {
                    let group_backlog = page.backlogs.get("one").cloned().unwrap_or_default();
                    combined_backlog.pending_count += group_backlog.pending_count;
                    combined_backlog.error += &group_backlog.error;
                }
                other => panic!("{other:?}"),
            }
        }
        combined_backlog
    };
    while !first_webhook_backlog().await.error.contains("503") {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(first_webhook_backlog().await.pending_count, 41);
    first_webhook.is_unavailable.store(false, Ordering::Relaxed);
    let mut sizes_by_key: Vec<Vec<usize>> = vec![Vec::new(); 4];
    let mut seen_event_ids = BTreeSet::new();
    while seen_event_ids.len() < 41 {
        let event = first_webhook.next_event().await;
        let event_id = ["key", "sequencer"].map(|name| json_field(&event, name).to_owned());
        assert!(seen_event_ids.insert(event_id), "duplicate event: {event}");
        match json_field(&event, "key") {
            "in/a+b" => assert_eq!(json_field(&event, "eventName"), "ObjectCreated:Copy"),
            key => sizes_by_key[key[3..].parse::<usize>().unwrap()]
                .push(json_field(&event, "size").parse().unwrap()),
        }
    }
    let expected_sizes_by_key: Vec<Vec<usize>> = (0..4)
        .map(|key_number| (key_number..40).step_by(4).collect())
        .collect();
    assert_eq!(sizes_by_key, expected_sizes_by_key);
    while first_webhook_backlog().await.pending_count > 0 {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(first_webhook_backlog().await.error, "");

    send_ok(
        request_with_body("PUT", "/photos?notification", notification_config_xml(&[])),
        address,
    )
    .await;
    send_ok(
        TestRequest::new("DELETE", "/photos/in/0", ROOT_CREDENTIALS),
        address,
    )
    .await;
    let stored_config = send_ok(
        TestRequest::new("GET", "/photos?notification", ROOT_CREDENTIALS),
        address,
    )
    .await
    .text();
    assert!(!stored_config.contains("Queue"), "{stored_config}");
    assert!(
        timeout(Duration::from_secs(1), second_webhook.event_receiver.recv())
            .await
            .is_err(),
        "no event should be sent after the notification rules are removed"
    );
    drop(delivery_guard);
    server_task.abort();
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_notification_configuration_is_rejected() {
    let cluster = Cluster::start_small().await;
    let webhook = MockWebhook::start_listening().await;
    let mut config = cluster.gateway_config();
    config.events = EventsConfig {
        region: "r".into(),
        targets: vec![("one".into(), webhook.to_event_target())],
    };
    let gateway = cluster.start_gateway_with(config).await;
    let (address, server_task) = spawn_http_server(&gateway).await;
    send_ok(
        TestRequest::new("PUT", "/photos", ROOT_CREDENTIALS),
        address,
    )
    .await;
    webhook.is_unavailable.store(true, Ordering::Relaxed);
    for (notification_rules, expected_message) in [
        (
            &[("one", "s3:ObjectMade:*", "")][..],
            "event is not supported",
        ),
        (
            &[("two", "s3:ObjectCreated:*", "")],
            "destination configurations",
        ),
        (
            &[
                ("one", "s3:ObjectCreated:*", "a"),
                ("one", "s3:ObjectCreated:Put", "a/b"),
            ],
            "ambiguously defined",
        ),
        (
            &[("one", "s3:ObjectCreated:*", "")],
            "test event: the webhook responded with 503",
        ),
    ] {
        let response = request_with_body(
            "PUT",
            "/photos?notification",
            notification_config_xml(notification_rules),
        )
        .send(address)
        .await;
        assert_eq!(
            (response.status, response.code().as_str()),
            (StatusCode::BAD_REQUEST, "InvalidArgument")
        );
        assert!(
            response.text().contains(expected_message),
            "{}",
            response.text()
        );
    }
    let skip_validation_request = request_with_body(
        "PUT",
        "/photos?notification",
        notification_config_xml(&[("one", "s3:ObjectCreated:*", "")]),
    );
    send_ok(
        skip_validation_request.header("x-amz-skip-destination-validation", "true"),
        address,
    )
    .await;
    server_task.abort();
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefix_filters_match_url_encoded_keys_and_events_include_x_amz_id_2() {
    let cluster = Cluster::start_small().await;
    let mut first_webhook = MockWebhook::start_listening().await;
    let mut second_webhook = MockWebhook::start_listening().await;
    let mut config = cluster.gateway_config();
    let event_targets = vec![
        ("one".to_owned(), first_webhook.to_event_target()),
        ("other".to_owned(), second_webhook.to_event_target()),
    ];
    config.events = EventsConfig {
        region: "r".into(),
        targets: event_targets,
    };
    let gateway = cluster.start_gateway_with(config).await;
    let delivery_guard = gateway.start_event_delivery();
    let (address, server_task) = spawn_http_server(&gateway).await;
    let notification_request = |first_prefix, second_prefix| {
        let config_xml = notification_config_xml(&[
            ("one", "s3:ObjectCreated:*", first_prefix),
            ("other", "s3:ObjectCreated:*", second_prefix),
        ]);
        request_with_body("PUT", "/bucket?notification", config_xml)
            .header("x-amz-skip-destination-validation", "true")
    };
    assert_eq!(
        notification_request("year%3D2026/", "year=")
            .send(address)
            .await
            .code(),
        "InvalidArgument"
    );

    // Each row has two (prefix filter, matching key) pairs, one for each webhook. The key is
    // URL-encoded, as it appears in events.
    for filters_and_keys in [
        [("year%3D2026/", "year%3D2026/a"), ("day=1/", "day%3D1/a")],
        [("a+b", "a+b"), ("a%2Bb", "a%2Bb")],
        [("c++/", "c%2B%2B/a"), ("100%", "100%25")],
        [("fl%C3%B6wer", "fl%C3%B6wer"), ("x%20y", "x+y")],
    ] {
        send_ok(
            notification_request(filters_and_keys[0].0, filters_and_keys[1].0),
            address,
        )
        .await;
        let stored_config = send_ok(
            TestRequest::new("GET", "/bucket?notification", ROOT_CREDENTIALS),
            address,
        )
        .await
        .text();
        for ((prefix_filter, encoded_key), webhook) in filters_and_keys
            .into_iter()
            .zip([&mut first_webhook, &mut second_webhook])
        {
            assert!(
                stored_config.contains(&format!("<Value>{prefix_filter}</Value>")),
                "{stored_config}"
            );
            send_ok(
                request_with_body(
                    "PUT",
                    &format!("/bucket/{}", encoded_key.replace('+', "%20")),
                    vec![1],
                ),
                address,
            )
            .await;
            let event = webhook.next_event().await;
            assert_eq!(json_field(&event, "key"), encoded_key);
            assert!(!json_field(&event, "x-amz-id-2").is_empty(), "{event}");
        }
    }
    drop(delivery_guard);
    server_task.abort();
    gateway.shutdown().await;
}

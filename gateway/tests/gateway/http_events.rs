//! Events of buckets, from requests over HTTP to a webhook.

use crate::support::client::{Answer, Call};
use crate::support::front::serve;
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
use tenfour_metadata_client::api::index::Backlog;
use tenfour_metadata_client::api::{IndexAnswer, IndexQuery};
use tenfour_outbound::events::{EventTarget, EventsConfig, Token};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::timeout;

const ROOT: (&str, &str) = ("root", "secret");
const PATIENCE: Duration = Duration::from_secs(60);

/// A webhook that hands on what it takes.
struct Hook {
    at: SocketAddr,
    taken: mpsc::UnboundedReceiver<String>,
    refuses: Arc<AtomicBool>,
}

impl Hook {
    async fn open() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let (sender, taken) = mpsc::unbounded_channel();
        let refuses = Arc::new(AtomicBool::new(false));
        let is_refusing = refuses.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (sender, refuses) = (sender.clone(), is_refusing.clone());
                let service = service_fn(move |request: Request<Incoming>| {
                    let (sender, refuses) = (sender.clone(), refuses.clone());
                    async move {
                        let is_known = request.headers()["authorization"] == "Bearer open sesame";
                        let body = request.into_body().collect().await.unwrap().to_bytes();
                        let mut response = Response::new(Full::<Bytes>::default());
                        if refuses.load(Ordering::Relaxed) || !is_known {
                            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
                        } else {
                            let _ = sender.send(String::from_utf8(body.to_vec()).unwrap());
                        }
                        Ok::<_, Infallible>(response)
                    }
                });
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Self { at, taken, refuses }
    }

    async fn next(&mut self) -> String {
        timeout(PATIENCE, self.taken.recv()).await.expect("an event comes").unwrap()
    }

    fn target(&self) -> EventTarget {
        let token = Some(Token("open sesame".into()));
        EventTarget::Webhook { url: format!("http://{}/hook", self.at), token }
    }
}

/// The value of a member of JSON that is text or a number, wherever it is.
fn member<'a>(json: &'a str, name: &str) -> &'a str {
    let rest = json.split_once(&format!("\"{name}\":")).map_or("", |(_, rest)| rest);
    rest.split([',', '}']).next().unwrap_or_default().trim_matches('"')
}

fn rules(rules: &[(&str, &str, &str)]) -> Vec<u8> {
    let rule = |(target, event, prefix): &(&str, &str, &str)| {
        format!(
            "<QueueConfiguration><Id>{target}{event}</Id><Queue>arn:tenfour:sqs::{target}:webhook</Queue><Event>{event}</Event><Filter><S3Key>\
             <FilterRule><Name>prefix</Name><Value>{prefix}</Value></FilterRule></S3Key></Filter></QueueConfiguration>"
        )
    };
    let rules: String = rules.iter().map(rule).collect();
    format!("<NotificationConfiguration>{rules}</NotificationConfiguration>").into_bytes()
}

fn with_body(method: &'static str, path: &str, body: Vec<u8>) -> Call {
    Call::new(method, path, ROOT).header("content-length", &body.len().to_string()).body(body)
}

async fn ok(call: Call, address: SocketAddr) -> Answer {
    let answer = call.send(address).await;
    assert!(answer.status.is_success(), "{} {}", answer.status, answer.text());
    answer
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_are_told_to_the_target_of_their_rule_in_order_also_when_it_was_away() {
    let cluster = Cluster::start(14, 1).await;
    let (mut one, mut other) = (Hook::open().await, Hook::open().await);
    let mut config = cluster.gateway_config();
    let targets = vec![("one".to_owned(), one.target()), ("other".to_owned(), other.target())];
    config.events = EventsConfig { region: "us-east-1".into(), targets };
    let gateway = cluster.gateway_with(config).await;
    let delivery = gateway.deliver_events();
    let (address, serving) = serve(&gateway).await;
    ok(Call::new("PUT", "/photos", ROOT), address).await;

    let wanted = rules(&[("one", "s3:ObjectCreated:*", "in/"), ("other", "s3:ObjectRemoved:*", "")]);
    ok(with_body("PUT", "/photos?notification", wanted), address).await;
    for hook in [&mut one, &mut other] {
        let test = hook.next().await;
        assert_eq!((member(&test, "Event"), member(&test, "Bucket")), ("s3:TestEvent", "photos"));
    }
    let kept = ok(Call::new("GET", "/photos?notification", ROOT), address).await.text();
    assert!(kept.contains("<Queue>arn:tenfour:sqs::one:webhook</Queue>"), "{kept}");
    assert!(kept.contains("<Name>Prefix</Name>"), "{kept}");

    ok(with_body("PUT", "/photos/out", b"not told".to_vec()), address).await;
    ok(with_body("PUT", "/photos/in/a%20b", b"hello".to_vec()), address).await;
    let event = one.next().await;
    let told = |name| member(&event, name);
    assert_eq!([told("eventName"), told("key"), told("size")], ["ObjectCreated:Put", "in/a+b", "5"]);
    assert_eq!([told("sourceIPAddress"), told("eTag")], ["127.0.0.1", "5d41402abc4b2a76b9719d911017c592"]);
    assert!(!event.contains("versionId") && told("x-amz-request-id").len() == 16, "{event}");

    one.refuses.store(true, Ordering::Relaxed);
    let copy = Call::new("PUT", "/photos/in/a%20b", ROOT)
        .header("x-amz-copy-source", "/photos/out")
        .header("x-amz-metadata-directive", "REPLACE");
    ok(copy, address).await;
    for at in 0..40 {
        ok(with_body("PUT", &format!("/photos/in/{}", at % 4), vec![1; at]), address).await;
    }
    ok(Call::new("DELETE", "/photos/out", ROOT), address).await;
    ok(Call::new("DELETE", "/photos/never", ROOT), address).await;
    let gone = other.next().await;
    assert_eq!([member(&gone, "eventName"), member(&gone, "key")], ["ObjectRemoved:Delete", "out"]);

    let backlog = async || {
        let mut sum = Backlog::default();
        for group in gateway.metadata().index_groups() {
            let query = IndexQuery::Events { target: String::new(), most: 0 };
            match gateway.metadata().query(group, query).await.unwrap().answer {
                IndexAnswer::Events(page) => {
                    let of_group = page.backlogs.get("one").cloned().unwrap_or_default();
                    sum.waiting += of_group.waiting;
                    sum.error += &of_group.error;
                }
                other => panic!("{other:?}"),
            }
        }
        sum
    };
    while !backlog().await.error.contains("503") {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(backlog().await.waiting, 41);
    one.refuses.store(false, Ordering::Relaxed);
    let mut sizes: Vec<Vec<usize>> = vec![Vec::new(); 4];
    let mut seen = BTreeSet::new();
    while seen.len() < 41 {
        let event = one.next().await;
        let name = ["key", "sequencer"].map(|name| member(&event, name).to_owned());
        assert!(seen.insert(name), "once, since nothing went wrong after it: {event}");
        match member(&event, "key") {
            "in/a+b" => assert_eq!(member(&event, "eventName"), "ObjectCreated:Copy"),
            key => sizes[key[3..].parse::<usize>().unwrap()].push(member(&event, "size").parse().unwrap()),
        }
    }
    let expected: Vec<Vec<usize>> = (0..4).map(|key| (key..40).step_by(4).collect()).collect();
    assert_eq!(sizes, expected);
    while backlog().await.waiting > 0 {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(backlog().await.error, "");

    ok(with_body("PUT", "/photos?notification", rules(&[])), address).await;
    ok(Call::new("DELETE", "/photos/in/0", ROOT), address).await;
    let kept = ok(Call::new("GET", "/photos?notification", ROOT), address).await.text();
    assert!(!kept.contains("Queue"), "{kept}");
    assert!(timeout(Duration::from_secs(1), other.taken.recv()).await.is_err(), "nobody wants to know");
    drop(delivery);
    serving.abort();
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_configuration_that_s3_would_refuse_is_refused() {
    let cluster = Cluster::start(14, 1).await;
    let hook = Hook::open().await;
    let mut config = cluster.gateway_config();
    config.events = EventsConfig { region: "r".into(), targets: vec![("one".into(), hook.target())] };
    let gateway = cluster.gateway_with(config).await;
    let (address, serving) = serve(&gateway).await;
    ok(Call::new("PUT", "/photos", ROOT), address).await;
    hook.refuses.store(true, Ordering::Relaxed);
    for (wanted, why) in [
        (&[("one", "s3:ObjectMade:*", "")][..], "event is not supported"),
        (&[("two", "s3:ObjectCreated:*", "")], "destination configurations"),
        (
            &[("one", "s3:ObjectCreated:*", "a"), ("one", "s3:ObjectCreated:Put", "a/b")],
            "ambiguously defined",
        ),
        (&[("one", "s3:ObjectCreated:*", "")], "did not take a test event: it answers with 503"),
    ] {
        let answer = with_body("PUT", "/photos?notification", rules(wanted)).send(address).await;
        assert_eq!((answer.status, answer.code().as_str()), (StatusCode::BAD_REQUEST, "InvalidArgument"));
        assert!(answer.text().contains(why), "{}", answer.text());
    }
    let unchecked = with_body("PUT", "/photos?notification", rules(&[("one", "s3:ObjectCreated:*", "")]));
    ok(unchecked.header("x-amz-skip-destination-validation", "true"), address).await;
    serving.abort();
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filters_are_url_encoded_and_records_have_both_request_ids() {
    let cluster = Cluster::start(14, 1).await;
    let (mut one, mut other) = (Hook::open().await, Hook::open().await);
    let mut config = cluster.gateway_config();
    let targets = vec![("one".to_owned(), one.target()), ("other".to_owned(), other.target())];
    config.events = EventsConfig { region: "r".into(), targets };
    let gateway = cluster.gateway_with(config).await;
    let delivery = gateway.deliver_events();
    let (address, serving) = serve(&gateway).await;
    let configure = |first, second| {
        let both = rules(&[("one", "s3:ObjectCreated:*", first), ("other", "s3:ObjectCreated:*", second)]);
        with_body("PUT", "/bucket?notification", both).header("x-amz-skip-destination-validation", "true")
    };
    assert_eq!(configure("year%3D2026/", "year=").send(address).await.code(), "InvalidArgument");

    // Each filter, with the key that it matches as events and URLs encode it.
    for pair in [
        [("year%3D2026/", "year%3D2026/a"), ("day=1/", "day%3D1/a")],
        [("a+b", "a+b"), ("a%2Bb", "a%2Bb")],
        [("c++/", "c%2B%2B/a"), ("100%", "100%25")],
        [("fl%C3%B6wer", "fl%C3%B6wer"), ("x%20y", "x+y")],
    ] {
        ok(configure(pair[0].0, pair[1].0), address).await;
        let stored = ok(Call::new("GET", "/bucket?notification", ROOT), address).await.text();
        for ((filter, key), hook) in pair.into_iter().zip([&mut one, &mut other]) {
            assert!(stored.contains(&format!("<Value>{filter}</Value>")), "{stored}");
            ok(with_body("PUT", &format!("/bucket/{}", key.replace('+', "%20")), vec![1]), address).await;
            let event = hook.next().await;
            assert_eq!(member(&event, "key"), key);
            assert!(!member(&event, "x-amz-id-2").is_empty(), "{event}");
        }
    }
    drop(delivery);
    serving.abort();
    gateway.shutdown().await;
}

//! Tests event delivery to NATS and Kafka when the broker denies access, hangs, throttles, or
//! changes its partitions. Both brokers are mocks.

use bytes::{Buf as _, BufMut as _, Bytes};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tenfour_outbound::events::{EventTarget, EventTargets, EventsConfig, SendError};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};

type SharedMockState<T> = Arc<Mutex<T>>;

/// Starts a listener that serves each connection in its own task.
async fn spawn_mock_listener<T, F>(
    state: &SharedMockState<T>,
    serve_connection: fn(TcpStream, SharedMockState<T>) -> F,
) -> SocketAddr
where
    T: Send + 'static,
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let state = state.clone();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve_connection(stream, state.clone()));
        }
    });
    address
}

struct EventProducer(EventTargets);

impl EventProducer {
    fn new(target: EventTarget) -> Self {
        let config = EventsConfig {
            region: "r".into(),
            targets: vec![("t".into(), target)],
        };
        Self(EventTargets::new(&config).unwrap())
    }

    /// Sends an event whose key and body are both `text`.
    async fn send(&self, text: &str) -> Result<(), SendError> {
        self.0.send("t", text, text.to_owned().into()).await
    }
}

/// State of a mock NATS server. By default, the client may publish to the subject `events`, but may
/// not subscribe.
#[derive(Default)]
struct MockNats {
    denies_publish: bool,
    allows_subscribe: bool,
    /// The acknowledgement that the server sends when a `PUB` has a reply subject, as a JetStream
    /// publish does.
    jetstream_ack: &'static str,
    published_payloads: Vec<String>,
    /// Incrementing this marks all existing connections as stale. The server closes a stale
    /// connection when its next command arrives.
    connection_generation: u32,
}

async fn serve_nats(stream: TcpStream, state: SharedMockState<MockNats>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let generation_at_connect = state.lock().connection_generation;
    stream.write_all(b"INFO {\"headers\":true}\r\n").await?;
    loop {
        let mut line = String::new();
        let mut payload = String::new();
        if stream.read_line(&mut line).await? == 0 {
            return Ok(());
        }
        if line.starts_with("PUB ") {
            stream.read_line(&mut payload).await?;
        }
        if state.lock().connection_generation != generation_at_connect {
            return stream.write_all(b"-ERR 'Stale Connection'\r\n").await;
        }
        let response = {
            let mut state = state.lock();
            let permission_error_line = |operation: &str, subject: &str| {
                format!("-ERR 'Permissions Violation for {operation} to \"{subject}\"'\r\n")
            };
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["CONNECT", options] if !options.contains("\"pass\":\"p@ss\"") => {
                    "-ERR 'Authorization Violation'\r\n".into()
                }
                ["PING"] => "PING\r\nPONG\r\n".to_owned(),
                ["SUB", subject, _] if !state.allows_subscribe => {
                    permission_error_line("Subscription", subject)
                }
                ["PUB", subject, ..] if state.denies_publish || subject != "events" => {
                    permission_error_line("Publish", subject)
                }
                ["PUB", _, _] => {
                    state.published_payloads.push(payload.trim_end().to_owned());
                    String::new()
                }
                ["PUB", _, reply_subject, _] => {
                    state.published_payloads.push(payload.trim_end().to_owned());
                    format!(
                        "MSG {reply_subject} 1 {}\r\n{}\r\n",
                        state.jetstream_ack.len(),
                        state.jetstream_ack
                    )
                }
                _ => String::new(),
            }
        };
        stream.write_all(response.as_bytes()).await?;
    }
}

async fn start_nats(uses_jetstream: bool) -> (SharedMockState<MockNats>, EventProducer) {
    let state = SharedMockState::<MockNats>::default();
    let url = format!(
        "nats://user:p%40ss@{}",
        spawn_mock_listener(&state, serve_nats).await
    );
    (
        state,
        EventProducer::new(EventTarget::Nats {
            address: url,
            subject: "events".into(),
            uses_jetstream,
        }),
    )
}

#[tokio::test]
async fn nats_user_needs_only_the_permission_to_publish() {
    let (nats, producer) = start_nats(false).await;
    producer.send("a").await.unwrap();
    assert_eq!(nats.lock().published_payloads, ["a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sends_fail_while_nats_publish_permission_is_revoked() {
    let (nats, producer) = start_nats(false).await;
    let event_texts: Vec<_> = (0..40).map(|number| number.to_string()).collect();
    for is_denied in [false, true, false] {
        nats.lock().denies_publish = is_denied;
        for send_result in
            futures::future::join_all(event_texts.iter().map(|text| producer.send(text))).await
        {
            assert_eq!(send_result.is_err(), is_denied, "{send_result:?}");
            assert!(
                !send_result.is_err_and(|error| error.is_rejection()),
                "a permission error must be retryable, because a rejected event is dropped"
            );
        }
    }
    assert_eq!(nats.lock().published_payloads.len(), 80);
}

#[tokio::test]
async fn connection_closed_while_idle_is_replaced_without_an_error() {
    let (nats, producer) = start_nats(false).await;
    producer.send("a").await.unwrap();
    nats.lock().connection_generation += 1;
    producer.send("b").await.unwrap();
    assert_eq!(nats.lock().published_payloads, ["a", "b"]);
}

#[tokio::test]
async fn jetstream_event_is_delivered_only_when_the_stream_acknowledges_it() {
    let (nats, producer) = start_nats(true).await;
    assert!(producer.send("a").await.is_err());
    assert!(
        nats.lock().published_payloads.is_empty(),
        "nothing should be published while the producer may not subscribe to acknowledgements"
    );
    nats.lock().allows_subscribe = true;
    for (ack, is_stored) in [
        (r#"{"stream":"s","seq":1}"#, true),
        (r#"{"error":{"description":"full"},"seq":0}"#, false),
        ("hello", false),
    ] {
        nats.lock().jetstream_ack = ack;
        assert_eq!(producer.send("a").await.is_ok(), is_stored, "{ack}");
    }
}

/// State of a mock Kafka cluster with one topic, `events`. Each broker's id is its port.
#[derive(Default)]
struct MockKafka {
    /// The port of each partition's leader.
    leader_ports: Vec<u16>,
    /// Port of the broker that reads requests but never responds.
    hung_broker_port: u16,
    throttle_ms: i32,
    /// The partition and record batch of each accepted Produce request.
    produced_batches: Vec<(i32, Bytes)>,
}

fn put_kafka_string(out: &mut Vec<u8>, text: &str) {
    out.put_i16(text.len() as i16);
    out.put_slice(text.as_bytes());
}

fn skip_kafka_string(request: &mut Bytes) {
    let length = request.get_i16().max(0);
    request.advance(length as usize);
}

impl MockKafka {
    /// Writes a Metadata response (version 4).
    fn write_metadata_response(&self, out: &mut Vec<u8>) {
        let broker_ports: BTreeSet<i32> = self
            .leader_ports
            .iter()
            .map(|port| i32::from(*port))
            .collect();
        out.put_i32(0);
        out.put_i32(broker_ports.len() as i32);
        for port in broker_ports {
            out.put_i32(port);
            put_kafka_string(out, "127.0.0.1");
            out.put_i32(port);
            out.put_i16(-1);
        }
        put_kafka_string(out, "cluster");
        out.put_i32(-1);
        out.put_i32(1);
        out.put_i16(0);
        put_kafka_string(out, "events");
        out.put_u8(0);
        out.put_i32(self.leader_ports.len() as i32);
        for (partition, leader_port) in (0..).zip(&self.leader_ports) {
            out.put_i16(0);
            let leader_port = i32::from(*leader_port);
            [partition, leader_port, 1, leader_port, 1, leader_port]
                .into_iter()
                .for_each(|field| out.put_i32(field));
        }
    }

    /// Handles a Produce request (version 7).
    fn handle_produce(&mut self, broker_port: u16, mut request: Bytes, out: &mut Vec<u8>) {
        skip_kafka_string(&mut request);
        assert_eq!(request.get_i16(), -1, "acks=all");
        request.advance(8);
        skip_kafka_string(&mut request);
        let _ = request.get_i32();
        let partition = request.get_i32();
        let batch_len = request.get_i32();
        assert_eq!(request.len(), batch_len as usize);
        let is_leader = self.leader_ports[partition as usize] == broker_port;
        if is_leader {
            self.produced_batches.push((partition, request));
        }
        out.put_i32(1);
        put_kafka_string(out, "events");
        out.put_i32(1);
        out.put_i32(partition);
        out.put_i16(if is_leader { 0 } else { 6 });
        out.put_bytes(0, 24);
        out.put_i32(self.throttle_ms);
    }
}

async fn serve_kafka(mut stream: TcpStream, state: SharedMockState<MockKafka>) -> io::Result<()> {
    let port = stream.local_addr()?.port();
    loop {
        let mut request = vec![0; stream.read_u32().await? as usize];
        stream.read_exact(&mut request).await?;
        if state.lock().hung_broker_port == port {
            std::future::pending::<()>().await;
        }
        let mut request = Bytes::from(request);
        let api_key = request.get_i16();
        let api_version = request.get_i16();
        let mut response_bytes = request.get_i32().to_be_bytes().to_vec();
        skip_kafka_string(&mut request);
        match (api_key, api_version) {
            (0, 7) => state
                .lock()
                .handle_produce(port, request, &mut response_bytes),
            (3, 4) => state.lock().write_metadata_response(&mut response_bytes),
            (18, _) => {
                response_bytes.put_i16(if api_version == 0 { 0 } else { 35 });
                response_bytes.put_i32(3);
                [0, 3, 11, 3, 0, 12, 18, 0, 0]
                    .into_iter()
                    .for_each(|field| response_bytes.put_i16(field));
            }
            other => panic!("unexpected request {other:?}"),
        }
        stream
            .write_all(
                &[
                    &(response_bytes.len() as u32).to_be_bytes(),
                    &response_bytes[..],
                ]
                .concat(),
            )
            .await?;
    }
}

/// Starts two mock brokers, and returns their state, their ports and a producer. The first broker
/// is the leader of the topic's only partition.
async fn start_kafka() -> (SharedMockState<MockKafka>, [u16; 2], EventProducer) {
    let state = SharedMockState::<MockKafka>::default();
    let socket_addresses = [
        spawn_mock_listener(&state, serve_kafka).await,
        spawn_mock_listener(&state, serve_kafka).await,
    ];
    state.lock().leader_ports = vec![socket_addresses[0].port()];
    let broker_addresses = socket_addresses.iter().map(SocketAddr::to_string).collect();
    let producer = EventProducer::new(EventTarget::Kafka {
        bootstrap_brokers: broker_addresses,
        topic: "events".into(),
    });
    (
        state,
        socket_addresses.map(|address| address.port()),
        producer,
    )
}

#[tokio::test]
async fn throttled_produce_request_is_not_resent_and_delays_the_next_one() {
    let (kafka, _, producer) = start_kafka().await;
    kafka.lock().throttle_ms = 300;
    let started_at = Instant::now();
    producer.send("first").await.unwrap();
    producer.send("second").await.unwrap();
    assert!(started_at.elapsed() >= Duration::from_millis(300));
    let batches = kafka.lock().produced_batches.clone();
    assert_eq!(batches.len(), 2);
    // A Kafka record ends with the key, the value, and a header count of zero. The key and the
    // value are each preceded by their zigzag-encoded length.
    assert!(
        batches[0].1.ends_with(b"\x0afirst\x0afirst\0") && batches[1].1.ends_with(b"\x0csecond\0")
    );
}

#[tokio::test]
async fn delivery_moves_from_a_hung_kafka_broker_to_the_new_leader() {
    let (kafka, [first_port, second_port], producer) = start_kafka().await;
    producer.send("a").await.unwrap();
    kafka.lock().hung_broker_port = first_port;
    kafka.lock().leader_ports = vec![second_port];
    // The first attempt goes to the hung broker and times out, unless the producer happens to
    // refresh its partition leaders first.
    if producer.send("b").await.is_err() {
        producer.send("b").await.unwrap();
    }
    assert_eq!(kafka.lock().produced_batches.len(), 2);
}

#[tokio::test]
async fn event_rejected_by_a_former_leader_is_sent_to_the_new_leader() {
    let (kafka, [_, second_port], producer) = start_kafka().await;
    producer.send("a").await.unwrap();
    kafka.lock().leader_ports = vec![second_port];
    if producer.send("b").await.is_err() {
        producer.send("b").await.unwrap();
    }
    assert_eq!(kafka.lock().produced_batches.len(), 2);
}

#[tokio::test]
async fn added_kafka_partitions_are_used() {
    let (kafka, [_, second_port], producer) = start_kafka().await;
    producer.send("a").await.unwrap();
    kafka.lock().leader_ports.push(second_port);
    let send_until_new_partition_is_used = async {
        for number in 0_u32.. {
            producer.send(&number.to_string()).await.unwrap();
            if kafka
                .lock()
                .produced_batches
                .iter()
                .any(|(partition, _)| *partition == 1)
            {
                break;
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(60), send_until_new_partition_is_used)
        .await
        .expect("an event should reach the new partition");
}

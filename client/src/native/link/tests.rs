//! Tests a gateway connection (`Link`) against a mock gateway: cancellation, reconnection, timeouts
//! and split reads.
//!
//! Some tests need a request that is still waiting to be sent. They block all sends by holding the
//! link's `frame_signer` lock.

use super::*;
use crate::native::{Client, ClientInner, GetOptions, PutOptions, Route, SharedLink};
use tenfour_rdma::{ClusterKey, DomainConfig, Provider};
use tenfour_types::native::{
    ObjectInfo, Operation, PUBLIC_HANDSHAKE_KEY, REQUEST_SLOT_BYTES, Range, Request, Retry,
    SHUTTING_DOWN_MESSAGE, request,
};
use tenfour_types::{ETag, Headers};
use tokio::net::TcpListener;

const TIMEOUT: Duration = Duration::from_secs(10);

/// A client connected to a mock gateway. The mock has given the client one slot, which is a gateway
/// buffer for a small PUT. It responds only when a test tells it to. Its listener is closed, so
/// reconnecting fails.
struct MockGatewayFixture {
    client: Client,
    link: Arc<Link>,
    gateway_connection: Connection,
    gateway_domain: Domain,
    _slot_grant: Grant<Unsealed>,
}

impl MockGatewayFixture {
    async fn new() -> Self {
        Self::with_config(ClientConfig::new("user", "secret")).await
    }

    async fn with_config(mut config: ClientConfig) -> Self {
        let handshake_key = ClusterKey::from_bytes(PUBLIC_HANDSHAKE_KEY);
        let open_domain = |name: &str| {
            Domain::open(DomainConfig::new(
                Provider::Tcp,
                name,
                handshake_key.clone(),
                1 << 20,
            ))
            .unwrap()
        };
        let gateway_domain = open_domain("gateway");
        let client_domain = open_domain("client");
        let mut listener = gateway_domain
            .listen(&"tcp:127.0.0.1:0".parse().unwrap())
            .await
            .unwrap();
        let endpoint = listener.local_endpoint();
        let accept_future = async {
            listener
                .accept()
                .await
                .unwrap()
                .accept(Vec::new())
                .await
                .unwrap()
        };
        let (client_connection, gateway_connection) = tokio::join!(
            client_domain.connect(&endpoint, ConnectOptions::default()),
            accept_future
        );
        drop(listener);
        let slot_grant = gateway_connection
            .grant_write(
                gateway_domain.pool().try_lease(REQUEST_SLOT_BYTES).unwrap(),
                0..REQUEST_SLOT_BYTES,
                GRANT_TTL,
            )
            .unwrap();
        let slots = vec![RequestSlot {
            index: 0,
            remote: slot_grant.remote(),
        }];
        let welcome = Welcome {
            slots,
            requests_max: 8,
            transport: "tcp".to_owned(),
        };
        let link = Link::start_after_login(
            client_connection.unwrap(),
            FrameSigner::new([1; 32]),
            FrameVerifier::new([2; 32]),
            None,
            GatewayOffer {
                greeting: Greeting::new([0; 32]),
                capabilities: Capabilities::default(),
                node_links: None,
                welcome,
            },
        );
        if config.endpoints.is_empty() {
            config.endpoints = vec![endpoint];
        }
        config.retry.attempts_max = 2;
        (config.retry.patience, config.retry.pause) = (Duration::ZERO, Duration::from_millis(1));
        let mut shared_link = SharedLink::default();
        shared_link.record_connect_result(&Ok((link.clone(), 0)));
        let shared_link = Mutex::new(shared_link);
        let copied_bytes = Default::default();
        let cuda_devices = Default::default();
        let inner = ClientInner {
            config,
            domain: client_domain,
            http_client: None,
            shared_link,
            copied_bytes,
            cuda_devices,
        };
        Self {
            client: Client {
                inner: Arc::new(inner),
                request_flags: 0,
            },
            link,
            gateway_connection,
            gateway_domain,
            _slot_grant: slot_grant,
        }
    }

    /// Like `new`, but also returns a TCP listener at the client's endpoint, on which a test can
    /// observe attempts to reconnect.
    async fn with_listener() -> (TcpListener, Self) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config = ClientConfig::new("user", "secret");
        config.endpoints = vec![Endpoint::Tcp(listener.local_addr().unwrap())];
        (listener, Self::with_config(config).await)
    }

    /// Receives the next request at the mock gateway, and returns its id and operation.
    async fn next_request(&self, frame_verifier: &mut FrameVerifier) -> (u32, Operation) {
        let Ok(Received::Message(frame)) = self.gateway_connection.recv().await else {
            panic!("expected a message from the client")
        };
        match request::decode(frame_verifier.open(&frame).unwrap().0).unwrap() {
            ToGateway::Request {
                request_id,
                request: Request { operation, .. },
            } => (request_id, operation),
            other => panic!("{other:?}"),
        }
    }

    async fn send_reply(
        &self,
        frame_signer: &mut FrameSigner,
        request_id: u32,
        result: Result<Response, Refusal>,
    ) {
        let reply = ToClient::Reply {
            request_id,
            slot: None,
            fabric: String::new(),
            result,
        };
        self.gateway_connection
            .send(build_signed_frame(frame_signer, &reply.to_bytes()).unwrap())
            .await
            .unwrap();
        frame_signer.advance_sequence();
    }

    fn pending_request_and_free_slot_counts(&self) -> (usize, usize) {
        let state = self.link.core.lock_state();
        (state.pending_requests.len(), state.free_slots.len())
    }

    async fn wait_for_request_and_slot_counts(&self, expected_counts: (usize, usize)) {
        let poll_loop = async {
            while self.pending_request_and_free_slot_counts() != expected_counts {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(TIMEOUT, poll_loop).await.expect(
            "timed out waiting for the expected numbers of pending requests and free slots",
        );
    }
}

/// Returns true if no connection is waiting to be accepted on `listener`. The short timeout is
/// enough, because the runtime polls `accept` at least once before the timeout fires.
async fn has_no_incoming_connection(listener: &TcpListener) -> bool {
    timeout(Duration::from_millis(10), listener.accept())
        .await
        .is_err()
}

#[tokio::test]
async fn path_proof_waits_for_a_large_response_from_a_released_gateway() {
    let fixture = MockGatewayFixture::new().await;
    let mut frame_verifier = FrameVerifier::new([1; 32]);
    let mut frame_signer = FrameSigner::new([2; 32]);
    let gateway = async {
        let (request_id, _) = fixture.next_request(&mut frame_verifier).await;
        fixture
            .send_reply(&mut frame_signer, request_id, Ok(Response::BatchDone))
            .await;
        let (_, operation) = fixture.next_request(&mut frame_verifier).await;
        assert!(matches!(operation, Operation::PutMany { .. }));
        fixture.gateway_connection.close().await;
    };
    let (is_proven, ()) = tokio::join!(fixture.link.exchange_large_messages(), gateway);
    assert!(!is_proven);
}

#[tokio::test]
async fn get_keeps_its_buffer_when_connection_closes_before_send() {
    let fixture = MockGatewayFixture::new().await;
    let send_lock = fixture.link.frame_signer.lock().await;
    let client = fixture.client.clone();
    let destination = fixture.client.buffer(4096).await.unwrap();
    let get_task = tokio::spawn(async move {
        client
            .get_object("bucket", "key", destination, &GetOptions::default())
            .await
    });
    fixture.wait_for_request_and_slot_counts((1, 1)).await;
    fixture.link.core.connection.close().await;
    drop(send_lock);
    let (buffer, result) = timeout(TIMEOUT, get_task).await.unwrap().unwrap();
    assert_eq!(buffer.map(|buffer| buffer.len()), Some(4096));
    assert!(
        matches!(result, Err(Error::Connect(_))),
        "the retry should have reconnected: {result:?}"
    );
    assert_eq!(fixture.pending_request_and_free_slot_counts().0, 0);
}

#[tokio::test]
async fn get_rejected_before_sending_returns_its_buffer() {
    let fixture = MockGatewayFixture::new().await;
    let destination = fixture.client.buffer(100).await.unwrap();
    let (buffer, result) = fixture
        .client
        .get_object(
            &"b".repeat(1 << 17),
            "key",
            destination,
            &GetOptions::default(),
        )
        .await;
    assert!(matches!(result, Err(Error::Buffer(_))), "{result:?}");
    // A GET into another client's buffer also fails before it is sent, and also returns the buffer.
    let other_client_buffer = MockGatewayFixture::new()
        .await
        .client
        .buffer(10)
        .await
        .unwrap();
    let (other_client_buffer, result) = fixture
        .client
        .get_object("bucket", "key", other_client_buffer, &GetOptions::default())
        .await;
    assert!(matches!(result, Err(Error::Buffer(_))), "{result:?}");
    assert_eq!(
        (buffer.unwrap().len(), other_client_buffer.unwrap().len()),
        (100, 10)
    );
    assert_eq!(fixture.pending_request_and_free_slot_counts(), (0, 1));
}

#[tokio::test]
async fn cancelled_small_put_releases_its_slot() {
    let fixture = MockGatewayFixture::new().await;
    let body = fixture.client.buffer(100).await.unwrap().freeze();
    let options = PutOptions::default();
    let send_lock = fixture.link.frame_signer.lock().await;
    for _ in 0..3 {
        let mut put_future = Box::pin(fixture.client.put_object("bucket", "key", &body, &options));
        assert!(
            timeout(Duration::from_millis(20), &mut put_future)
                .await
                .is_err()
        );
        assert_eq!(
            fixture.pending_request_and_free_slot_counts(),
            (1, 0),
            "the PUT should hold the slot while it waits to be sent"
        );
        drop(put_future);
        assert_eq!(fixture.pending_request_and_free_slot_counts(), (0, 1));
    }
    drop(send_lock);
    // The next PUT uses the slot.
    let mut put_future = Box::pin(fixture.client.put_object("bucket", "key", &body, &options));
    let received_by_gateway = tokio::select! {
        _ = &mut put_future => panic!("the PUT completed although the mock gateway never responded"),
        received = timeout(TIMEOUT, fixture.gateway_connection.recv()) => received.unwrap().unwrap(),
    };
    assert!(
        matches!(received_by_gateway, Received::Immediate { value: 0, .. }),
        "{received_by_gateway:?}"
    );
    drop(put_future);
    assert_eq!(
        fixture.pending_request_and_free_slot_counts(),
        (1, 0),
        "a request that was written to a slot should stay pending until the gateway responds"
    );
}

#[tokio::test]
async fn connection_is_replaced_before_session_expiry() {
    let (listener, mut fixture) = MockGatewayFixture::with_listener().await;
    let other_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = &mut Arc::get_mut(&mut fixture.client.inner).unwrap().config;
    config
        .endpoints
        .push(Endpoint::Tcp(other_listener.local_addr().unwrap()));
    let accept_and_close = async { drop(listener.accept().await.unwrap()) };
    fixture.client.inner.lock_shared_link().replacement_time = Some(tokio::time::Instant::now());
    let (route, ()) = timeout(TIMEOUT, async {
        tokio::join!(fixture.client.choose_route(), accept_and_close)
    })
    .await
    .expect("the client did not try to open a replacement connection");
    assert!(matches!(route, Ok(Route::Rdma(link)) if Arc::ptr_eq(&link, &fixture.link)));
    assert!(
        has_no_incoming_connection(&other_listener).await,
        "the client should not fail over while its current gateway still serves requests"
    );
}

#[tokio::test]
async fn reconnects_on_gateway_shutdown_but_not_on_request_error() {
    let (listener, fixture) = MockGatewayFixture::with_listener().await;
    let mut frame_verifier = FrameVerifier::new([1; 32]);
    let mut frame_signer = FrameSigner::new([2; 32]);
    let options = GetOptions::default();
    let mut reject_next_request = async |message: &str| {
        let (request_id, _) = fixture.next_request(&mut frame_verifier).await;
        let rejection = Refusal {
            code: "ServiceUnavailable".to_owned(),
            message: message.to_owned(),
            retry: Retry::Later,
        };
        fixture
            .send_reply(&mut frame_signer, request_id, Err(rejection))
            .await;
    };
    let reject_both_attempts = async {
        reject_next_request("Too few nodes can be reached.").await;
        reject_next_request("Too few nodes can be reached.").await;
    };
    let head_future = fixture.client.head_object("bucket", "key", &options);
    let (result, ()) = timeout(TIMEOUT, async {
        tokio::join!(head_future, reject_both_attempts)
    })
    .await
    .unwrap();
    assert!(matches!(result, Err(Error::Refused(_))), "{result:?}");
    assert!(
        has_no_incoming_connection(&listener).await,
        "the client should keep its connection, because there is no other gateway to fail over to"
    );
    let accept_and_close = async {
        reject_next_request(SHUTTING_DOWN_MESSAGE).await;
        drop(listener.accept().await.unwrap());
    };
    let head_future = fixture.client.head_object("bucket", "key", &options);
    let (result, ()) = timeout(TIMEOUT, async {
        tokio::join!(head_future, accept_and_close)
    })
    .await
    .unwrap();
    assert!(
        matches!(result, Err(Error::Connect(_))),
        "the retry should have reconnected: {result:?}"
    );
}

#[tokio::test]
async fn fails_over_from_unavailable_gateway() {
    let (first_listener, mut fixture) = MockGatewayFixture::with_listener().await;
    drop(first_listener);
    let other_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = &mut Arc::get_mut(&mut fixture.client.inner).unwrap().config;
    config
        .endpoints
        .push(Endpoint::Tcp(other_listener.local_addr().unwrap()));
    let options = GetOptions::default();
    let mock_gateway = async {
        let (request_id, _) = fixture.next_request(&mut FrameVerifier::new([1; 32])).await;
        let code = "ServiceUnavailable".to_owned();
        let message = "The metadata cannot be reached.".to_owned();
        let rejection = Refusal {
            code,
            message,
            retry: Retry::Later,
        };
        // Pretend that the gateway has been failing for a while.
        let failing_since = tokio::time::Instant::now().checked_sub(TIMEOUT);
        fixture.link.core.lock_state().unavailable_since = failing_since;
        fixture
            .send_reply(&mut FrameSigner::new([2; 32]), request_id, Err(rejection))
            .await;
        drop(other_listener.accept().await.unwrap());
    };
    let head_future = fixture.client.head_object("bucket", "key", &options);
    let (result, ()) = timeout(TIMEOUT, async { tokio::join!(head_future, mock_gateway) })
        .await
        .expect("the client did not fail over to the other gateway");
    assert!(matches!(result, Err(Error::Connect(_))), "{result:?}");
}

#[tokio::test]
async fn response_timeout_grows_with_transfer_size() {
    let mut config = ClientConfig::new("user", "secret");
    config.answer_deadline = Duration::from_millis(100);
    let fixture = MockGatewayFixture::with_config(config).await;
    let large_buffer = fixture.client.buffer(512 << 10).await.unwrap();
    let small_buffer = fixture.client.buffer(10).await.unwrap();
    let options = GetOptions::default();
    let mut get_future = Box::pin(fixture.client.get_object(
        "bucket",
        "key",
        large_buffer,
        &options,
    ));
    assert!(
        timeout(Duration::from_millis(500), &mut get_future)
            .await
            .is_err(),
        "the large GET should still be waiting"
    );
    assert!(fixture.link.is_usable());
    let (_, result) = timeout(
        TIMEOUT,
        fixture
            .client
            .get_object("bucket", "key", small_buffer, &options),
    )
    .await
    .unwrap();
    assert!(result.is_err() && !fixture.link.is_usable());
}

#[tokio::test]
async fn oversized_get_is_split_into_ranges() {
    let fixture = MockGatewayFixture::new().await;
    let object_data: Vec<u8> = (0..2500).map(|index| (index % 251) as u8).collect();
    let etag = ETag {
        md5: [3; 16],
        parts: None,
    };
    let mock_gateway = async {
        let mut frame_verifier = FrameVerifier::new([1; 32]);
        let mut frame_signer = FrameSigner::new([2; 32]);
        let mut requested_ranges = Vec::new();
        for _ in 0..4 {
            let (request_id, operation) = fixture.next_request(&mut frame_verifier).await;
            let object = ObjectInfo {
                size: 2500,
                etag,
                modified_ms: 1,
                headers: Headers::default(),
                checksums: Vec::new(),
                parts: None,
            };
            let response = match operation {
                Operation::Head(_) => Response::Object {
                    object,
                    range: (0, 2500),
                },
                Operation::Get {
                    read,
                    destination: Some(destination),
                } => {
                    let Range::From(start, Some(end)) = read.range else {
                        panic!("{read:?}")
                    };
                    let range_data = &object_data[start as usize..end as usize];
                    let mut gateway_buffer = fixture
                        .gateway_domain
                        .pool()
                        .try_lease(range_data.len())
                        .unwrap();
                    gateway_buffer.copy_from_slice(range_data);
                    fixture
                        .gateway_connection
                        .write(gateway_buffer.freeze(), destination, None)
                        .await
                        .unwrap();
                    requested_ranges.push((start, end, destination.bytes));
                    Response::Read {
                        object,
                        range: (start, end),
                        digest: *blake3::hash(range_data).as_bytes(),
                    }
                }
                other => panic!("{other:?}"),
            };
            fixture
                .send_reply(&mut frame_signer, request_id, Ok(response))
                .await;
        }
        requested_ranges
    };
    let destination = fixture.client.buffer(3000).await.unwrap();
    let options = GetOptions::default();
    let read_future = fixture.client.get_in_chunks(
        &fixture.link,
        ("bucket", "key"),
        destination,
        &options,
        1000,
    );
    let ((buffer, result), requested_ranges) =
        timeout(TIMEOUT, async { tokio::join!(read_future, mock_gateway) })
            .await
            .unwrap();
    assert_eq!(
        result.map(|result| (result.range, result.bytes)).ok(),
        Some(((0, 2500), 2500))
    );
    assert!(buffer.unwrap()[..2500] == object_data);
    assert_eq!(
        requested_ranges,
        [(0, 1000, 1000), (1000, 2000, 1000), (2000, 2500, 500)]
    );
}

#[tokio::test]
async fn appends_and_waiting_reads_need_the_capability() {
    let fixture = MockGatewayFixture::new().await;
    let client = &fixture.client;
    let body = client.buffer(1).await.unwrap().freeze();
    let result = client
        .append_object("bucket", "key", 0, &body, &PutOptions::default())
        .await;
    assert_eq!(result.unwrap_err().code(), Some("NotImplemented"));
    let result = client.read_beyond("bucket", "key", 0, 1, TIMEOUT).await;
    assert_eq!(result.unwrap_err().code(), Some("NotImplemented"));
}

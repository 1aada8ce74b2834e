//! Requests that end while they wait to be sent, where that moment can be had exactly: who holds the sealer holds everybody up.

use super::*;
use crate::native::{Client, GetOptions, Inner, PutOptions, Route, SharedLink};
use tenfour_rdma::{ClusterKey, DomainConfig, Provider};
use tenfour_types::native::{
    GATEWAY_STOPS, OPEN_DOOR_KEY_IS_PUBLIC, ObjectInfo, Operation, Range, Request, Retry, SLOT_BYTES, request,
};
use tenfour_types::{ETag, Headers};
use tokio::net::TcpListener;

const SOON: Duration = Duration::from_secs(10);

/// A client on a connection whose other end answers nothing, and granted one slot. Nobody listens any more where it connected to.
struct World {
    client: Client,
    link: Arc<Link>,
    gateway: Connection,
    server: Domain,
    _slot: Grant<Open>,
}

impl World {
    async fn new() -> Self {
        Self::with(ClientConfig::new("user", "secret")).await
    }

    async fn with(mut config: ClientConfig) -> Self {
        let key = ClusterKey::from_bytes(OPEN_DOOR_KEY_IS_PUBLIC);
        let open =
            |name: &str| Domain::open(DomainConfig::new(Provider::Tcp, name, key.clone(), 1 << 20)).unwrap();
        let (server, domain) = (open("gateway"), open("client"));
        let mut listener = server.listen(&"tcp:127.0.0.1:0".parse().unwrap()).await.unwrap();
        let at = listener.local_endpoint();
        let accepted = async { listener.accept().await.unwrap().accept(Vec::new()).await.unwrap() };
        let (ours, gateway) = tokio::join!(domain.connect(&at, ConnectOptions::default()), accepted);
        drop(listener);
        let slot = gateway
            .grant_write(server.pool().try_lease(SLOT_BYTES).unwrap(), 0..SLOT_BYTES, GRANT_EXPIRES)
            .unwrap();
        let slots = vec![Slot { index: 0, remote: slot.remote() }];
        let welcome = Welcome { slots, requests_max: 8, carrier: "tcp".to_owned() };
        let link = Link::start(ours.unwrap(), (Sealer::new([1; 32]), Opener::new([2; 32])), welcome, None);
        if config.endpoints.is_empty() {
            config.endpoints = vec![at];
        }
        config.retry.attempts_max = 2;
        (config.retry.patience, config.retry.pause) = (Duration::ZERO, Duration::from_millis(1));
        let mut shared_link = SharedLink::default();
        shared_link.settle(&Ok((link.clone(), 0)));
        let (shared_link, copied_bytes) = (Mutex::new(shared_link), Default::default());
        let cuda = Default::default();
        let inner = Inner { config, domain, http: None, shared_link, copied_bytes, cuda };
        Self { client: Client { inner: Arc::new(inner) }, link, gateway, server, _slot: slot }
    }

    /// The same; where the client connects to, somebody listens now.
    async fn beside_a_listener() -> (TcpListener, Self) {
        let next = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config = ClientConfig::new("user", "secret");
        config.endpoints = vec![Endpoint::Tcp(next.local_addr().unwrap())];
        (next, Self::with(config).await)
    }

    /// The next request that arrives at the gateway.
    async fn asked(&self, opener: &mut Opener) -> (u32, Operation) {
        let Ok(Received::Message(asked)) = self.gateway.recv().await else { panic!("a message") };
        match request::decode(opener.open(&asked).unwrap().0).unwrap() {
            ToGateway::Request { id, request: Request { operation, .. } } => (id, operation),
            other => panic!("{other:?}"),
        }
    }

    async fn reply(&self, sealer: &mut Sealer, id: u32, result: Result<Answer, Refusal>) {
        let reply = ToClient::Reply { id, slot: None, fabric: String::new(), result };
        self.gateway.send(frame(sealer, &reply.to_bytes()).unwrap()).await.unwrap();
        sealer.sent();
    }

    fn counts(&self) -> (usize, usize) {
        let state = self.link.core.state();
        (state.pending.len(), state.slots.len())
    }

    async fn until(&self, counts: (usize, usize)) {
        let waiting = async {
            while self.counts() != counts {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(SOON, waiting).await.expect("requests and slots become so many");
    }
}

/// Whether no connection waits there: the runtime looks once before so much time is over.
async fn nobody_came(listener: &TcpListener) -> bool {
    timeout(Duration::from_millis(10), listener.accept()).await.is_err()
}

#[tokio::test]
async fn a_get_that_was_not_sent_gives_its_buffer_back_and_is_made_again() {
    let world = World::new().await;
    let held_up = world.link.sealer.lock().await;
    let (client, into) = (world.client.clone(), world.client.buffer(4096).await.unwrap());
    let get =
        tokio::spawn(async move { client.get_object("bucket", "key", into, &GetOptions::default()).await });
    world.until((1, 1)).await;
    world.link.core.connection.close().await;
    drop(held_up);
    let (buffer, got) = timeout(SOON, get).await.unwrap().unwrap();
    assert_eq!(buffer.map(|buffer| buffer.len()), Some(4096));
    assert!(matches!(got, Err(Error::Connect(_))), "the second try was to connect anew: {got:?}");
    assert_eq!(world.counts().0, 0);
}

#[tokio::test]
async fn a_get_that_is_never_sent_gives_its_buffer_back() {
    let world = World::new().await;
    let into = world.client.buffer(100).await.unwrap();
    let (buffer, got) =
        world.client.get_object(&"b".repeat(1 << 17), "key", into, &GetOptions::default()).await;
    assert!(matches!(got, Err(Error::Buffer(_))), "{got:?}");
    // A buffer of another client's memory is nobody's to lose either.
    let stranger = World::new().await.client.buffer(10).await.unwrap();
    let (stranger, got) = world.client.get_object("bucket", "key", stranger, &GetOptions::default()).await;
    assert!(matches!(got, Err(Error::Buffer(_))), "{got:?}");
    assert_eq!((buffer.unwrap().len(), stranger.unwrap().len()), (100, 10));
    assert_eq!(world.counts(), (0, 1));
}

#[tokio::test]
async fn a_small_put_that_is_given_up_before_it_was_sent_leaves_its_slot_to_the_next() {
    let world = World::new().await;
    let body = world.client.buffer(100).await.unwrap().freeze();
    let options = PutOptions::default();
    let held_up = world.link.sealer.lock().await;
    for _ in 0..3 {
        let mut put = Box::pin(world.client.put_object("bucket", "key", &body, &options));
        assert!(timeout(Duration::from_millis(20), &mut put).await.is_err());
        assert_eq!(world.counts(), (1, 0), "it waits to be sent");
        drop(put);
        assert_eq!(world.counts(), (0, 1));
    }
    drop(held_up);
    // The next one goes out in it.
    let mut put = Box::pin(world.client.put_object("bucket", "key", &body, &options));
    let received = tokio::select! {
        _ = &mut put => panic!("nobody answers it"),
        received = timeout(SOON, world.gateway.recv()) => received.unwrap().unwrap(),
    };
    assert!(matches!(received, Received::Immediate { value: 0, .. }), "{received:?}");
    drop(put);
    assert_eq!(world.counts(), (1, 0), "what was written is the gateway's to answer");
}

#[tokio::test]
async fn a_connection_is_to_be_replaced_before_its_session_ends_and_serves_until_then() {
    let (next, mut world) = World::beside_a_listener().await;
    let elsewhere = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = &mut Arc::get_mut(&mut world.client.inner).unwrap().config;
    config.endpoints.push(Endpoint::Tcp(elsewhere.local_addr().unwrap()));
    let hung_up_on = async { drop(next.accept().await.unwrap()) };
    world.client.inner.shared_link().replace_at = Some(tokio::time::Instant::now());
    let (route, ()) = timeout(SOON, async { tokio::join!(world.client.route(), hung_up_on) })
        .await
        .expect("another is made");
    assert!(matches!(route, Ok(Route::Rdma(link)) if Arc::ptr_eq(&link, &world.link)));
    assert!(nobody_came(&elsewhere).await, "this gateway still serves");
}

#[tokio::test]
async fn a_gateway_is_left_when_it_stops_and_not_for_what_it_says_of_one_request() {
    let (next, world) = World::beside_a_listener().await;
    let (mut opener, mut sealer) = (Opener::new([1; 32]), Sealer::new([2; 32]));
    let options = GetOptions::default();
    let mut answer = async |message: &str| {
        let (id, _) = world.asked(&mut opener).await;
        let refusal = Refusal {
            code: "ServiceUnavailable".to_owned(),
            message: message.to_owned(),
            retry: Retry::Later,
        };
        world.reply(&mut sealer, id, Err(refusal)).await;
    };
    let both_tries = async {
        answer("Too few nodes can be reached.").await;
        answer("Too few nodes can be reached.").await;
    };
    let head = world.client.head_object("bucket", "key", &options);
    let (refused, ()) = timeout(SOON, async { tokio::join!(head, both_tries) }).await.unwrap();
    assert!(matches!(refused, Err(Error::Refused(_))), "{refused:?}");
    assert!(nobody_came(&next).await, "there is no other gateway to ask");
    let hung_up_on = async {
        answer(GATEWAY_STOPS).await;
        drop(next.accept().await.unwrap());
    };
    let head = world.client.head_object("bucket", "key", &options);
    let (refused, ()) = timeout(SOON, async { tokio::join!(head, hung_up_on) }).await.unwrap();
    assert!(matches!(refused, Err(Error::Connect(_))), "the second try was to connect anew: {refused:?}");
}

#[tokio::test]
async fn a_gateway_that_cannot_serve_is_left_for_another_one() {
    let (same, mut world) = World::beside_a_listener().await;
    drop(same);
    let elsewhere = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = &mut Arc::get_mut(&mut world.client.inner).unwrap().config;
    config.endpoints.push(Endpoint::Tcp(elsewhere.local_addr().unwrap()));
    let options = GetOptions::default();
    let answering = async {
        let (id, _) = world.asked(&mut Opener::new([1; 32])).await;
        let (code, message) = ("ServiceUnavailable".to_owned(), "The metadata cannot be reached.".to_owned());
        let refusal = Refusal { code, message, retry: Retry::Later };
        // It was so for a while.
        let before = tokio::time::Instant::now().checked_sub(SOON);
        world.link.core.state().in_trouble_since = before;
        world.reply(&mut Sealer::new([2; 32]), id, Err(refusal)).await;
        drop(elsewhere.accept().await.unwrap());
    };
    let head = world.client.head_object("bucket", "key", &options);
    let (refused, ()) =
        timeout(SOON, async { tokio::join!(head, answering) }).await.expect("another is asked");
    assert!(matches!(refused, Err(Error::Connect(_))), "{refused:?}");
}

#[tokio::test]
async fn what_moves_bytes_has_the_time_for_them_and_nothing_else_has() {
    let mut config = ClientConfig::new("user", "secret");
    config.answer_deadline = Duration::from_millis(100);
    let world = World::with(config).await;
    let (large, small) =
        (world.client.buffer(512 << 10).await.unwrap(), world.client.buffer(10).await.unwrap());
    let options = GetOptions::default();
    let mut get = Box::pin(world.client.get_object("bucket", "key", large, &options));
    assert!(timeout(Duration::from_millis(500), &mut get).await.is_err(), "it waits");
    assert!(world.link.serves());
    let (_, got) = timeout(SOON, world.client.get_object("bucket", "key", small, &options)).await.unwrap();
    assert!(got.is_err() && !world.link.serves());
}

#[tokio::test]
async fn what_is_too_long_for_one_get_is_read_range_by_range() {
    let world = World::new().await;
    let bytes: Vec<u8> = (0..2500).map(|at| (at % 251) as u8).collect();
    let etag = ETag { md5: [3; 16], parts: None };
    let answering = async {
        let (mut opener, mut sealer) = (Opener::new([1; 32]), Sealer::new([2; 32]));
        let mut ranges = Vec::new();
        for _ in 0..4 {
            let (id, operation) = world.asked(&mut opener).await;
            let object = ObjectInfo {
                size: 2500,
                etag,
                modified_ms: 1,
                headers: Headers::default(),
                checksums: Vec::new(),
                parts: None,
            };
            let answer = match operation {
                Operation::Head(_) => Answer::Object { object, range: (0, 2500) },
                Operation::Get { read, into: Some(into) } => {
                    let Range::From(first, Some(end)) = read.range else { panic!("{read:?}") };
                    let part = &bytes[first as usize..end as usize];
                    let mut source = world.server.pool().try_lease(part.len()).unwrap();
                    source.copy_from_slice(part);
                    world.gateway.write(source.freeze(), into, None).await.unwrap();
                    ranges.push((first, end, into.bytes));
                    Answer::Read { object, range: (first, end), digest: *blake3::hash(part).as_bytes() }
                }
                other => panic!("{other:?}"),
            };
            world.reply(&mut sealer, id, Ok(answer)).await;
        }
        ranges
    };
    let (into, options) = (world.client.buffer(3000).await.unwrap(), GetOptions::default());
    let reading = world.client.get_by_ranges(&world.link, ("bucket", "key"), into, &options, 1000);
    let ((buffer, got), ranges) = timeout(SOON, async { tokio::join!(reading, answering) }).await.unwrap();
    assert_eq!(got.map(|got| (got.range, got.bytes)).ok(), Some(((0, 2500), 2500)));
    assert!(buffer.unwrap()[..2500] == bytes);
    assert_eq!(ranges, [(0, 1000, 1000), (1000, 2000, 1000), (2000, 2500, 500)]);
}

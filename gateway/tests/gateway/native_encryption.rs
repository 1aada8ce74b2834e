//! S3 over RDMA where the network is not trusted: what somebody between a client and the gateway reads over TCP, and what he can do.

#[path = "../../../rdma/tests/rdma/recorder.rs"]
mod recorder;

use crate::native_front::{ALICE, model, store};
use crate::support::door::{Door, domain, knock};
use recorder::Recorder;
use tenfour_client::native::{Client, ClientConfig, CustomerKey, Error, GetOptions};
use tenfour_rdma::{
    ClusterKey, ConnectError, ConnectOptions, Connection, Domain, DomainConfig, Endpoint, Provider, Received,
};
use tenfour_types::WireEncryption::{self, Always, Auto, Never};
use tenfour_types::native::OPEN_DOOR_KEY_IS_PUBLIC;

/// A client that connects there.
fn config(at: Endpoint, encryption: WireEncryption) -> ClientConfig {
    let mut config = ClientConfig::new(ALICE.0, ALICE.1);
    (config.endpoints, config.encryption) = (vec![at], encryption);
    config.retry.attempts_max = 1;
    config
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_and_their_names_are_read_by_nobody_else() {
    let door = Door::open(model().await, |_| {}).await;
    let Endpoint::Tcp(address) = door.at(Provider::Tcp) else { panic!("not over TCP") };
    let text: Vec<u8> = (0..100_000_u32).flat_map(|at| at.wrapping_mul(0x9e37_79b9).to_le_bytes()).collect();
    let key = "a name of sixty-four bytes, so that pieces of it would be noticed";
    for (encryption, is_read) in [(Always, false), (Never, true)] {
        let recorder = Recorder::before(address).await;
        let client = Client::connect(config(Endpoint::Tcp(recorder.at), encryption)).await.unwrap();
        // In a slot, and by a READ of the client's memory.
        for bytes in [2_000, text.len()] {
            store(&client, key, &text[..bytes]).await.unwrap();
            let into = client.buffer(bytes).await.unwrap();
            let (buffer, got) = client.get_object("photos", key, into, &GetOptions::default()).await;
            assert_eq!(got.unwrap().bytes, bytes);
            assert!(buffer.unwrap()[..] == text[..bytes]);
        }
        assert_eq!(recorder.pieces_of(&text) > 0, is_read, "{encryption}");
        assert_eq!(recorder.pieces_of(key.as_bytes()) > 0, is_read, "{encryption}");
    }
    door.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_with_a_key_encrypts_on_one_host_too() {
    let door = Door::open(model().await, |_| {}).await;
    let Endpoint::Tcp(address) = door.at(Provider::Tcp) else { panic!("not over TCP") };
    let (recorder, key) = (Recorder::before(address).await, *blake3::hash(b"a key").as_bytes());
    let customer_key = Some(CustomerKey(key));
    let client = Client::connect(ClientConfig { customer_key, ..config(Endpoint::Tcp(recorder.at), Auto) });
    let client = client.await.unwrap();
    // In a slot, and in a message.
    store(&client, "k", b"hello").await.unwrap();
    client.head_object("photos", "k", &GetOptions::default()).await.unwrap();
    assert_eq!(recorder.pieces_of(&key), 0);
    door.stop().await;
}

/// Where the gateway reaches into the client's memory, bytes are encrypted before they are written there. In the virtual machine over its device too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_written_into_memory_arrives_decrypted() {
    let door = Door::open(model().await, |_| {}).await;
    let bytes: Vec<u8> = (0..3_000_000_u32).map(|at| (at ^ (at >> 9)) as u8).collect();
    let device = door.verbs.as_ref().map(|_| Provider::Verbs);
    for provider in [Provider::Shm].into_iter().chain(device) {
        let client = Client::connect(config(door.at(provider), Always)).await.unwrap();
        // In slots, and chunk by chunk.
        for length in [0, 1, 10_000, 70_000, bytes.len()] {
            let key = format!("{provider}-{length}");
            store(&client, &key, &bytes[..length]).await.unwrap();
            let into = client.buffer(length + 9).await.unwrap();
            let (buffer, got) = client.get_object("photos", &key, into, &GetOptions::default()).await;
            assert!(buffer.unwrap()[..got.unwrap().bytes] == bytes[..length], "{key}");
        }
        // Who knows nothing of it reads the same.
        let plain = Client::connect(config(door.at(provider), Never)).await.unwrap();
        let into = plain.buffer(70_000).await.unwrap();
        let key = format!("{provider}-70000");
        let (buffer, got) = plain.get_object("photos", &key, into, &GetOptions::default()).await;
        assert!(buffer.unwrap()[..got.unwrap().bytes] == bytes[..70_000]);
        drop((client, plain));
    }
    door.is_empty_again().await;
    door.stop().await;
}

/// Clients that know nothing of encryption are served as ever, unless the operator refuses that; and one that insists is not talked down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_side_can_demand_it() {
    let door = Door::open(model().await, |config| config.encryption = Always).await;
    let at = door.at(Provider::Tcp);
    store(&Client::connect(config(at.clone(), Auto)).await.unwrap(), "k", b"said in private").await.unwrap();
    let refused = Client::connect(config(at.clone(), Never)).await.err().unwrap();
    assert!(refused.to_string().contains("speaks plain text only"), "{refused}");
    store(&door.client(Provider::Shm, ALICE).await, "k", b"said in private").await.unwrap();
    let refused = Client::connect(config(door.at(Provider::Shm), Never)).await.err().unwrap();
    assert!(refused.to_string().contains("speaks plain text only"), "{refused}");
    door.stop().await;

    let door = Door::open(model().await, |config| config.encryption = Never).await;
    let at = door.at(Provider::Tcp);
    drop(knock(&domain(Provider::Tcp), &at).await);
    let refused = Client::connect(config(at, Always)).await.err().unwrap();
    assert!(refused.to_string().contains("speaks plain text only"), "{refused}");
    door.stop().await;
}

/// Everybody has the key by which connections to a gateway are made, so that anybody can encrypt to both sides and pass on what they say.
async fn in_between(door: Endpoint, encryption: WireEncryption) -> Endpoint {
    let key = ClusterKey::from_bytes(OPEN_DOOR_KEY_IS_PUBLIC);
    let mut config = DomainConfig::new(Provider::Tcp, "in-between", key, 4 << 20);
    config.encryption = encryption;
    let domain = Domain::open(config).unwrap();
    let mut listener = domain.listen(&"tcp:127.0.0.1:0".parse().unwrap()).await.unwrap();
    let at = listener.local_endpoint();
    tokio::spawn(async move {
        while let Ok(incoming) = listener.accept().await {
            let private_data = incoming.private_data().to_vec();
            let options = ConnectOptions { private_data, ..ConnectOptions::default() };
            let far = domain.connect(&door, options).await.unwrap();
            let near = incoming.accept(far.peer_private_data().to_vec()).await.unwrap();
            tokio::spawn(pass(near.clone(), far.clone()));
            tokio::spawn(pass(far, near));
        }
    });
    at
}

async fn pass(from: Connection, to: Connection) {
    while let Ok(Received::Message(message)) = from.recv().await {
        if to.send(message).await.is_err() {
            break;
        }
    }
    to.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_encrypts_to_both_sides_is_found_out_by_the_login() {
    let door = Door::open(model().await, |_| {}).await;
    let at = in_between(door.at(Provider::Tcp), Always).await;
    let refused = Client::connect(config(at, Auto)).await.err().unwrap();
    assert!(matches!(&refused, Error::Refused(refusal) if refusal.code == "AccessDenied"), "{refused}");
    // In plain text the same one is not noticed: what he passes on is signed, and he reads it.
    let at = in_between(door.at(Provider::Tcp), Never).await;
    drop(Client::connect(config(at.clone(), Auto)).await.unwrap());
    let refused = Client::connect(config(at, Always)).await.err().unwrap();
    assert!(
        matches!(&refused, Error::Connect(error) if matches!(**error, ConnectError::Setup(_))),
        "{refused}"
    );
    door.stop().await;
}

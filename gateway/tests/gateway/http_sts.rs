//! Temporary credentials over a real cluster: as boto3 and the AWS CLI get and use them, and over RDMA.

use crate::support::client::Call;
use crate::support::door::{self, Door};
use crate::support::front::serve;
use crate::support::harness::Cluster;
use crate::support::scripts;
use hyper::StatusCode;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_access::Session;
use tenfour_access::session::SessionOf;
use tenfour_client::native::{Client, ClientConfig, Error, GetOptions, PutOptions};
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, Config, User};
use tenfour_ops::sessions::{self, KEY_DOCUMENT, new_key_document};
use tenfour_ops::{Backend as _, now_ms};
use tenfour_rdma::Provider;
use tokio::time::sleep;

const ROOT: (&str, &str) = ("root", "secret");
const ALICE: (&str, &str) = ("ALICE", "alice-secret-key");
/// A session that lost its right is shown out within a second.
const SHOWN_OUT: Duration = Duration::from_secs(1);
/// As long as credentials are good that expire here.
const LIVES: Duration = Duration::from_secs(6);

fn alice(enabled: bool) -> ClusterCommand {
    alice_with(ALICE.1, enabled)
}

fn alice_with(secret_key: &str, enabled: bool) -> ClusterCommand {
    let (access_key, secret_key) = (ALICE.0.to_owned(), secret_key.to_owned());
    let user = User { access_key, secret_key, display_name: "alice".to_owned(), enabled, root: false };
    ClusterCommand::PutUser { user }
}

/// Puts a new secret in the place of the one that sessions come from.
async fn renew(cluster: &Cluster, config: &Config, secret: u8) {
    let document = (KEY_DOCUMENT.to_owned(), Some(new_key_document([secret; 32])));
    let revision = config.identities.revision;
    let change = IdentityChange { revision, documents: vec![document], ..IdentityChange::default() };
    cluster.command(ClusterCommand::ChangeIdentities { change }).await;
}

/// Alice's access key, secret key and token for some time.
fn issue(config: &Config, name: &str, lives: Duration) -> (String, String, String) {
    let keys = sessions::keys(config).unwrap();
    let now_s = now_ms() / 1000;
    let session = Session {
        access_key: format!("ASIA{name}"),
        of: SessionOf::User { access_key: ALICE.0.to_owned(), secret_digest: keys.digest(ALICE.1) },
        policies: Vec::new(),
        context: Vec::new(),
        issued_s: now_s,
        expires_s: now_s + lives.as_secs(),
    };
    let token = keys.token(&session, config, rand::random()).unwrap();
    let secret_key = keys.secret_key(&session.access_key);
    (session.access_key, secret_key, token)
}

fn within(door: &Door, provider: Provider, issued: &(String, String, String)) -> ClientConfig {
    let mut config = door.config(provider, (&issued.0, &issued.1));
    config.session_token = Some(issued.2.clone());
    config.retry.attempts_max = 1;
    config
}

async fn works(client: &Client) -> Result<(), Error> {
    let mut buffer = client.buffer(3).await?;
    buffer.copy_from_slice(b"abc");
    client.put_object("data", "k", &buffer.freeze(), &PutOptions::default()).await?;
    client.head_object("data", "k", &GetOptions::default()).await.map(drop)
}

/// How long it goes on, and the code by which it ends.
async fn ends(client: &Client) -> (Duration, String) {
    let begun = Instant::now();
    loop {
        match client.head_object("data", "k", &GetOptions::default()).await {
            Ok(_) => sleep(Duration::from_millis(20)).await,
            Err(Error::Refused(refusal)) => return (begun.elapsed(), refusal.code),
            Err(Error::Broken) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn temporary_credentials_are_good_over_rdma_until_they_end() {
    door::scale_times();
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.gateway().await;
    let door = Door::at_gateway(gateway.clone()).await;
    let (address, serving) = serve(&gateway).await;
    cluster.command(alice(true)).await;
    let refreshed = async || -> Arc<Config> { gateway.refresh_config().await.unwrap() };
    renew(&cluster, &*refreshed().await, 1).await;
    let config = refreshed().await;
    let created = Call::new("PUT", "/data", ALICE).send(address).await;
    assert_eq!(created.status, StatusCode::OK, "{}", created.text());

    let hour = Duration::from_secs(3600);
    for provider in [Provider::Shm, Provider::Tcp] {
        let connect = async |issued: &_| Client::connect(within(&door, provider, issued)).await;
        let short = issue(&config, "SHORT", LIVES);
        let client = connect(&short).await.unwrap();
        works(&client).await.unwrap();
        let (lasted, code) = ends(&client).await;
        assert_eq!(code, "ExpiredToken");
        assert!(lasted < LIVES + door::slow(SHOWN_OUT), "{lasted:?}");
        let refused =
            Call::new("GET", "/data", (&short.0, &short.1)).header("x-amz-security-token", &short.2);
        assert_eq!(refused.send(address).await.code(), "ExpiredToken");

        let good = issue(&config, "GOOD", hour);
        let other = issue(&config, "OTHER", hour).2;
        for token in [Some(other), Some("nonsense".to_owned()), Some(String::new()), None] {
            let config = ClientConfig { session_token: token.clone(), ..within(&door, provider, &good) };
            let refused = Client::connect(config).await.err();
            assert!(
                matches!(&refused, Some(Error::Refused(told)) if told.code == "AccessDenied"),
                "{refused:?}"
            );
        }

        let client = connect(&good).await.unwrap();
        works(&client).await.unwrap();
        cluster.command(alice(false)).await;
        let (lasted, code) = ends(&client).await;
        assert_eq!(code, "AccessDenied");
        assert!(lasted < door::slow(SHOWN_OUT), "{lasted:?}");
        cluster.command(alice(true)).await;

        let client = connect(&good).await.unwrap();
        works(&client).await.unwrap();
        cluster.command(alice_with("renewed-secret-key", true)).await;
        let (lasted, code) = ends(&client).await;
        assert!(code == "AccessDenied" && lasted < door::slow(SHOWN_OUT), "{code} {lasted:?}");
        assert!(connect(&good).await.is_err(), "its user has another secret key");
        cluster.command(alice(true)).await;
    }

    let client = Client::connect(within(&door, Provider::Tcp, &issue(&config, "LAST", hour))).await.unwrap();
    works(&client).await.unwrap();
    renew(&cluster, &*refreshed().await, 2).await;
    let (lasted, code) = ends(&client).await;
    assert!(code == "AccessDenied" && lasted < door::slow(SHOWN_OUT), "{code} {lasted:?}");
    drop(client);
    serving.abort();
    door.stop().await;
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn boto3_and_the_aws_cli_get_temporary_credentials() {
    if !scripts::python_has("awscli, boto3, rsa") {
        return;
    }
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.gateway().await;
    let (address, serving) = serve(&gateway).await;
    run(address).await;
    serving.abort();
    gateway.shutdown().await;
}

async fn run(address: SocketAddr) {
    scripts::run("s3_sts.py", &[&format!("http://{address}"), ROOT.0, ROOT.1]).await;
}

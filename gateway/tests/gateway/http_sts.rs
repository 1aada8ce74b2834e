//! Tests temporary credentials against a real cluster: over HTTP with boto3 and the AWS CLI, and
//! over RDMA with the native client.

use crate::support::client::TestRequest;
use crate::support::front::spawn_http_server;
use crate::support::harness::Cluster;
use crate::support::rdma_front::{self, RdmaTestServer};
use crate::support::scripts;
use hyper::StatusCode;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_access::Session;
use tenfour_access::session::SessionSubject;
use tenfour_client::native::{Client, ClientConfig, Error, GetOptions, PutOptions};
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, Config, User};
use tenfour_ops::sessions::{self, SESSION_SECRET_DOCUMENT, new_session_secret_document};
use tenfour_ops::{Backend as _, now_ms};
use tenfour_rdma::Provider;
use tokio::time::sleep;

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");
const ALICE_CREDENTIALS: (&str, &str) = ("ALICE", "alice-secret-key");
/// Maximum time from revoking a session until its requests are rejected.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(1);
const SHORT_CREDENTIALS_LIFETIME: Duration = Duration::from_secs(6);

fn upsert_alice_command(is_enabled: bool) -> ClusterCommand {
    upsert_alice_with_secret_command(ALICE_CREDENTIALS.1, is_enabled)
}

fn upsert_alice_with_secret_command(secret_key: &str, is_enabled: bool) -> ClusterCommand {
    let access_key = ALICE_CREDENTIALS.0.to_owned();
    let secret_key = secret_key.to_owned();
    let user = User {
        access_key,
        secret_key,
        display_name: "alice".to_owned(),
        enabled: is_enabled,
        root: false,
    };
    ClusterCommand::PutUser { user }
}

/// Replaces the cluster-wide secret from which temporary credentials are derived. The new secret is
/// `secret_byte`, repeated.
async fn set_cluster_session_secret(cluster: &Cluster, config: &Config, secret_byte: u8) {
    let secret_document = (
        SESSION_SECRET_DOCUMENT.to_owned(),
        Some(new_session_secret_document([secret_byte; 32])),
    );
    let expected_revision = config.identities.revision;
    let change = IdentityChange {
        expected_revision,
        documents: vec![secret_document],
        ..IdentityChange::default()
    };
    cluster
        .run_cluster_command(ClusterCommand::ChangeIdentities { change })
        .await;
}

/// Issues temporary credentials for Alice, and returns the access key, secret key and session
/// token.
fn issue_credentials(
    config: &Config,
    access_key_suffix: &str,
    lifetime: Duration,
) -> (String, String, String) {
    let keyring = sessions::session_keyring(config).unwrap();
    let now_s = now_ms() / 1000;
    let session = Session {
        access_key: format!("ASIA{access_key_suffix}"),
        subject: SessionSubject::User {
            access_key: ALICE_CREDENTIALS.0.to_owned(),
            secret_digest: keyring.digest_user_secret(ALICE_CREDENTIALS.1),
        },
        policies: Vec::new(),
        context: Vec::new(),
        issued_s: now_s,
        expires_s: now_s + lifetime.as_secs(),
    };
    let token = keyring
        .issue_token(&session, config, rand::random())
        .unwrap();
    let secret_key = keyring.derive_secret_key(&session.access_key);
    (session.access_key, secret_key, token)
}

fn client_config_for_session(
    rdma_server: &RdmaTestServer,
    provider: Provider,
    session_credentials: &(String, String, String),
) -> ClientConfig {
    let mut config =
        rdma_server.client_config(provider, (&session_credentials.0, &session_credentials.1));
    config.session_token = Some(session_credentials.2.clone());
    config.retry.attempts_max = 1;
    config
}

async fn put_and_head(client: &Client) -> Result<(), Error> {
    let mut buffer = client.buffer(3).await?;
    buffer.copy_from_slice(b"abc");
    client
        .put_object("data", "k", &buffer.freeze(), &PutOptions::default())
        .await?;
    client
        .head_object("data", "k", &GetOptions::default())
        .await
        .map(drop)
}

/// Sends requests until one is rejected. Returns the elapsed time and the error code.
async fn wait_for_rejection(client: &Client) -> (Duration, String) {
    let started_at = Instant::now();
    loop {
        match client
            .head_object("data", "k", &GetOptions::default())
            .await
        {
            Ok(_) => sleep(Duration::from_millis(20)).await,
            Err(Error::Refused(rejection)) => return (started_at.elapsed(), rejection.code),
            Err(Error::Broken) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn temporary_credentials_work_over_rdma_until_expired_or_revoked() {
    rdma_front::scale_timeouts();
    let cluster = Cluster::start_small().await;
    let gateway = cluster.start_gateway().await;
    let rdma_server = RdmaTestServer::start_with_gateway(gateway.clone()).await;
    let (address, server_task) = spawn_http_server(&gateway).await;
    cluster
        .run_cluster_command(upsert_alice_command(true))
        .await;
    let refresh_config = async || -> Arc<Config> { gateway.refresh_config().await.unwrap() };
    set_cluster_session_secret(&cluster, &*refresh_config().await, 1).await;
    let config = refresh_config().await;
    let create_response = TestRequest::new("PUT", "/data", ALICE_CREDENTIALS)
        .send(address)
        .await;
    assert_eq!(
        create_response.status,
        StatusCode::OK,
        "{}",
        create_response.text()
    );

    let one_hour = Duration::from_secs(3600);
    for provider in [Provider::Shm, Provider::Tcp] {
        let connect = async |credentials: &_| {
            Client::connect(client_config_for_session(
                &rdma_server,
                provider,
                credentials,
            ))
            .await
        };
        let short_lived_credentials =
            issue_credentials(&config, "SHORT", SHORT_CREDENTIALS_LIFETIME);
        let client = connect(&short_lived_credentials).await.unwrap();
        put_and_head(&client).await.unwrap();
        let (elapsed, error_code) = wait_for_rejection(&client).await;
        assert_eq!(error_code, "ExpiredToken");
        assert!(
            elapsed < SHORT_CREDENTIALS_LIFETIME + rdma_front::scaled_for_vm(REVOCATION_TIMEOUT),
            "{elapsed:?}"
        );
        let expired_request = TestRequest::new(
            "GET",
            "/data",
            (&short_lived_credentials.0, &short_lived_credentials.1),
        )
        .header("x-amz-security-token", &short_lived_credentials.2);
        assert_eq!(expired_request.send(address).await.code(), "ExpiredToken");

        let valid_credentials = issue_credentials(&config, "GOOD", one_hour);
        let other_session_token = issue_credentials(&config, "OTHER", one_hour).2;
        for token in [
            Some(other_session_token),
            Some("nonsense".to_owned()),
            Some(String::new()),
            None,
        ] {
            let client_config = ClientConfig {
                session_token: token.clone(),
                ..client_config_for_session(&rdma_server, provider, &valid_credentials)
            };
            let connect_error = Client::connect(client_config).await.err();
            assert!(
                matches!(&connect_error, Some(Error::Refused(rejection)) if rejection.code == "AccessDenied"),
                "{connect_error:?}"
            );
        }

        let client = connect(&valid_credentials).await.unwrap();
        put_and_head(&client).await.unwrap();
        cluster
            .run_cluster_command(upsert_alice_command(false))
            .await;
        let (elapsed, error_code) = wait_for_rejection(&client).await;
        assert_eq!(error_code, "AccessDenied");
        assert!(
            elapsed < rdma_front::scaled_for_vm(REVOCATION_TIMEOUT),
            "{elapsed:?}"
        );
        cluster
            .run_cluster_command(upsert_alice_command(true))
            .await;

        let client = connect(&valid_credentials).await.unwrap();
        put_and_head(&client).await.unwrap();
        cluster
            .run_cluster_command(upsert_alice_with_secret_command("renewed-secret-key", true))
            .await;
        let (elapsed, error_code) = wait_for_rejection(&client).await;
        assert!(
            error_code == "AccessDenied" && elapsed < rdma_front::scaled_for_vm(REVOCATION_TIMEOUT),
            "{error_code} {elapsed:?}"
        );
        assert!(
            connect(&valid_credentials).await.is_err(),
            "the session should be invalid after the user's secret key changed"
        );
        cluster
            .run_cluster_command(upsert_alice_command(true))
            .await;
    }

    let client = Client::connect(client_config_for_session(
        &rdma_server,
        Provider::Tcp,
        &issue_credentials(&config, "LAST", one_hour),
    ))
    .await
    .unwrap();
    put_and_head(&client).await.unwrap();
    set_cluster_session_secret(&cluster, &*refresh_config().await, 2).await;
    let (elapsed, error_code) = wait_for_rejection(&client).await;
    assert!(
        error_code == "AccessDenied" && elapsed < rdma_front::scaled_for_vm(REVOCATION_TIMEOUT),
        "{error_code} {elapsed:?}"
    );
    drop(client);
    server_task.abort();
    rdma_server.stop().await;
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn boto3_and_the_aws_cli_get_temporary_credentials() {
    if !scripts::python_has_modules("awscli, boto3, rsa") {
        return;
    }
    let cluster = Cluster::start_small().await;
    let gateway = cluster.start_gateway().await;
    let (address, server_task) = spawn_http_server(&gateway).await;
    run_sts_script(address).await;
    server_task.abort();
    gateway.shutdown().await;
}

async fn run_sts_script(address: SocketAddr) {
    scripts::run_python_script(
        "s3_sts.py",
        &[
            &format!("http://{address}"),
            ROOT_CREDENTIALS.0,
            ROOT_CREDENTIALS.1,
        ],
    )
    .await;
}

//! Test support for the native RDMA protocol. Provides a server that runs on any backend, SDK
//! clients, and raw clients that can violate the protocol.

use bytes::Bytes;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_api_rdma::{RdmaConfig, RdmaServer, RdmaServerStatus};
use tenfour_client::native::{Client, ClientConfig};
use tenfour_gateway::Gateway;
use tenfour_ops::Backend;
use tenfour_rdma::{
    ClusterKey, ConnectError, ConnectOptions, Connection, Domain, DomainConfig, Endpoint, Frozen,
    Provider, Received,
};
use tenfour_types::native::login::{LoginSecrets, SigningKey, format_date, transport_code};
use tenfour_types::native::{
    Capabilities, FrameSigner, FrameVerifier, Greeting, Login, LoginResponse, PUBLIC_HANDSHAKE_KEY,
    Refusal, Request, ToClient, ToGateway, Welcome,
};
use tenfour_types::{TimeScale, Wire as _};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

pub struct RdmaTestServer {
    pub shm_endpoint: Endpoint,
    pub tcp_endpoint: Endpoint,
    /// Set only in the test VM (`tools/with-rxe`), which has an RDMA device.
    pub verbs_endpoint: Option<Endpoint>,
    pub status: RdmaServerStatus,
    _dir: tempfile::TempDir,
    stop_tx: oneshot::Sender<()>,
    server_task: JoinHandle<()>,
}

/// Returns a temporary directory and a server configuration. The server listens on a shared-memory
/// socket in that directory, on TCP, and on the RDMA device if there is one.
fn temp_config() -> (tempfile::TempDir, RdmaConfig) {
    scale_timeouts();
    let dir = tempfile::tempdir().unwrap();
    let shm_endpoint = Endpoint::Shm(dir.path().join("s3.sock"));
    let tcp_endpoint: Endpoint = "tcp:127.0.0.1:0".parse().unwrap();
    let listen_endpoints = [
        Some(shm_endpoint),
        Some(tcp_endpoint),
        rdma_device_endpoint(),
    ]
    .into_iter()
    .flatten();
    (
        dir,
        RdmaConfig::new(listen_endpoints.map(Into::into).collect()),
    )
}

impl RdmaTestServer {
    pub async fn start(backend: impl Backend, configure: impl FnOnce(&mut RdmaConfig)) -> Self {
        let (dir, mut config) = temp_config();
        configure(&mut config);
        let server = RdmaServer::bind(Arc::new(backend), config).await.unwrap();
        let endpoints = server.endpoints();
        let status = server.status();
        let mut endpoints = endpoints.into_iter();
        let [shm_endpoint, tcp_endpoint] = [(); 2].map(|()| endpoints.next().unwrap());
        let verbs_endpoint = endpoints.next();
        let (stop_tx, stop_rx) = oneshot::channel::<()>();
        let server_task = tokio::spawn(server.run(async move { drop(stop_rx.await) }));
        Self {
            shm_endpoint,
            tcp_endpoint,
            verbs_endpoint,
            status,
            _dir: dir,
            stop_tx,
            server_task,
        }
    }

    pub async fn start_with_gateway(gateway: Gateway) -> Self {
        let request_counters = gateway.counters().requests.clone();
        Self::start(gateway, |config| config.request_counters = request_counters).await
    }

    pub fn endpoint(&self, provider: Provider) -> Endpoint {
        match provider {
            Provider::Shm => self.shm_endpoint.clone(),
            Provider::Tcp => self.tcp_endpoint.clone(),
            Provider::Verbs => self
                .verbs_endpoint
                .clone()
                .expect("no RDMA device: run this test in tools/with-rxe"),
        }
    }

    pub async fn connect_client(&self, provider: Provider, credentials: (&str, &str)) -> Client {
        Client::connect(self.client_config(provider, credentials))
            .await
            .unwrap()
    }

    pub fn client_config(&self, provider: Provider, credentials: (&str, &str)) -> ClientConfig {
        let mut config = ClientConfig::new(credentials.0, credentials.1);
        config.endpoints = vec![self.endpoint(provider)];
        config
    }

    /// Waits until all clients have disconnected and the server has freed the buffers it held for
    /// them.
    pub async fn wait_until_idle(&self) {
        eventually("all connections and memory are released", || {
            self.status.used_bytes() == 0 && self.status.connection_count() == 0
        })
        .await;
    }

    pub async fn stop(self) {
        let _ = self.stop_tx.send(());
        self.server_task.await.unwrap();
    }
}

/// Multiplies this process's timeouts by 10 when running in the slow, emulated test VM
/// (`tools/with-rxe`).
pub fn scale_timeouts() {
    if std::env::var_os("RXE_GUEST").is_some() {
        TimeScale::try_from(10.0).unwrap().set_for_process();
    }
}

/// Returns an endpoint on the test VM's RDMA device, or `None` if there is no such device.
pub fn rdma_device_endpoint() -> Option<Endpoint> {
    let device_ip_addresses = std::env::var("RXE_IPS").ok()?;
    Provider::Verbs.check_available().ok()?;
    Some(
        format!("verbs:{}:0", device_ip_addresses.split(' ').next()?)
            .parse()
            .unwrap(),
    )
}

/// Returns `duration`, multiplied by 10 when running in the test VM.
pub fn scaled_for_vm(duration: Duration) -> Duration {
    if std::env::var_os("RXE_GUEST").is_some() {
        duration * 10
    } else {
        duration
    }
}

pub async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let start_time = Instant::now();
    while !condition() {
        assert!(
            start_time.elapsed() < scaled_for_vm(Duration::from_secs(20)),
            "timed out after 20 s waiting for this condition: {description}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Repeats `attempt` until it returns true. Use it when a single attempt can fail just because the
/// machine is busy. For example, a node may be too slow to write a chunk directly to the client, so
/// the gateway sends the chunk instead.
pub async fn retry_until(description: &str, mut attempt: impl AsyncFnMut() -> bool) {
    let start_time = Instant::now();
    while !attempt().await {
        assert!(
            start_time.elapsed() < scaled_for_vm(Duration::from_secs(60)),
            "retried for 60 s without reaching the expected outcome: {description}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// A client that speaks the RDMA wire protocol directly, without the SDK.
pub struct RawClient {
    pub domain: Domain,
    pub connection: Connection,
    pub frame_signer: FrameSigner,
    pub frame_verifier: FrameVerifier,
    pub welcome: Welcome,
}

pub fn open_client_domain(provider: Provider) -> Domain {
    let handshake_key = ClusterKey::from_bytes(PUBLIC_HANDSHAKE_KEY);
    Domain::open(DomainConfig::new(provider, "raw", handshake_key, 4 << 20)).unwrap()
}

pub fn current_utc_date() -> String {
    let since_epoch = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap();
    format_date((since_epoch.as_secs() / 86_400) as i64)
}

/// Connects without logging in. Returns the connection, the client's greeting and the server's
/// greeting.
///
/// Retries while the gateway is at its connection limit, because the gateway may still count
/// connections that were just closed.
pub async fn connect_unauthenticated(
    domain: &Domain,
    endpoint: &Endpoint,
) -> (Connection, Greeting, Greeting) {
    connect_with_greeting(domain, endpoint, Greeting::new(rand::random())).await
}

async fn connect_with_greeting(
    domain: &Domain,
    endpoint: &Endpoint,
    client_greeting: Greeting,
) -> (Connection, Greeting, Greeting) {
    let start_time = Instant::now();
    loop {
        let options = ConnectOptions {
            private_data: client_greeting.encode().to_vec(),
            ..ConnectOptions::default()
        };
        match domain.connect(endpoint, options).await {
            Ok(connection) => {
                let server_greeting = Greeting::decode(connection.peer_private_data()).unwrap();
                return (connection, client_greeting, server_greeting);
            }
            Err(ConnectError::Rejected | ConnectError::TooMany)
                if start_time.elapsed() < scaled_for_vm(Duration::from_secs(20)) =>
            {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Err(error) => panic!("failed to connect to the gateway: {error}"),
        }
    }
}

pub fn derive_login_secrets(
    connection: &Connection,
    greetings: (&Greeting, &Greeting),
    credentials: (&str, &str),
    date: &str,
) -> LoginSecrets {
    let signing_key = SigningKey::derive_for_s3(credentials.1, date, "us-east-1");
    let provider_code = transport_code(&connection.provider().to_string());
    LoginSecrets::new(
        signing_key,
        greetings.0,
        greetings.1,
        provider_code,
        (credentials.0, date, "us-east-1"),
    )
}

pub fn build_login_request(secrets: &LoginSecrets, access_key: &str, date: &str) -> Login {
    Login {
        access_key: access_key.to_owned(),
        date: date.to_owned(),
        region: "us-east-1".to_owned(),
        proof: secrets.client_proof(),
    }
}

/// Sends a login, and returns the response, or `None` if the gateway disconnects.
pub async fn send_login(connection: &Connection, login: &Login) -> Option<LoginResponse> {
    connection.send(Bytes::from(login.to_bytes())).await.ok()?;
    match connection.recv().await.ok()? {
        Received::Message(message) => Some(LoginResponse::from_bytes(&message).unwrap()),
        Received::Immediate { .. } => panic!("unexpected WRITE with immediate during login"),
    }
}

impl RawClient {
    pub async fn log_in(endpoint: &Endpoint, credentials: (&str, &str)) -> Result<Self, Refusal> {
        Self::log_in_with_domain(
            open_client_domain(endpoint.provider()),
            endpoint,
            credentials,
        )
        .await
    }

    pub async fn log_in_with_domain(
        domain: Domain,
        endpoint: &Endpoint,
        credentials: (&str, &str),
    ) -> Result<Self, Refusal> {
        let greeting = Greeting::new(rand::random());
        Self::log_in_with_greeting(domain, endpoint, credentials, greeting).await
    }

    pub async fn log_in_with_greeting(
        domain: Domain,
        endpoint: &Endpoint,
        credentials: (&str, &str),
        greeting: Greeting,
    ) -> Result<Self, Refusal> {
        let (connection, client_greeting, server_greeting) =
            connect_with_greeting(&domain, endpoint, greeting).await;
        let date = current_utc_date();
        let secrets = derive_login_secrets(
            &connection,
            (&client_greeting, &server_greeting),
            credentials,
            &date,
        );
        match send_login(
            &connection,
            &build_login_request(&secrets, credentials.0, &date),
        )
        .await
        {
            Some(LoginResponse::Accepted(proof)) => assert!(secrets.verify_gateway_proof(proof)),
            Some(LoginResponse::Rejected(refusal)) => return Err(refusal),
            None => panic!("the gateway disconnected during login"),
        }
        let session_keys = secrets.session_keys();
        let frame_signer = FrameSigner::new(session_keys.to_gateway);
        let frame_verifier = FrameVerifier::new(session_keys.to_client);
        let welcome = Welcome {
            slots: Vec::new(),
            requests_max: 0,
            transport: String::new(),
        };
        let mut client = Self {
            domain,
            connection,
            frame_signer,
            frame_verifier,
            welcome,
        };
        if greeting.wants_capabilities() {
            let expected = ToClient::Capabilities(Capabilities::ALL);
            assert_eq!(client.receive().await, Some(expected));
        }
        match client.receive().await {
            Some(ToClient::Welcome(welcome)) => client.welcome = welcome,
            other => panic!("expected a Welcome message after the login, got {other:?}"),
        }
        Ok(client)
    }

    /// Builds the frame that carries `message`, and advances the sequence number.
    pub fn build_frame(&mut self, message: &ToGateway) -> Vec<u8> {
        self.sign(&message.to_bytes())
    }

    /// Like `build_frame`, for any bytes.
    pub fn sign(&mut self, message_bytes: &[u8]) -> Vec<u8> {
        let header = self.frame_signer.header(message_bytes).unwrap();
        self.frame_signer.advance_sequence();
        [&header[..], message_bytes].concat()
    }

    pub async fn send(&mut self, message: &ToGateway) {
        let frame = self.build_frame(message);
        self.connection.send(frame.into()).await.unwrap();
    }

    pub async fn send_request(&mut self, request_id: u32, request: Request) {
        self.send(&ToGateway::Request {
            request_id,
            request,
        })
        .await;
    }

    /// Returns the next message, or `None` if the gateway has disconnected.
    pub async fn receive(&mut self) -> Option<ToClient> {
        match self.connection.recv().await.ok()? {
            Received::Message(frame) => {
                let (message, trailing_bytes) = self.frame_verifier.open(&frame).unwrap();
                assert!(trailing_bytes.is_empty());
                Some(ToClient::from_bytes(message).unwrap())
            }
            Received::Immediate { .. } => {
                panic!("unexpected WRITE with immediate from the gateway")
            }
        }
    }

    /// Sends a frame, and asserts that the gateway disconnects. Send errors are ignored, because
    /// the disconnect can cause them.
    pub async fn assert_frame_causes_disconnect(&mut self, frame: impl Into<Bytes>) {
        let _ = self.connection.send(frame.into()).await;
        self.assert_disconnected().await;
    }

    /// Asserts that the gateway closes the connection.
    pub async fn assert_disconnected(&mut self) {
        let wait_result = tokio::time::timeout(
            scaled_for_vm(Duration::from_secs(5)),
            self.connection.closed(),
        )
        .await;
        assert!(
            wait_result.is_ok(),
            "the gateway did not close the connection"
        );
    }

    pub async fn copy_to_registered_buffer(&self, bytes: &[u8]) -> Frozen {
        let mut buffer = self.domain.pool().lease(bytes.len()).await.unwrap();
        buffer.copy_from_slice(bytes);
        buffer.freeze()
    }
}

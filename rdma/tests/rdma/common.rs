//! Shared fixtures for tests of the transport: two `Domain`s and connections between them. A
//! `Domain` owns a buffer pool and uses one `Provider`: shared memory, TCP or RDMA verbs.

use std::sync::OnceLock;
use std::time::Duration;
use tempfile::TempDir;
use tenfour_rdma::{
    ClusterKey, ConnectOptions, Connection, Domain, DomainConfig, Endpoint, Frozen, Listener,
    Provider, Tunables,
};
use tenfour_types::{TimeScale, WireEncryption};
use tokio::time::timeout;

/// Turns each listed `async fn(Provider)` into one test per provider, plus one for encrypted TCP.
/// Add new providers here.
macro_rules! on_every_provider {
    ($($case:ident),* $(,)?) => {
        mod shm {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $case() { crate::common::with_step_timeout(super::$case(super::Provider::Shm)).await; })*
        }
        mod tcp {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $case() { crate::common::with_step_timeout(super::$case(super::Provider::Tcp)).await; })*
        }
        mod tcp_encrypted {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $case() {
                crate::common::with_step_timeout(crate::common::with_encryption(super::$case(super::Provider::Tcp))).await;
            })*
        }
        /// Run in a VM with an RDMA device:
        /// `tools/with-rxe -- target/release/deps/rdma-… --ignored`.
        mod verbs {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "needs an RDMA device: tools/with-rxe"]
            async fn $case() { crate::common::with_step_timeout(super::$case(super::Provider::Verbs)).await; })*
        }
    };
}

pub const POOL_BYTES: usize = 16 << 20;
pub const LONG_GRANT_TTL: Duration = Duration::from_secs(600);
/// Timeout for any test step, before scaling by `slowdown_factor`.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns how much slower than normal this machine is. The factor is `TENFOUR_TEST_SLOWNESS` if
/// that is set. Otherwise it is 8 in the emulated VM of `tools/with-rxe`, and 1 elsewhere.
///
/// The first call also scales the transport's own timeouts by this factor.
pub fn slowdown_factor() -> u32 {
    static SLOWDOWN_FACTOR: OnceLock<u32> = OnceLock::new();
    *SLOWDOWN_FACTOR.get_or_init(|| {
        let slowdown_factor = match std::env::var("TENFOUR_TEST_SLOWNESS") {
            Ok(text) => text
                .parse()
                .expect("TENFOUR_TEST_SLOWNESS must be a number"),
            Err(_) if std::env::var_os("RXE_GUEST").is_some() => 8,
            Err(_) => 1,
        };
        TimeScale::try_from(f64::from(slowdown_factor))
            .expect("TENFOUR_TEST_SLOWNESS must be a valid time scale")
            .set_for_process();
        slowdown_factor
    })
}

/// Multiplies a duration by `slowdown_factor`.
pub fn scale_by_slowdown(duration: Duration) -> Duration {
    duration * slowdown_factor()
}

/// Returns how many times to repeat a test step. The result is `count` divided by the slowdown
/// factor, but at least 2.
pub fn scaled_repeat_count(count: u32) -> u32 {
    (count / slowdown_factor()).clamp(2, count)
}

tokio::task_local! {
    /// The encryption setting for the domains that the current test opens.
    static ENCRYPTION: WireEncryption;
}

/// Runs a test with encrypted connections.
pub async fn with_encryption<F: Future>(test_case: F) -> F::Output {
    ENCRYPTION.scope(WireEncryption::Always, test_case).await
}

/// A server's domain with its listener, and a client's domain.
pub struct TestFabric {
    pub server_domain: Domain,
    pub client: Domain,
    pub listener: Listener,
    pub dir: TempDir,
}

pub fn tunables() -> Tunables {
    Tunables {
        receiver_not_ready_timer: Duration::from_millis(10),
        receiver_not_ready_retries: 5,
        ..Tunables::default()
    }
}

pub fn open(
    provider: Provider,
    cluster_key: &ClusterKey,
    name: &str,
    tunables: Tunables,
) -> Domain {
    let mut config = DomainConfig::new(provider, name, cluster_key.clone(), POOL_BYTES);
    config.tunables = tunables;
    config.encryption = ENCRYPTION
        .try_with(|encryption| *encryption)
        .unwrap_or_default();
    slowdown_factor();
    Domain::open(config).unwrap()
}

pub fn endpoint(provider: Provider, dir: &TempDir) -> Endpoint {
    match provider {
        Provider::Shm => Endpoint::Shm(dir.path().join("made/when/needed/fabric.sock")),
        Provider::Tcp => "tcp:127.0.0.1:0".parse().unwrap(),
        Provider::Verbs => "verbs:10.77.0.1:0".parse().unwrap(),
    }
}

impl TestFabric {
    pub async fn new(provider: Provider) -> Self {
        Self::with_tunables(provider, tunables()).await
    }

    pub async fn with_tunables(provider: Provider, tunables: Tunables) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let cluster_key = ClusterKey::generate();
        let server_domain = open(provider, &cluster_key, "server", tunables.clone());
        let client_domain = open(provider, &cluster_key, "client", tunables);
        let listener = server_domain
            .listen(&endpoint(provider, &dir))
            .await
            .unwrap();
        Self {
            server_domain,
            client: client_domain,
            listener,
            dir,
        }
    }

    /// Returns the client's end and the server's end of a new connection.
    pub async fn connect(&mut self) -> (Connection, Connection) {
        let server_endpoint = self.listener.local_endpoint();
        let accept_future = async {
            let connect_request = self.listener.accept().await.unwrap();
            connect_request
                .accept(b"from the server".to_vec())
                .await
                .unwrap()
        };
        let options = ConnectOptions {
            private_data: b"from the client".to_vec(),
            ..Default::default()
        };
        let (client_end, server_end) = tokio::join!(
            self.client.connect(&server_endpoint, options),
            accept_future
        );
        (client_end.unwrap(), server_end)
    }
}

/// Copies `bytes` into a buffer from the domain's pool, and makes the buffer immutable.
pub fn frozen_buffer(domain: &Domain, bytes: &[u8]) -> Frozen {
    let mut buffer = domain.pool().try_lease(bytes.len()).unwrap();
    buffer.copy_from_slice(bytes);
    buffer.freeze()
}

/// Returns pseudorandom bytes determined by `seed`.
pub fn pseudorandom_bytes(seed: u64, length: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut output = vec![0; length];
    for word in output.chunks_mut(8) {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        word.copy_from_slice(&state.to_le_bytes()[..word.len()]);
    }
    output
}

/// Awaits `future`, and panics if it exceeds the scaled step timeout.
pub async fn with_step_timeout<F: Future>(future: F) -> F::Output {
    timeout(scale_by_slowdown(STEP_TIMEOUT), future)
        .await
        .expect("test step timed out")
}

/// Polls until `condition` holds, and panics on timeout.
pub async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    for _ in 0..1500 * slowdown_factor() {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("timed out waiting for: {description}");
}

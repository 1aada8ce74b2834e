//! Tests open objects against real processes: a paused gateway, a killed gateway, and `status`.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use crate::common::{
    TestCluster, TestDirectory, block_on, first_free_port, send_signal, tenfour_binary,
};
use std::process::Command;
use std::time::{Duration, Instant};
use tenfour_client::Pattern;
use tenfour_client::native::{Client, ClientConfig, ObjectHandle, OpenOptions, ReadMode};
use tenfour_daemon::config::{self, GatewayFile};
use tenfour_rdma::{Fabric, Provider};
use tokio::time::{sleep, timeout};

const OBJECT_BYTES: u64 = 3 << 20;
const TIMEOUT: Duration = Duration::from_secs(120);

async fn open(cluster: &TestCluster, provider: Provider) -> ObjectHandle {
    let bucket = cluster.client(0, "models");
    bucket.create_bucket().await.unwrap();
    bucket
        .put("model", Pattern::new(1, OBJECT_BYTES))
        .await
        .unwrap();
    let gateway: GatewayFile = config::read(&cluster.dir.join("gateway-1/config.toml")).unwrap();
    let listeners = Fabric::Auto.listen_endpoints(&gateway.rdma_listen).unwrap();
    let endpoints = listeners.into_iter().map(|listener| listener.endpoint);
    let credentials = &cluster.credentials;
    let mut config = ClientConfig::new(&credentials.access_key, &credentials.secret_key);
    config.endpoints = endpoints
        .filter(|endpoint| endpoint.provider() == provider)
        .collect();
    let client = Client::connect(config).await.unwrap();
    let handle = client
        .open("models", "model", &OpenOptions::default())
        .await
        .unwrap();
    handle.load().await.unwrap();
    handle
}

async fn assert_reads(handle: &ObjectHandle) {
    let content = Pattern::new(1, OBJECT_BYTES);
    let small_ranges = (0..100).map(|index| (index * 30_011, 4096));
    for (offset, length) in small_ranges.chain([(0, OBJECT_BYTES as usize)]) {
        let mut data = vec![0; length];
        assert_eq!(handle.read_at(offset, &mut data).await.unwrap(), length);
        assert!(content.matches(offset, &data), "at {offset}");
    }
    assert_eq!(handle.validation_failures(), 0);
}

async fn assert_reads_while_paused(cluster: &TestCluster, handle: &ObjectHandle, mode: ReadMode) {
    let gateway_pids = cluster.pids("gateway");
    send_signal(&gateway_pids, "-STOP");
    let result = timeout(TIMEOUT, assert_reads(handle)).await;
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", gateway_pids[0])).unwrap();
    send_signal(&gateway_pids, "-CONT");
    result.expect("one-sided reads must not need the gateway's CPU");
    assert!(stat.contains(") T "), "the gateway was not stopped: {stat}");
    assert_eq!(handle.mode(), mode);
}

async fn wait_for_status(cluster: &TestCluster, condition: impl Fn(&str) -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let mut command = Command::new(tenfour_binary());
        let output = command
            .args(["status", "--data"])
            .arg(&cluster.dir)
            .output();
        let text = String::from_utf8(output.unwrap().stdout).unwrap();
        if condition(&text) {
            return;
        }
        assert!(Instant::now() < deadline, "{text}");
        sleep(Duration::from_millis(300)).await;
    }
}

#[test]
fn mapped_reads_survive_a_paused_and_a_killed_gateway() {
    let (dir, address) = (
        TestDirectory::new(),
        format!("127.0.0.1:{}", first_free_port(1)),
    );
    let cluster = TestCluster::start(&dir, 1, &["--nodes", "3", "--rdma", &address]);
    block_on(async {
        let handle = open(&cluster, Provider::Shm).await;
        wait_for_status(&cluster, |text| {
            text.contains("1 of 65536 handles, 3MiB of")
        })
        .await;
        assert_reads_while_paused(&cluster, &handle, ReadMode::Mapped).await;

        send_signal(&cluster.pids("gateway"), "-KILL");
        let wait_for_mapping = async |is_mapped| {
            while (handle.mode() == ReadMode::Mapped) != is_mapped {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(TIMEOUT, wait_for_mapping(false)).await.unwrap();
        assert_reads(&handle).await;
        timeout(TIMEOUT, wait_for_mapping(true)).await.unwrap();
        assert_reads(&handle).await;

        handle.close().await;
        wait_for_status(&cluster, |text| {
            text.contains("placement groups") && !text.contains("open objects")
        })
        .await;
    });
    cluster.stop();
}

#[cfg(feature = "verbs")]
mod verbs {
    use super::*;

    #[test]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    fn reads_complete_while_the_gateway_is_paused() {
        tenfour_types::TimeScale::try_from(10.0)
            .unwrap()
            .set_for_process();
        let addresses = std::env::var("RXE_IPS").expect("run this test in tools/with-rxe");
        let address = format!("{}:9100", addresses.split(' ').next().unwrap());
        let arguments = ["--nodes", "3", "--rdma", &address, "--timeout-scale", "10"];
        let dir = TestDirectory::new();
        let cluster = TestCluster::start(&dir, 1, &arguments);
        block_on(async {
            let handle = open(&cluster, Provider::Verbs).await;
            assert_reads_while_paused(&cluster, &handle, ReadMode::RdmaRead).await;
            handle.close().await;
        });
        cluster.stop();
    }
}

//! Tests object handles against real gateway processes. A client gets a handle by opening an object
//! over the RDMA protocol. Loading the handle copies the object into the gateway's memory. The
//! client can then read that memory directly, without using the gateway's CPU (a one-sided read).
//!
//! The tests cover a paused gateway, a killed gateway, and a gateway from an earlier release. They
//! also check how `tenfour status` and the metrics report handles.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use crate::common::{
    TestCluster, TestDirectory, block_on, first_free_port, http_get, send_signal, tenfour_binary,
};
use std::process::Command;
use std::time::{Duration, Instant};
use tenfour_client::Pattern;
use tenfour_client::native::{Client, ClientConfig, ObjectHandle, OpenOptions, ReadMode};
use tenfour_daemon::config::{self, GatewayFile};
use tenfour_rdma::{Fabric, Provider};
use tokio::time::{sleep, timeout};

const OBJECT_BYTES: u64 = 3 << 20;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Stores the object `model` in the bucket `models`, and connects to the first gateway.
async fn store_and_connect(cluster: &TestCluster, provider: Provider) -> Client {
    let s3_client = cluster.client(0, "models");
    s3_client.create_bucket().await.unwrap();
    s3_client
        .put("model", Pattern::new(1, OBJECT_BYTES))
        .await
        .unwrap();
    let gateway_config: GatewayFile =
        config::read_toml_file(&cluster.data_dir.join("gateway-1/config.toml")).unwrap();
    let listeners = Fabric::Auto
        .listen_endpoints(&gateway_config.rdma_listen)
        .unwrap();
    let endpoints = listeners.into_iter().map(|listener| listener.endpoint);
    let credentials = &cluster.credentials;
    let mut client_config = ClientConfig::new(&credentials.access_key, &credentials.secret_key);
    client_config.endpoints = endpoints
        .filter(|endpoint| endpoint.provider() == provider)
        .collect();
    Client::connect(client_config).await.unwrap()
}

async fn open_and_load_object(cluster: &TestCluster, provider: Provider) -> ObjectHandle {
    let client = store_and_connect(cluster, provider).await;
    let handle = client
        .open("models", "model", &OpenOptions::default())
        .await
        .unwrap();
    handle.load().await.unwrap();
    handle
}

async fn assert_reads_match_content(handle: &ObjectHandle) {
    let expected_content = Pattern::new(1, OBJECT_BYTES);
    let small_ranges = (0..100).map(|index| (index * 30_011, 4096));
    for (offset, length) in small_ranges.chain([(0, OBJECT_BYTES as usize)]) {
        let mut data = vec![0; length];
        assert_eq!(handle.read_at(offset, &mut data).await.unwrap(), length);
        assert!(expected_content.matches(offset, &data), "at {offset}");
    }
    assert_eq!(handle.validation_failures(), 0);
}

/// Checks that object handles fall back to conditional GETs if the first gateway runs a release
/// that does not support handles.
pub async fn assert_fallback_on_old_gateway(cluster: &TestCluster) {
    let client = store_and_connect(cluster, Provider::Shm).await;
    let options = OpenOptions {
        one_sided: true,
        ..OpenOptions::default()
    };
    let open_results = client
        .open_many("models", &["model", "missing"], &options)
        .await;
    assert_eq!(
        open_results[1].as_ref().unwrap_err().code(),
        Some("NoSuchKey")
    );
    let handle = open_results[0].as_ref().unwrap();
    assert_eq!(handle.mode(), ReadMode::Unpinned);
    assert_reads_match_content(handle).await;
    let error = handle.load().await.unwrap_err();
    assert_eq!(error.code(), Some("OneSidedUnavailable"));

    let s3_client = cluster.client(0, "models");
    s3_client.put("model", Pattern::new(2, 100)).await.unwrap();
    let error = handle.read_at(0, &mut [0; 1]).await.unwrap_err();
    assert_eq!(error.code(), Some("StaleHandle"));
    client.disconnect().await;
}

/// Checks the exported metrics of a gateway that has opened and loaded one object.
fn assert_metrics_of_one_handle(cluster: &TestCluster) {
    let (_exporter, exporter_address) = cluster.start_exporter();
    let metrics_text = http_get(&exporter_address, "/metrics");
    // The object's copy in the gateway's memory includes 12 bytes of checksums for each KiB of
    // data.
    let loaded_bytes = OBJECT_BYTES + OBJECT_BYTES / 1024 * 12;
    for (metric_name, expected_value) in [
        ("open_handles", 1),
        ("open_pinned_bytes", OBJECT_BYTES),
        ("open_loaded_bytes", loaded_bytes),
        ("handles_opened_total", 1),
        ("handles_rejected_total", 0),
        ("handles_revoked_total", 0),
        ("copies_loaded_total", 1),
        ("copies_declined_total", 0),
        ("copies_evicted_total", 0),
    ] {
        let series_prefix = format!("tenfour_gateway_{metric_name}{{gateway=\"gateway-1\"}} ");
        let value_text = metrics_text
            .lines()
            .find_map(|line| line.strip_prefix(&series_prefix));
        let value = value_text.map(|text| text.parse::<f64>().unwrap());
        assert_eq!(value, Some(expected_value as f64), "{metric_name}");
    }
}

async fn assert_reads_while_gateway_is_paused(
    cluster: &TestCluster,
    handle: &ObjectHandle,
    expected_mode: ReadMode,
) {
    let gateway_pids = cluster.pids_by_role("gateway");
    send_signal(&gateway_pids, "-STOP");
    let read_result = timeout(WAIT_TIMEOUT, assert_reads_match_content(handle)).await;
    let proc_stat = std::fs::read_to_string(format!("/proc/{}/stat", gateway_pids[0])).unwrap();
    send_signal(&gateway_pids, "-CONT");
    read_result.expect("one-sided reads must not need the gateway's CPU");
    assert!(
        proc_stat.contains(") T "),
        "the gateway was not stopped: {proc_stat}"
    );
    assert_eq!(handle.mode(), expected_mode);
}

async fn wait_for_status(cluster: &TestCluster, is_expected_status: impl Fn(&str) -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let mut command = Command::new(tenfour_binary());
        let output = command
            .args(["status", "--data"])
            .arg(&cluster.data_dir)
            .output();
        let status_text = String::from_utf8(output.unwrap().stdout).unwrap();
        if is_expected_status(&status_text) {
            return;
        }
        assert!(Instant::now() < deadline, "{status_text}");
        sleep(Duration::from_millis(300)).await;
    }
}

#[test]
fn mapped_reads_survive_a_paused_and_a_killed_gateway() {
    let test_dir = TestDirectory::new();
    let rdma_address = format!("127.0.0.1:{}", first_free_port(1));
    let cluster = TestCluster::start(&test_dir, 1, &["--nodes", "3", "--rdma", &rdma_address]);
    block_on(async {
        let handle = open_and_load_object(&cluster, Provider::Shm).await;
        wait_for_status(&cluster, |status_text| {
            status_text.contains("1 of 65536 handles, 3MiB of")
        })
        .await;
        assert_metrics_of_one_handle(&cluster);
        assert_reads_while_gateway_is_paused(&cluster, &handle, ReadMode::Mapped).await;

        send_signal(&cluster.pids_by_role("gateway"), "-KILL");
        let wait_for_mapped_state = async |is_mapped| {
            while (handle.mode() == ReadMode::Mapped) != is_mapped {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(WAIT_TIMEOUT, wait_for_mapped_state(false))
            .await
            .unwrap();
        assert_reads_match_content(&handle).await;
        timeout(WAIT_TIMEOUT, wait_for_mapped_state(true))
            .await
            .unwrap();
        assert_reads_match_content(&handle).await;

        handle.close().await;
        wait_for_status(&cluster, |status_text| {
            status_text.contains("placement groups") && !status_text.contains("open objects")
        })
        .await;
    });
    cluster.stop();
}

mod verbs {
    use super::*;

    #[test]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    fn reads_complete_while_the_gateway_is_paused() {
        tenfour_types::TimeScale::try_from(10.0)
            .unwrap()
            .set_for_process();
        let soft_roce_ips = std::env::var("RXE_IPS").expect("run this test in tools/with-rxe");
        let rdma_address = format!("{}:9100", soft_roce_ips.split(' ').next().unwrap());
        let up_args = [
            "--nodes",
            "3",
            "--rdma",
            &rdma_address,
            "--timeout-scale",
            "10",
        ];
        let test_dir = TestDirectory::new();
        let cluster = TestCluster::start(&test_dir, 1, &up_args);
        block_on(async {
            let handle = open_and_load_object(&cluster, Provider::Verbs).await;
            assert_reads_while_gateway_is_paused(&cluster, &handle, ReadMode::RdmaRead).await;
            handle.close().await;
        });
        cluster.stop();
    }
}

//! Tests lifecycle expiration against a real gateway, storage nodes and metadata replicas. A
//! lifecycle day is shortened to a few seconds.
//!
//! Rules are evaluated against the cluster time, a clock that is stored in the metadata service.
//! Once a day, a gateway scans each metadata group for expired objects.

use crate::http_front::{has_boto3, stdout_and_stderr};
use crate::support::front::bind_http;
use crate::support::harness::{Cluster, put, read};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tenfour_gateway::Gateway;
use tenfour_metadata_client::api::cluster::{BucketChange, BucketSettings, ObjectLock};
use tenfour_metadata_client::api::index::LifecycleScanProgress;
use tenfour_metadata_client::api::{
    ClusterCommand, Envelope, IndexCommand, IndexQuery, IndexResponse,
};
use tenfour_ops::lifecycle::{DOCUMENT_NAME, Expiration, LifecycleConfig, Rule};
use tenfour_ops::transfer::ReadRange;
use tenfour_s3::HttpConfig;
use tenfour_types::{BucketName, CommandId, LeaseId, MetaGroupId, ObjectKey, Versioning};
use tokio::time::{sleep, timeout};

const DAY_LENGTH: Duration = Duration::from_secs(5);

async fn start_short_day_gateway(cluster: &Cluster) -> Gateway {
    let mut config = cluster.gateway_config();
    config.lifecycle_day = DAY_LENGTH;
    cluster.start_gateway_with(config).await
}

async fn keep_cluster_time_current(cluster: &Cluster) {
    loop {
        cluster
            .run_cluster_command(ClusterCommand::SetTime {
                now_ms: tenfour_ops::now_ms(),
            })
            .await;
        sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lifecycle_rules_expire_objects_for_boto3() {
    if !has_boto3() {
        eprintln!("test skipped: boto3 is not installed for python3 (pip install boto3)");
        return;
    }
    let cluster = Cluster::start_small().await;
    let object_lock_settings = BucketSettings {
        versioning: Versioning::Enabled,
        object_lock: Some(ObjectLock::default()),
        ..BucketSettings::default()
    };
    let bucket_name = BucketName::new("locked").unwrap();
    let owner_access_key = "root".to_owned();
    cluster
        .run_cluster_command(ClusterCommand::CreateBucketWithSettings {
            name: bucket_name,
            owner_access_key,
            created_ms: 1,
            settings: object_lock_settings,
        })
        .await;
    let gateway = start_short_day_gateway(&cluster).await;
    let lifecycle_task = gateway.start_lifecycle();
    let config = HttpConfig {
        listen: "127.0.0.1:0".parse().unwrap(),
        ..HttpConfig::default()
    };
    let http_server = bind_http(gateway.clone(), config).await.unwrap();
    let mut command = tokio::process::Command::new("python3");
    command.arg(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/s3_lifecycle.py"
    ));
    command.args([
        &format!("http://{}", http_server.local_addr()),
        "root",
        "secret",
        "--day",
        &DAY_LENGTH.as_secs().to_string(),
    ]);
    let server_task = tokio::spawn(http_server.run(std::future::pending()));
    let output = tokio::select! {
        output = timeout(Duration::from_secs(110), command.kill_on_drop(true).output()) => output,
        () = keep_cluster_time_current(&cluster) => unreachable!(),
    };
    let output = output.expect("the boto3 script timed out").unwrap();
    println!("{}", stdout_and_stderr(&output));
    assert!(output.status.success(), "{}", stdout_and_stderr(&output));
    let counters = gateway.counters();
    for (item_kind, counter) in [
        ("objects", &counters.lifecycle_expired_objects),
        ("versions", &counters.lifecycle_expired_versions),
        ("markers", &counters.lifecycle_removed_delete_markers),
        ("uploads", &counters.lifecycle_aborted_uploads),
    ] {
        assert!(
            counter.load(Ordering::Relaxed) > 0,
            "no expired {item_kind} were counted in the gateway's lifecycle metrics"
        );
    }
    drop(lifecycle_task);
    server_task.abort();
    gateway.shutdown().await;
}

async fn fetch_scan_progress(gateway: &Gateway, group_id: MetaGroupId) -> LifecycleScanProgress {
    match gateway
        .metadata()
        .query(group_id, IndexQuery::Lifecycle)
        .await
        .unwrap()
        .response
    {
        IndexResponse::Lifecycle(progress) => progress,
        other => panic!("unexpected response to the lifecycle progress query: {other:?}"),
    }
}

async fn wait_for_scan_to_finish(
    gateway: &Gateway,
    group_id: MetaGroupId,
    midnight_ms: u64,
) -> LifecycleScanProgress {
    let started_at = Instant::now();
    loop {
        let progress = fetch_scan_progress(gateway, group_id).await;
        if progress.is_done && progress.midnight_ms == midnight_ms {
            return progress;
        }
        assert!(
            started_at.elapsed() < Duration::from_secs(60),
            "the lifecycle scan did not finish within 60 s: {progress:?}"
        );
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lifecycle_scan_resumes_from_another_gateways_checkpoint() {
    let cluster = Cluster::start_small().await;
    let gateway = start_short_day_gateway(&cluster).await;
    let config = gateway.metadata().refresh_config().await.unwrap();
    let bucket = config.buckets[&BucketName::new("bucket").unwrap()].id;
    let group_id = gateway.metadata().index_groups()[0];
    let is_in_group = |key: &String| {
        gateway
            .metadata()
            .group_of(bucket, &ObjectKey::new(key).unwrap())
            == group_id
    };
    let keys: Vec<String> = (10..99)
        .map(|number| format!("k{number}"))
        .filter(is_in_group)
        .take(3)
        .collect();
    for key in &keys {
        put(&gateway, key, vec![1]).await.unwrap();
    }
    let which_keys_exist = async || {
        let reads = keys
            .iter()
            .map(|key| async { read(&gateway, key, ReadRange::All).await.is_ok() });
        futures::future::join_all(reads).await
    };
    let expiration = Some(Expiration {
        days: Some(1),
        ..Expiration::default()
    });
    let rules = vec![Rule {
        id: "a".into(),
        is_enabled: true,
        expiration,
        ..Rule::default()
    }];
    let lifecycle_document = Some(
        LifecycleConfig {
            rules,
            transition_minimum: None,
        }
        .to_json(),
    );
    let change = BucketChange::Document {
        name: DOCUMENT_NAME.to_owned(),
        text: lifecycle_document,
    };
    cluster
        .run_cluster_command(ClusterCommand::ChangeBucket { bucket, change })
        .await;

    // The cluster time never moves backwards. Set it a year ahead of the real clock, so that only
    // this test advances it.
    let day_ms = DAY_LENGTH.as_millis() as u64;
    let midnight_ms = (tenfour_ops::now_ms() + 31_536_000_000) / day_ms * day_ms;
    cluster
        .run_cluster_command(ClusterCommand::SetTime {
            now_ms: midnight_ms + 1,
        })
        .await;
    let last_scanned_key = Some(ObjectKey::new(&keys[1]).unwrap());
    let checkpoint = LifecycleScanProgress {
        midnight_ms,
        bucket,
        after_key: last_scanned_key,
        scanned_count: 2,
        ..LifecycleScanProgress::default()
    };
    let command_id = CommandId {
        lease: LeaseId(0),
        sequence: 0,
    };
    let envelope = Envelope::internal(
        command_id,
        IndexCommand::RecordLifecycleProgress(checkpoint),
    );
    gateway
        .metadata()
        .commit(group_id, envelope)
        .await
        .unwrap()
        .unwrap();
    let lifecycle_task = gateway.start_lifecycle();
    let progress = wait_for_scan_to_finish(&gateway, group_id, midnight_ms).await;
    assert_eq!((progress.scanned_count, progress.removed_count), (3, 1));
    assert_eq!(
        which_keys_exist().await,
        [true, true, false],
        "the scan should resume after the checkpoint, and so keep the first two keys"
    );

    cluster
        .run_cluster_command(ClusterCommand::SetTime {
            now_ms: midnight_ms + day_ms,
        })
        .await;
    let progress = wait_for_scan_to_finish(&gateway, group_id, midnight_ms + day_ms).await;
    assert_eq!((progress.scanned_count, progress.removed_count), (2, 2));
    assert_eq!(which_keys_exist().await, [false; 3]);
    drop(lifecycle_task);
    gateway.shutdown().await;
}

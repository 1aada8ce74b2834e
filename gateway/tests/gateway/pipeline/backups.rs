//! Tests metadata backups, and that garbage collection keeps the data that a backup references.

use crate::support::harness::{Cluster, pseudo_random_bytes, put};
use std::time::{Duration, Instant};
use tokio::time::sleep;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_in_newest_backup_is_retained_until_next_backup() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    put(&gateway, "a", pseudo_random_bytes(1, 200_000))
        .await
        .unwrap();
    gateway.back_up_metadata().await.unwrap();
    put(&gateway, "a", pseudo_random_bytes(2, 200_000))
        .await
        .unwrap();
    gateway.shutdown().await;

    let gateway = cluster.start_gateway().await;
    put(&gateway, "b", pseudo_random_bytes(3, 200_000))
        .await
        .unwrap();
    // Wait for the gateway to publish its stripe watermark, which it does every second. The
    // watermark is a stripe id. All of the gateway's stripes with lower ids are either committed or
    // abandoned.
    sleep(Duration::from_secs(3)).await;
    put(&gateway, "c", pseudo_random_bytes(4, 200_000))
        .await
        .unwrap();
    assert_eq!(
        cluster.stripe_rows().await.len(),
        4,
        "the stripe of an object that was overwritten after the backup should be retained"
    );

    let backup_scheduler = gateway.schedule_backups(Duration::from_secs(1), Duration::ZERO);
    let started_at = Instant::now();
    while cluster.stripe_rows().await.len() > 3 {
        assert!(
            started_at.elapsed() < Duration::from_secs(30),
            "the overwritten object's stripe was not freed after the next backup"
        );
        sleep(Duration::from_millis(100)).await;
    }
    drop(backup_scheduler);
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manual_backup_succeeds_without_change_log() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    put(&gateway, "a", pseudo_random_bytes(1, 2000))
        .await
        .unwrap();
    let first_backup = gateway.back_up_metadata().await.unwrap();
    cluster.delete_change_logs();
    put(&gateway, "a", pseudo_random_bytes(2, 2000))
        .await
        .unwrap();
    let second_backup = gateway.back_up_metadata().await.unwrap();
    assert!(second_backup.number > first_backup.number);
    assert_eq!(
        gateway
            .list_backups()
            .await
            .unwrap()
            .newest()
            .map(|backup| backup.number),
        Some(second_backup.number)
    );
    gateway.shutdown().await;
}

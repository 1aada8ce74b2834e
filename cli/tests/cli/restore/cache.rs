//! The steps of the restore test that concern a cache bucket.
#![allow(clippy::unwrap_used)]

use super::{object_body, output_text, run_admin};
use crate::common::{TestCluster, block_on};
use std::time::{Duration, Instant};
use tenfour_daemon::connect::{connect, read_local_cluster_section};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::{ClusterQuery, queries};

const BUCKET: &str = "blocks";
const OBJECT_COUNT: usize = 20;

fn admin(cluster: &TestCluster, command: &str) -> Result<String, String> {
    let output = run_admin(&cluster.data_dir, &command.split(' ').collect::<Vec<_>>());
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(output_text(&output)),
    }
}

fn cached_object_count(cluster: &TestCluster) -> u64 {
    let list = admin(cluster, "cache list --json").unwrap();
    serde_json::from_str::<serde_json::Value>(&list).unwrap()[0]["objects"]
        .as_u64()
        .unwrap()
}

/// Waits until the cache has freed this many stripes. Each object has one.
fn wait_until_freed(cluster: &TestCluster, stripe_count: u64) {
    let count_freed = async |metadata: &Metadata| {
        // An idle gateway publishes its watermarks only every ten seconds.
        cluster.client(0, BUCKET).delete("missing").await.ok()?;
        metadata
            .cluster_query(ClusterQuery::RefreshTime)
            .await
            .ok()?;
        let pages = metadata
            .query_all_groups(&queries::FreedCacheStripes { start: 0 })
            .await
            .ok()?;
        Some(pages.iter().map(|(_, page)| page.response.1).sum())
    };
    block_on(async {
        let metadata = connect(&read_local_cluster_section(&cluster.data_dir).unwrap())
            .await
            .unwrap();
        let started_at = Instant::now();
        while count_freed(&metadata).await < Some(stripe_count) {
            assert!(
                started_at.elapsed() < Duration::from_secs(120),
                "cached stripes were not freed"
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    });
}

pub(super) fn create_and_overfill(cluster: &TestCluster) {
    for bucket in ["kept", "history", "missing"] {
        admin(cluster, &format!("cache set {bucket} --expire-after 1s")).unwrap_err();
    }
    admin(cluster, "bucket create blocks").unwrap();
    admin(cluster, "cache set blocks --expire-after 0").unwrap_err();
    admin(cluster, "cache set blocks --expire-after 1h").unwrap();
    admin(
        cluster,
        "quota set --bucket blocks --objects 8 --bytes 100KB",
    )
    .unwrap();
    block_on(async {
        let client = cluster.client(0, BUCKET);
        let versioning =
            "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
                .to_owned();
        let result = client
            .ask("PUT", None, &[("versioning", "")], &[], versioning)
            .await;
        assert!(result.is_err_and(|error| error.to_string().contains("InvalidBucketState")));
        let error = client.put("large", object_body(2)).await.unwrap_err();
        assert!(error.to_string().contains("QuotaExceeded"), "{error}");
        for number in 0..OBJECT_COUNT {
            let key = number.to_string();
            client.put(&key, key.clone()).await.unwrap();
            assert_eq!(client.get_bytes(&key, None).await.unwrap(), key);
        }
        // Once this stripe is freed, the gateway's watermarks have passed all of them, and the
        // restore will count none as newer than the backup.
        client
            .delete(&(OBJECT_COUNT - 1).to_string())
            .await
            .unwrap();
    });
    let kept_count = cached_object_count(cluster);
    assert!((1..=8).contains(&kept_count), "{kept_count}");
    admin(cluster, "cache disable blocks").unwrap_err();
    wait_until_freed(cluster, OBJECT_COUNT as u64 - kept_count);
}

pub(super) fn expire_despite_backup(cluster: &TestCluster) {
    admin(cluster, "cache set blocks --expire-after 1s").unwrap();
    wait_until_freed(cluster, OBJECT_COUNT as u64);
}

/// The backup has objects whose stripes are gone, and that are far from their expiry.
pub(super) fn verify_restored(cluster: &TestCluster) {
    assert_eq!(cached_object_count(cluster), 0);
    let key = (OBJECT_COUNT - 2).to_string();
    let error =
        block_on(async { cluster.client(0, BUCKET).get_bytes(&key, None).await }).unwrap_err();
    assert!(error.to_string().contains("NoSuchKey"), "{error}");
    admin(cluster, "cache disable blocks").unwrap();
}

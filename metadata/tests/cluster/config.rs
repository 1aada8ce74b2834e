//! Tests a configuration of buckets and users that exceeds one message.

use crate::harness::Cluster;
use crate::members::wait_until_caught_up;
use crate::service::retry_until_decided;
use std::cell::Cell;
use tenfour_metadata_client::api::cluster::{IDENTITY_BYTES_MAX, IdentityChange};
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection, ClusterReply};
use tenfour_metadata_client::{ConfigScope, Metadata};

async fn set_documents(metadata: &Metadata, documents: &[(&str, &str)]) -> ClusterReply {
    let documents: Vec<_> = documents
        .iter()
        .map(|(name, text)| ((*name).to_owned(), Some((*text).to_owned())))
        .collect();
    retry_until_decided(async || {
        let revision = metadata.refresh_config().await?.identities.revision;
        let change = IdentityChange {
            revision,
            documents: documents.clone(),
            ..IdentityChange::default()
        };
        metadata
            .cluster(ClusterCommand::ChangeIdentities { change })
            .await
    })
    .await
}

/// Writes 5 MiB, which takes several pages.
async fn write_large_config(metadata: &Metadata) {
    for number in 0..25 {
        set_documents(
            metadata,
            &[(&format!("m/{number}"), &"x".repeat(205 << 10))],
        )
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paged_config_load_is_consistent_under_changes() {
    let mut cluster = Cluster::prepare_replicas(1, 2_000).await;
    cluster.start_all(true).await;
    let metadata = cluster.connect().await;
    write_large_config(&metadata).await;
    let too_large = "x".repeat(IDENTITY_BYTES_MAX);
    assert_eq!(
        set_documents(&metadata, &[("m/0", &too_large)]).await,
        Err(ClusterRejection::IdentityTooLarge)
    );

    // Documents `a` and `z` are on the first and the last page, and always change together.
    let write = async |number: u32| {
        set_documents(
            &metadata,
            &[("a", &number.to_string()), ("z", &number.to_string())],
        )
        .await
        .unwrap()
    };
    write(0).await;
    let (acknowledged, is_done) = (Cell::new(0), Cell::new(false));
    let writer_loop = async {
        while !is_done.get() {
            write(acknowledged.get() + 1).await;
            acknowledged.set(acknowledged.get() + 1);
        }
    };
    let loader_loop = async {
        while acknowledged.get() < 10 {
            let before = acknowledged.get();
            let config = cluster.connect().await.config();
            let documents = &config.identities.documents;
            assert_eq!((documents.len(), &documents["a"]), (27, &documents["z"]));
            assert!(
                documents["a"].parse::<u32>().unwrap() >= before,
                "an acknowledged change is missing"
            );
        }
        is_done.set(true);
    };
    tokio::join!(writer_loop, loader_loop);

    let full = retry_until_decided(async || metadata.refresh_config().await).await;
    let slots = retry_until_decided(async || {
        Metadata::connect_with(cluster.client_config(), ConfigScope::Slots).await
    })
    .await
    .config();
    assert_eq!((slots.version, &slots.slots), (full.version, &full.slots));
    assert!(slots.users.is_empty() && slots.identities.documents.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_replica_catches_up_and_clients_keep_entries() {
    let mut cluster = Cluster::prepare(1).await;
    cluster.start_all(true).await;
    let metadata = cluster.connect().await;
    cluster.stop(3).await;
    write_large_config(&metadata).await;
    for server in cluster.servers.values() {
        server.checkpoint().await;
    }
    cluster.start_one(3).await.unwrap();
    wait_until_caught_up(&metadata, 3).await;
    let before = retry_until_decided(async || metadata.refresh_config().await).await;

    cluster.stop(1).await;
    set_documents(&metadata, &[("a", "new")]).await.unwrap();
    let after = retry_until_decided(async || metadata.refresh_config().await).await;
    assert!(
        std::ptr::eq(
            &before.identities.documents["m/7"],
            &after.identities.documents["m/7"]
        ),
        "an unchanged entry was sent again"
    );
    assert!(after == cluster.connect().await.config() && after.identities.documents.len() == 26);
}

//! Tests of a cluster configuration (buckets and users) that is too large for one message. Clients
//! load such a configuration in several pages.

use crate::harness::Cluster;
use crate::members::wait_until_caught_up;
use crate::service::retry_until_outcome_known;
use std::cell::Cell;
use tenfour_metadata_client::api::cluster::{IAM_DOCUMENT_BYTES_MAX, IdentityChange};
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection, ClusterReply};
use tenfour_metadata_client::{ConfigScope, Metadata};

async fn set_iam_documents(metadata: &Metadata, documents: &[(&str, &str)]) -> ClusterReply {
    let documents: Vec<_> = documents
        .iter()
        .map(|(name, text)| ((*name).to_owned(), Some((*text).to_owned())))
        .collect();
    retry_until_outcome_known(async || {
        let expected_revision = metadata.refresh_config().await?.identities.revision;
        let change = IdentityChange {
            expected_revision,
            documents: documents.clone(),
            ..IdentityChange::default()
        };
        metadata
            .cluster_command(ClusterCommand::ChangeIdentities { change })
            .await
    })
    .await
}

/// Writes 5 MiB of IAM documents, so that the configuration takes several pages.
async fn write_large_config(metadata: &Metadata) {
    for document_number in 0..25 {
        set_iam_documents(
            metadata,
            &[(&format!("m/{document_number}"), &"x".repeat(205 << 10))],
        )
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn config_loaded_in_pages_is_consistent_despite_concurrent_changes() {
    let mut cluster = Cluster::new_unstarted_with_replicas(1, 2_000).await;
    cluster.start_all(true).await;
    let metadata = cluster.connect().await;
    write_large_config(&metadata).await;
    let oversized_text = "x".repeat(IAM_DOCUMENT_BYTES_MAX);
    assert_eq!(
        set_iam_documents(&metadata, &[("m/0", &oversized_text)]).await,
        Err(ClusterRejection::IdentityTooLarge)
    );

    // Document `a` is on the first page, and document `z` is on the last. They always change
    // together, so a consistent load sees the same value in both.
    let write_a_and_z = async |value: u32| {
        set_iam_documents(
            &metadata,
            &[("a", &value.to_string()), ("z", &value.to_string())],
        )
        .await
        .unwrap()
    };
    write_a_and_z(0).await;
    let last_acknowledged_value = Cell::new(0);
    let is_done = Cell::new(false);
    let writer_loop = async {
        while !is_done.get() {
            write_a_and_z(last_acknowledged_value.get() + 1).await;
            last_acknowledged_value.set(last_acknowledged_value.get() + 1);
        }
    };
    let loader_loop = async {
        while last_acknowledged_value.get() < 10 {
            let min_expected_value = last_acknowledged_value.get();
            let config = cluster.connect().await.config();
            let documents = &config.identities.documents;
            assert_eq!((documents.len(), &documents["a"]), (27, &documents["z"]));
            assert!(
                documents["a"].parse::<u32>().unwrap() >= min_expected_value,
                "an acknowledged change is missing"
            );
        }
        is_done.set(true);
    };
    tokio::join!(writer_loop, loader_loop);

    let full_config = retry_until_outcome_known(async || metadata.refresh_config().await).await;
    let routing_config = retry_until_outcome_known(async || {
        Metadata::connect_with_scope(cluster.client_options(), ConfigScope::RoutingOnly).await
    })
    .await
    .config();
    assert_eq!(
        (routing_config.version, &routing_config.key_slot_owners),
        (full_config.version, &full_config.key_slot_owners)
    );
    assert!(routing_config.users.is_empty() && routing_config.identities.documents.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_replica_catches_up_and_unchanged_config_entries_are_not_resent() {
    let mut cluster = Cluster::new_unstarted(1).await;
    cluster.start_all(true).await;
    let metadata = cluster.connect().await;
    cluster.stop_replica(3).await;
    write_large_config(&metadata).await;
    for server in cluster.servers.values() {
        server.request_checkpoints().await;
    }
    cluster.start_replica(3).await.unwrap();
    wait_until_caught_up(&metadata, 3).await;
    let old_config = retry_until_outcome_known(async || metadata.refresh_config().await).await;

    cluster.stop_replica(1).await;
    set_iam_documents(&metadata, &[("a", "new")]).await.unwrap();
    let new_config = retry_until_outcome_known(async || metadata.refresh_config().await).await;
    assert!(
        std::ptr::eq(
            &old_config.identities.documents["m/7"],
            &new_config.identities.documents["m/7"]
        ),
        "an unchanged IAM document was sent to the client again"
    );
    assert!(
        new_config == cluster.connect().await.config()
            && new_config.identities.documents.len() == 26
    );
}

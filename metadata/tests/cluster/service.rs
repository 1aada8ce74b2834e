//! Tests of the metadata service's guarantees to its clients while all replicas are healthy.
//!
//! A gateway registers with the service by acquiring a lease, and sends its commands under that
//! lease. It periodically publishes watermarks, which tell the service which of the gateway's
//! commands and reads have completed.

use crate::harness::{
    Cluster, NODE_DOWN_AFTER, ObjectWriter, ROOT_ACCESS_KEY, TIMEOUT, cluster_key, fetch_status,
    read_from_bucket,
};
use futures::StreamExt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::{
    BucketSettings, ClusterSuccess, GcProgress, Heartbeat, ObjectLock, RepairProgress,
};
use tenfour_metadata_client::api::index::{
    IndexCommand, IndexResponse, IndexSuccess, StripeSelector,
};
use tenfour_metadata_client::api::jobs::JobChange;
use tenfour_metadata_client::api::{
    ClusterCommand, ClusterQuery, ClusterRejection, ClusterResponse, IndexQuery, IndexRejection,
    ListEntry, ListRequest, Precondition,
};
use tenfour_metadata_client::{GroupStatus, Metadata, MetadataClientOptions, MetadataError};
use tenfour_placement::NodeState;
use tenfour_rdma::ClusterKey;
use tenfour_types::{
    Body, BucketName, ClusterId, ConfigVersion, Digest, DiskId, ETag, Epoch, Extent, NodeId,
    PlacementGroupId, StripeRow, Versioning,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commit_is_immediately_visible_to_other_client() {
    let cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    let other_client = cluster.connect().await;
    for etag_byte in 0..50u8 {
        let key = format!("key-{}", etag_byte % 5);
        writer.put_object(&key, etag_byte).await;
        let object = read_from_bucket(&other_client, &writer.bucket, &key)
            .await
            .unwrap();
        assert_eq!(object.manifest.etag.md5[0], etag_byte);
    }
    let request = ListRequest {
        bucket: writer.bucket.id,
        prefix: "key-".to_owned(),
        delimiter: None,
        after: Some("key-0".to_owned()),
        limit: 3,
    };
    let (_, page) = other_client.list_objects(request).await.unwrap();
    assert_eq!(
        page.entries
            .iter()
            .map(ListEntry::sort_key)
            .collect::<Vec<_>>(),
        ["key-1", "key-2", "key-3"]
    );
    assert!(page.has_more);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_command_applies_once() {
    let cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    let command_ticket = writer.lease.allocate_command();
    let put_envelope = writer.put_command(command_ticket.id(), "key", 1, Precondition::Absent);
    let group = writer.group_of("key");
    let first_reply = writer
        .metadata
        .commit(group, put_envelope.clone())
        .await
        .unwrap();
    assert_eq!(first_reply, Ok(IndexSuccess::Done));
    writer.put_object("key", 2).await;
    assert_eq!(
        writer.metadata.commit(group, put_envelope).await.unwrap(),
        first_reply
    );
    assert_eq!(writer.read_etag_byte("key").await, Some(2));
    let conflicting_put = writer.put_command(
        writer.lease.allocate_command().id(),
        "key",
        3,
        Precondition::Absent,
    );
    assert_eq!(
        writer
            .metadata
            .commit(group, conflicting_put)
            .await
            .unwrap(),
        Err(IndexRejection::PreconditionFailed)
    );
}

/// So many commands wait that each group has several entries in flight.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_of_commands_is_committed() {
    let cluster = Cluster::start().await;
    let writer = &ObjectWriter::new(cluster.connect().await).await;
    let put = async |number: u16| writer.put_object(&number.to_string(), number as u8).await;
    futures::future::join_all((0..2000).map(put)).await;
    for number in 0..2000_u16 {
        assert_eq!(
            writer.read_etag_byte(&number.to_string()).await,
            Some(number as u8)
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_commands_share_log_entries() {
    let cluster = Cluster::start().await;
    let writer = std::sync::Arc::new(ObjectWriter::new(cluster.connect().await).await);
    let initial_entry_count = total_applied_entries(&writer.metadata).await;
    let tasks = (0..64).map(|task_number| {
        let writer = std::sync::Arc::clone(&writer);
        tokio::spawn(async move {
            for write_number in 0..8 {
                writer
                    .put_object(&format!("{task_number}/{write_number}"), task_number)
                    .await;
            }
        })
    });
    for task_result in futures::future::join_all(tasks).await {
        task_result.unwrap();
    }
    for task_number in 0..64 {
        assert_eq!(
            writer.read_etag_byte(&format!("{task_number}/7")).await,
            Some(task_number)
        );
    }
    let new_entry_count = total_applied_entries(&writer.metadata).await - initial_entry_count;
    assert!(
        new_entry_count < 400,
        "512 commands took {new_entry_count} log entries"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stripe_index_backfill_completes_automatically() {
    let cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    for object_number in 0..9 {
        write_object_with_stripe(&writer, object_number).await;
    }
    let mut indexed_row_count = 0;
    for group in writer.metadata.index_groups() {
        let query_group = async |query| writer.metadata.query(group, query).await.unwrap().response;
        let IndexResponse::Stripes(stripe_rows) = query_group(IndexQuery::Stripes {
            after: None,
            limit: 99,
        })
        .await
        else {
            panic!()
        };
        let selectors: Vec<StripeSelector> = stripe_rows
            .iter()
            .map(|row| StripeSelector::PlacementGroup(row.group))
            .collect();
        let query = IndexQuery::StripesMatching {
            selectors,
            after: None,
            limit: 99,
        };
        let start_time = Instant::now();
        let mut rows_from_secondary_index = loop {
            match query_group(query.clone()).await {
                IndexResponse::StripesMatching(Some(page)) => break page.items,
                IndexResponse::StripesMatching(None) => assert!(start_time.elapsed() < TIMEOUT),
                other => panic!("{other:?}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        rows_from_secondary_index.sort_by_key(|row| row.id);
        assert_eq!(rows_from_secondary_index, stripe_rows);
        indexed_row_count += rows_from_secondary_index.len();
    }
    assert_eq!(indexed_row_count, 9);
}

/// Commits an object that has one stripe. `object_number` selects the object's key and the stripe's
/// placement group. No shards are stored.
async fn write_object_with_stripe(writer: &ObjectWriter, object_number: u8) {
    let key = format!("key-{object_number}");
    let group = writer.group_of(&key);
    let command_ticket = writer.lease.allocate_command();
    let mut stripe_ticket = writer.lease.allocate_stripe(group);
    let mut envelope =
        writer.put_command(command_ticket.id(), &key, object_number, Precondition::None);
    let IndexCommand::PutObject {
        manifest, stripes, ..
    } = &mut envelope.command
    else {
        panic!("unexpected command type")
    };
    manifest.size = 10;
    manifest.body = Body::Extents(vec![Extent {
        stripe: stripe_ticket.id(),
        offset: 0,
        bytes: 10,
    }]);
    stripes.push(StripeRow {
        id: stripe_ticket.id(),
        group: PlacementGroupId(object_number.into()),
        epoch: Epoch(1),
        data_bytes: 10,
        live_bytes: 0,
        digests: [Digest([7; 16]); 14],
        overrides: Vec::new(),
    });
    stripe_ticket.mark_commit_sent();
    writer
        .metadata
        .commit(group, envelope)
        .await
        .unwrap()
        .unwrap();
    stripe_ticket.mark_committed();
    command_ticket.mark_decided();
}

async fn total_applied_entries(metadata: &Metadata) -> u64 {
    let status = fetch_status(metadata).await;
    metadata
        .index_groups()
        .iter()
        .map(|group| status.group_status(*group).unwrap().applied_index)
        .sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn create_bucket_returns_only_after_all_groups_have_the_new_config() {
    let cluster = Cluster::start().await;
    let metadata = cluster.connect().await;
    let name = BucketName::new("fenced").unwrap();
    let create_command = ClusterCommand::CreateBucket {
        name,
        owner_access_key: "root".to_owned(),
        created_ms: 1,
    };
    let Ok(ClusterSuccess::Bucket(bucket)) = metadata
        .cluster_command(create_command.clone())
        .await
        .unwrap()
    else {
        panic!()
    };
    let ClusterResponse::Status(status) =
        metadata.cluster_query(ClusterQuery::Status).await.unwrap()
    else {
        panic!()
    };
    assert_eq!(status.fences_pending, []);
    let config = metadata.refresh_config().await.unwrap();
    assert_eq!(config.buckets.values().next(), Some(&bucket));
    // An unchanged configuration is not sent again.
    let query_config_since = async |known_version| {
        metadata
            .cluster_query(ClusterQuery::ConfigSince { known_version })
            .await
            .unwrap()
    };
    assert_eq!(
        query_config_since(config.version).await,
        ClusterResponse::ConfigUpToDate
    );
    let older_version = ConfigVersion(config.version.0 - 1);
    assert_eq!(
        query_config_since(older_version).await,
        ClusterResponse::ConfigIsPaged
    );
    assert!(std::sync::Arc::ptr_eq(
        &metadata.refresh_config().await.unwrap(),
        &metadata.config()
    ));
    let query = tenfour_metadata_client::api::IndexQuery::IsEmpty { bucket: bucket.id };
    for group in metadata.index_groups() {
        assert_eq!(
            metadata
                .query(group, query.clone())
                .await
                .unwrap()
                .config_version,
            config.version
        );
    }
    let expected_rejection = ClusterRejection::BucketOwnedByYou;
    assert_eq!(
        metadata.cluster_command(create_command).await.unwrap(),
        Err(expected_rejection)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_key_and_wrong_cluster_are_rejected() {
    let cluster = Cluster::start().await;
    cluster.connect().await;
    let valid_options = cluster.client_options();
    let wrong_key_options = MetadataClientOptions {
        cluster_key: ClusterKey::from_bytes([8; 32]),
        ..valid_options.clone()
    };
    let wrong_cluster_options = MetadataClientOptions {
        cluster: ClusterId([9; 16]),
        ..valid_options.clone()
    };
    for wrong_options in [wrong_key_options, wrong_cluster_options] {
        let error = Metadata::connect(wrong_options).await.err();
        assert!(
            matches!(error, Some(MetadataError::ClusterMismatch(_))),
            "{error:?}"
        );
    }
    assert!(
        Metadata::connect(MetadataClientOptions {
            cluster_key: cluster_key(),
            ..valid_options
        })
        .await
        .is_ok()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_is_marked_down_when_silent_and_up_when_heartbeats_resume() {
    let cluster = Cluster::start().await;
    let metadata = cluster.connect().await;
    let node = NodeId(1);
    let register_command = ClusterCommand::RegisterNode {
        node,
        endpoints: vec!["tcp:127.0.0.1:1".to_owned()],
        rack: "r".to_owned(),
        disks: vec![(DiskId(1), 1)],
    };
    metadata
        .cluster_command(register_command.clone())
        .await
        .unwrap()
        .unwrap();
    let repair_progress = RepairProgress {
        shards_left: 3,
        ..RepairProgress::default()
    };
    let gc_progress = GcProgress {
        copies_tombstoned: 7,
        ..GcProgress::default()
    };
    let make_heartbeat = || Heartbeat {
        node,
        epoch: metadata.map().epoch,
        repair: repair_progress,
        gc: gc_progress,
        ..Heartbeat::default()
    };
    // The client learns the node's state from the cluster map updates that it receives in the
    // background.
    let reaches_state_in_time = async |expected_state: NodeState, should_send_heartbeats: bool| {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            if should_send_heartbeats {
                let _ = metadata.send_heartbeat(make_heartbeat()).await;
            }
            if metadata
                .map()
                .nodes
                .get(&node)
                .is_some_and(|node_entry| node_entry.state == expected_state)
            {
                return true;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        false
    };
    assert!(reaches_state_in_time(NodeState::Up, true).await);
    assert!(
        reaches_state_in_time(NodeState::Down, false).await,
        "a silent node was not marked down"
    );
    assert!(
        reaches_state_in_time(NodeState::Up, true).await,
        "a node with heartbeats was not marked up"
    );
    // A node that registers again is marked up immediately, regardless of its last heartbeat.
    assert!(reaches_state_in_time(NodeState::Down, false).await);
    loop {
        let start_time = Instant::now();
        let register_reply = metadata
            .cluster_command(register_command.clone())
            .await
            .unwrap()
            .unwrap();
        tokio::time::sleep(Duration::from_millis(600)).await;
        let map = metadata.refresh_map().await.unwrap();
        // On a busy machine, `NODE_DOWN_AFTER` may already have passed, so the node may correctly
        // be down again. In that case, skip the check and retry.
        if start_time.elapsed() < NODE_DOWN_AFTER {
            assert_eq!(
                (map.nodes[&node].state, ClusterSuccess::Epoch(map.epoch)),
                (NodeState::Up, register_reply)
            );
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_time_follows_majority_clock_once_object_lock_is_used() {
    let cluster = Cluster::start().await;
    let metadata = cluster.connect().await;
    for node_number in 1..=3 {
        let endpoints = Vec::new();
        let rack = "r".to_owned();
        let disks = vec![(DiskId(node_number), 1)];
        let register_command = ClusterCommand::RegisterNode {
            node: NodeId(node_number),
            endpoints,
            rack,
            disks,
        };
        metadata
            .cluster_command(register_command)
            .await
            .unwrap()
            .unwrap();
    }
    // One node's clock is ten years ahead.
    let correct_clock_ms = 1_800_000_000_000;
    let fast_clock_ms = 2_100_000_000_000;
    let send_heartbeats = async || {
        for (node, clock_ms) in
            (1..)
                .map(NodeId)
                .zip([correct_clock_ms, fast_clock_ms, correct_clock_ms])
        {
            let _ = metadata
                .send_heartbeat(Heartbeat {
                    node,
                    clock_ms,
                    ..Heartbeat::default()
                })
                .await;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let query_cluster_time_ms = async |group| match metadata
        .query(group, IndexQuery::Time)
        .await
        .unwrap()
        .response
    {
        IndexResponse::Time(time_ms) => time_ms,
        other => panic!("{other:?}"),
    };
    let groups = metadata.index_groups();
    for _ in 0..20 {
        send_heartbeats().await;
    }
    assert_eq!(
        query_cluster_time_ms(groups[0]).await,
        0,
        "the cluster time should stay unset until a bucket with Object Lock is created"
    );
    let name = BucketName::new("vault").unwrap();
    let object_lock = Some(ObjectLock::default());
    let settings = BucketSettings {
        versioning: Versioning::Enabled,
        object_lock,
        ..BucketSettings::default()
    };
    let create_command = ClusterCommand::CreateBucketWithSettings {
        name,
        owner_access_key: ROOT_ACCESS_KEY.to_owned(),
        created_ms: 1,
        settings,
    };
    metadata
        .cluster_command(create_command)
        .await
        .unwrap()
        .unwrap();
    let deadline = Instant::now() + TIMEOUT;
    for group in groups {
        while query_cluster_time_ms(group).await == 0 {
            assert!(
                Instant::now() < deadline,
                "timed out waiting for a metadata group to commit the cluster time"
            );
            send_heartbeats().await;
        }
        assert!(
            (correct_clock_ms..correct_clock_ms + 120_000)
                .contains(&query_cluster_time_ms(group).await)
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_opening_its_disks_is_down_despite_heartbeats() {
    let cluster = Cluster::start().await;
    let metadata = cluster.connect().await;
    let node = NodeId(1);
    let endpoints = Vec::new();
    let rack = "r".to_owned();
    let disks = vec![(DiskId(1), 1)];
    let register_command = ClusterCommand::RegisterNode {
        node,
        endpoints,
        rack,
        disks,
    };
    metadata
        .cluster_command(register_command)
        .await
        .unwrap()
        .unwrap();
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let heartbeat = Heartbeat {
            node,
            is_opening: true,
            ..Heartbeat::default()
        };
        let _ = metadata.send_heartbeat(heartbeat).await;
        let response = metadata.cluster_query(ClusterQuery::Status).await.unwrap();
        let ClusterResponse::Status(status) = response else {
            panic!("{response:?}")
        };
        // A recent heartbeat shows that the node is down because it is opening its disks, not
        // because it is silent.
        let heartbeat_age = status
            .node_silence_ms
            .get(&node)
            .map(|silent_ms| Duration::from_millis(*silent_ms));
        let has_recent_heartbeat = heartbeat_age.is_some_and(|age| age < NODE_DOWN_AFTER);
        if status.map.nodes[&node].state == NodeState::Down && has_recent_heartbeat {
            return;
        }
        assert!(Instant::now() < deadline, "{status:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readmitted_node_is_not_marked_out_before_the_full_timeout() {
    let mut cluster = Cluster::new_unstarted(2_000).await;
    let node_out_after = Duration::from_secs(4);
    let start_futures = futures::future::join_all((1..=3).map(async |id| {
        let mut config = cluster.server_config(id);
        (config.may_bootstrap, config.node_out_after) = (id == 1, Some(node_out_after));
        (
            id,
            tenfour_metadata::MetadataServer::start(config)
                .await
                .unwrap(),
        )
    }));
    cluster.servers = start_futures.await.into_iter().collect();
    let metadata = cluster.connect().await;
    let node = NodeId(1);
    let endpoints = Vec::new();
    let rack = "r".to_owned();
    let disks = vec![(DiskId(1), 1)];
    let register_command = ClusterCommand::RegisterNode {
        node,
        endpoints,
        rack,
        disks,
    };
    metadata
        .cluster_command(register_command)
        .await
        .unwrap()
        .unwrap();
    let wait_until_out = async || {
        let deadline = Instant::now() + TIMEOUT;
        while metadata.refresh_map().await.unwrap().nodes[&node].state != NodeState::Out {
            assert!(
                Instant::now() < deadline,
                "timed out waiting for a silent node to be marked out"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    wait_until_out().await;
    let readmitted_at = Instant::now();
    let readmit_command = ClusterCommand::SetNodeState {
        node,
        state: NodeState::Up,
    };
    metadata
        .cluster_command(readmit_command)
        .await
        .unwrap()
        .unwrap();
    wait_until_out().await;
    assert!(
        readmitted_at.elapsed() > node_out_after,
        "the readmitted node was marked out again after only {:?}",
        readmitted_at.elapsed()
    );

    // A maintenance window keeps the node in, until the window ends by itself.
    let window = 2 * node_out_after;
    let window_started_at = Instant::now();
    let now = std::time::UNIX_EPOCH.elapsed().unwrap();
    let change = JobChange::Maintenance {
        until_ms: (now + window).as_millis() as u64,
    };
    for command in [
        ClusterCommand::ChangeJobs { change },
        ClusterCommand::SetNodeState {
            node,
            state: NodeState::Up,
        },
    ] {
        metadata.cluster_command(command).await.unwrap().unwrap();
    }
    wait_until_out().await;
    assert!(window_started_at.elapsed() >= window - Duration::from_millis(10));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_watermark_does_not_pass_a_command_whose_outcome_is_unknown() {
    let cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    let group = writer.group_of("key");
    let command_ticket = writer.lease.allocate_command();
    let put_envelope = writer.put_command(command_ticket.id(), "key", 1, Precondition::None);
    assert_eq!(
        writer
            .metadata
            .commit(group, put_envelope.clone())
            .await
            .unwrap(),
        Ok(IndexSuccess::Done)
    );
    writer.put_object("other", 2).await;
    writer.lease.publish_watermarks().await.unwrap();
    assert_eq!(
        writer
            .metadata
            .commit(group, put_envelope.clone())
            .await
            .unwrap(),
        Ok(IndexSuccess::Done)
    );
    command_ticket.mark_decided();
    writer.lease.publish_watermarks().await.unwrap();
    assert_eq!(
        writer.metadata.commit(group, put_envelope).await.unwrap(),
        Err(IndexRejection::BelowWatermark)
    );
    let put_after_lease_end = writer.put_command(
        writer.lease.allocate_command().id(),
        "key",
        3,
        Precondition::None,
    );
    writer.lease.clone().end().await.unwrap();
    assert_eq!(
        writer
            .metadata
            .commit(group, put_after_lease_end)
            .await
            .unwrap(),
        Err(IndexRejection::LeaseEnded)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_backlog_of_overwritten_data_is_freed_after_read_ends() {
    let cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    let group = writer.group_of("key");
    let query_pending_release = async || {
        writer
            .metadata
            .query(group, IndexQuery::PendingRelease)
            .await
            .unwrap()
            .response
    };
    let (_, read_guard) = writer
        .lease
        .query(group, IndexQuery::PendingRelease)
        .await
        .unwrap();
    futures::stream::iter(0..4_000)
        .for_each_concurrent(256, |_| writer.put_object("key", 1))
        .await;
    assert!(matches!(
        query_pending_release().await,
        IndexResponse::PendingRelease(Some(_))
    ));
    drop(read_guard);
    // Publishing the watermarks tells the metadata group that the read has ended. After each
    // publication, the group frees only some of the overwritten data, depending on its load. Repeat
    // until none is left.
    let deadline = Instant::now() + TIMEOUT;
    while query_pending_release().await != IndexResponse::PendingRelease(None) {
        assert!(
            Instant::now() < deadline,
            "{:?}",
            query_pending_release().await
        );
        writer.lease.publish_watermarks().await.unwrap();
    }
}

/// Retries an idempotent request until its outcome is known. Retries are needed because committing
/// a large Raft entry can time out on a busy machine.
pub async fn retry_until_outcome_known<T>(
    send_request: impl AsyncFn() -> Result<T, MetadataError>,
) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match send_request().await {
            Ok(outcome) => return outcome,
            Err(error) => assert!(
                error.is_retryable() && Instant::now() < deadline,
                "{error:?}"
            ),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_larger_than_a_raft_entry_is_rejected() {
    let cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    let group = writer.group_of("large");
    let put_with_if_match = |etag_count: usize| {
        let etag = ETag {
            md5: [9; 16],
            parts: Some(1),
        };
        writer.put_command(
            writer.lease.allocate_command().id(),
            "large",
            1,
            Precondition::Match(vec![etag; etag_count]),
        )
    };
    // Commands just below the size limit are committed, and then fail their precondition. Each
    // takes one log entry, which must reach all replicas.
    for _ in 0..6 {
        let reply = retry_until_outcome_known(async || {
            writer
                .metadata
                .commit(group, put_with_if_match(57_000))
                .await
        })
        .await;
        assert_eq!(reply, Err(IndexRejection::NoSuchKey));
    }
    let commit_result = writer
        .metadata
        .commit(group, put_with_if_match(60_000))
        .await;
    assert!(
        matches!(commit_result, Err(MetadataError::Rejected(_))),
        "{commit_result:?}"
    );
    writer.put_object("large", 2).await;
    assert_eq!(writer.read_etag_byte("large").await, Some(2));
    let has_all_entries = |group_status: &GroupStatus| {
        group_status.group == group && group_status.last_log_index >= 7
    };
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let status = fetch_status(&writer.metadata).await;
        if status
            .replicas
            .iter()
            .all(|(_, replica)| replica.groups.iter().any(has_all_entries))
        {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "the entries did not reach all replicas: {status:?}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_holder_sends_keepalives_and_learns_of_expiry() {
    let cluster = Cluster::start().await;
    let metadata = cluster.connect().await;
    let lease = metadata.acquire_lease("quiet").await.unwrap();
    tokio::time::sleep(Duration::from_millis(300)).await;
    let published_at = Instant::now();
    lease.publish_watermarks().await.unwrap();
    let ClusterResponse::Status(status) =
        metadata.cluster_query(ClusterQuery::Status).await.unwrap()
    else {
        panic!()
    };
    let keepalive_age = Duration::from_millis(status.holder_silence_ms[&lease.id()]);
    assert!(keepalive_age <= published_at.elapsed(), "{keepalive_age:?}");
    assert!(!lease.is_ended());
    // End the lease without telling the client that holds it. That client sends no commands, so it
    // can find out only from the response to a keepalive. `publish_watermarks` sends one.
    let end_lease_command = ClusterCommand::EndLease { lease: lease.id() };
    metadata
        .cluster_command(end_lease_command)
        .await
        .unwrap()
        .unwrap();
    lease.publish_watermarks().await.unwrap();
    assert!(lease.is_ended());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_connections_use_tcp_keepalive() {
    let cluster = Cluster::start().await;
    let _metadata = cluster.connect().await;
    let SocketAddr::V4(replica_address) = cluster.addresses[&1] else {
        panic!()
    };
    let hex_address = format!(
        "{:08X}:{:04X}",
        u32::from_ne_bytes(replica_address.ip().octets()),
        replica_address.port()
    );
    let deadline = Instant::now() + TIMEOUT;
    loop {
        // After the row number, the columns are: local address, remote address, state (01 is
        // established), queue sizes, and active timer (00 is none, 02 is keepalive).
        let socket_table = std::fs::read_to_string("/proc/self/net/tcp").unwrap();
        let rows = socket_table
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>());
        let active_timer_codes: Vec<&str> = rows
            .filter(|row| row[1] == hex_address && row[3] == "01")
            .map(|row| &row[5][..2])
            .collect();
        if !active_timer_codes.is_empty() && !active_timer_codes.contains(&"00") {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "some connection has no keepalive timer; timer codes: {active_timer_codes:?}"
        );
        // A newly accepted connection has no timer yet.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

//! Tests that a cluster is bootstrapped only when that is safe, and that a metadata replica that
//! lost its data cannot rejoin under its old id.
//!
//! After a bootstrap, each replica writes *bootstrap marker* files outside its data directory. A
//! replica does not bootstrap again while any of its marker files exists.

use crate::harness::{CLUSTER_ID, Cluster, ObjectWriter, ROOT_ACCESS_KEY, TIMEOUT, free_address};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tenfour_metadata::{MetadataServer, MetadataServerConfig, StartError};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_with_lost_store_cannot_reuse_its_id() {
    let mut cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    writer.put_object("key", 1).await;
    cluster.stop_replica(3).await;

    // If only the log is lost, the replica detects the loss from its own directory.
    let log_dir = cluster.replica_dir(3).join("log");
    let renamed_log_dir = cluster.replica_dir(3).join("aside");
    std::fs::rename(&log_dir, &renamed_log_dir).unwrap();
    let error = cluster.start_replica(3).await.unwrap_err();
    assert!(matches!(error, StartError::Identity(_)), "{error}");
    assert!(error.to_string().contains("replace_lost = true"), "{error}");

    // If the whole directory is lost, the replica learns of the loss from its peers.
    std::fs::remove_dir_all(cluster.replica_dir(3)).unwrap();
    let error = cluster.start_replica(3).await.unwrap_err();
    assert!(matches!(error, StartError::LostStore { id: 3 }), "{error}");
    assert!(error.to_string().contains("replace_lost = true"), "{error}");
    let bootstrap_config = MetadataServerConfig {
        may_bootstrap: true,
        ..cluster.server_config(3)
    };
    let error = MetadataServer::start(bootstrap_config).await.err().unwrap();
    assert!(
        matches!(
            error,
            StartError::LostStore { .. } | StartError::ClusterExists { .. }
        ),
        "{error}"
    );
    writer.put_object("key", 2).await;
    assert_eq!(writer.read_etag_byte("key").await, Some(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_rejects_second_bootstrap_foreign_directory_and_busy_port() {
    let mut cluster = Cluster::start().await;
    cluster.connect().await;
    let new_replica_config = |cluster: &Cluster, id| {
        let mut config = MetadataServerConfig {
            may_bootstrap: true,
            id,
            dir: cluster.replica_dir(id),
            ..cluster.server_config(1)
        };
        config.listen_address = free_address();
        config.peers.insert(id, config.listen_address.into());
        config
    };
    let error = MetadataServer::start(new_replica_config(&cluster, 4))
        .await
        .err()
        .unwrap();
    assert!(matches!(error, StartError::ClusterExists { .. }), "{error}");

    cluster.stop_replica(2).await;
    let config_with_replica_2_dir = MetadataServerConfig {
        dir: cluster.replica_dir(2),
        ..new_replica_config(&cluster, 5)
    };
    let error = MetadataServer::start(config_with_replica_2_dir)
        .await
        .err()
        .unwrap();
    assert!(
        error.to_string().contains("belongs to replica 2"),
        "{error}"
    );
    let port_in_use_config = MetadataServerConfig {
        listen_address: cluster.addresses[&1],
        ..cluster.server_config(2)
    };
    let error = MetadataServer::start(port_in_use_config)
        .await
        .err()
        .unwrap();
    assert!(matches!(error, StartError::Listen { .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_cluster_is_not_bootstrapped_again_automatically() {
    let mut cluster = Cluster::start().await;
    cluster.connect().await;
    let marker_paths = [1, 2, 3].map(|id| cluster.bootstrap_marker_paths(id));
    let start_time = Instant::now();
    let is_marker_fully_written =
        |marker_path| std::fs::read_to_string(marker_path).is_ok_and(|text| text.ends_with('\n'));
    while !marker_paths.iter().flatten().all(is_marker_fully_written) {
        assert!(
            start_time.elapsed() < TIMEOUT,
            "not all bootstrap markers were written"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.stop_all().await;
    // Simulate unmounted data disks by removing the replicas' directories.
    for id in 1..=3 {
        std::fs::remove_dir_all(cluster.replica_dir(id)).unwrap();
    }
    // Without `may_bootstrap`, every replica reports the data loss and fails to start.
    let start_futures = [1, 2, 3].map(|id| MetadataServer::start(cluster.server_config(id)));
    for result in futures::future::join_all(start_futures).await {
        let error = result
            .err()
            .expect("a replica started although it lost all its data");
        assert!(
            matches!(&error, StartError::AlreadyBootstrapped { .. }),
            "{error}"
        );
    }

    // Set `may_bootstrap` on replica 2, which did not bootstrap the original cluster. The replica
    // must fail to start until all its bootstrap marker files are removed.
    let start_tasks = [1, 3].map(|id| tokio::spawn(start_with_retries(cluster.server_config(id))));
    let config = MetadataServerConfig {
        may_bootstrap: true,
        ..cluster.server_config(2)
    };
    let marker_paths = cluster.bootstrap_marker_paths(2);
    let assert_bootstrap_rejected = async |expected_marker_paths: &[PathBuf]| {
        let error = MetadataServer::start(config.clone()).await.err().unwrap();
        assert!(
            !error.is_retryable() && error.to_string().contains("restore-metadata"),
            "{error}"
        );
        let StartError::AlreadyBootstrapped {
            markers: marker_paths,
        } = error
        else {
            panic!("{error}")
        };
        assert_eq!(marker_paths, expected_marker_paths);
    };
    assert_bootstrap_rejected(&marker_paths).await;
    std::fs::remove_file(&marker_paths[0]).unwrap();
    // An unreadable marker file counts as present. Simulate one by putting a directory in its
    // place.
    std::fs::remove_file(&marker_paths[1]).unwrap();
    std::fs::create_dir(&marker_paths[1]).unwrap();
    assert_bootstrap_rejected(&marker_paths[1..]).await;
    std::fs::remove_dir(&marker_paths[1]).unwrap();
    cluster
        .servers
        .insert(2, MetadataServer::start(config).await.unwrap());
    for (id, start_task) in [1, 3].into_iter().zip(start_tasks) {
        cluster.servers.insert(id, start_task.await.unwrap());
    }
    cluster.connect().await;
}

/// Starts a replica and retries on `AlreadyBootstrapped`, as a process supervisor would.
async fn start_with_retries(config: MetadataServerConfig) -> MetadataServer {
    loop {
        match MetadataServer::start(config.clone()).await {
            Ok(server) => return server,
            Err(error) => assert!(
                matches!(error, StartError::AlreadyBootstrapped { .. }),
                "{error}"
            ),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_user_is_required_only_until_bootstrap_completes() {
    let mut cluster = Cluster::new_unstarted(2_000).await;
    cluster.start_replicas_concurrently(&[2, 3], false).await;
    let config_without_root = MetadataServerConfig {
        may_bootstrap: true,
        root_user: None,
        ..cluster.server_config(1)
    };
    let marker_path = &config_without_root.bootstrap_marker_paths[0];
    std::fs::write(marker_path, "another cluster\n").unwrap();
    let error = MetadataServer::start(config_without_root.clone())
        .await
        .err()
        .unwrap();
    assert!(matches!(error, StartError::NoRootUser), "{error}");

    // Start replica 1 and stop it at once, which usually interrupts the bootstrap. Resuming an
    // interrupted bootstrap also requires the root user.
    cluster.start_replica(1).await.unwrap();
    cluster.stop_replica(1).await;
    match MetadataServer::start(config_without_root.clone()).await {
        Ok(server) => drop(cluster.servers.insert(1, server)),
        Err(StartError::NoRootUser) => cluster.start_replica(1).await.unwrap(),
        Err(error) => panic!("{error}"),
    }
    assert!(
        cluster
            .connect()
            .await
            .config()
            .users
            .contains_key(ROOT_ACCESS_KEY)
    );

    let start_time = Instant::now();
    while std::fs::read_to_string(marker_path).unwrap() != format!("{CLUSTER_ID}\n") {
        assert!(
            start_time.elapsed() < TIMEOUT,
            "replica 1 did not write the cluster id to its bootstrap marker"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.stop_replica(1).await;
    // Even without bootstrap markers, the replica knows from its store that the cluster exists, so
    // it needs no root user.
    let config_without_markers = MetadataServerConfig {
        bootstrap_marker_paths: Vec::new(),
        ..config_without_root
    };
    cluster.servers.insert(
        1,
        MetadataServer::start(config_without_markers).await.unwrap(),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flipped_bit_in_log_is_detected() {
    let mut cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    for number in 0..50 {
        writer.put_object(&format!("key-{number}"), number).await;
    }
    cluster.stop_replica(2).await;
    let db_path = cluster.replica_dir(2).join("log/db");
    let mut db_contents = std::fs::read(&db_path).unwrap();
    let key_offset = db_contents
        .windows(6)
        .position(|window| window == b"key-20")
        .expect("the Raft log file should contain the entry for key-20");
    db_contents[key_offset + 4] ^= 1;
    std::fs::write(&db_path, db_contents).unwrap();
    let error = cluster.start_replica(2).await.unwrap_err();
    assert!(error.to_string().contains("replace_lost = true"), "{error}");
    writer.put_object("key-20", 99).await;
    assert_eq!(writer.read_etag_byte("key-20").await, Some(99));
}

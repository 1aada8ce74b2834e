//! Tests of a storage node's shard service, with real disks and the real `shm` and `tcp`
//! transports.
//!
//! To store a shard, a client writes its record (header and payload) into a *staging slot*, which
//! is a buffer on the node. A *grant* gives the other end of a connection RDMA write access to a
//! buffer.

mod backups;
mod disks;
mod peers;
mod shards;

use crate::support::{CLUSTER, DISK_ID, NODE, encode_record, test_payload, test_shard_header};
use bytes::Bytes;
use std::time::Duration;
use tenfour_node::{DiskConfig, Node, NodeConfig};
use tenfour_rdma::{
    Buffer, ClusterKey, ConnectError, ConnectOptions, Connection, Domain, DomainConfig, Endpoint,
    Provider, Received, Remote,
};
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::record::{RECORD_BYTES_MAX, ShardHeader};
use tenfour_types::shard_service::{FromNode, Hello, ShardChecksums, ShardError, ShardRef, ToNode};
use tenfour_types::{DiskId, Epoch, Wire};

const GRANT_TTL: Duration = Duration::from_secs(30);

struct NodeFixture {
    node: Option<Node>,
    config: NodeConfig,
    _dir: tempfile::TempDir,
}

fn cluster_key() -> ClusterKey {
    ClusterKey::from_bytes([3; 32])
}

fn test_node_config(dir: &tempfile::TempDir, provider: Provider) -> NodeConfig {
    let mut config = NodeConfig::new(CLUSTER, cluster_key(), NODE);
    let endpoint = match provider {
        Provider::Shm => Endpoint::Shm(dir.path().join("fabric.sock")),
        _ => "tcp:127.0.0.1:0".parse().unwrap(),
    };
    config.fabric = vec![endpoint.into()];
    let disk_dir = dir.path().join("target");
    std::fs::create_dir_all(&disk_dir).unwrap();
    config.disks = vec![DiskConfig {
        id: DISK_ID,
        dir: disk_dir,
        capacity_bytes: 256 << 20,
        may_create: true,
    }];
    config.segment_bytes = 16 << 20;
    config.staging_bytes = 40 << 20;
    config
}

impl NodeFixture {
    async fn start(provider: Provider) -> Self {
        Self::start_with_staging_bytes(provider, 40 << 20).await
    }

    async fn start_with_staging_bytes(provider: Provider, staging_bytes: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = NodeConfig {
            staging_bytes,
            ..test_node_config(&dir, provider)
        };
        let node = Some(Node::start(config.clone()).await.unwrap());
        Self {
            node,
            config,
            _dir: dir,
        }
    }

    fn node(&self) -> &Node {
        self.node.as_ref().unwrap()
    }

    async fn connect_client(&self, provider: Provider) -> TestClient {
        TestClient::connect(
            self.node(),
            provider,
            &Hello {
                cluster: CLUSTER,
                node: NODE,
                will_store: true,
            },
        )
        .await
        .unwrap()
    }

    async fn restart_node(&mut self) {
        self.node.take().unwrap().shutdown().await;
        self.node = Some(Node::start(self.config.clone()).await.unwrap());
    }
}

struct TestClient {
    rdma_domain: Domain,
    connection: Connection,
    staging_slots: Vec<Remote>,
    map_epoch: Epoch,
    last_request_id: u32,
}

impl TestClient {
    async fn connect(node: &Node, provider: Provider, hello: &Hello) -> Result<Self, ConnectError> {
        Self::connect_to(&node.endpoints()[0], provider, hello).await
    }

    async fn connect_to(
        endpoint: &Endpoint,
        provider: Provider,
        hello: &Hello,
    ) -> Result<Self, ConnectError> {
        let rdma_domain = Domain::open(DomainConfig::new(
            provider,
            "client",
            cluster_key(),
            64 << 20,
        ))
        .unwrap();
        let options = ConnectOptions {
            private_data: hello.to_bytes(),
            timeout: Duration::from_secs(5),
        };
        let connection = rdma_domain.connect(endpoint, options).await?;
        assert_eq!(
            Hello::from_bytes(connection.peer_private_data()).as_ref(),
            Ok(hello)
        );
        let mut client = Self {
            rdma_domain,
            connection,
            staging_slots: Vec::new(),
            map_epoch: Epoch(0),
            last_request_id: 0,
        };
        let FromNode::Slots { slots, epoch } = client.next_message().await.unwrap() else {
            panic!("expected Slots as the first message")
        };
        (client.staging_slots, client.map_epoch) = (slots, epoch);
        Ok(client)
    }

    async fn next_message(&self) -> Option<FromNode> {
        let received = tokio::time::timeout(Duration::from_secs(10), self.connection.recv())
            .await
            .expect("timed out waiting for a message from the node");
        match received {
            Ok(Received::Message(message)) => Some(FromNode::from_bytes(&message).unwrap()),
            Ok(other) => panic!("expected a message from the node, found {other:?}"),
            Err(_) => None,
        }
    }

    fn next_request_id(&mut self) -> u32 {
        self.last_request_id += 1;
        self.last_request_id
    }

    async fn send_message(&self, message: &ToNode) {
        self.connection
            .send(Bytes::from(message.to_bytes()))
            .await
            .unwrap();
    }

    /// Writes to one of the node's staging slots, without waiting for the response. `fill_buffer`
    /// puts the data into the buffer and returns its length.
    async fn write_to_staging_slot(
        &self,
        slot_index: u16,
        fill_buffer: impl FnOnce(&mut Buffer) -> usize,
    ) {
        let mut buffer = self
            .rdma_domain
            .pool()
            .lease(RECORD_BYTES_MAX)
            .await
            .unwrap();
        let length = fill_buffer(&mut buffer);
        let record_slice = buffer.freeze().slice(0..length).unwrap();
        let staging_range = self.staging_slots[usize::from(slot_index)]
            .subrange(0, length as u32)
            .unwrap();
        drop(
            self.connection
                .post_write(record_slice, staging_range, Some(u32::from(slot_index)))
                .await
                .unwrap(),
        );
    }

    /// Returns the staging slot index and the result from the next `Stored` message. The message
    /// also carries a new grant for that slot, which is saved for the next write.
    async fn next_store_result(&mut self) -> Option<(u16, Result<(), ShardError>)> {
        match self.next_message().await? {
            FromNode::Stored {
                slot_index,
                result,
                next_grant,
            } => {
                let old_grant =
                    std::mem::replace(&mut self.staging_slots[usize::from(slot_index)], next_grant);
                assert_ne!(
                    old_grant.key, next_grant.key,
                    "the slot's new grant must have a new key"
                );
                Some((slot_index, result))
            }
            other => panic!("expected Stored, found {other:?}"),
        }
    }

    async fn store_shard(
        &mut self,
        shard_number: u64,
        shard_bytes: usize,
    ) -> Result<(), ShardError> {
        self.store_shard_on_disk(shard_number, shard_bytes, DISK_ID)
            .await
    }

    async fn store_shard_on_disk(
        &mut self,
        shard_number: u64,
        shard_bytes: usize,
        disk_id: DiskId,
    ) -> Result<(), ShardError> {
        self.write_to_staging_slot(0, |buffer| {
            encode_record(buffer, shard_number, shard_bytes, disk_id).1
        })
        .await;
        let (slot_index, result) = self.next_store_result().await.unwrap();
        assert_eq!(slot_index, 0);
        result
    }

    async fn fetch_range(
        &mut self,
        shard: ShardRef,
        offset: u32,
        length: u32,
    ) -> Result<(Vec<u8>, ShardChecksums), ShardError> {
        let request_id = self.next_request_id();
        let buffer = self
            .rdma_domain
            .pool()
            .lease(length as usize)
            .await
            .unwrap();
        let grant = self
            .connection
            .grant_write(buffer, 0..length as usize, GRANT_TTL)
            .unwrap();
        self.send_message(&ToNode::Fetch {
            request_id,
            shard,
            offset,
            bytes: length,
            destination: grant.remote(),
        })
        .await;
        match self.next_message().await.unwrap() {
            FromNode::Fetched {
                request_id: echoed_request_id,
                result,
            } => {
                assert_eq!(echoed_request_id, request_id);
                let received_buffer = grant.seal().await;
                result.map(|checksums| (received_buffer.to_vec(), checksums))
            }
            other => panic!("expected Fetched, found {other:?}"),
        }
    }

    /// Fetches a whole shard, sending `epoch` as the client's cluster map epoch. Discards the data.
    async fn fetch_at_epoch(
        &mut self,
        epoch: u64,
        shard: ShardRef,
        shard_bytes: usize,
    ) -> Result<(), ShardError> {
        let request_id = self.next_request_id();
        let buffer = self.rdma_domain.pool().lease(shard_bytes).await.unwrap();
        let grant = self
            .connection
            .grant_write(buffer, 0..shard_bytes, GRANT_TTL)
            .unwrap();
        let epoch = Epoch(epoch);
        let bytes = shard_bytes as u32;
        let destination = grant.remote();
        self.send_message(&ToNode::FetchAtEpoch {
            epoch,
            request_id,
            shard,
            offset: 0,
            bytes,
            destination,
        })
        .await;
        match self.next_message().await.unwrap() {
            FromNode::Fetched { result, .. } => result.map(|_| ()),
            other => panic!("expected Fetched, found {other:?}"),
        }
    }

    /// Fetches a whole shard and its table of block checksums, asking the node not to verify the
    /// payload.
    async fn fetch_unverified(
        &mut self,
        shard: ShardRef,
        shard_bytes: usize,
    ) -> Result<(Vec<u8>, ShardChecksums), ShardError> {
        let request_id = self.next_request_id();
        let buffer = self.rdma_domain.pool().lease(shard_bytes).await.unwrap();
        let grant = self
            .connection
            .grant_write(buffer, 0..shard_bytes, GRANT_TTL)
            .unwrap();
        let epoch = self.map_epoch;
        let bytes = shard_bytes as u32;
        let destination = grant.remote();
        self.send_message(&ToNode::FetchUnverified {
            epoch,
            request_id,
            shard,
            offset: 0,
            bytes,
            destination,
        })
        .await;
        match self.next_message().await.unwrap() {
            FromNode::Fetched { result, .. } => {
                let received_buffer = grant.seal().await;
                result.map(|checksums| (received_buffer.to_vec(), checksums))
            }
            other => panic!("expected Fetched, found {other:?}"),
        }
    }

    async fn fetch_and_verify(
        &mut self,
        shard_number: u64,
        shard_bytes: usize,
    ) -> Result<(), ShardError> {
        let (payload, checksums) = self
            .fetch_range(shard_ref(shard_number, shard_bytes), 0, shard_bytes as u32)
            .await?;
        assert!(payload == test_payload(shard_number, shard_bytes));
        assert_eq!(
            checksums.block_sums,
            tenfour_erasure::block_sums(&payload).to_vec()
        );
        Ok(())
    }
}

fn shard_ref(shard_number: u64, shard_bytes: usize) -> ShardRef {
    let ShardHeader {
        stripe,
        index,
        disk,
        digest,
        ..
    } = test_shard_header(
        shard_number,
        &test_payload(shard_number, shard_bytes),
        DISK_ID,
    );
    ShardRef {
        stripe,
        index,
        disk,
        digest,
    }
}

/// Runs `test` once over shared memory and once over TCP, each with a timeout.
fn run_over_each_provider<F: Future<Output = ()>>(test: impl Fn(Provider) -> F) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    for provider in [Provider::Shm, Provider::Tcp] {
        runtime.block_on(async {
            tokio::time::timeout(Duration::from_secs(15), test(provider))
                .await
                .expect("the test timed out");
        });
    }
}

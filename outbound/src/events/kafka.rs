//! Sends S3 event notifications to a Kafka topic. All events of one object go to the same
//! partition, so that they stay in order.

mod wire;

use super::connections::{BrokerProtocol, ConnectionPool, connect_tcp, first_success};
use super::{SEND_TIMEOUT, SendError, with_send_timeout};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tenfour_types::Scaled as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until};
use wire::{API_VERSIONS_API_KEY, ApiVersions, METADATA_API_KEY, PRODUCE_API_KEY, TopicMetadata};
use xxhash_rust::xxh3::xxh3_64;

/// How long the topic's metadata (partitions and leaders) is cached. A failed send also invalidates
/// the cache.
const METADATA_MAX_AGE: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 16 << 20;

pub(super) struct KafkaProducer {
    bootstrap_brokers: Vec<String>,
    topic: String,
    /// The partition leaders and their connection pools. The lock is held while topic metadata is
    /// fetched, so that concurrent sends share one fetch.
    routes: tokio::sync::Mutex<PartitionRoutes>,
    /// Time of the most recent failed send.
    last_failure_at: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct PartitionRoutes {
    fetched_at: Option<Instant>,
    /// Connection pools, keyed by `HOST:PORT`.
    broker_pools: BTreeMap<String, Arc<ConnectionPool<Broker>>>,
    /// Each partition's id, and the address of its leader if it has one.
    partition_leaders: Vec<(i32, Option<String>)>,
}

struct Broker {
    address: String,
    throttled_until: Mutex<Instant>,
}

struct BrokerConnection {
    stream: TcpStream,
    api_versions: ApiVersions,
}

impl KafkaProducer {
    pub(super) fn new(bootstrap_brokers: Vec<String>, topic: String) -> Self {
        Self {
            bootstrap_brokers,
            topic,
            routes: tokio::sync::Mutex::default(),
            last_failure_at: Mutex::default(),
        }
    }

    pub(super) async fn send(&self, message_key: &str, message: Bytes) -> Result<(), SendError> {
        self.produce(message_key, &message)
            .await
            .inspect_err(|_| *self.last_failure_at.lock() = Some(Instant::now()))
    }

    async fn produce(&self, message_key: &str, message: &[u8]) -> Result<(), SendError> {
        let (partition_id, leader_pool) =
            with_send_timeout(self.route_to_partition_leader(message_key)).await?;
        let time_since_epoch = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let record_batch = wire::encode_record_batch(
            message_key.as_bytes(),
            message,
            i64::try_from(time_since_epoch.as_millis()).unwrap_or(0),
        );
        // Give the broker a shorter timeout than this client's own. The broker then times out
        // first, and its error code can be reported.
        let request = wire::encode_produce_request(
            &self.topic,
            partition_id,
            &record_batch,
            SEND_TIMEOUT.scaled() * 4 / 5,
        );
        leader_pool.send(&request).await
    }

    /// Returns the partition for a message key, and the connection pool of that partition's leader.
    async fn route_to_partition_leader(
        &self,
        message_key: &str,
    ) -> Result<(i32, Arc<ConnectionPool<Broker>>), SendError> {
        let mut routes = self.routes.lock().await;
        let last_failure_at = *self.last_failure_at.lock();
        if routes.fetched_at <= last_failure_at
            || routes
                .fetched_at
                .is_some_and(|fetched_at| fetched_at.elapsed() >= METADATA_MAX_AGE)
        {
            let discovered_brokers = routes
                .broker_pools
                .keys()
                .filter(|address| !self.bootstrap_brokers.contains(address));
            let broker_addresses: Vec<String> = self
                .bootstrap_brokers
                .iter()
                .chain(discovered_brokers)
                .cloned()
                .collect();
            let metadata_fetches: Vec<_> = broker_addresses
                .into_iter()
                .map(|address| self.fetch_metadata(address))
                .collect();
            routes.update_from_metadata(
                first_success(metadata_fetches)
                    .await
                    .map_err(SendError::new)?,
            );
        }
        let partition_index =
            xxh3_64(message_key.as_bytes()) % routes.partition_leaders.len().max(1) as u64;
        let Some((partition_id, leader_address)) =
            routes.partition_leaders.get(partition_index as usize)
        else {
            return Err(SendError::new(format!(
                "the Kafka topic {:?} has no partitions",
                self.topic
            )));
        };
        match leader_address
            .as_ref()
            .and_then(|address| routes.broker_pools.get(address))
        {
            Some(leader_pool) => Ok((*partition_id, leader_pool.clone())),
            None => Err(SendError::new(format!(
                "partition {partition_id} of the Kafka topic {:?} has no leader",
                self.topic
            ))),
        }
    }

    async fn fetch_metadata(&self, address: String) -> io::Result<TopicMetadata> {
        let BrokerConnection {
            mut stream,
            api_versions,
        } = BrokerConnection::open(&address).await?;
        let request = wire::encode_metadata_request(api_versions.metadata_version, &self.topic);
        let response = send_request(
            &mut stream,
            METADATA_API_KEY,
            api_versions.metadata_version,
            &request,
        )
        .await?;
        wire::decode_metadata_response(api_versions.metadata_version, &self.topic, response)
    }
}

impl PartitionRoutes {
    fn update_from_metadata(
        &mut self,
        TopicMetadata {
            broker_addresses,
            leaders_by_partition,
        }: TopicMetadata,
    ) {
        let mut previous_pools = std::mem::take(&mut self.broker_pools);
        for address in broker_addresses.values() {
            let broker = Broker {
                address: address.clone(),
                throttled_until: Mutex::new(Instant::now()),
            };
            let pool = previous_pools
                .remove(address)
                .unwrap_or_else(|| Arc::new(ConnectionPool::new(broker)));
            self.broker_pools.insert(address.clone(), pool);
        }
        let with_leader_address =
            |(partition_id, leader_id)| (partition_id, broker_addresses.get(&leader_id).cloned());
        self.partition_leaders = leaders_by_partition
            .into_iter()
            .map(with_leader_address)
            .collect();
        self.fetched_at = Some(Instant::now());
    }
}

impl BrokerProtocol for Broker {
    type Connection = BrokerConnection;
    /// The body of a produce request.
    type Message = Vec<u8>;

    async fn connect(&self) -> io::Result<BrokerConnection> {
        BrokerConnection::open(&self.address).await
    }

    async fn wait_while_throttled(&self) {
        let deadline = *self.throttled_until.lock();
        if deadline > Instant::now() {
            sleep_until(deadline).await;
        }
    }

    async fn publish(
        &self,
        connection: &mut BrokerConnection,
        request: &Vec<u8>,
    ) -> io::Result<Result<(), SendError>> {
        let api_version = connection.api_versions.produce_version;
        let response = send_request(
            &mut connection.stream,
            PRODUCE_API_KEY,
            api_version,
            request,
        )
        .await?;
        let response = wire::decode_produce_response(api_version, response)?;
        let mut throttled_until = self.throttled_until.lock();
        *throttled_until = (Instant::now() + response.throttle_time).max(*throttled_until);
        Ok(wire::check_error_code(response.error_code).map_err(SendError::new))
    }
}

impl BrokerConnection {
    async fn open(address: &str) -> io::Result<Self> {
        let mut stream = connect_tcp(address).await?;
        let api_versions = wire::decode_api_versions_response(
            send_request(&mut stream, API_VERSIONS_API_KEY, 0, &[]).await?,
        )?;
        Ok(Self {
            stream,
            api_versions,
        })
    }
}

/// Sends a request, and returns the body of its response.
async fn send_request(
    stream: &mut TcpStream,
    api_key: i16,
    api_version: i16,
    body: &[u8],
) -> io::Result<Bytes> {
    let correlation_id = i32::from(rand::random::<u16>());
    stream
        .write_all(&wire::encode_request_frame(
            api_key,
            api_version,
            correlation_id,
            body,
        ))
        .await?;
    let response_len = stream.read_u32().await? as usize;
    if !(4..=RESPONSE_BYTES_MAX).contains(&response_len)
        || stream.read_i32().await? != correlation_id
    {
        return Err(io::Error::other(
            "invalid response from the Kafka broker: check that the configured address is a plaintext Kafka listener",
        ));
    }
    let mut response = vec![0; response_len - 4];
    stream.read_exact(&mut response).await?;
    Ok(response.into())
}

//! Accepts connections to the shard service. A peer is admitted if all of these hold:
//!
//! - It proves that it has the cluster key.
//! - Its `Hello` message names this cluster and this node.
//! - If it will store shards, this node has a free staging slot for it. A staging slot is a buffer
//!   of registered memory into which the peer writes one shard at a time.

use super::SharedNodeState;
use super::clients::DirectReadClients;
use super::session::{PeerSession, wait_for_stop};
use super::staging::{STAGING_BYTES_MIN, StagingMemory};
use crate::StartError;
use crate::config::{DIRECT_READ_BYTES_MIN, NodeConfig, REPAIR_BYTES_MIN};
use std::sync::Arc;
use tenfour_rdma::{
    AcceptError, Domain, DomainConfig, Endpoint, IncomingConnection, Listener, MESSAGE_BYTES_MAX,
    all_and_optional_providers,
};
use tenfour_types::record::RECORD_BYTES_MAX;
use tenfour_types::shard_service::{FromNode, Hello};
use tenfour_types::{Epoch, Remote, Wire};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

/// Maximum number of connections per endpoint. It must be high enough for all gateways and most
/// other nodes, which connect during a large repair.
const CONNECTIONS_MAX: usize = 2048;

pub(crate) fn validate_config(config: &NodeConfig) -> Result<(), StartError> {
    let mut disk_ids: Vec<_> = config
        .disks
        .iter()
        .map(|disk_config| disk_config.id)
        .collect();
    disk_ids.sort_unstable();
    disk_ids.dedup();
    if disk_ids.len() != config.disks.len() {
        return Err(StartError::Config(
            "two disks of the node are configured with the same id",
        ));
    }
    if config.fabric.is_empty() {
        return Err(StartError::Config(
            "no listen endpoint (`fabric`) is configured for the shard service",
        ));
    }
    if config.staging_bytes < STAGING_BYTES_MIN {
        return Err(StartError::Config(
            "the staging memory must be at least 16 MiB",
        ));
    }
    if config.client_bytes < DIRECT_READ_BYTES_MIN
        || (1..DIRECT_READ_BYTES_MIN).contains(&config.client_dc_bytes)
    {
        return Err(StartError::Config(
            "the memory for direct reads to clients must be at least 16 MiB",
        ));
    }
    if config.slots_per_peer == 0 {
        return Err(StartError::Config(
            "the number of staging slots per peer must be at least 1",
        ));
    }
    if slots_message_bytes(config.slots_per_peer) > MESSAGE_BYTES_MAX {
        return Err(StartError::Config(
            "too many staging slots per peer: the list of their addresses must fit in one 16 KiB message",
        ));
    }
    if (1..REPAIR_BYTES_MIN).contains(&config.repair.memory_bytes) {
        return Err(StartError::Config(
            "the repair memory must be at least 32 MiB",
        ));
    }
    if (config.segment_bytes as usize) < 4 * RECORD_BYTES_MAX {
        return Err(StartError::Config(
            "the segment size must be at least 8 MiB",
        ));
    }
    Ok(())
}

/// Returns the maximum size of the `Slots` message, which tells a newly connected peer the
/// addresses of its `slot_count` staging slots.
fn slots_message_bytes(slot_count: u16) -> usize {
    let longest_encoded_slot = Remote {
        address: u64::MAX,
        bytes: u32::MAX,
        key: u64::MAX,
    };
    FromNode::Slots {
        slots: vec![longest_encoded_slot; usize::from(slot_count)],
        epoch: Epoch(u64::MAX),
    }
    .to_bytes()
    .len()
}

/// The node's listeners, both for the shard service and for direct reads by clients, and the tasks
/// that serve their connections.
pub(crate) struct NodeListeners {
    pub(crate) endpoints: Vec<Endpoint>,
    tasks: Vec<JoinHandle<()>>,
    stop_sender: watch::Sender<bool>,
}

impl NodeListeners {
    pub(crate) async fn start(
        config: &NodeConfig,
        node_state: &Arc<SharedNodeState>,
    ) -> Result<Self, StartError> {
        let domain_name = format!("node-{}", config.node.0);
        let cluster_key = config.cluster_key.clone();
        let (providers, optional_providers) = all_and_optional_providers(&config.fabric);
        let mut domain_config = DomainConfig::with_providers(
            providers,
            &domain_name,
            cluster_key,
            config.staging_bytes,
        );
        domain_config.tunables = config.tunables.clone();
        let staging = StagingMemory::new(Domain::open_with_fallback(
            domain_config,
            &optional_providers,
        )?);
        let (stop_sender, stop_receiver) = watch::channel(false);
        let mut node_listeners = Self {
            endpoints: Vec::new(),
            tasks: Vec::new(),
            stop_sender,
        };
        let (direct_read_clients, client_listeners) = DirectReadClients::open(config).await?;
        let direct_read_clients = node_state
            .direct_read_clients
            .get_or_init(|| Arc::new(direct_read_clients));
        for listener in client_listeners {
            let accept_future = direct_read_clients
                .clone()
                .accept_loop(listener, stop_receiver.clone());
            node_listeners.tasks.push(tokio::spawn(accept_future));
        }
        let listen_result = staging.domain.listen_all(&config.fabric).await;
        let listeners = listen_result.map_err(|(_, error)| StartError::Listen(error))?;
        for listener in listeners {
            node_listeners.endpoints.push(listener.local_endpoint());
            let accept_future = accept_loop(
                Arc::clone(node_state),
                staging.clone(),
                listener,
                stop_receiver.clone(),
            );
            node_listeners.tasks.push(tokio::spawn(accept_future));
        }
        if node_listeners.endpoints.is_empty() {
            return Err(StartError::Config(
                "the shard service could not listen on any of its configured endpoints",
            ));
        }
        Ok(node_listeners)
    }

    /// Stops the listeners and closes their connections.
    pub(crate) async fn stop(self) {
        self.stop_sender.send_replace(true);
        for task in self.tasks {
            if task.await.is_err() {
                tracing::error!("a listener task of the shard service panicked");
            }
        }
    }
}

async fn accept_loop(
    node_state: Arc<SharedNodeState>,
    staging: StagingMemory,
    mut listener: Listener,
    mut stop_receiver: watch::Receiver<bool>,
) {
    let mut session_tasks = JoinSet::new();
    loop {
        let incoming = tokio::select! {
            incoming = listener.accept() => incoming,
            join_result = session_tasks.join_next(), if !session_tasks.is_empty() => {
                if let Some(Err(error)) = join_result {
                    tracing::error!(%error, "the task that serves a peer connection panicked");
                }
                continue;
            }
            _ = stop_receiver.wait_for(|stopped| *stopped) => break,
        };
        match incoming {
            Ok(incoming) if session_tasks.len() < CONNECTIONS_MAX => {
                session_tasks.spawn(serve_peer(
                    Arc::clone(&node_state),
                    staging.clone(),
                    incoming,
                    stop_receiver.clone(),
                ));
            }
            Ok(incoming) => {
                tracing::warn!(
                    "rejected a peer: the shard service has reached its connection limit"
                );
                session_tasks.spawn(incoming.reject());
            }
            Err(AcceptError::Stopped) => {
                tracing::error!(endpoint = %listener.local_endpoint(), "the shard service's listener stopped; this endpoint accepts no more connections");
                break;
            }
        }
    }
    drop(listener);
    while session_tasks.join_next().await.is_some() {}
}

/// Admits or rejects a peer, and runs its session.
async fn serve_peer(
    node_state: Arc<SharedNodeState>,
    staging: StagingMemory,
    incoming: IncomingConnection,
    mut stop_receiver: watch::Receiver<bool>,
) {
    let hello = match Hello::from_bytes(incoming.private_data()) {
        Ok(hello) if hello.cluster == node_state.cluster_id && hello.accepts_any_node() => Hello {
            node: node_state.node_id,
            ..hello
        },
        Ok(_) if node_state.backups_only => return incoming.reject().await,
        Ok(hello) if (hello.cluster, hello.node) == (node_state.cluster_id, node_state.node_id) => {
            hello
        }
        Ok(hello) => {
            let local_identity = (node_state.cluster_id, node_state.node_id);
            tracing::warn!(
                ?hello,
                local = ?local_identity,
                "rejected a peer that expects a different node or cluster"
            );
            return incoming.reject().await;
        }
        Err(error) => {
            tracing::warn!(%error, "rejected a peer whose handshake message is malformed");
            return incoming.reject().await;
        }
    };
    let Some(slot_reservation) = staging.reserve_slots(if hello.will_store {
        node_state.slots_per_peer
    } else {
        0
    }) else {
        tracing::warn!(
            "rejected a peer's connection: this node has no free memory for incoming shards (the \
             `staging` option)"
        );
        return incoming.reject().await;
    };
    let connection = match incoming.accept(hello.to_bytes()).await {
        Ok(connection) => connection,
        Err(error) => {
            return tracing::debug!(%error, "failed to accept a peer's connection to the shard service");
        }
    };
    let slot_buffers_result = tokio::select! {
        memory = slot_reservation.lease_buffers(connection.pool()) => memory,
        () = wait_for_stop(&mut stop_receiver) => return connection.close().await,
    };
    match slot_buffers_result {
        Ok(slot_buffers) => {
            PeerSession::new(node_state, connection, slot_reservation, !hello.will_store)
                .run(slot_buffers, stop_receiver)
                .await;
        }
        Err(error) => {
            tracing::warn!(%error, "failed to allocate buffers for a peer's shard writes (staging slots)");
            connection.close().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tenfour_rdma::{ClusterKey, ConnectOptions, Provider, Received};
    use tenfour_types::{ClusterId, NodeId};

    #[tokio::test]
    async fn new_peer_waits_for_memory_and_then_gets_a_staging_slot() {
        let key = ClusterKey::from_bytes([3; 32]);
        let open_domain = |name, pool_bytes| {
            Domain::open(DomainConfig::new(
                Provider::Tcp,
                name,
                key.clone(),
                pool_bytes,
            ))
            .unwrap()
        };
        let staging = StagingMemory::new(open_domain("node", STAGING_BYTES_MIN));
        let client_domain = open_domain("client", 1 << 20);
        let pool = staging.domain.pool().clone();
        let leased_buffers: Vec<_> =
            std::iter::from_fn(|| pool.try_lease(RECORD_BYTES_MAX)).collect();
        let config = NodeConfig::new(ClusterId([1; 16]), key.clone(), NodeId(1));
        let node_state = Arc::new(SharedNodeState::new(&config));
        let mut listener = staging
            .domain
            .listen(&"tcp:127.0.0.1:0".parse().unwrap())
            .await
            .unwrap();
        let endpoint = listener.local_endpoint();
        let (stop_sender, stop_receiver) = watch::channel(false);
        let server_future = async {
            serve_peer(
                node_state,
                staging,
                listener.accept().await.unwrap(),
                stop_receiver,
            )
            .await;
        };
        let client_future = async {
            let hello = Hello {
                cluster: config.cluster,
                node: config.node,
                will_store: true,
            };
            let options = ConnectOptions {
                private_data: hello.to_bytes(),
                timeout: Duration::from_secs(30),
            };
            let connection = client_domain.connect(&endpoint, options).await.unwrap();
            // Keep the memory leased a little longer. A node that failed to wait for memory would
            // send an empty list of slots during this time.
            tokio::time::sleep(Duration::from_millis(100)).await;
            drop(leased_buffers);
            let receive_result = connection.recv().await;
            stop_sender.send_replace(true);
            receive_result
        };
        let ((), receive_result) = tokio::join!(server_future, client_future);
        let Ok(Received::Message(message)) = receive_result else {
            panic!("{receive_result:?}")
        };
        let response = FromNode::from_bytes(&message).unwrap();
        assert!(
            matches!(&response, FromNode::Slots { slots, .. } if !slots.is_empty()),
            "{response:?}"
        );
    }
}

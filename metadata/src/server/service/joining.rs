//! Serves machines that have a join token but not the cluster key. A connection authenticated by a
//! join token may send one request, which fetches the data needed to join the cluster.
//!
//! The process that embeds this server supplies a `JoinHandler`, which validates the token and
//! builds the response. This crate cannot do so itself, because it has neither the process's
//! configuration nor its keys.

use super::error::ConnectionError;
use crate::raft::{RequestError, enqueue_response};
use crate::server::ReplicaCore;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::Config;
use tenfour_metadata_client::client::{
    ConfigScope, Metadata, MetadataClientOptions, MetadataError,
};
use tenfour_metadata_client::net::{ConnectionKeys, FrameKind};
use tenfour_rdma::handshake::Session;
use tenfour_types::Scaled;
use tokio::net::TcpStream;
use tokio::task::JoinError;

/// Timeout for the whole exchange: request, response and disconnect.
const JOIN_EXCHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// A request from a machine that has authenticated with one of this cluster's join tokens. `body`
/// is opaque to this crate; the `JoinHandler` decodes it.
pub struct JoinRequest {
    pub token_id: u64,
    pub body: Vec<u8>,
    /// The current cluster configuration, including the join tokens.
    pub config: Arc<Config>,
}

/// Returns the response to a join request, or the reason for rejecting it. May block.
pub type JoinHandler = Arc<dyn Fn(&JoinRequest) -> Result<Vec<u8>, JoinDenied> + Send + Sync>;

/// The reason for denying a join request. Its message is sent to the joining machine.
pub type JoinDenied = Box<dyn std::error::Error + Send + Sync>;

/// Serves the single request of a connection authenticated by a join token.
pub(super) async fn serve_join_request(
    core: &ReplicaCore,
    mut stream: TcpStream,
    session: Session,
    token_id: u64,
) -> Result<(), ConnectionError> {
    let (outbox, mut frame_reader) = ConnectionKeys::force_encryption(session, &mut stream)
        .await?
        .split_stream(stream);
    let join_exchange = async {
        let first_frame = frame_reader.next().await?;
        let request = first_frame
            .filter(|frame| frame.kind == FrameKind::Join)
            .ok_or(ConnectionError::NotAJoinRequest)?;
        match build_join_response(core, token_id, request.body.to_vec()).await {
            Ok(response_body) => {
                tracing::info!(
                    token = format!("{token_id:016x}"),
                    "sent the cluster configuration to a joining machine"
                );
                enqueue_response(
                    &outbox,
                    request.request_id,
                    0,
                    &response_body,
                    &RequestError::response_too_large(),
                );
            }
            Err(error) => {
                let reason = error.to_string();
                tracing::warn!(
                    token = format!("{token_id:016x}"),
                    reason,
                    "rejected a join request"
                );
                outbox.enqueue(|out| {
                    RequestError::Rejected(reason).write_frame(out, request.request_id, 0)
                });
            }
        }
        outbox.schedule_flush();
        // The client disconnects once it has the response.
        tokio::select! {
            () = outbox.run_writer() => {}
            _ = frame_reader.next() => {}
        }
        Ok::<(), ConnectionError>(())
    };
    tokio::time::timeout(JOIN_EXCHANGE_TIMEOUT.scaled(), join_exchange)
        .await
        .map_err(|_| ConnectionError::JoinTimeout)?
}

/// Failure to build the response to a join request.
#[derive(Debug, thiserror::Error)]
enum JoinResponseError {
    #[error("this replica does not accept join requests: try another replica")]
    Disabled,
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    #[error(transparent)]
    Task(#[from] JoinError),
    #[error("{0}")]
    Denied(JoinDenied),
}

async fn build_join_response(
    core: &ReplicaCore,
    token_id: u64,
    body: Vec<u8>,
) -> Result<Vec<u8>, JoinResponseError> {
    let handler = core
        .join_handler
        .clone()
        .ok_or(JoinResponseError::Disabled)?;
    let cluster_id = core.hello.cluster;
    let cluster_key = core.link_identity.cluster_key.clone();
    let metadata = Metadata::unconnected_with_scope(
        &MetadataClientOptions::new(cluster_id, cluster_key, core.replica_addresses()),
        ConfigScope::Full,
    );
    // Fetch the latest configuration, since this replica's copy may not yet show that the token was
    // revoked.
    let config = metadata.refresh_config().await?;
    let join_request = JoinRequest {
        token_id,
        body,
        config,
    };
    let handler_task = tokio::task::spawn_blocking(move || handler(&join_request));
    handler_task.await?.map_err(JoinResponseError::Denied)
}

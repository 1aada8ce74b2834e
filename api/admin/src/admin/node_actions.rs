//! Admin endpoints that add, drain, replace and remove storage nodes, or return them to service.
//! They share their implementation with the command `tenfour admin node`.

use super::super::response::ApiError;
use super::AdminError;
use super::invalid_request;
use super::route::NodeAction;
use serde::Deserialize;
use tenfour_metadata_client::Metadata;
use tenfour_report::node_actions::{self, NodeActionError};
use tenfour_types::NodeId;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

/// Request body of a node action.
#[derive(Clone, Copy, Deserialize, Default, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct NodeActionOptions {
    /// Proceed even if the action reduces redundancy or capacity.
    ///
    /// For the `remove` action, this flag has a different meaning. It declares the node and its
    /// disks lost, and does not remove the node yet.
    force: bool,
    /// Proceed even if objects will be lost.
    accept_loss: bool,
    /// Id of the replacement node.
    #[serde(rename = "by")]
    replacement_id: Option<u32>,
}

/// Executes a node action, and returns a description of the outcome. The action runs to completion
/// even if the client disconnects.
pub async fn run_node_action(
    metadata: &Metadata,
    node_id: NodeId,
    action: NodeAction,
    options: &NodeActionOptions,
) -> Result<String, AdminError> {
    let metadata = metadata.clone();
    let options = *options;
    // The action computes how much data will have to move between disks. That is slow in large
    // clusters, so run it on a blocking thread.
    let task = spawn_blocking(move || {
        Handle::current().block_on(dispatch_node_action(&metadata, node_id, action, options))
    });
    match task.await {
        Ok(result) => result,
        Err(error) => Err(ApiError::new("InternalError", 500, error.to_string()).into()),
    }
}

async fn dispatch_node_action(
    metadata: &Metadata,
    node_id: NodeId,
    action: NodeAction,
    options: NodeActionOptions,
) -> Result<String, AdminError> {
    let action_result = match action {
        NodeAction::Add => node_actions::admit_nodes(metadata, vec![node_id]).await,
        NodeAction::Drain => node_actions::drain_node(metadata, node_id, options.force).await,
        NodeAction::Replace => {
            let replacement_id = options.replacement_id.ok_or_else(|| {
                invalid_request(
                    "Specify the replacement node, for example {\"by\": 15}. That node must have \
                     registered and be waiting to join.",
                )
            })?;
            node_actions::replace_node(metadata, node_id, NodeId(replacement_id)).await
        }
        NodeAction::Remove if options.force => {
            let outcome = node_actions::declare_lost(metadata, node_id, options.accept_loss).await;
            outcome.map(|outcome| {
                format!("{outcome}; remove the node without `force` once no data depends on it")
            })
        }
        NodeAction::Remove => node_actions::close_and_remove(metadata, node_id).await,
        NodeAction::ReturnToService => node_actions::return_to_service(metadata, node_id).await,
    };
    action_result.map_err(AdminError::from)
}

impl From<NodeActionError> for AdminError {
    fn from(error: NodeActionError) -> Self {
        let conflict_error =
            |code: &'static str, message: String| ApiError::new(code, 409, message);
        match error {
            NodeActionError::NeedsOverride {
                reason,
                flag: override_flag,
            } => Self {
                error: conflict_error("Costly", reason),
                override_field: Some(override_flag.api_field_name()),
            },
            NodeActionError::NotYet { reason, retry_hint } => {
                conflict_error("NotYet", format!("{reason}: {retry_hint}")).into()
            }
            NodeActionError::Impossible(reason) => conflict_error("Impossible", reason).into(),
            NodeActionError::Rejected(rejection) => {
                conflict_error("Refused", rejection.to_string()).into()
            }
            NodeActionError::RequestFailed(error) => ApiError::from(error).into(),
        }
    }
}

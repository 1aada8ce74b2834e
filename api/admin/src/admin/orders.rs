//! What operators order of nodes, by the same code as `tenfour admin node`.

use super::super::answer::ApiError;
use super::Failure;
use super::invalid;
use super::route::Order;
use serde::Deserialize;
use tenfour_metadata_client::Metadata;
use tenfour_report::orders::{self, OrderError};
use tenfour_types::NodeId;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

/// What an order may say beside the node's number.
#[derive(Clone, Copy, Deserialize, Default, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct Terms {
    /// Also if it costs redundancy or space; of a removal: the node is gone with its disks.
    force: bool,
    /// Also if objects are lost.
    accept_loss: bool,
    /// Which node takes the place.
    by: Option<u32>,
}

/// Gives an order, and says what follows from it. It is followed to its end also when who gave it has gone.
pub async fn give(metadata: &Metadata, node: NodeId, order: Order, terms: &Terms) -> Result<String, Failure> {
    let (metadata, terms) = (metadata.clone(), *terms);
    // What would move is computed for it, which takes long in large clusters: other requests go on.
    let given = spawn_blocking(move || Handle::current().block_on(follow(&metadata, node, order, terms)));
    match given.await {
        Ok(told) => told,
        Err(error) => Err(ApiError::new("InternalError", 500, error.to_string()).into()),
    }
}

async fn follow(metadata: &Metadata, node: NodeId, order: Order, terms: Terms) -> Result<String, Failure> {
    let told = match order {
        Order::Add => orders::add(metadata, vec![node]).await,
        Order::Drain => orders::drain(metadata, node, terms.force).await,
        Order::Replace => {
            let by = terms.by.ok_or_else(|| {
                invalid(
                    "Say which node takes its place, as {\"by\": 15}: one that has registered, and waits.",
                )
            })?;
            orders::replace(metadata, node, NodeId(by)).await
        }
        Order::Remove if terms.force => {
            let told = orders::give_up(metadata, node, terms.accept_loss).await;
            told.map(|told| format!("{told}; remove it without `force` when nothing needs it any more"))
        }
        Order::Remove => orders::remove(metadata, node).await,
        Order::Return => orders::return_to_service(metadata, node).await,
    };
    told.map_err(Failure::from)
}

impl From<OrderError> for Failure {
    fn from(error: OrderError) -> Self {
        let conflict = |code: &'static str, text: String| ApiError::new(code, 409, text);
        match error {
            OrderError::Costly { why, by } => {
                Self { error: conflict("Costly", why), overridden_by: Some(by.field()) }
            }
            OrderError::NotYet { why, when } => conflict("NotYet", format!("{why}: {when}")).into(),
            OrderError::Impossible(why) => conflict("Impossible", why).into(),
            OrderError::Refused(refusal) => conflict("Refused", refusal.to_string()).into(),
            OrderError::Unknown(error) => ApiError::from(error).into(),
        }
    }
}

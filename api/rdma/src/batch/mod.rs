//! The batch requests `GetMany`, `HeadMany` and `PutMany`. An *item* is one object to read or write.
//! The client sends the items in *follow-up* messages after the request. This module receives the
//! items, and sends back their results.
//!
//! Each item is authorized, audited and counted in the metrics as if it were a separate request. An
//! error that fails the whole batch is audited and counted once.

mod get;
mod lookup;
mod put;

use crate::context::{RequestState, SessionContext};
use crate::follow_up::FollowUp;
use crate::writer::connection_lost_error;
use tenfour_ops::rejection::{Rejection, slow_down};
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::transfer::SourceError;
use tenfour_types::Scaled as _;
use tenfour_types::limits::KEY_BYTES_MAX;
use tenfour_types::native::batch::{BATCH_ITEMS_MAX, ItemResult, split_into_messages};
use tenfour_types::native::{Request, ToClient, VersionSelector};
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout_at};

/// Each user has a limited number of permits for requests in flight. A batch takes one extra permit
/// per this many items.
const ITEMS_PER_PERMIT: u32 = 32;

impl SessionContext {
    /// Validates a batch's item count and version selector, and acquires its extra permits. Fails
    /// with `SlowDown` if the user has too few left.
    fn admit_batch(
        &self,
        version_selector: VersionSelector<'_>,
        item_count: u32,
    ) -> Result<SemaphorePermit<'_>, Rejection> {
        if item_count as usize > BATCH_ITEMS_MAX {
            let message =
                format!("A batch is limited to {BATCH_ITEMS_MAX} items, not {item_count}.");
            return Err(Rejection::new("InvalidArgument", message));
        }
        if version_selector != VersionSelector::None {
            let message = "A batch request cannot select a version: it always applies to the current version of each object.";
            return Err(Rejection::new("InvalidArgument", message));
        }
        let request_permits = &self.user_connection.request_permits;
        request_permits
            .try_acquire_many(item_count / ITEMS_PER_PERMIT)
            .map_err(|_| slow_down())
    }

    async fn receive_items<T>(
        &self,
        batch_state: &mut RequestState,
        item_count: u32,
        extract_items: fn(FollowUp) -> Option<Vec<T>>,
    ) -> Result<Vec<T>, Rejection> {
        // All follow-up messages share one deadline, so that a client cannot keep a batch open by
        // sending its items slowly.
        let mut items = Vec::new();
        let deadline = self.follow_up_deadline();
        while items.len() < item_count as usize {
            let follow_up = next_follow_up(batch_state, deadline).await?;
            items.extend(extract_items(follow_up).ok_or(SourceError::Truncated)?);
        }
        if items.len() > item_count as usize {
            let message = "The batch has more items than its request declared.";
            return Err(Rejection::new("InvalidArgument", message));
        }
        Ok(items)
    }

    fn follow_up_deadline(&self) -> Instant {
        Instant::now() + self.server.idle_timeout.scaled()
    }

    /// Starts the audit record and metrics of one item. `request` is the item expressed as a
    /// standalone request. Returns the item's state, and either the `AccessRequest` to authorize or
    /// the reason why the item is rejected.
    fn start_item(
        &self,
        batch_access_request: &AccessRequest,
        batch_state: &RequestState,
        item_index: usize,
        request: &Request,
    ) -> (RequestState, Result<AccessRequest, Rejection>) {
        let mut item_state = RequestState::new(batch_state.id, None);
        item_state.target = batch_state.target.clone();
        item_state.started_at = batch_state.started_at;
        let result = self.start_request(&mut item_state, request);
        item_state.audit.item_index = item_index;
        let request_context = item_state.audit.request_context.as_ref();
        let access_result = result.map(|()| {
            batch_access_request
                .clone()
                .with_request_context(request_context)
        });
        (item_state, access_result)
    }

    async fn send_results(
        &self,
        request_id: u32,
        results: Vec<ItemResult>,
    ) -> Result<(), Rejection> {
        for message_results in split_into_messages(results) {
            let message = ToClient::ItemResults {
                request_id,
                results: message_results,
            };
            let send_result = self.sender.send(&message).await;
            send_result.map_err(connection_lost_error)?;
        }
        Ok(())
    }
}

/// Truncates an oversized key to just above the length limit, so that it stays invalid but does not
/// bloat the logs.
fn truncate_oversized_key(key: &str) -> &str {
    &key[..key.ceil_char_boundary(KEY_BYTES_MAX + 1)]
}

async fn next_follow_up(
    batch_state: &mut RequestState,
    deadline: Instant,
) -> Result<FollowUp, SourceError> {
    let follow_ups = batch_state
        .follow_ups
        .as_mut()
        .ok_or(SourceError::Truncated)?;
    let recv_result = timeout_at(deadline, follow_ups.recv()).await;
    recv_result
        .map_err(|_| SourceError::TimedOut)?
        .ok_or(SourceError::Truncated)
}

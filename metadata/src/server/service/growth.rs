//! Holds a `SizeChange` query until the object's size changes.
//!
//! The response is only a hint, which a linearizable read follows. So the leader does not confirm its
//! leadership first.

use super::request::InboundRequest;
use crate::raft::{RequestError, StateMachine};
use crate::state::{object_row_key, query_object_group};
use tenfour_metadata_client::api::{IndexQuery, IndexResponse};
use tenfour_metadata_client::net::ATTEMPT_TIMEOUT;
use tenfour_types::{BucketId, ObjectKey, Scaled as _};
use tokio::time::{Instant, timeout_at};

pub(super) async fn respond_when_changed(
    request: InboundRequest,
    state_machine: StateMachine,
    bucket: BucketId,
    key: ObjectKey,
    size: u64,
) {
    // Respond long before the client would suspect this replica.
    let deadline = Instant::now() + ATTEMPT_TIMEOUT.scaled() / 3;
    let row_key = object_row_key(bucket, &key);
    loop {
        let next_change = state_machine.object_changes.next_change(&row_key);
        let reader = state_machine.clone();
        let key = key.clone();
        let query = IndexQuery::SizeChange { bucket, key, size };
        let read_task = tokio::task::spawn_blocking(move || {
            reader.read(|table, applied_index| query_object_group(table, applied_index, &query))
        });
        let Ok(Ok(response)) = read_task.await else {
            return request.respond_with_error(&RequestError::Busy);
        };
        if response.response != IndexResponse::Size(size)
            || Instant::now() >= deadline
            || timeout_at(deadline, next_change).await.is_err()
        {
            return request.respond(&response);
        }
    }
}

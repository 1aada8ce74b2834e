//! The receive task of a gateway connection. It dispatches the gateway's messages to the pending
//! requests.

use super::{LinkCore, LinkState, PendingRequest, Reply, RequestEvent, verify_and_decode_frame};
use crate::native::error::Error;
use std::sync::Arc;
use tenfour_rdma::Received;
use tenfour_types::native::{FrameVerifier, Refusal, Response, SHUTTING_DOWN_MESSAGE, ToClient};
use tokio::time::Instant;

/// Receives messages until the connection ends, then fails all pending requests.
pub(super) async fn run_receive_loop(core: Arc<LinkCore>, mut frame_verifier: FrameVerifier) {
    let error = receive_until_error(&core, &mut frame_verifier).await;
    if let Error::Untrusted(reason) = error {
        tracing::warn!(
            connection = core.connection.id(),
            reason,
            "closing the connection to a gateway that violated the protocol"
        );
    }
    core.lock_state().is_dead = true;
    core.lock_state().loaded_copies.clear();
    core.node_links
        .iter()
        .for_each(|node_links| node_links.close_all());
    core.connection.close().await;
    let pending_requests = std::mem::take(&mut core.lock_state().pending_requests);
    for (
        _,
        PendingRequest {
            event_tx, grants, ..
        },
    ) in pending_requests
    {
        // If the caller has stopped waiting, dropping the event releases the request's memory.
        drop(event_tx.send(RequestEvent::Broken(grants)));
    }
}

async fn receive_until_error(core: &LinkCore, frame_verifier: &mut FrameVerifier) -> Error {
    loop {
        let frame = match core.connection.recv().await {
            Ok(Received::Message(frame)) => frame,
            Ok(Received::Immediate { .. }) => {
                return Error::Untrusted("it sent an unexpected RDMA write");
            }
            Err(_) => return Error::Broken,
        };
        let message = match verify_and_decode_frame(frame_verifier, &frame) {
            Ok(message) => message,
            Err(error) => return error,
        };
        match message {
            ToClient::Welcome(_) | ToClient::DirectReads(_) | ToClient::Capabilities(_) => {
                return Error::Untrusted("it sent a second welcome message");
            }
            ToClient::Closing(rejection) => return Error::Refused(rejection),
            ToClient::WriteHere {
                request_id,
                chunk_number,
                remote,
            } => {
                deliver_event(
                    core,
                    request_id,
                    RequestEvent::ChunkDestination(chunk_number, remote),
                );
            }
            ToClient::Entries {
                request_id,
                entries,
            } => {
                deliver_event(core, request_id, RequestEvent::ObjectEntries(entries));
            }
            ToClient::Versions {
                request_id,
                entries,
            } => {
                deliver_event(core, request_id, RequestEvent::VersionEntries(entries));
            }
            ToClient::Withdrawn { handle_ids } => {
                let mut state = core.lock_state();
                for handle_id in handle_ids {
                    state.loaded_copies.remove(&handle_id);
                }
            }
            ToClient::ItemResults {
                request_id,
                results,
            } => {
                let are_all_items_unavailable =
                    results.iter().all(|item| is_unavailable(&item.result));
                update_unavailable_since(&mut core.lock_state(), are_all_items_unavailable);
                deliver_event(core, request_id, RequestEvent::ItemResults(results));
            }
            ToClient::NodeEndpoints { node, endpoints } => {
                if let Some(node_links) = &core.node_links {
                    node_links.set_endpoints(node, endpoints);
                }
            }
            ToClient::Assign { request_id, chunks } => {
                deliver_event(core, request_id, RequestEvent::ChunksAssigned(chunks));
            }
            ToClient::Delivered {
                request_id,
                offset,
                digests,
            } => deliver_event(
                core,
                request_id,
                RequestEvent::ChunksDelivered(offset, digests),
            ),
            ToClient::Reply {
                request_id,
                slot,
                fabric: node_transport,
                result,
            } => {
                let mut state = core.lock_state();
                state.free_slots.extend(slot);
                state.is_stopping |=
                    matches!(&result, Err(rejection) if rejection.message == SHUTTING_DOWN_MESSAGE);
                // `BatchDone` does not show whether the gateway is available. The batch's
                // `ItemResults` messages have already updated `unavailable_since`.
                if !matches!(result, Ok(Response::BatchDone)) {
                    update_unavailable_since(&mut state, is_unavailable(&result));
                }
                let Some(PendingRequest {
                    event_tx, grants, ..
                }) = state.pending_requests.remove(&request_id)
                else {
                    return Error::Untrusted("it responded to an unknown request");
                };
                drop(state);
                // If the caller has stopped waiting, dropping the event releases the request's
                // memory.
                drop(event_tx.send(RequestEvent::Reply(Box::new(Reply {
                    node_transport,
                    result,
                    grants,
                }))));
            }
        }
    }
}

fn is_unavailable(result: &Result<Response, Refusal>) -> bool {
    matches!(result, Err(rejection) if rejection.code == "ServiceUnavailable")
}

fn update_unavailable_since(state: &mut LinkState, is_unavailable: bool) {
    state.unavailable_since =
        is_unavailable.then(|| state.unavailable_since.unwrap_or_else(Instant::now));
}

/// Delivers an event to a pending request. Drops the event if the request is unknown, or if its
/// caller has stopped waiting.
fn deliver_event(core: &LinkCore, request_id: u32, event: RequestEvent) {
    if let Some(pending_request) = core.lock_state().pending_requests.get(&request_id) {
        drop(pending_request.event_tx.send(event));
    }
}

//! Passes a request on to a group's leader, for a client that cannot reach the leader itself.
//!
//! The leader gets an ordinary request, so a request is relayed at most once.

use super::request::InboundRequest;
use crate::raft::RequestError;
use tenfour_metadata_client::net::{Frame, LinkError, attempt_timeout};

pub(super) async fn relay_to_leader(request: InboundRequest) {
    match send_to_leader(&request).await {
        Ok(response) => request.respond_with_frame(&response),
        Err(error) => request.respond_with_error(&error),
    }
}

async fn send_to_leader(request: &InboundRequest) -> Result<Frame, RequestError> {
    let no_leader = || RequestError::NotLeader(None);
    let frame = &request.frame;
    let group = request.core.hosted_group(frame.group_id);
    let (leader_id, leader) = group
        .and_then(|group| group.live_leader())
        .ok_or_else(no_leader)?;
    let link = request.core.peer_links.relay_link(leader_id, &leader);
    let link = link.map_err(|_| no_leader())?;
    let connection = link.get_or_connect().await.map_err(|_| no_leader())?;
    let write_body = |out: &mut Vec<u8>| {
        out.extend_from_slice(&frame.body);
        Ok(())
    };
    let timeout = attempt_timeout(frame.kind);
    connection
        .request_with_timeout(timeout, frame.kind, frame.group_id, write_body)
        .await
        .map_err(|error| match error {
            LinkError::ConnectionLost => RequestError::OutcomeUnknown,
            _ => RequestError::Busy,
        })
}

//! Delivers the outcome of a request to a local caller, or to a connection's outbox (its send
//! queue).
//!
//! Responses are only queued here, so that the caller can send many of them with one flush per
//! connection. Every accepted request gets exactly one response while its connection is open.

use crate::raft_types::Replica;
use openraft::error::ForwardToLeader;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tenfour_metadata_client::api::{ClusterReply, IndexReply};
use tenfour_metadata_client::net::{Frame, FrameKind, Outbox};
use tenfour_types::Level;
use tenfour_types::level::LARGE_RESPONSES_LEVEL;
use tokio::sync::oneshot;

/// Why a request failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum RequestError {
    /// The request had no effect, because this replica is not the leader. Carries the leader's id
    /// and address, if known.
    NotLeader(Option<(u64, String)>),
    /// The command may have been applied already, or may be applied later.
    OutcomeUnknown,
    /// The request had no effect, and retrying will not help.
    Rejected(String),
    /// The request had no effect, because the queue is full.
    Busy,
}

impl RequestError {
    pub(crate) fn redirect(forward: ForwardToLeader<u64, Replica>) -> Self {
        let address = forward.leader_node.map(|node| node.address);
        Self::NotLeader(
            forward
                .leader_id
                .map(|id| (id, address.unwrap_or_default())),
        )
    }

    /// Returns the error for a response that exceeds the maximum message size.
    pub(crate) fn response_too_large() -> Self {
        Self::Rejected("the metadata response exceeds the maximum message size".to_owned())
    }

    pub(crate) fn write_frame(
        &self,
        out: &mut Vec<u8>,
        request_id: u64,
        group_id: u16,
    ) -> std::io::Result<()> {
        match self {
            Self::NotLeader(leader_id_and_address) => Frame::write(
                out,
                request_id,
                FrameKind::NotLeader,
                group_id,
                leader_id_and_address,
            ),
            Self::OutcomeUnknown => {
                Frame::write(out, request_id, FrameKind::OutcomeUnknown, group_id, &())
            }
            Self::Rejected(reason) => {
                Frame::write(out, request_id, FrameKind::Rejected, group_id, reason)
            }
            Self::Busy => Frame::write(out, request_id, FrameKind::Busy, group_id, &()),
        }
    }
}

pub(crate) type CommandOutcome = Result<CommandReply, RequestError>;

/// The reply to a command.
pub(crate) enum CommandReply {
    Index(IndexReply),
    /// The reply of group 0 (the cluster configuration group), and the number of the fence that the
    /// command caused, or 0 if it caused none.
    ///
    /// A fence is a change that group 0 forwards to all other groups. The client gets the reply
    /// only after all groups have committed that fence.
    Cluster(ClusterReply, u64),
}

/// Destination of a command's outcome.
pub(crate) enum ReplyTo {
    Connection {
        outbox: Arc<Outbox>,
        request_id: u64,
    },
    Local(oneshot::Sender<CommandOutcome>),
}

/// Destination of a read's response.
pub(crate) struct ReadReplyTo {
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) request_id: u64,
    /// The highest cluster feature level that the client supports.
    pub(crate) max_feature_level: Level,
}

/// Queues a response. If it exceeds the maximum message size, queues `oversize_error` instead, so
/// that the client need not wait for a timeout.
pub(crate) fn enqueue_response<T: Serialize>(
    outbox: &Outbox,
    request_id: u64,
    group_id: u16,
    response: &T,
    oversize_error: &RequestError,
) {
    if !outbox.enqueue(|out| Frame::write(out, request_id, FrameKind::Success, group_id, response))
    {
        outbox.enqueue(|out| oversize_error.write_frame(out, request_id, group_id));
    }
}

/// Queues the response to a read of group 0. Such a response can exceed the normal message size
/// limit, because the cluster map and the status grow with the cluster. Only clients at feature
/// level `LARGE_RESPONSES_LEVEL` or later accept a larger response.
pub(crate) fn enqueue_cluster_read_response<T: Serialize>(
    outbox: &Outbox,
    request_id: u64,
    group_id: u16,
    max_feature_level: Level,
    response: &T,
) {
    if max_feature_level < LARGE_RESPONSES_LEVEL {
        enqueue_response(
            outbox,
            request_id,
            group_id,
            response,
            &RequestError::response_too_large(),
        );
    } else if !outbox
        .enqueue(|out| Frame::write_large_response(out, request_id, group_id, response))
    {
        outbox.enqueue(|out| {
            RequestError::response_too_large().write_frame(out, request_id, group_id)
        });
    }
}

pub(super) fn respond_to_all_with_error(
    group_id: u16,
    reply_targets: Vec<ReplyTo>,
    error: &RequestError,
    outboxes_to_flush: &mut Vec<Arc<Outbox>>,
) {
    for reply_to in reply_targets {
        deliver_outcome(group_id, reply_to, Err(error.clone()), outboxes_to_flush);
    }
}

pub(super) fn respond_and_flush(group_id: u16, reply_to: ReplyTo, outcome: CommandOutcome) {
    let mut outboxes_to_flush = Vec::new();
    deliver_outcome(group_id, reply_to, outcome, &mut outboxes_to_flush);
    for outbox in outboxes_to_flush {
        outbox.schedule_flush();
    }
}

/// Delivers an outcome. If the outcome is queued on a connection, its outbox is added to
/// `outboxes_to_flush` for the caller to flush.
pub(super) fn deliver_outcome(
    group_id: u16,
    reply_to: ReplyTo,
    outcome: CommandOutcome,
    outboxes_to_flush: &mut Vec<Arc<Outbox>>,
) {
    match reply_to {
        ReplyTo::Local(sender) => {
            let _ = sender.send(outcome);
        }
        ReplyTo::Connection { outbox, request_id } => {
            match &outcome {
                Ok(CommandReply::Index(reply)) => {
                    enqueue_response(
                        &outbox,
                        request_id,
                        group_id,
                        reply,
                        &RequestError::OutcomeUnknown,
                    );
                }
                Ok(CommandReply::Cluster(reply, _)) => {
                    enqueue_response(
                        &outbox,
                        request_id,
                        group_id,
                        reply,
                        &RequestError::OutcomeUnknown,
                    );
                }
                Err(error) => {
                    outbox.enqueue(|out| error.write_frame(out, request_id, group_id));
                }
            }
            mark_for_flush(outboxes_to_flush, outbox);
        }
    }
}

pub(super) fn mark_for_flush(outboxes_to_flush: &mut Vec<Arc<Outbox>>, outbox: Arc<Outbox>) {
    if !outboxes_to_flush
        .iter()
        .any(|marked_outbox| Arc::ptr_eq(marked_outbox, &outbox))
    {
        outboxes_to_flush.push(outbox);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::net::FrameReader;
    use tenfour_types::limits::MESSAGE_BYTES_MAX;
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn oversized_response_fails_immediately() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client_stream = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let outbox = Outbox::new(listener.accept().await.unwrap().0.into_split().1, None);
        enqueue_response(
            &outbox,
            1,
            0,
            &vec![7u8; MESSAGE_BYTES_MAX],
            &RequestError::response_too_large(),
        );
        enqueue_response(&outbox, 2, 0, &7u8, &RequestError::response_too_large());
        outbox.try_flush();
        let mut frame_reader = FrameReader::new(client_stream.into_split().0, None);
        let mut next_response = async || {
            frame_reader
                .next()
                .await
                .unwrap()
                .map(|frame| (frame.request_id, frame.kind))
                .unwrap()
        };
        assert_eq!(next_response().await, (1, FrameKind::Rejected));
        assert_eq!(next_response().await, (2, FrameKind::Success));
    }

    #[tokio::test]
    async fn large_response_requires_client_support() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client_stream = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let outbox = Arc::new(Outbox::new(
            listener.accept().await.unwrap().0.into_split().1,
            None,
        ));
        let large_body = vec![7u8; 2 * MESSAGE_BYTES_MAX];
        enqueue_cluster_read_response(&outbox, 1, 0, Level(2), &large_body);
        enqueue_cluster_read_response(&outbox, 2, 0, Level(3), &large_body);
        let writer_task = tokio::spawn({
            let outbox = Arc::clone(&outbox);
            async move { outbox.run_writer().await }
        });
        outbox.schedule_flush();
        let mut frame_reader = FrameReader::new(client_stream.into_split().0, None).for_responses();
        assert_eq!(
            frame_reader.next().await.unwrap().unwrap().kind,
            FrameKind::Rejected
        );
        let response = frame_reader.next().await.unwrap().unwrap();
        assert_eq!(
            (response.request_id, response.decode::<Vec<u8>>()),
            (2, Some(large_body))
        );
        writer_task.abort();
    }
}

//! Request outcomes, and their delivery to a connection's outbox or to a local caller.
//!
//! Responses are queued, so that the caller can flush each connection once for many of them. Every
//! accepted request gets exactly one response while its connection is open.

use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tenfour_metadata_client::api::{ClusterReply, IndexReply};
use tenfour_metadata_client::net::{Frame, Kind, Outbox};
use tenfour_types::Level;
use tenfour_types::level::LARGE_RESPONSES;
use tokio::sync::oneshot;

/// Why a request failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum RequestError {
    /// No effect: this replica is not the leader. Carries the leader's id and address, if known.
    NotLeader(Option<(u64, String)>),
    /// The command may have been applied, or may still be.
    OutcomeUnknown,
    /// No effect, and retrying will not help.
    Rejected(String),
    /// No effect: the queue is full.
    Busy,
}

impl RequestError {
    /// Returns the error for a response that exceeds the message size.
    pub(crate) fn too_large() -> Self {
        Self::Rejected("the response exceeds the maximum message size".to_owned())
    }

    /// Encodes the error as a frame.
    pub(crate) fn write(&self, out: &mut Vec<u8>, id: u64, group: u16) -> std::io::Result<()> {
        match self {
            Self::NotLeader(leader) => Frame::write(out, id, Kind::NotLeader, group, leader),
            Self::OutcomeUnknown => Frame::write(out, id, Kind::OutcomeUnknown, group, &()),
            Self::Rejected(reason) => Frame::write(out, id, Kind::Rejected, group, reason),
            Self::Busy => Frame::write(out, id, Kind::Busy, group, &()),
        }
    }
}

pub(crate) type CommandOutcome = Result<CommandReply, RequestError>;

/// The reply to a command.
pub(crate) enum CommandReply {
    Index(IndexReply),
    /// Includes the number of the fence to wait for.
    Cluster(ClusterReply, u64),
}

/// Destination of a command's outcome.
pub(crate) enum ReplyTo {
    Connection { outbox: Arc<Outbox>, id: u64 },
    Local(oneshot::Sender<CommandOutcome>),
}

/// Destination of a read's response.
pub(crate) struct ReadReplyTo {
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) id: u64,
    /// The highest cluster feature level that the client supports.
    pub(crate) max_feature_level: Level,
}

/// Queues a response, or `oversize_error` if the response does not fit in a message, so that the
/// client does not wait in vain.
pub(crate) fn enqueue_response<T: Serialize>(
    outbox: &Outbox,
    id: u64,
    group: u16,
    value: &T,
    oversize_error: &RequestError,
) {
    if !outbox.enqueue(|out| Frame::write(out, id, Kind::Done, group, value)) {
        outbox.enqueue(|out| oversize_error.write(out, id, group));
    }
}

/// Queues the response to a read of group 0. The map and status grow with the cluster, so clients
/// at feature level `LARGE_RESPONSES` or above accept responses larger than one message.
pub(crate) fn enqueue_read_response<T: Serialize>(
    outbox: &Outbox,
    id: u64,
    group: u16,
    max_level: Level,
    response: &T,
) {
    if max_level < LARGE_RESPONSES {
        enqueue_response(outbox, id, group, response, &RequestError::too_large());
    } else if !outbox.enqueue(|out| Frame::write_large(out, id, group, response)) {
        outbox.enqueue(|out| RequestError::too_large().write(out, id, group));
    }
}

pub(super) fn fail_all(
    group: u16,
    reply_targets: Vec<ReplyTo>,
    failure: &RequestError,
    dirty_outboxes: &mut Vec<Arc<Outbox>>,
) {
    for reply_to in reply_targets {
        respond(group, reply_to, Err(failure.clone()), dirty_outboxes);
    }
}

pub(super) fn respond_and_flush(group: u16, reply_to: ReplyTo, outcome: CommandOutcome) {
    let mut dirty_outboxes = Vec::new();
    respond(group, reply_to, outcome, &mut dirty_outboxes);
    for outbox in dirty_outboxes {
        outbox.schedule_flush();
    }
}

/// Delivers an outcome. If the outcome is queued on a connection, its outbox is added to
/// `dirty_outboxes` for the caller to flush.
pub(super) fn respond(
    group: u16,
    reply_to: ReplyTo,
    outcome: CommandOutcome,
    dirty_outboxes: &mut Vec<Arc<Outbox>>,
) {
    match reply_to {
        ReplyTo::Local(sender) => {
            let _ = sender.send(outcome);
        }
        ReplyTo::Connection { outbox, id } => {
            match &outcome {
                Ok(CommandReply::Index(reply)) => {
                    enqueue_response(&outbox, id, group, reply, &RequestError::OutcomeUnknown);
                }
                Ok(CommandReply::Cluster(reply, _)) => {
                    enqueue_response(&outbox, id, group, reply, &RequestError::OutcomeUnknown);
                }
                Err(failure) => {
                    outbox.enqueue(|out| failure.write(out, id, group));
                }
            }
            mark_for_flush(dirty_outboxes, outbox);
        }
    }
}

pub(super) fn mark_for_flush(dirty_outboxes: &mut Vec<Arc<Outbox>>, outbox: Arc<Outbox>) {
    if !dirty_outboxes
        .iter()
        .any(|other| Arc::ptr_eq(other, &outbox))
    {
        dirty_outboxes.push(outbox);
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
        let client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let outbox = Outbox::new(listener.accept().await.unwrap().0.into_split().1, None);
        enqueue_response(
            &outbox,
            1,
            0,
            &vec![7u8; MESSAGE_BYTES_MAX],
            &RequestError::too_large(),
        );
        enqueue_response(&outbox, 2, 0, &7u8, &RequestError::too_large());
        outbox.try_flush();
        let mut frames = FrameReader::new(client.into_split().0, None);
        let mut next_response = async || {
            frames
                .next()
                .await
                .unwrap()
                .map(|frame| (frame.id, frame.kind))
                .unwrap()
        };
        assert_eq!(next_response().await, (1, Kind::Rejected));
        assert_eq!(next_response().await, (2, Kind::Done));
    }

    #[tokio::test]
    async fn large_map_is_sent_to_clients_that_support_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let outbox = Arc::new(Outbox::new(
            listener.accept().await.unwrap().0.into_split().1,
            None,
        ));
        let map = vec![7u8; 2 * MESSAGE_BYTES_MAX];
        enqueue_read_response(&outbox, 1, 0, Level(2), &map);
        enqueue_read_response(&outbox, 2, 0, Level(3), &map);
        let writer = tokio::spawn({
            let outbox = Arc::clone(&outbox);
            async move { outbox.run().await }
        });
        outbox.schedule_flush();
        let mut frames = FrameReader::new(client.into_split().0, None).for_responses();
        assert_eq!(frames.next().await.unwrap().unwrap().kind, Kind::Rejected);
        let response = frames.next().await.unwrap().unwrap();
        assert_eq!((response.id, response.decode::<Vec<u8>>()), (2, Some(map)));
        writer.abort();
    }
}

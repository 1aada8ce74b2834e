//! What becomes of a request, and how it gets back to who asked: into a connection's outbox, or to a caller in this process.
//!
//! It sends nothing by itself: whoever put answers into connections has them sent, once for many. Every request that is taken gets
//! exactly one answer while its connection lives.

use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tenfour_metadata_client::api::{ClusterReply, IndexReply};
use tenfour_metadata_client::net::{Frame, Kind, Outbox};
use tenfour_types::Level;
use tenfour_types::level::LARGE_RESPONSES;
use tokio::sync::oneshot;

/// Why a request was not answered.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum RequestError {
    /// Nothing happened: this replica does not lead the group. Who does, if that is known, and where.
    NotLeader(Option<(u64, String)>),
    /// It may have happened, or may still.
    OutcomeUnknown,
    /// Nothing happened, and asking again does not help.
    Rejected(String),
    /// Nothing happened: too much is waiting.
    Busy,
}

impl RequestError {
    /// To a read whose answer no message holds.
    pub(crate) fn too_large() -> Self {
        Self::Rejected("the response exceeds the maximum message size".to_owned())
    }

    /// The frame that says so.
    pub(crate) fn write(&self, out: &mut Vec<u8>, id: u64, group: u16) -> std::io::Result<()> {
        match self {
            Self::NotLeader(leader) => Frame::write(out, id, Kind::NotLeader, group, leader),
            Self::OutcomeUnknown => Frame::write(out, id, Kind::OutcomeUnknown, group, &()),
            Self::Rejected(reason) => Frame::write(out, id, Kind::Rejected, group, reason),
            Self::Busy => Frame::write(out, id, Kind::Busy, group, &()),
        }
    }
}

/// What became of a command.
pub(crate) type Outcome = Result<CommandReply, RequestError>;

/// The reply to a command.
pub(crate) enum CommandReply {
    Index(IndexReply),
    /// With the number of the fence to wait for.
    Cluster(ClusterReply, u64),
}

/// Where a command's outcome goes.
pub(crate) enum ReplyTo {
    Connection { outbox: Arc<Outbox>, id: u64 },
    Local(oneshot::Sender<Outcome>),
}

/// Where a read's answer goes.
pub(crate) struct ReadReply {
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) id: u64,
    /// The level of who asked.
    pub(crate) max_level: Level,
}

/// Puts an answer into a connection; `too_large` where no message holds it, so that the asker does not wait for nothing.
pub(crate) fn enqueue_response<T: Serialize>(
    outbox: &Outbox,
    id: u64,
    group: u16,
    value: &T,
    too_large: &RequestError,
) {
    if !outbox.enqueue(|out| Frame::write(out, id, Kind::Done, group, value)) {
        outbox.enqueue(|out| too_large.write(out, id, group));
    }
}

/// Puts the answer to a read of group 0 into a connection. Map and status grow with the cluster: who speaks that level takes more than a message holds.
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

pub(super) fn fail(
    group: u16,
    senders: Vec<ReplyTo>,
    failure: &RequestError,
    touched: &mut Vec<Arc<Outbox>>,
) {
    for sender in senders {
        respond(group, sender, Err(failure.clone()), touched);
    }
}

pub(super) fn respond_and_flush(group: u16, reply: ReplyTo, outcome: Outcome) {
    let mut touched = Vec::new();
    respond(group, reply, outcome, &mut touched);
    for outbox in touched {
        outbox.schedule_flush();
    }
}

/// Hands an outcome over. The connection it was put into is added to `touched`: the caller has it sent.
pub(super) fn respond(group: u16, reply: ReplyTo, outcome: Outcome, touched: &mut Vec<Arc<Outbox>>) {
    match reply {
        ReplyTo::Local(sender) => {
            let _ = sender.send(outcome);
        }
        ReplyTo::Connection { outbox, id } => {
            match &outcome {
                Ok(CommandReply::Index(reply)) => {
                    enqueue_response(&outbox, id, group, reply, &RequestError::OutcomeUnknown)
                }
                Ok(CommandReply::Cluster(reply, _)) => {
                    enqueue_response(&outbox, id, group, reply, &RequestError::OutcomeUnknown);
                }
                Err(failure) => {
                    outbox.enqueue(|out| failure.write(out, id, group));
                }
            }
            touch(touched, outbox);
        }
    }
}

pub(super) fn touch(touched: &mut Vec<Arc<Outbox>>, outbox: Arc<Outbox>) {
    if !touched.iter().any(|known| Arc::ptr_eq(known, &outbox)) {
        touched.push(outbox);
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
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let outbox = Outbox::new(listener.accept().await.unwrap().0.into_split().1, None);
        enqueue_response(&outbox, 1, 0, &vec![7u8; MESSAGE_BYTES_MAX], &RequestError::too_large());
        enqueue_response(&outbox, 2, 0, &7u8, &RequestError::too_large());
        outbox.try_flush();
        let mut frames = FrameReader::new(client.into_split().0, None);
        let mut next = async || frames.next().await.unwrap().map(|frame| (frame.id, frame.kind)).unwrap();
        assert_eq!(next().await, (1, Kind::Rejected));
        assert_eq!(next().await, (2, Kind::Done));
    }

    #[tokio::test]
    async fn large_map_is_sent_to_clients_that_support_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let outbox = Arc::new(Outbox::new(listener.accept().await.unwrap().0.into_split().1, None));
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

//! One connection over which another node is asked for what it holds. The node WRITEs shards into memory that was granted for exactly that.
//!
//! Invariant: nothing is looked at before the grant is sealed; whose answer is overdue is not asked again over this connection.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tenfour_rdma::{Buffer, ConnectError, ConnectOptions, Connection, Domain, Endpoint, Received, Remote};
use tenfour_types::shard_service::{FromNode, Hello, ShardError, ShardTable, ToNode};
use tenfour_types::{NodeId, Scaled, Wire};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// A connection stands, with its first message, after so long.
const CONNECT_DEADLINE: Duration = Duration::from_secs(3);
/// What takes no longer than a disk does is answered within this, or the connection is given up.
pub(crate) const ANSWER_DEADLINE: Duration = Duration::from_secs(15);
/// A grant ends by itself after so long.
const GRANT_EXPIRES: Duration = Duration::from_secs(120);

/// Why a question came to nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("the connection to the node broke, or cannot be had")]
    Lost,
    #[error("the node: {0}")]
    Refused(#[from] ShardError),
    #[error("what came is not the shard that was meant")]
    Wrong,
    #[error("no memory came in time")]
    Memory,
}

/// Why a connection to another node failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("another node or cluster answers")]
    WrongNode,
    #[error("its first message is not what it should be")]
    UnexpectedMessage,
}

pub(crate) struct Peer {
    node: NodeId,
    connection: Connection,
    waiting: Arc<Mutex<Waiting>>,
    listening: JoinHandle<()>,
}

#[derive(Default)]
struct Waiting {
    last: u32,
    /// `None` once the connection has ended.
    answers: Option<HashMap<u32, oneshot::Sender<FromNode>>>,
}

impl Peer {
    /// Connects to the node that `hello` is for.
    pub(crate) async fn connect(
        domain: &Domain,
        endpoint: &Endpoint,
        hello: &Hello,
    ) -> Result<Self, PeerError> {
        let options = ConnectOptions { private_data: hello.to_bytes(), deadline: CONNECT_DEADLINE };
        let connection = domain.connect(endpoint, options).await?;
        let is_meant = |answer: &Hello| {
            answer.cluster == hello.cluster && (answer.node == hello.node || hello.is_to_whoever_answers())
        };
        let answer = Hello::from_bytes(connection.peer_private_data()).ok().filter(is_meant);
        let node = answer.ok_or(PeerError::WrongNode)?.node;
        match timeout(CONNECT_DEADLINE.scaled(), connection.recv()).await {
            Ok(Ok(Received::Message(message)))
                if matches!(FromNode::from_bytes(&message), Ok(FromNode::Slots { .. })) => {}
            _ => return Err(PeerError::UnexpectedMessage),
        }
        let waiting = Arc::new(Mutex::new(Waiting { last: 0, answers: Some(HashMap::new()) }));
        let listening = tokio::spawn(listen(connection.clone(), Arc::clone(&waiting)));
        Ok(Self { node, connection, waiting, listening })
    }

    /// Which node it is.
    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.waiting.lock().answers.is_some()
    }

    /// The whole payload of a shard, in this range of a buffer. `message` is made with the number that it has to carry, and with where the payload is
    /// to go.
    pub(crate) async fn fetch(
        &self,
        buffer: Buffer,
        range: Range<usize>,
        deadline: Duration,
        message: impl FnOnce(u32, Remote) -> ToNode,
    ) -> Result<(Buffer, ShardTable), FetchError> {
        let grant = self.connection.grant_write(buffer, range, GRANT_EXPIRES.scaled());
        let grant = grant.map_err(|_| FetchError::Lost)?;
        let into = grant.remote();
        match self.ask(deadline, |request| message(request, into)).await? {
            FromNode::Fetched { result, .. } => Ok((grant.seal().await.into_buffer(), result?)),
            _ => Err(FetchError::Wrong),
        }
    }

    /// The answer to a message, which is made with the number that it has to carry. Without one by the deadline the connection is given up.
    pub(crate) async fn ask(
        &self,
        deadline: Duration,
        message: impl FnOnce(u32) -> ToNode,
    ) -> Result<FromNode, FetchError> {
        let (answer, answered) = oneshot::channel();
        let request = self.expect(answer).ok_or(FetchError::Lost)?;
        let asked = async {
            let sent = self.connection.post_send(Bytes::from(message(request).to_bytes())).await;
            drop(sent.map_err(|_| FetchError::Lost)?);
            answered.await.map_err(|_| FetchError::Lost)
        };
        timeout(deadline.scaled(), asked).await.unwrap_or_else(|_| {
            self.waiting.lock().answers = None;
            Err(FetchError::Lost)
        })
    }

    fn expect(&self, answer: oneshot::Sender<FromNode>) -> Option<u32> {
        let mut waiting = self.waiting.lock();
        waiting.last = waiting.last.wrapping_add(1);
        let request = waiting.last;
        waiting.answers.as_mut()?.insert(request, answer);
        Some(request)
    }

    /// Ends the connection, and what is still asked over it.
    pub(crate) async fn close(&self) {
        self.waiting.lock().answers = None;
        self.connection.close().await;
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.listening.abort();
    }
}

/// Passes answers on until the connection ends, or the node says what was not asked.
async fn listen(connection: Connection, waiting: Arc<Mutex<Waiting>>) {
    while let Ok(Received::Message(message)) = connection.recv().await {
        let Ok(answer) = FromNode::from_bytes(&message) else { break };
        let Some(request) = answer.request() else { break };
        let asked = waiting.lock().answers.as_mut().and_then(|answers| answers.remove(&request));
        // Whoever asked may have gone.
        asked.map(|asked| asked.send(answer));
    }
    waiting.lock().answers = None;
}

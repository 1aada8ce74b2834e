//! Issues the operations that `tenfour bench fabric` measures. They run one at a time to measure
//! latency, or with many in flight to measure throughput.

use super::peer::{GRANT_REQUEST, NO_REPLY, PING, decode_remote};
use super::{ByteSize, RunConfig};
use anyhow::{Context, Result, bail};
use bytes::Bytes;
use std::collections::VecDeque;
use tenfour_rdma::{
    Buffer, Completion, Connection, Domain, Frozen, MESSAGE_BYTES_MAX, Received, Remote,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum OperationKind {
    /// A WRITE and its completion.
    Write,
    /// A WRITE with immediate data, which the peer process echoes with the same kind of WRITE
    /// (ping-pong).
    WriteWithImmediate,
    /// A READ and its completion.
    Read,
    /// A SEND, which the peer echoes (ping-pong).
    Send,
    /// Requests a grant (remote access to one of the peer's buffers), fills the buffer, and waits
    /// until the peer confirms that it has revoked the access.
    GrantCycle,
}

impl OperationKind {
    pub(super) const ALL: [Self; 5] = [
        Self::Write,
        Self::WriteWithImmediate,
        Self::Read,
        Self::Send,
        Self::GrantCycle,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Write => "WRITE",
            Self::WriteWithImmediate => "WRITE+imm",
            Self::Read => "READ",
            Self::Send => "SEND",
            Self::GrantCycle => "grant",
        }
    }

    /// Returns the number of consecutive operations that one latency sample covers. A ping-pong
    /// counts as two, one in each direction.
    pub(super) fn operations_per_sample(self) -> u64 {
        match self {
            Self::WriteWithImmediate | Self::Send => 2,
            Self::Write | Self::Read | Self::GrantCycle => 1,
        }
    }

    pub(super) fn measures_throughput(self) -> bool {
        matches!(self, Self::Write | Self::Read | Self::Send)
    }

    pub(super) fn supports_size(self, size: ByteSize) -> bool {
        self != Self::Send || size.0 <= MESSAGE_BYTES_MAX as u64
    }
}

/// Runs one kind of operation at one size, and owns its buffers and messages.
pub(super) struct OperationDriver {
    kind: OperationKind,
    queue_depth: usize,
    connection: Connection,
    write_payload: Frozen,
    peer_writable_region: Remote,
    peer_readable_region: Remote,
    ping_message: Bytes,
    no_reply_message: Bytes,
    grant_request_message: Bytes,
    free_read_buffers: Vec<Buffer>,
    pending_writes_and_sends: VecDeque<Completion<()>>,
    pending_reads: VecDeque<Completion<Buffer>>,
}

impl OperationDriver {
    pub(super) async fn new(
        kind: OperationKind,
        size: ByteSize,
        config: &RunConfig,
        domain: &Domain,
        connection: &Connection,
        source_buffer: &Frozen,
        (peer_writable_region, peer_readable_region): (Remote, Remote),
    ) -> Result<Self> {
        let mut free_read_buffers = Vec::new();
        while kind == OperationKind::Read && free_read_buffers.len() < config.queue_depth {
            free_read_buffers.push(domain.pool().lease(size.as_usize()).await?);
        }
        let build_message = |message_type: u8| {
            let mut message = vec![0; size.as_usize().clamp(1, MESSAGE_BYTES_MAX)];
            message
                .iter_mut()
                .take(1)
                .for_each(|first_byte| *first_byte = message_type);
            Bytes::from(message)
        };
        Ok(Self {
            kind,
            queue_depth: config.queue_depth,
            connection: connection.clone(),
            write_payload: source_buffer
                .slice(0..size.as_usize())
                .context("the operation size exceeds the source buffer")?,
            peer_writable_region,
            peer_readable_region: peer_readable_region
                .subrange(0, size.0 as u32)
                .context("the operation size exceeds the peer's readable region")?,
            ping_message: build_message(PING),
            no_reply_message: build_message(NO_REPLY),
            grant_request_message: [&[GRANT_REQUEST][..], &(size.0 as u32).to_le_bytes()]
                .concat()
                .into(),
            free_read_buffers,
            pending_writes_and_sends: VecDeque::new(),
            pending_reads: VecDeque::new(),
        })
    }

    /// Runs one operation to completion.
    pub(super) async fn run_one(&mut self) -> Result<()> {
        let connection = &self.connection;
        match self.kind {
            OperationKind::Write => {
                connection
                    .write(self.write_payload.clone(), self.peer_writable_region, None)
                    .await?;
            }
            OperationKind::WriteWithImmediate => {
                let completion = connection
                    .post_write(
                        self.write_payload.clone(),
                        self.peer_writable_region,
                        Some(7),
                    )
                    .await?;
                connection.recv().await?;
                drop(completion);
            }
            OperationKind::Read => {
                let buffer = self
                    .free_read_buffers
                    .pop()
                    .context("failed to allocate a local buffer for the RDMA READ")?;
                self.free_read_buffers
                    .push(connection.read(buffer, self.peer_readable_region).await?);
            }
            OperationKind::Send => {
                let completion = connection.post_send(self.ping_message.clone()).await?;
                connection.recv().await?;
                drop(completion);
            }
            OperationKind::GrantCycle => self.run_grant_cycle().await?,
        }
        Ok(())
    }

    async fn run_grant_cycle(&self) -> Result<()> {
        let send_completion = self
            .connection
            .post_send(self.grant_request_message.clone())
            .await?;
        let Received::Message(grant_message) = self.connection.recv().await? else {
            bail!("the benchmark's peer process did not respond with a memory access grant")
        };
        let granted_region = decode_remote(&grant_message)
            .context("malformed memory access grant from the benchmark's peer process")?;
        let write_completion = self
            .connection
            .post_write(self.write_payload.clone(), granted_region, Some(9))
            .await?;
        let acknowledgement = self.connection.recv().await?;
        drop((send_completion, write_completion));
        match acknowledgement {
            Received::Message(acknowledgement) if &acknowledgement[..] == b"done" => Ok(()),
            _ => bail!("the peer did not confirm that it revoked access to the granted buffer"),
        }
    }

    /// Waits until fewer than `queue_depth` operations are outstanding, and then posts another.
    pub(super) async fn post_next(&mut self) -> Result<()> {
        if self.kind == OperationKind::Read {
            let buffer = match self.free_read_buffers.pop() {
                Some(buffer) => buffer,
                None => {
                    self.pending_reads
                        .pop_front()
                        .context("failed to allocate a local buffer for the RDMA READ")?
                        .await?
                }
            };
            self.pending_reads.push_back(
                self.connection
                    .post_read(buffer, self.peer_readable_region)
                    .await?,
            );
            return Ok(());
        }
        if self.pending_writes_and_sends.len() >= self.queue_depth
            && let Some(oldest_completion) = self.pending_writes_and_sends.pop_front()
        {
            oldest_completion.await?;
        }
        let completion = match self.kind {
            OperationKind::Send => {
                self.connection
                    .post_send(self.no_reply_message.clone())
                    .await?
            }
            _ => {
                self.connection
                    .post_write(self.write_payload.clone(), self.peer_writable_region, None)
                    .await?
            }
        };
        self.pending_writes_and_sends.push_back(completion);
        Ok(())
    }

    /// Waits for all outstanding operations.
    pub(super) async fn drain(&mut self) -> Result<()> {
        while let Some(oldest_completion) = self.pending_writes_and_sends.pop_front() {
            oldest_completion.await?;
        }
        while let Some(oldest_completion) = self.pending_reads.pop_front() {
            self.free_read_buffers.push(oldest_completion.await?);
        }
        Ok(())
    }
}

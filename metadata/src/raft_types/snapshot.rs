//! Streams snapshots and incremental backups between processes. The sender reads chunks from a
//! frozen (point-in-time) view of the tables, and the receiver writes them to a file. Only a few
//! chunks are in memory at a time, regardless of the snapshot's size.
//!
//! openraft requires `AsyncRead`, `AsyncWrite` and `AsyncSeek` for its own snapshot transport. That
//! transport is not used, so those implementations return errors. Data moves through
//! [`SnapshotStream::next_chunk`] and [`SnapshotStream::append`] instead.
//!
//! No checksum is added here, since the snapshot format has its own.

use crate::table::{Table, TableError, write_snapshot};
use bytes::Bytes;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncSeek, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;

/// Bytes of snapshot data per message.
const CHUNK_BYTES: usize = 512 << 10;
/// Maximum number of chunks buffered ahead of the network.
const QUEUED_CHUNKS_MAX: usize = 2;

/// An outgoing or incoming snapshot.
pub struct SnapshotStream(StreamState);

/// Writes a frozen table to a stream. Blocks.
type SnapshotWriter = Box<dyn FnOnce(&mut dyn Write) -> Result<(), TableError> + Send>;

enum StreamState {
    /// An outgoing snapshot whose streaming has not started.
    NotStarted(SnapshotWriter),
    /// Chunks arrive on this channel, from a blocking thread or from the network.
    Streaming(mpsc::Receiver<io::Result<Bytes>>),
    /// An incoming snapshot, partly or fully written to this file.
    InFile(File),
    Empty,
}

impl SnapshotStream {
    pub(crate) fn from_frozen_table(table: Box<dyn Table + Send>) -> Self {
        Self::from_writer(move |out| write_snapshot(&*table, out).map(drop))
    }

    /// Streams the output of `snapshot_writer`, producing chunks on demand.
    pub(crate) fn from_writer(
        snapshot_writer: impl FnOnce(&mut dyn Write) -> Result<(), TableError> + Send + 'static,
    ) -> Self {
        Self(StreamState::NotStarted(Box::new(snapshot_writer)))
    }

    /// Wraps a channel of incoming chunks, so that they can be installed without a temporary file.
    pub(crate) fn from_chunks(chunk_receiver: mpsc::Receiver<io::Result<Bytes>>) -> Self {
        Self(StreamState::Streaming(chunk_receiver))
    }

    /// Creates a file for an incoming snapshot. The file is unlinked as soon as it is open, so that
    /// a concurrent transfer can reuse the path and no file is left behind. Blocks.
    pub(crate) fn create_incoming_file(path: &Path) -> io::Result<Self> {
        remove_if_exists(path)?;
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(path)?;
        remove_if_exists(path)?;
        Ok(Self(StreamState::InFile(file)))
    }

    /// Appends received bytes to the file of an incoming snapshot. Blocks.
    pub(crate) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.0 {
            StreamState::InFile(file) => file.write_all(bytes),
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Returns the next chunk to send, or `None` at the end. The table is read on the blocking
    /// pool.
    pub(crate) async fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        self.start_streaming();
        match &mut self.0 {
            StreamState::Streaming(chunk_receiver) => chunk_receiver.recv().await.transpose(),
            _ => Ok(None),
        }
    }

    /// Returns a blocking reader of the whole snapshot, for installing it.
    pub(crate) fn into_reader(mut self) -> io::Result<Box<dyn Read + Send>> {
        self.start_streaming();
        Ok(match self.0 {
            StreamState::Streaming(chunk_receiver) => Box::new(ChunkReader {
                chunk_receiver,
                current_chunk: Bytes::new(),
            }),
            StreamState::InFile(mut file) => {
                file.rewind()?;
                Box::new(io::BufReader::with_capacity(CHUNK_BYTES, file))
            }
            StreamState::NotStarted(_) | StreamState::Empty => Box::new(io::empty()),
        })
    }

    fn start_streaming(&mut self) {
        if let StreamState::NotStarted(_) = self.0
            && let StreamState::NotStarted(snapshot_writer) =
                std::mem::replace(&mut self.0, StreamState::Empty)
        {
            let (chunk_sender, chunk_receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
            tokio::task::spawn_blocking(move || {
                let mut chunk_writer = ChunkWriter {
                    chunk_sender,
                    buffer: Vec::with_capacity(CHUNK_BYTES),
                };
                if let Err(error) = snapshot_writer(&mut chunk_writer) {
                    let _ = chunk_writer
                        .chunk_sender
                        .blocking_send(Err(io::Error::other(error.to_string())));
                }
            });
            self.0 = StreamState::Streaming(chunk_receiver);
        }
    }
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

struct ChunkWriter {
    chunk_sender: mpsc::Sender<io::Result<Bytes>>,
    buffer: Vec<u8>,
}

impl ChunkWriter {
    fn send_buffered_chunk(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::replace(&mut self.buffer, Vec::with_capacity(CHUNK_BYTES));
        self.chunk_sender
            .blocking_send(Ok(chunk.into()))
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let copied_len = bytes.len().min(CHUNK_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..copied_len]);
        if self.buffer.len() == CHUNK_BYTES {
            self.send_buffered_chunk()?;
        }
        Ok(copied_len)
    }
    fn flush(&mut self) -> io::Result<()> {
        self.send_buffered_chunk()
    }
}

struct ChunkReader {
    chunk_receiver: mpsc::Receiver<io::Result<Bytes>>,
    current_chunk: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.current_chunk.is_empty() {
            match self.chunk_receiver.blocking_recv() {
                Some(chunk) => self.current_chunk = chunk?,
                None => return Ok(0),
            }
        }
        let bytes = self
            .current_chunk
            .split_to(out.len().min(self.current_chunk.len()));
        out[..bytes.len()].copy_from_slice(&bytes);
        Ok(bytes.len())
    }
}

impl AsyncRead for SnapshotStream {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        _: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Poll::Ready(Err(io::ErrorKind::Unsupported.into()))
    }
}

impl AsyncWrite for SnapshotStream {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, _: &[u8]) -> Poll<io::Result<usize>> {
        Poll::Ready(Err(io::ErrorKind::Unsupported.into()))
    }
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Err(io::ErrorKind::Unsupported.into()))
    }
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Err(io::ErrorKind::Unsupported.into()))
    }
}

impl AsyncSeek for SnapshotStream {
    fn start_seek(self: Pin<&mut Self>, _: io::SeekFrom) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    fn poll_complete(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<u64>> {
        Poll::Ready(Err(io::ErrorKind::Unsupported.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_snapshot_does_not_disturb_one_being_installed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("incoming");
        let mut first_snapshot = SnapshotStream::create_incoming_file(&path).unwrap();
        first_snapshot.append(b"whole").unwrap();
        let mut first_reader = first_snapshot.into_reader().unwrap();
        let mut second_snapshot = SnapshotStream::create_incoming_file(&path).unwrap();
        second_snapshot.append(b"no").unwrap();
        for (reader, expected_contents) in [
            (&mut first_reader, "whole"),
            (&mut second_snapshot.into_reader().unwrap(), "no"),
        ] {
            assert_eq!(io::read_to_string(reader).unwrap(), expected_contents);
        }
        assert!(!path.exists());
    }
}

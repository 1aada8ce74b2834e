//! A TCP proxy that captures the traffic in both directions.

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Forwards connections until its runtime shuts down.
#[derive(Clone)]
pub struct Recorder {
    pub address: SocketAddr,
    captured: Arc<Mutex<Vec<u8>>>,
}

impl Recorder {
    /// Starts a proxy that forwards to `upstream`.
    pub async fn start(upstream: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let recorder = Self {
            address: listener.local_addr().unwrap(),
            captured: Arc::default(),
        };
        let captured = recorder.captured.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let server = TcpStream::connect(upstream).await.unwrap();
                let ((client_in, client_out), (server_in, server_out)) =
                    (client.into_split(), server.into_split());
                tokio::spawn(forward(client_in, server_out, captured.clone()));
                tokio::spawn(forward(server_in, client_out, captured.clone()));
            }
        });
        recorder
    }

    /// Counts the distinct 8-byte chunks of `payload` that appear unencrypted in the capture.
    pub fn count_leaked_chunks(&self, payload: &[u8]) -> usize {
        let captured = self.captured.lock().unwrap();
        assert!(
            captured.len() > payload.len(),
            "the payload should have passed through this recorder"
        );
        let chunks: HashSet<&[u8]> = payload.chunks_exact(8).collect();
        // Filter by a 3-byte prefix, so that most windows need no hashing.
        let prefix = |chunk: &[u8]| u32::from_be_bytes([0, chunk[0], chunk[1], chunk[2]]) as usize;
        let mut prefixes = vec![false; 1 << 24];
        chunks
            .iter()
            .for_each(|chunk| prefixes[prefix(chunk)] = true);
        let windows = captured
            .windows(8)
            .filter(|window| prefixes[prefix(window)] && chunks.contains(window));
        windows.collect::<HashSet<_>>().len()
    }
}

async fn forward(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    captured: Arc<Mutex<Vec<u8>>>,
) -> io::Result<()> {
    let mut buf = vec![0; 64 << 10];
    loop {
        let count = reader.read(&mut buf).await?;
        if count == 0 {
            return writer.shutdown().await;
        }
        captured.lock().unwrap().extend_from_slice(&buf[..count]);
        writer.write_all(&buf[..count]).await?;
    }
}

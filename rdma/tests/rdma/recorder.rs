//! A TCP proxy that captures the traffic in both directions.

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// A running proxy and the bytes that it has captured. It forwards connections until the tokio
/// runtime shuts down.
#[derive(Clone)]
pub struct RecordingProxy {
    pub address: SocketAddr,
    captured_bytes: Arc<Mutex<Vec<u8>>>,
}

impl RecordingProxy {
    pub async fn start(server_address: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Self {
            address: listener.local_addr().unwrap(),
            captured_bytes: Arc::default(),
        };
        let captured_bytes = proxy.captured_bytes.clone();
        tokio::spawn(async move {
            while let Ok((client_stream, _)) = listener.accept().await {
                let server_stream = TcpStream::connect(server_address).await.unwrap();
                let (client_reader, client_writer) = client_stream.into_split();
                let (server_reader, server_writer) = server_stream.into_split();
                tokio::spawn(forward_and_record(
                    client_reader,
                    server_writer,
                    captured_bytes.clone(),
                ));
                tokio::spawn(forward_and_record(
                    server_reader,
                    client_writer,
                    captured_bytes.clone(),
                ));
            }
        });
        proxy
    }

    /// Counts the distinct 8-byte chunks of `payload` that appear unencrypted in the capture.
    pub fn count_leaked_chunks(&self, payload: &[u8]) -> usize {
        let captured_bytes = self.captured_bytes.lock().unwrap();
        assert!(
            captured_bytes.len() > payload.len(),
            "the payload should have passed through the recording proxy"
        );
        let payload_chunks: HashSet<&[u8]> = payload.chunks_exact(8).collect();
        // To save hash lookups, first check whether the first 3 bytes of a captured window match
        // the start of any payload chunk.
        let prefix_index =
            |chunk: &[u8]| u32::from_be_bytes([0, chunk[0], chunk[1], chunk[2]]) as usize;
        let mut is_payload_prefix = vec![false; 1 << 24];
        payload_chunks
            .iter()
            .for_each(|chunk| is_payload_prefix[prefix_index(chunk)] = true);
        let leaked_windows = captured_bytes.windows(8).filter(|window| {
            is_payload_prefix[prefix_index(window)] && payload_chunks.contains(window)
        });
        leaked_windows.collect::<HashSet<_>>().len()
    }
}

async fn forward_and_record(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    captured_bytes: Arc<Mutex<Vec<u8>>>,
) -> io::Result<()> {
    let mut buf = vec![0; 64 << 10];
    loop {
        let read_len = reader.read(&mut buf).await?;
        if read_len == 0 {
            return writer.shutdown().await;
        }
        captured_bytes
            .lock()
            .unwrap()
            .extend_from_slice(&buf[..read_len]);
        writer.write_all(&buf[..read_len]).await?;
    }
}

//! Somebody between two ends of a stream, who writes down all that they say.

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Passes connections on, until its runtime ends.
#[derive(Clone)]
pub struct Recorder {
    pub at: SocketAddr,
    heard: Arc<Mutex<Vec<u8>>>,
}

impl Recorder {
    /// Between whoever connects to it and this address.
    pub async fn before(to: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let recorder = Self { at: listener.local_addr().unwrap(), heard: Arc::default() };
        let heard = recorder.heard.clone();
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let far = TcpStream::connect(to).await.unwrap();
                let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
                tokio::spawn(pass(near_in, far_out, heard.clone()));
                tokio::spawn(pass(far_in, near_out, heard.clone()));
            }
        });
        recorder
    }

    /// How much of `text` was said readably, in pieces of eight bytes.
    pub fn pieces_of(&self, text: &[u8]) -> usize {
        let heard = self.heard.lock().unwrap();
        assert!(heard.len() > text.len(), "it was said over this recorder");
        let pieces: HashSet<&[u8]> = text.chunks_exact(8).collect();
        // Most windows begin like no piece, and need not be hashed.
        let begin = |piece: &[u8]| u32::from_be_bytes([0, piece[0], piece[1], piece[2]]) as usize;
        let mut begins = vec![false; 1 << 24];
        pieces.iter().for_each(|piece| begins[begin(piece)] = true);
        let windows = heard.windows(8).filter(|window| begins[begin(window)] && pieces.contains(window));
        windows.collect::<HashSet<_>>().len()
    }
}

async fn pass(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    heard: Arc<Mutex<Vec<u8>>>,
) -> io::Result<()> {
    let mut bytes = vec![0; 64 << 10];
    loop {
        let count = from.read(&mut bytes).await?;
        if count == 0 {
            return to.shutdown().await;
        }
        heard.lock().unwrap().extend_from_slice(&bytes[..count]);
        to.write_all(&bytes[..count]).await?;
    }
}

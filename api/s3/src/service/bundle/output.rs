//! Streams the response body of a bundle request (`POST ?bundle`), which returns many objects as
//! one tar archive. The archive is split into chunks, which are optionally compressed and then
//! passed to the connection. At most three chunks are in memory at a time.

use super::request::Compression;
use bytes::Bytes;
use flate2::write::GzEncoder;
use http_body_util::StreamBody;
use hyper::HeaderMap;
use hyper::body::Frame;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue, TRAILER};
use ruzstd::encoding::{CompressionLevel, compress_to_vec};
use s3s::{Body, S3Response};
use std::io::{self, Write as _};
use tokio::sync::mpsc;

const CHUNK_BYTES: usize = 256 << 10;
const TRAILER_NAMES: &str = "x-tigris-bundle-count, x-tigris-bundle-bytes, x-tigris-bundle-skipped";

/// Totals for the whole archive. They are sent as HTTP trailers after the body.
#[derive(Default)]
pub(super) struct BundleTotals {
    pub(super) object_count: usize,
    pub(super) object_bytes: u64,
    pub(super) skipped_count: usize,
}

/// Writes the response body. Dropping the writer before [`BundleWriter::finish`] aborts the
/// response.
pub(super) struct BundleWriter {
    pending_chunk: Vec<u8>,
    compressor: Option<Compressor>,
    frame_sender: mpsc::Sender<Frame<Bytes>>,
}

enum Compressor {
    Gzip(Box<GzEncoder<Vec<u8>>>),
    /// Each chunk becomes a separate Zstandard frame.
    Zstd,
}

impl Compressor {
    fn compress(&mut self, chunk: &[u8], is_last: bool) -> io::Result<Vec<u8>> {
        match self {
            Self::Gzip(encoder) => {
                encoder.write_all(chunk)?;
                if is_last {
                    encoder.try_finish()?;
                }
                Ok(std::mem::take(encoder.get_mut()))
            }
            Self::Zstd => Ok(compress_to_vec(chunk, CompressionLevel::Fastest)),
        }
    }
}

impl BundleWriter {
    pub(super) fn new(compression: Compression) -> (Self, S3Response<Body>) {
        let (content_type, compressor) = match compression {
            Compression::None => ("application/x-tar", None),
            Compression::Gzip => {
                let encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
                (
                    "application/gzip",
                    Some(Compressor::Gzip(Box::new(encoder))),
                )
            }
            Compression::Zstd => ("application/zstd", Some(Compressor::Zstd)),
        };
        let (frame_sender, frame_receiver) = mpsc::channel::<Frame<Bytes>>(1);
        let frame_stream = futures::stream::unfold(
            Some(frame_receiver),
            |frame_receiver| async move {
                let mut frame_receiver = frame_receiver?;
                Some(match frame_receiver.recv().await {
                    Some(frame) if frame.is_data() => (Ok(frame), Some(frame_receiver)),
                    Some(trailers) => (Ok(trailers), None),
                    None => (
                        Err(io::Error::other(
                            "the multi-object download (POST ?bundle) was aborted before the archive was complete",
                        )),
                        None,
                    ),
                })
            },
        );
        let headers = HeaderMap::from_iter([
            (CONTENT_TYPE, HeaderValue::from_static(content_type)),
            (TRAILER, HeaderValue::from_static(TRAILER_NAMES)),
        ]);
        let body = Body::http_body_unsync(StreamBody::new(futures::StreamExt::fuse(frame_stream)));
        let writer = Self {
            pending_chunk: Vec::with_capacity(CHUNK_BYTES),
            compressor,
            frame_sender,
        };
        (writer, S3Response::with_headers(body, headers))
    }

    /// Appends `data` to the archive. Fails if the client has disconnected.
    pub(super) async fn write(&mut self, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            if self.pending_chunk.len() == CHUNK_BYTES {
                self.send_chunk(false).await?;
                self.pending_chunk.reserve_exact(CHUNK_BYTES);
            }
            let (fitting_data, rest) =
                data.split_at(data.len().min(CHUNK_BYTES - self.pending_chunk.len()));
            self.pending_chunk.extend_from_slice(fitting_data);
            data = rest;
        }
        Ok(())
    }

    pub(super) async fn finish(mut self, totals: &BundleTotals) -> io::Result<()> {
        self.send_chunk(true).await?;
        let trailer_names = TRAILER_NAMES.split(", ").map(HeaderName::from_static);
        let trailer_values: [HeaderValue; 3] = [
            totals.object_count.into(),
            totals.object_bytes.into(),
            totals.skipped_count.into(),
        ];
        let trailers = trailer_names.zip(trailer_values).collect();
        self.send_frame(Frame::trailers(trailers)).await
    }

    async fn send_chunk(&mut self, is_last: bool) -> io::Result<()> {
        let mut chunk = std::mem::take(&mut self.pending_chunk);
        if let Some(mut compressor) = self.compressor.take() {
            // Compressing a chunk takes milliseconds. Use a blocking thread, so that other requests
            // on this runtime thread are not delayed.
            let compress_chunk = move || (compressor.compress(&chunk, is_last), compressor);
            let (compress_result, compressor) = tokio::task::spawn_blocking(compress_chunk).await?;
            (chunk, self.compressor) = (compress_result?, Some(compressor));
        }
        self.send_frame(Frame::data(chunk.into())).await
    }

    async fn send_frame(&mut self, frame: Frame<Bytes>) -> io::Result<()> {
        let result = self.frame_sender.send(frame).await;
        result.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

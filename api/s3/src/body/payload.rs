//! Adapts the body of a PutObject or UploadPart request to an [`ObjectSource`]. The source strips
//! any `aws-chunked` framing, copies each byte once into the PUT pipeline's buffer, and computes
//! the required checksums. At the end, it verifies the size, digests and signatures that the client
//! declared.
//!
//! Invariant: `finish` succeeds only if all of these hold:
//!
//! - Exactly the declared number of bytes arrived.
//! - Every signature, digest and checksum in the request matched.
//! - The body ended where expected.

use super::chunk_signer::{ChunkVerifier, SeedSignature};
use super::chunked::{AwsChunkedDecoder, DecodeStep, FramingError};
use super::expected::{ExpectedDigests, parse_trailer_checksum, parse_transient_trailer_checksum};
use super::form_file::FormFileScanner;
use super::progress::BodyProgress;
use aws_lc_rs::digest::{Context as DigestContext, SHA256};
use bytes::Bytes;
use hyper::body::{Body, Incoming};
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use tenfour_ops::checksum::{MultiChecksumHasher, name};
use tenfour_ops::pace::SlowClientGuard;
use tenfour_ops::transfer::{BodySummary, ComputedDigests, ObjectSource, SourceError};
use tenfour_ops::transient::TransientVerifier;
use tenfour_types::{Checksum, ChecksumKind};

/// The size, framing and SHA-256 that a request's headers declare for its object data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PayloadInfo {
    /// Size of the object data, without framing.
    pub size: u64,
    pub framing: Framing,
    /// The declared SHA-256 of the data, if the request's signature covers the payload.
    pub sha256: Option<[u8; 32]>,
}

/// How bytes are framed in a body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Framing {
    Plain,
    /// aws-chunked without signatures; trailers may follow.
    UnsignedChunks,
    /// aws-chunked, with every chunk signed.
    SignedChunks {
        /// Whether signed trailers must follow.
        has_trailers: bool,
    },
}

/// A body of object data. The PUT handler reads it directly, bypassing the S3 library (`s3s`).
#[derive(Clone)]
pub struct RawBody {
    body: Arc<Mutex<Option<Incoming>>>,
    payload_info: PayloadInfo,
    /// The signature of the request's headers, which starts the chain of chunk signatures.
    seed_signature: Option<SeedSignature>,
    progress: BodyProgress,
}

impl RawBody {
    /// Wraps the body of a request that passed validation.
    pub fn new(
        body: Incoming,
        payload_info: PayloadInfo,
        seed_signature: Option<SeedSignature>,
        progress: BodyProgress,
    ) -> Self {
        Self {
            body: Arc::new(Mutex::new(Some(body))),
            payload_info,
            seed_signature,
            progress,
        }
    }

    /// Takes the body. Later calls return `None`.
    pub fn take(&self) -> Option<Incoming> {
        self.body.lock().ok()?.take()
    }

    pub fn payload_info(&self) -> &PayloadInfo {
        &self.payload_info
    }

    pub fn has_signed_chunks(&self) -> bool {
        matches!(self.payload_info.framing, Framing::SignedChunks { .. })
    }

    /// Opens the body as an [`ObjectSource`]. The source computes the client's checksum, and one
    /// for each algorithm in `stored_checksum_kinds`. Returns `None` if the body was already taken,
    /// or if its chunks are signed but `seed_signature` is missing.
    pub fn open(
        &self,
        expected_digests: ExpectedDigests,
        secret_key: &str,
        amz_date: &str,
        extra_checksum_kinds: &[ChecksumKind],
    ) -> Option<BodySource<Incoming>> {
        let decoder = match &self.payload_info.framing {
            Framing::Plain => None,
            Framing::UnsignedChunks => Some(AwsChunkedDecoder::new(None, false)),
            Framing::SignedChunks { has_trailers } => {
                let seed = self.seed_signature.as_ref()?;
                let verifier = ChunkVerifier::new(
                    secret_key,
                    amz_date,
                    &seed.credential_scope,
                    &seed.signature,
                );
                Some(AwsChunkedDecoder::new(Some(verifier), *has_trailers))
            }
        };
        let size = self.payload_info.size;
        let sha256 = self.payload_info.sha256;
        let mut source = BodySource::new(
            self.take()?,
            size,
            sha256,
            decoder,
            expected_digests,
            extra_checksum_kinds,
        );
        source.progress = self.progress.clone();
        Some(source)
    }
}

/// The rest of the body of a browser form upload (`multipart/form-data`), starting at the first
/// byte of the uploaded file.
pub struct FormFile {
    /// The start of the file, which was read together with the preceding form fields. It has
    /// already passed through `scanner`.
    pub initial_data: Bytes,
    /// Finds the end of the file.
    pub scanner: FormFileScanner,
    /// The unread remainder of the body.
    pub body: Incoming,
    pub progress: BodyProgress,
}

impl BodySource<Incoming> {
    /// Opens the file of a form upload. Reading fails with [`SourceError::TooLong`] if the file is
    /// larger than `size_range` allows, and with [`SourceError::Truncated`] if it is smaller.
    pub fn from_form(
        file: FormFile,
        size_range: &RangeInclusive<u64>,
        expected_digests: ExpectedDigests,
        extra_checksum_kinds: &[ChecksumKind],
    ) -> Self {
        let FormFile {
            initial_data,
            scanner,
            body,
            progress,
        } = file;
        let max_size = scanner
            .max_file_size(body.size_hint().lower())
            .min(*size_range.end());
        let is_eof = body.is_end_stream();
        let source = Self::new(
            body,
            max_size,
            None,
            None,
            expected_digests,
            extra_checksum_kinds,
        );
        Self {
            unread_frame_data: initial_data,
            form_file_scanner: Some(scanner),
            min_form_file_size: *size_range.start(),
            is_eof,
            progress,
            ..source
        }
    }
}

/// Adapts a request body to the PUT pipeline's [`ObjectSource`].
pub struct BodySource<B> {
    body: B,
    size: u64,
    bytes_read: u64,
    unread_frame_data: Bytes,
    decoder: Option<AwsChunkedDecoder>,
    /// Set for form uploads. `size` is an upper bound until the scanner finds the end of the file.
    form_file_scanner: Option<FormFileScanner>,
    min_form_file_size: u64,
    is_eof: bool,
    progress: BodyProgress,
    slow_client_guard: SlowClientGuard,
    expected_digests: ExpectedDigests,
    checksum_hasher: Option<MultiChecksumHasher>,
    transient_verifier: Option<TransientVerifier>,
    sha256_hasher_and_expected: Option<(DigestContext, [u8; 32])>,
}

impl<B> BodySource<B>
where
    B: Body<Data = Bytes> + Unpin + Send,
{
    /// `size` is the length of the data without its framing.
    pub fn new(
        body: B,
        size: u64,
        sha256: Option<[u8; 32]>,
        decoder: Option<AwsChunkedDecoder>,
        expected_digests: ExpectedDigests,
        extra_checksum_kinds: &[ChecksumKind],
    ) -> Self {
        let mut checksum_kinds: Vec<ChecksumKind> = extra_checksum_kinds.to_vec();
        checksum_kinds.extend(expected_digests.kind());
        checksum_kinds.sort_unstable();
        checksum_kinds.dedup();
        Self {
            body,
            size,
            bytes_read: 0,
            unread_frame_data: Bytes::new(),
            decoder,
            form_file_scanner: None,
            min_form_file_size: 0,
            is_eof: false,
            progress: BodyProgress::default(),
            slow_client_guard: SlowClientGuard::for_object_data(),
            transient_verifier: expected_digests
                .transient_checksum
                .clone()
                .map(TransientVerifier::new),
            expected_digests,
            checksum_hasher: Some(MultiChecksumHasher::new(checksum_kinds)),
            sha256_hasher_and_expected: sha256
                .map(|expected_sha256| (DigestContext::new(&SHA256), expected_sha256)),
        }
    }

    /// Waits for input, and returns the number of object data bytes at the front of
    /// `unread_frame_data`. Returns 0 only at the end of the body.
    async fn wait_for_available_bytes(&mut self) -> Result<usize, SourceError> {
        loop {
            let available_bytes = match &mut self.decoder {
                None => self.unread_frame_data.len(),
                Some(decoder) => match decoder
                    .step(&mut self.unread_frame_data)
                    .map_err(framing_to_source_error)?
                {
                    DecodeStep::Data(available_bytes) => available_bytes,
                    DecodeStep::NeedInput => 0,
                    DecodeStep::End => return Ok(0),
                },
            };
            if available_bytes > 0 || self.is_eof {
                return Ok(available_bytes);
            }
            self.receive_next_frame().await?;
        }
    }

    async fn receive_next_frame(&mut self) -> Result<(), SourceError> {
        let body = &mut self.body;
        let frame_future = std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context));
        let frame = self
            .slow_client_guard
            .wait_for_data(self.progress.unless_evicted(frame_future))
            .await
            .flatten();
        match frame.ok_or(SourceError::TimedOut)? {
            Some(Ok(frame)) => {
                if let Ok(data) = frame.into_data() {
                    self.slow_client_guard.record_received(data.len());
                    self.unread_frame_data = data;
                    if let Some(scanner) = &mut self.form_file_scanner {
                        self.unread_frame_data = scanner.push(&self.unread_frame_data);
                        self.size = self.size.min(scanner.file_size().unwrap_or(u64::MAX));
                    }
                }
                Ok(())
            }
            Some(Err(_)) => Err(SourceError::Truncated),
            None => {
                self.is_eof = true;
                self.progress.mark_drained();
                self.decoder
                    .as_mut()
                    .map_or(Ok(()), AwsChunkedDecoder::finish)
                    .map_err(framing_to_source_error)
            }
        }
    }

    fn verify_hashes(
        &mut self,
        computed_digests: ComputedDigests,
    ) -> Result<BodySummary, SourceError> {
        let checksum_hasher = self.checksum_hasher.take().ok_or_else(|| {
            SourceError::Malformed("internal error: the request body was finalized twice".into())
        })?;
        let computed_checksums = checksum_hasher.finish(&computed_digests);
        if self.expected_digests.md5.is_some() && self.expected_digests.md5 != computed_digests.md5
        {
            return Err(SourceError::Md5Mismatch);
        }
        if let Some((sha256_hasher, expected_sha256)) = self.sha256_hasher_and_expected.take()
            && sha256_hasher.finish().as_ref() != expected_sha256
        {
            return Err(SourceError::SignatureMismatch);
        }
        if let Some(declared_checksum) = &self.expected_digests.checksum {
            verify_checksum(declared_checksum, &computed_checksums)?;
        }
        let trailers = self
            .decoder
            .as_ref()
            .map(AwsChunkedDecoder::trailers)
            .unwrap_or_default();
        if let Some(kind) = self.expected_digests.trailer_checksum_kind {
            verify_checksum(
                &parse_trailer_checksum(kind, trailers)?,
                &computed_checksums,
            )?;
        }
        if let Some(verifier) = self.transient_verifier.take() {
            verifier.finish(|kind| parse_transient_trailer_checksum(kind, trailers))?;
        }
        Ok(BodySummary {
            etag: computed_digests.etag,
            checksums: computed_checksums,
        })
    }
}

fn verify_checksum(
    declared_checksum: &Checksum,
    computed_checksums: &[Checksum],
) -> Result<(), SourceError> {
    if computed_checksums
        .iter()
        .any(|checksum| checksum == declared_checksum)
    {
        return Ok(());
    }
    Err(SourceError::ChecksumMismatch(name(declared_checksum.kind)))
}

fn framing_to_source_error(error: FramingError) -> SourceError {
    match error {
        FramingError::WrongSignature => SourceError::SignatureMismatch,
        FramingError::Truncated => SourceError::Truncated,
        FramingError::Malformed(_) => SourceError::Malformed(error.to_string()),
    }
}

#[async_trait::async_trait]
impl<B> ObjectSource for BodySource<B>
where
    B: Body<Data = Bytes> + Unpin + Send,
{
    fn size(&self) -> u64 {
        self.size
    }

    fn is_size_exact(&self) -> bool {
        self.form_file_scanner
            .as_ref()
            .is_none_or(|scanner| scanner.file_size().is_some())
    }

    async fn wait_for_data(&mut self) -> Result<(), SourceError> {
        if self.bytes_read < self.size {
            self.wait_for_available_bytes().await?;
        }
        Ok(())
    }

    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize, SourceError> {
        let remaining_bytes = self.size - self.bytes_read;
        if remaining_bytes == 0 {
            return Ok(0);
        }
        let available_bytes = self.wait_for_available_bytes().await?;
        if available_bytes == 0 {
            return Err(SourceError::Truncated);
        }
        if available_bytes as u64 > remaining_bytes {
            return Err(SourceError::TooLong);
        }
        let data = self
            .unread_frame_data
            .split_to(available_bytes.min(buffer.len()));
        let (output, _) = buffer.split_at_mut(data.len());
        output.copy_from_slice(&data);
        if let Some(decoder) = &mut self.decoder {
            decoder
                .consume_data(output)
                .map_err(framing_to_source_error)?;
        }
        if let Some(checksum_hasher) = &mut self.checksum_hasher {
            checksum_hasher.update(output);
        }
        if let Some(verifier) = &mut self.transient_verifier {
            verifier.update(output);
        }
        if let Some((sha256_hasher, _)) = &mut self.sha256_hasher_and_expected {
            sha256_hasher.update(&*output);
        }
        self.bytes_read += output.len() as u64;
        Ok(output.len())
    }

    fn wants_md5(&self) -> bool {
        self.expected_digests.md5.is_some()
    }

    fn wants_crc64(&self) -> bool {
        self.checksum_hasher
            .as_ref()
            .is_some_and(MultiChecksumHasher::needs_crc64)
    }

    async fn finish(
        &mut self,
        computed_digests: ComputedDigests,
    ) -> Result<BodySummary, SourceError> {
        if self.bytes_read != self.size {
            return Err(SourceError::Truncated);
        }
        if self.wait_for_available_bytes().await? > 0 {
            return Err(SourceError::TooLong);
        }
        if !self.is_size_exact() {
            return Err(SourceError::Malformed(
                "the form ends without a closing boundary".into(),
            ));
        }
        if self.size < self.min_form_file_size {
            return Err(SourceError::Truncated);
        }
        self.verify_hashes(computed_digests)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::connection_limiter::ConnectionLimiter;
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use http_body_util::StreamBody;
    use hyper::HeaderMap;
    use hyper::body::Frame;
    use std::time::Duration;
    use tenfour_ops::checksum::header;
    use tenfour_ops::transient::TransientChecksumKind;
    use tenfour_types::ETag;
    use tokio::time::timeout;

    const ETAG: ETag = ETag {
        md5: [7; 16],
        parts: Some(1),
    };

    type FrameResult = Result<Frame<Bytes>, std::io::Error>;

    fn body_from_frames(
        frame_texts: &[&str],
    ) -> StreamBody<futures::stream::Iter<std::vec::IntoIter<FrameResult>>> {
        let frames = frame_texts
            .iter()
            .map(|text| Ok(Frame::data(Bytes::copy_from_slice(text.as_bytes()))))
            .collect::<Vec<_>>();
        StreamBody::new(futures::stream::iter(frames))
    }

    async fn read_all_and_finish<B: Body<Data = Bytes> + Unpin + Send>(
        mut source: BodySource<B>,
    ) -> Result<(Vec<u8>, BodySummary), SourceError> {
        let mut data = Vec::new();
        let mut buffer = [0; 4];
        loop {
            match source.read(&mut buffer).await? {
                0 => break,
                len => data.extend_from_slice(&buffer[..len]),
            }
        }
        let md5 = Some(<md5::Md5 as md5::Digest>::digest(&data).into());
        let summary = source
            .finish(ComputedDigests {
                etag: ETAG,
                md5,
                crc64: Some(tenfour_erasure::crc64(&data)),
            })
            .await?;
        Ok((data, summary))
    }

    fn expected_digests(headers: &[(&'static str, &str)]) -> ExpectedDigests {
        let mut header_map = HeaderMap::new();
        for (name, value) in headers {
            header_map.insert(*name, value.parse().unwrap());
        }
        ExpectedDigests::from_headers(&header_map).unwrap()
    }

    #[tokio::test]
    async fn unframed_body_is_read_and_hashed() {
        let md5_base64 = STANDARD.encode(hex::decode("5eb63bbbe01eeed093cb22bb8f5acdc3").unwrap());
        let digests = expected_digests(&[
            ("content-md5", &md5_base64),
            ("x-amz-checksum-crc32", "DUoRhQ=="),
        ]);
        let source = BodySource::new(
            body_from_frames(&["hello", " wor", "ld"]),
            11,
            None,
            None,
            digests,
            &[ChecksumKind::Crc64Nvme],
        );
        let (bytes, summary) = read_all_and_finish(source).await.unwrap();
        assert_eq!(bytes, b"hello world");
        assert_eq!(summary.etag, ETAG);
        assert_eq!(summary.checksums.len(), 2);
    }

    #[tokio::test]
    async fn every_mismatch_is_detected() {
        let read_body = |frame_texts: &[&str], size, sha256, headers: &[(&'static str, &str)]| {
            read_all_and_finish(BodySource::new(
                body_from_frames(frame_texts),
                size,
                sha256,
                None,
                expected_digests(headers),
                &[],
            ))
        };
        assert_eq!(
            read_body(&["hell"], 5, None, &[]).await.unwrap_err(),
            SourceError::Truncated
        );
        assert_eq!(
            read_body(&["hello", "!"], 5, None, &[]).await.unwrap_err(),
            SourceError::TooLong
        );
        assert_eq!(
            read_body(&["hello!"], 5, None, &[]).await.unwrap_err(),
            SourceError::TooLong
        );
        assert_eq!(
            read_body(&["hello"], 5, Some([0; 32]), &[])
                .await
                .unwrap_err(),
            SourceError::SignatureMismatch
        );
        let md5_base64 = STANDARD.encode([0; 16]);
        assert_eq!(
            read_body(&["hello"], 5, None, &[("content-md5", &md5_base64)])
                .await
                .unwrap_err(),
            SourceError::Md5Mismatch
        );
        for (algorithm_name, digest_len) in [
            ("crc32", 4),
            ("crc32c", 4),
            ("crc64nvme", 8),
            ("sha1", 20),
            ("sha256", 32),
        ] {
            let value = STANDARD.encode(vec![0; digest_len]);
            let header_name = header(tenfour_ops::checksum::parse_kind(algorithm_name).unwrap());
            assert_eq!(
                read_body(&["hello"], 5, None, &[(header_name, &value)])
                    .await
                    .unwrap_err(),
                SourceError::ChecksumMismatch(algorithm_name)
            );
        }
        for kind in TransientChecksumKind::ALL {
            let header_name: &'static str = format!("x-amz-checksum-{}", kind.name()).leak();
            let value = STANDARD.encode(vec![0; kind.digest_len()]);
            let result = read_body(&["hello"], 5, None, &[(header_name, &value)]).await;
            assert_eq!(
                result.unwrap_err(),
                SourceError::ChecksumMismatch(kind.name())
            );
        }
    }

    #[tokio::test]
    async fn trailing_checksum_is_verified() {
        let read_body = |trailer_line: &str, declared_trailer_name: &str| {
            let text = format!("5\r\nhello\r\n6\r\n world\r\n0\r\n{trailer_line}\r\n\r\n");
            let digests = expected_digests(&[("x-amz-trailer", declared_trailer_name)]);
            read_all_and_finish(BodySource::new(
                body_from_frames(&[&text]),
                11,
                None,
                Some(AwsChunkedDecoder::new(None, false)),
                digests,
                &[],
            ))
        };
        let crc32_header = "x-amz-checksum-crc32";
        let xxhash64_header = "x-amz-checksum-xxhash64";
        assert!(
            read_body("x-amz-checksum-xxhash64:RatnNLIeaWg=", xxhash64_header)
                .await
                .is_ok()
        );
        assert_eq!(
            read_body("x-amz-checksum-xxhash64:AAAAAAAAAAA=", xxhash64_header)
                .await
                .unwrap_err(),
            SourceError::ChecksumMismatch("xxhash64")
        );
        let (bytes, summary) = read_body("x-amz-checksum-crc32:DUoRhQ==", crc32_header)
            .await
            .unwrap();
        assert_eq!(
            (bytes.as_slice(), summary.checksums.len()),
            (b"hello world".as_slice(), 1)
        );
        assert_eq!(
            read_body("x-amz-checksum-crc32:AAAAAA==", crc32_header)
                .await
                .unwrap_err(),
            SourceError::ChecksumMismatch("crc32")
        );
        assert!(matches!(
            read_body("", crc32_header).await.unwrap_err(),
            SourceError::Malformed(_)
        ));
        assert!(matches!(
            read_body("x-amz-checksum-crc32:AAA", crc32_header)
                .await
                .unwrap_err(),
            SourceError::Malformed(_)
        ));
    }

    #[tokio::test]
    async fn chunked_length_mismatch_is_rejected() {
        let read_body = |text: &str, size| {
            read_all_and_finish(BodySource::new(
                body_from_frames(&[text]),
                size,
                None,
                Some(AwsChunkedDecoder::new(None, false)),
                expected_digests(&[]),
                &[],
            ))
        };
        assert_eq!(
            read_body("5\r\nhello\r\n0\r\n\r\n", 6).await.unwrap_err(),
            SourceError::Truncated
        );
        assert_eq!(
            read_body("5\r\nhello\r\n0\r\n\r\n", 4).await.unwrap_err(),
            SourceError::TooLong
        );
        assert_eq!(
            read_body("5\r\nhello\r\n1\r\n!\r\n0\r\n\r\n", 5)
                .await
                .unwrap_err(),
            SourceError::TooLong
        );
        assert_eq!(
            read_body("5\r\nhel", 5).await.unwrap_err(),
            SourceError::Truncated
        );
        assert_eq!(
            read_body("5\r\nhello\r\n", 5).await.unwrap_err(),
            SourceError::Truncated
        );
        assert!(read_body("0\r\n\r\n", 0).await.is_ok());
    }

    #[tokio::test]
    async fn stalled_client_times_out() {
        let stalled_body = StreamBody::new(futures::stream::pending::<FrameResult>());
        let mut source = BodySource::new(
            Box::pin(stalled_body),
            5,
            None,
            None,
            expected_digests(&[]),
            &[],
        );
        source.slow_client_guard = SlowClientGuard::new(Duration::from_millis(5), Duration::ZERO);
        assert_eq!(
            read_all_and_finish(source).await.unwrap_err(),
            SourceError::TimedOut
        );
    }

    #[tokio::test]
    async fn stalled_uploader_is_evicted_for_waiting_client() {
        let limiter = ConnectionLimiter::without_grace(1);
        let permit = limiter.acquire().await;
        let stalled_body = StreamBody::new(futures::stream::pending::<FrameResult>());
        let mut source = BodySource::new(
            Box::pin(stalled_body),
            5,
            None,
            None,
            expected_digests(&[]),
            &[],
        );
        source.slow_client_guard = SlowClientGuard::new(Duration::from_secs(3600), Duration::ZERO);
        source.progress = permit.new_body_progress();
        let upload_future = async {
            let result = read_all_and_finish(source).await;
            drop(permit);
            result
        };
        let joined_future = futures::future::join(upload_future, limiter.acquire());
        let (result, _permit) = timeout(Duration::from_secs(60), joined_future)
            .await
            .expect("the stalled uploader was not evicted");
        assert_eq!(result.unwrap_err(), SourceError::TimedOut);
    }
}

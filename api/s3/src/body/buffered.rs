//! Buffers XML and JSON request bodies for the S3 library (`s3s`). A body's size, transfer rate and
//! declared digests are checked before the library reads it.
//!
//! The body is copied into one buffer, and passed to the library as a single HTTP body frame. The
//! library keeps every frame that it receives. Without the copy, even a short frame would keep a
//! whole socket receive buffer allocated.
//!
//! The library reports every body failure as an internal error. The real error is therefore stored
//! in a `BodyState`, where the code that builds the response can find it. `BodyState` also holds
//! the body's memory reservation until the response has been produced.

use super::expected::{ExpectedDigests, parse_trailer_checksum, parse_transient_trailer_checksum};
use super::memory::MemoryBudget;
use super::progress::BodyProgress;
use bytes::Bytes;
use http_body_util::StreamBody;
use hyper::HeaderMap;
use hyper::body::{Body, Frame};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tenfour_erasure::Md5;
use tenfour_ops::checksum::{ChecksumHasher, name};
use tenfour_ops::pace::SlowClientGuard;
use tenfour_ops::rejection::{Rejection, slow_down};
use tenfour_ops::transfer::SourceError;
use tenfour_ops::transient::TransientVerifier;
use tenfour_ops::user_shares::UserShare;
use tenfour_types::Scaled;
use thiserror::Error;
use tokio::time::{Instant, timeout_at};

/// Maximum time from the first to the last byte of a body, regardless of its transfer rate.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// A body reserves memory from the shared budget only once it exceeds this size, so most requests
/// never wait for it. Each connection may hold this many bytes outside the budget.
const UNBUDGETED_BYTES: usize = 64 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum BodyError {
    /// The body is invalid, incomplete or timed out.
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error("timed out waiting for memory to buffer the request body")]
    NoMemory,
}

impl From<BodyError> for Rejection {
    fn from(error: BodyError) -> Self {
        match error {
            BodyError::Source(error) => error.into(),
            BodyError::NoMemory => slow_down(),
        }
    }
}

/// Holds a body's error, which `s3s` cannot report, and the body's memory reservation.
#[derive(Default)]
pub struct BodyState {
    error: OnceLock<BodyError>,
    memory_permit: OnceLock<UserShare>,
}

impl BodyState {
    pub fn error(&self) -> Option<&BodyError> {
        self.error.get()
    }

    async fn reserve_memory(&self, budget: &MemoryBudget, bytes: u64) -> Result<(), BodyError> {
        let memory_permit = budget.acquire(bytes).await.ok_or(BodyError::NoMemory)?;
        let _ = self.memory_permit.set(memory_permit);
        Ok(())
    }
}

/// Limits for a buffered body.
#[derive(Clone)]
pub struct BodyLimits {
    pub max_bytes: u64,
    /// Maximum number of `<` characters, which bounds the number of XML elements.
    pub max_xml_tags: usize,
    /// The shared budget from which memory is reserved.
    pub budget: MemoryBudget,
}

pub fn is_aws_chunked(headers: &HeaderMap) -> bool {
    headers
        .get("x-amz-content-sha256")
        .is_some_and(|value| value.as_bytes().starts_with(b"STREAMING-"))
}

/// Wraps a body for `s3s`. The body is received in full when first polled. If `is_aws_chunked` is
/// set, digests are not verified here, because they apply to the data after the `aws-chunked`
/// framing has been removed.
pub fn buffer_and_verify_body<B>(
    body: B,
    limits: BodyLimits,
    expected_digests: ExpectedDigests,
    is_aws_chunked: bool,
    progress: BodyProgress,
) -> (s3s::Body, Arc<BodyState>)
where
    B: Body<Data = Bytes> + Unpin + Send + 'static,
{
    let state = Arc::<BodyState>::default();
    let shared_state = state.clone();
    let receive_future = async move {
        let receive_result = receive_whole_body(body, &limits, &shared_state, &progress).await;
        let verify_result = receive_result.and_then(|bytes| {
            if !is_aws_chunked {
                verify_digests(&bytes, &expected_digests, &[])?;
            }
            Ok(bytes)
        });
        if let Err(error) = &verify_result {
            let _ = shared_state.error.set(error.clone());
        }
        verify_result.map(Frame::data)
    };
    (
        s3s::Body::http_body_unsync(StreamBody::new(futures::stream::once(receive_future))),
        state,
    )
}

async fn receive_whole_body<B>(
    mut body: B,
    limits: &BodyLimits,
    state: &BodyState,
    progress: &BodyProgress,
) -> Result<Bytes, BodyError>
where
    B: Body<Data = Bytes> + Unpin,
{
    let max_body_len = body
        .size_hint()
        .exact()
        .unwrap_or(limits.max_bytes)
        .min(limits.max_bytes);
    let deadline = Instant::now() + BODY_TIMEOUT.scaled();
    let mut slow_client_guard = SlowClientGuard::default();
    let mut xml_tag_count = 0;
    let mut body_bytes = Vec::new();
    loop {
        let next_frame_future =
            std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context));
        let frame = timeout_at(
            deadline,
            slow_client_guard.wait_for_data(progress.unless_evicted(next_frame_future)),
        )
        .await
        .ok()
        .flatten()
        .flatten();
        let frame = match frame.ok_or(SourceError::TimedOut)? {
            None => break,
            Some(Err(_)) => return Err(SourceError::Truncated.into()),
            Some(Ok(frame)) => frame,
        };
        let Ok(data) = frame.into_data() else {
            continue;
        };
        slow_client_guard.record_received(data.len());
        if (body_bytes.len() + data.len()) as u64 > limits.max_bytes {
            return Err(SourceError::Malformed("the request body is too long".into()).into());
        }
        xml_tag_count += data.iter().filter(|&&byte| byte == b'<').count();
        if xml_tag_count > limits.max_xml_tags {
            return Err(SourceError::Malformed(
                "the request body has too many XML elements".into(),
            )
            .into());
        }
        if state.memory_permit.get().is_none() && body_bytes.len() + data.len() > UNBUDGETED_BYTES {
            state.reserve_memory(&limits.budget, max_body_len).await?;
            slow_client_guard =
                slow_client_guard.with_shortage_signal(limits.budget.shortage_signal().clone());
            body_bytes.reserve_exact(
                usize::try_from(max_body_len)
                    .unwrap_or(0)
                    .saturating_sub(body_bytes.len()),
            );
        }
        body_bytes.extend_from_slice(&data);
    }
    progress.mark_drained();
    Ok(body_bytes.into())
}

/// Verifies a decoded body against the digests in its headers and trailers.
pub fn verify_digests(
    bytes: &[u8],
    expected_digests: &ExpectedDigests,
    trailers: &[(String, String)],
) -> Result<(), SourceError> {
    if let Some(declared_md5) = expected_digests.md5 {
        let mut md5_hasher = Md5::new();
        md5_hasher.update(bytes);
        if md5_hasher.finish() != declared_md5 {
            return Err(SourceError::Md5Mismatch);
        }
    }
    let trailer_checksum = expected_digests
        .trailer_checksum_kind
        .map(|kind| parse_trailer_checksum(kind, trailers))
        .transpose()?;
    if let Some(declared_checksum) = expected_digests
        .checksum
        .as_ref()
        .or(trailer_checksum.as_ref())
    {
        let mut hasher = ChecksumHasher::new(declared_checksum.kind);
        hasher.update(bytes);
        if hasher.finish() != *declared_checksum {
            return Err(SourceError::ChecksumMismatch(name(declared_checksum.kind)));
        }
    }
    let Some(transient_checksum) = expected_digests.transient_checksum.clone() else {
        return Ok(());
    };
    let mut verifier = TransientVerifier::new(transient_checksum);
    verifier.update(bytes);
    verifier.finish(|kind| parse_transient_trailer_checksum(kind, trailers))
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::{BodyExt as _, Collected, Full};
    use std::convert::Infallible;
    use std::pin::pin;

    async fn read_body(
        text: &'static str,
        max_bytes: u64,
        headers: &[(&'static str, &'static str)],
    ) -> Result<Bytes, BodyError> {
        let header_map: HeaderMap = headers
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect();
        let full_body = Full::new(Bytes::from_static(text.as_bytes()));
        let limits = BodyLimits {
            max_bytes,
            max_xml_tags: 0,
            budget: MemoryBudget::new(1 << 20),
        };
        let (body, state) = buffer_and_verify_body(
            full_body,
            limits,
            ExpectedDigests::from_headers(&header_map).unwrap(),
            false,
            BodyProgress::default(),
        );
        let result = body.collect().await.map(Collected::to_bytes);
        assert_eq!(result.is_err(), state.error().is_some());
        result.map_err(|_| state.error().unwrap().clone())
    }

    #[tokio::test]
    async fn only_large_bodies_hold_memory_until_their_state_is_dropped() {
        let max_bytes = UNBUDGETED_BYTES as u64 + 1;
        let budget = MemoryBudget::new(max_bytes);
        let receive_body = async |len| {
            let limits = BodyLimits {
                max_bytes,
                max_xml_tags: 0,
                budget: budget.clone(),
            };
            let (body, state) = buffer_and_verify_body(
                Full::new(Bytes::from(vec![b'a'; len])),
                limits,
                ExpectedDigests::default(),
                false,
                BodyProgress::default(),
            );
            body.collect().await.unwrap();
            state
        };
        let large_state = receive_body(UNBUDGETED_BYTES + 1).await;
        assert_eq!(budget.free_bytes(), 0);
        let _small_state = receive_body(UNBUDGETED_BYTES).await;
        drop(large_state);
        assert_eq!(budget.free_bytes(), max_bytes);
    }

    #[tokio::test]
    async fn stalled_body_is_evicted_when_another_request_waits_for_memory() {
        let max_bytes = 2 * UNBUDGETED_BYTES as u64;
        let budget = MemoryBudget::new(max_bytes).with_timeout(Duration::from_secs(60));
        let limits = BodyLimits {
            max_bytes,
            max_xml_tags: 0,
            budget: budget.clone(),
        };
        let open_body = |body| {
            buffer_and_verify_body(
                body,
                limits.clone(),
                ExpectedDigests::default(),
                false,
                BodyProgress::default(),
            )
        };
        let open_stalled_body = |first_frame_len| {
            let first_frame = futures::stream::iter([Ok::<_, Infallible>(Frame::data(
                vec![b'a'; first_frame_len].into(),
            ))]);
            let frames = futures::StreamExt::chain(first_frame, futures::stream::pending());
            open_body(s3s::Body::http_body_unsync(StreamBody::new(frames)))
        };
        let (unbudgeted_body, _state) = open_stalled_body(UNBUDGETED_BYTES);
        assert!(futures::poll!(pin!(unbudgeted_body.collect())).is_pending());
        assert_eq!(budget.free_bytes(), max_bytes);
        let (stalled_body, state) = open_stalled_body(UNBUDGETED_BYTES + 1);
        let stalled_request = async move {
            stalled_body.collect().await.unwrap_err();
            assert_eq!(state.error(), Some(&SourceError::TimedOut.into()));
        };
        let other_request = async {
            let text = "a".repeat(UNBUDGETED_BYTES + 1);
            let (other_body, _state) = open_body(s3s::Body::from(text.clone()));
            assert_eq!(other_body.collect().await.unwrap().to_bytes(), text);
        };
        futures::join!(stalled_request, other_request);
    }

    #[tokio::test]
    async fn body_is_returned_as_one_frame() {
        const BODY_BYTES: usize = 100_000;
        let frames =
            std::iter::repeat_with(|| Ok::<_, Infallible>(Frame::data(Bytes::from_static(b"a"))));
        let stream_body = StreamBody::new(futures::stream::iter(frames.take(BODY_BYTES)));
        let limits = BodyLimits {
            max_bytes: 1 << 20,
            max_xml_tags: 0,
            budget: MemoryBudget::new(1 << 20),
        };
        let (mut body, _state) = buffer_and_verify_body(
            stream_body,
            limits,
            ExpectedDigests::default(),
            false,
            BodyProgress::default(),
        );
        assert_eq!(
            body.frame()
                .await
                .unwrap()
                .unwrap()
                .into_data()
                .unwrap()
                .len(),
            BODY_BYTES
        );
        assert!(body.frame().await.is_none());
    }

    #[tokio::test]
    async fn digests_and_length_are_verified() {
        assert_eq!(
            read_body("hello world", 11, &[("x-amz-checksum-crc32", "DUoRhQ==")])
                .await
                .unwrap(),
            "hello world"
        );
        let mismatch_result = read_body("hello", 11, &[("x-amz-checksum-crc32", "DUoRhQ==")]).await;
        assert_eq!(
            mismatch_result,
            Err(SourceError::ChecksumMismatch("crc32").into())
        );
        let md5_header = "x-amz-checksum-md5";
        assert!(
            read_body(
                "hello world",
                11,
                &[(md5_header, "XrY7u+Ae7tCTyyK7j1rNww==")]
            )
            .await
            .is_ok()
        );
        let mismatch_result =
            read_body("hello", 11, &[(md5_header, "XrY7u+Ae7tCTyyK7j1rNww==")]).await;
        assert_eq!(
            mismatch_result,
            Err(SourceError::ChecksumMismatch("md5").into())
        );
        let missing_trailer_result = read_body(
            "hello world",
            11,
            &[("x-amz-trailer", "x-amz-checksum-crc32")],
        )
        .await;
        assert!(
            matches!(
                missing_trailer_result,
                Err(BodyError::Source(SourceError::Malformed(_)))
            ),
            "{missing_trailer_result:?}"
        );
        let mismatch_result =
            read_body("hello", 11, &[("content-md5", "AAAAAAAAAAAAAAAAAAAAAA==")]).await;
        assert_eq!(mismatch_result, Err(SourceError::Md5Mismatch.into()));
        assert!(matches!(
            read_body("hello world", 10, &[]).await,
            Err(BodyError::Source(SourceError::Malformed(_)))
        ));
    }
}

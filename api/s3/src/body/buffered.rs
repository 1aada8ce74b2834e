//! The bodies of requests that are not an object's bytes (XML, JSON): bounded, paced, and held against what the request
//! says of them, before the library reads them.
//!
//! The library holds such a body whole, so it gets it in one piece: each piece,
//! however short, would keep the buffer that it was received in.
//!
//! The library knows one failure of a body, an internal error; so what really was wrong is left in a shared slot, from which
//! the answer is made. The slot holds the body's memory, too: until the request was answered.

use super::expected::{Expected, trailing_transient, verify_trailer};
use super::intake::Intake;
use super::memory::MemoryBudget;
use bytes::Bytes;
use http_body_util::StreamBody;
use hyper::HeaderMap;
use hyper::body::{Body, Frame};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tenfour_erasure::Md5;
use tenfour_ops::checksum::{Hasher, name};
use tenfour_ops::pace::Pace;
use tenfour_ops::refusal::{Refusal, slow_down};
use tenfour_ops::transfer::SourceError;
use tenfour_ops::transient::TransientCheck;
use tenfour_types::Scaled;
use thiserror::Error;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};

/// Longest time from the first to the last byte of a body, however fast its bytes come between.
const BODY_WITHIN: Duration = Duration::from_secs(60);
/// So many bytes of a body come before it takes memory that is shared: each connection may hold as much beside.
const BEGINNING_BYTES: usize = 64 << 10;

/// What was wrong with a body.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum BodyError {
    /// It is not what it should be.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// No memory for it became free in time.
    #[error("too many bodies are held in memory")]
    NoRoom,
}

impl From<BodyError> for Refusal {
    fn from(error: BodyError) -> Self {
        match error {
            BodyError::Source(error) => error.into(),
            BodyError::NoRoom => slow_down(),
        }
    }
}

/// What the library cannot tell of a body, and the memory that it takes.
#[derive(Default)]
pub struct Slot {
    error: OnceLock<BodyError>,
    memory: OnceLock<OwnedSemaphorePermit>,
}

impl Slot {
    /// What was wrong with it.
    pub fn error(&self) -> Option<&BodyError> {
        self.error.get()
    }

    async fn take(&self, budget: &MemoryBudget, bytes: u64) -> Result<(), BodyError> {
        let memory = budget.take(bytes).await.ok_or(BodyError::NoRoom)?;
        let _ = self.memory.set(memory);
        Ok(())
    }
}

/// How much memory a body may take, and of what.
#[derive(Clone)]
pub struct Limits {
    /// Longest body, bytes.
    pub most: u64,
    /// Most `<` in it.
    pub tags_max: usize,
    /// Where its memory comes from.
    pub budget: MemoryBudget,
}

/// Whether a body is aws-chunked.
pub fn is_framed(headers: &HeaderMap) -> bool {
    headers.get("x-amz-content-sha256").is_some_and(|value| value.as_bytes().starts_with(b"STREAMING-"))
}

/// A body as the library may read it: received when its first byte is asked for. `is_framed` says that the bytes are aws-chunked: they are not
/// what digests are of.
pub fn checked<B>(
    body: B,
    limits: Limits,
    expected: Expected,
    is_framed: bool,
    intake: Intake,
) -> (s3s::Body, Arc<Slot>)
where
    B: Body<Data = Bytes> + Unpin + Send + 'static,
{
    let slot = Arc::<Slot>::default();
    let told = slot.clone();
    let received = async move {
        let bytes = receive(body, &limits, &told, &intake).await;
        let bytes = bytes.and_then(|bytes| {
            if !is_framed {
                verify(&bytes, &expected, &[])?;
            }
            Ok(bytes)
        });
        if let Err(error) = &bytes {
            let _ = told.error.set(error.clone());
        }
        bytes.map(Frame::data)
    };
    (s3s::Body::http_body_unsync(StreamBody::new(futures::stream::once(received))), slot)
}

async fn receive<B>(mut body: B, limits: &Limits, slot: &Slot, intake: &Intake) -> Result<Bytes, BodyError>
where
    B: Body<Data = Bytes> + Unpin,
{
    let most = body.size_hint().exact().unwrap_or(limits.most).min(limits.most);
    let until = Instant::now() + BODY_WITHIN.scaled();
    let mut pace = Pace::default();
    let mut tags = 0;
    let mut bytes = Vec::new();
    loop {
        let frame = std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context));
        let frame = timeout_at(until, pace.wait(intake.next(frame))).await.ok().flatten().flatten();
        let frame = match frame.ok_or(SourceError::TimedOut)? {
            None => break,
            Some(Err(_)) => return Err(SourceError::Truncated.into()),
            Some(Ok(frame)) => frame,
        };
        let Ok(data) = frame.into_data() else { continue };
        pace.received(data.len());
        if (bytes.len() + data.len()) as u64 > limits.most {
            return Err(SourceError::Malformed("the request body is too long".into()).into());
        }
        tags += data.iter().filter(|&&byte| byte == b'<').count();
        if tags > limits.tags_max {
            return Err(SourceError::Malformed("the request body has too many elements".into()).into());
        }
        if slot.memory.get().is_none() && bytes.len() + data.len() > BEGINNING_BYTES {
            slot.take(&limits.budget, most).await?;
            pace = pace.holding(limits.budget.shortage().clone());
            bytes.reserve_exact(usize::try_from(most).unwrap_or(0).saturating_sub(bytes.len()));
        }
        bytes.extend_from_slice(&data);
    }
    if slot.memory.get().is_none() {
        slot.take(&limits.budget, bytes.len() as u64).await?;
    }
    intake.ended();
    Ok(bytes.into())
}

/// Holds a body, without its framing, against what is said of it in headers and behind it.
pub fn verify(bytes: &[u8], expected: &Expected, trailers: &[(String, String)]) -> Result<(), SourceError> {
    if let Some(given) = expected.md5 {
        let mut md5 = Md5::new();
        md5.update(bytes);
        if md5.finish() != given {
            return Err(SourceError::Md5Mismatch);
        }
    }
    let trailing = expected.trailer.map(|kind| verify_trailer(kind, trailers)).transpose()?;
    if let Some(given) = expected.checksum.as_ref().or(trailing.as_ref()) {
        let mut hasher = Hasher::new(given.kind);
        hasher.update(bytes);
        if hasher.finish() != *given {
            return Err(SourceError::ChecksumMismatch(name(given.kind)));
        }
    }
    let Some(given) = expected.transient.clone() else { return Ok(()) };
    let mut check = TransientCheck::new(given);
    check.update(bytes);
    check.finish(|kind| trailing_transient(kind, trailers))
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::{BodyExt as _, Collected, Full};
    use std::convert::Infallible;
    use std::pin::pin;

    async fn read(
        text: &'static str,
        most: u64,
        headers: &[(&'static str, &'static str)],
    ) -> Result<Bytes, BodyError> {
        let map: HeaderMap =
            headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        let full = Full::new(Bytes::from_static(text.as_bytes()));
        let limits = Limits { most, tags_max: 0, budget: MemoryBudget::new(1 << 20) };
        let (body, slot) = checked(full, limits, Expected::of(&map).unwrap(), false, Intake::default());
        let read = body.collect().await.map(Collected::to_bytes);
        assert_eq!(read.is_err(), slot.error().is_some());
        read.map_err(|_| slot.error().unwrap().clone())
    }

    #[tokio::test]
    async fn its_memory_is_held_until_the_slot_is_gone() {
        let budget = MemoryBudget::new(2 << 10);
        let open = || {
            let full = Full::new(Bytes::from_static(b"hello"));
            let limits = Limits { most: 2 << 10, tags_max: 0, budget: budget.clone() };
            checked(full, limits, Expected::default(), false, Intake::default())
        };
        let (body, slot) = open();
        let (other, other_slot) = open();
        body.collect().await.unwrap();
        other.collect().await.unwrap();
        assert_eq!(budget.free_bytes(), 0);
        drop((slot, other_slot));
        assert_eq!(budget.free_bytes(), 2 << 10);
    }

    #[tokio::test]
    async fn who_is_silent_makes_way_for_those_who_wait_for_memory() {
        let most = 2 * BEGINNING_BYTES as u64;
        let budget = MemoryBudget::new(most).patient(Duration::from_secs(60));
        let limits = Limits { most, tags_max: 0, budget: budget.clone() };
        let open = |body| checked(body, limits.clone(), Expected::default(), false, Intake::default());
        let silent_after = |bytes| {
            let begun = futures::stream::iter([Ok::<_, Infallible>(Frame::data(vec![b'a'; bytes].into()))]);
            let sent = futures::StreamExt::chain(begun, futures::stream::pending());
            open(s3s::Body::http_body_unsync(StreamBody::new(sent)))
        };
        let (holds_nothing, _slot) = silent_after(BEGINNING_BYTES);
        assert!(futures::poll!(pin!(holds_nothing.collect())).is_pending());
        assert_eq!(budget.free_bytes(), most);
        let (silent, slot) = silent_after(BEGINNING_BYTES + 1);
        let silent = async move {
            silent.collect().await.unwrap_err();
            assert_eq!(slot.error(), Some(&SourceError::TimedOut.into()));
        };
        let other = async {
            let (other, _slot) = open(s3s::Body::from("hello".to_owned()));
            assert_eq!(other.collect().await.unwrap().to_bytes(), "hello");
        };
        futures::join!(silent, other);
    }

    #[tokio::test]
    async fn it_comes_in_one_piece_however_it_was_sent() {
        const BYTES: usize = 100_000;
        let frames = std::iter::repeat_with(|| Ok::<_, Infallible>(Frame::data(Bytes::from_static(b"a"))));
        let sent = StreamBody::new(futures::stream::iter(frames.take(BYTES)));
        let limits = Limits { most: 1 << 20, tags_max: 0, budget: MemoryBudget::new(1 << 20) };
        let (mut body, _slot) = checked(sent, limits, Expected::default(), false, Intake::default());
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap().len(), BYTES);
        assert!(body.frame().await.is_none());
    }

    #[tokio::test]
    async fn digests_and_length_are_verified() {
        assert_eq!(
            read("hello world", 11, &[("x-amz-checksum-crc32", "DUoRhQ==")]).await.unwrap(),
            "hello world"
        );
        let wrong = read("hello", 11, &[("x-amz-checksum-crc32", "DUoRhQ==")]).await;
        assert_eq!(wrong, Err(SourceError::ChecksumMismatch("crc32").into()));
        let md5 = "x-amz-checksum-md5";
        assert!(read("hello world", 11, &[(md5, "XrY7u+Ae7tCTyyK7j1rNww==")]).await.is_ok());
        let wrong = read("hello", 11, &[(md5, "XrY7u+Ae7tCTyyK7j1rNww==")]).await;
        assert_eq!(wrong, Err(SourceError::ChecksumMismatch("md5").into()));
        let late = read("hello world", 11, &[("x-amz-trailer", "x-amz-checksum-crc32")]).await;
        assert!(matches!(late, Err(BodyError::Source(SourceError::Malformed(_)))), "{late:?}");
        let wrong = read("hello", 11, &[("content-md5", "AAAAAAAAAAAAAAAAAAAAAA==")]).await;
        assert_eq!(wrong, Err(SourceError::Md5Mismatch.into()));
        assert!(matches!(
            read("hello world", 10, &[]).await,
            Err(BodyError::Source(SourceError::Malformed(_)))
        ));
    }
}

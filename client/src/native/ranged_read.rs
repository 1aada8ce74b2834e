//! Objects that are read by several GETs: all of one version, or all of them again.

use super::config::GetOptions;
use super::error::{Error, Failure, buffer_too_small, unexpected};
use super::link::Link;
use super::results::{Got, Head};
use super::{Buffer, Client};
use std::ops;
use std::sync::Arc;
use tenfour_types::native::{Conditions, Range, Tag};

/// One version of an object, or the range of it that is wanted.
pub(super) struct PinnedVersion {
    head: Head,
    bytes: usize,
}

impl PinnedVersion {
    /// What is there now, if there is room for it.
    pub(super) async fn find(
        client: &Client,
        link: &Arc<Link>,
        (bucket, key): (&str, &str),
        options: &GetOptions,
        capacity: usize,
    ) -> Result<Self, Failure> {
        Self::from_head(client.head_over(link, bucket, key, options).await?, capacity)
    }

    /// That of which this is known.
    pub(super) fn from_head(head: Head, capacity: usize) -> Result<Self, Failure> {
        let count = head.range.1.saturating_sub(head.range.0);
        let bytes = usize::try_from(count).ok().filter(|bytes| *bytes <= capacity);
        Ok(Self { head, bytes: bytes.ok_or_else(|| buffer_too_small(count, capacity))? })
    }

    /// Its pieces, as they lie in the caller's memory.
    pub(super) fn chunks(&self, max_len: usize) -> impl Iterator<Item = ops::Range<usize>> + use<> {
        let bytes = self.bytes;
        (0..bytes).step_by(max_len).map(move |begin| begin..bytes.min(begin + max_len))
    }

    fn range(&self, chunk: &ops::Range<usize>) -> (u64, u64) {
        let first = self.head.range.0;
        (first + chunk.start as u64, first + chunk.end as u64)
    }

    /// Asks for a piece of this version and of no other.
    pub(super) fn options(&self, chunk: &ops::Range<usize>) -> GetOptions {
        let (first, end) = self.range(chunk);
        let matches = Some(Tag::OneOf(vec![self.head.object.etag]));
        let conditions = Conditions { matches, ..Conditions::default() };
        GetOptions { range: Range::From(first, Some(end)), conditions, ..GetOptions::default() }
    }

    /// Whether that piece has come.
    pub(super) fn check(&self, chunk: &ops::Range<usize>, got: Result<Got, Failure>) -> Result<(), Failure> {
        match got {
            Ok(got) if got.range == self.range(chunk) => Ok(()),
            Ok(_) => Err(unexpected()),
            // It was replaced meanwhile: all of it is read again.
            Err(Failure { error: Error::Refused(error), .. }) if error.code == "PreconditionFailed" => {
                Err(Failure::broken(false))
            }
            Err(failure) => Err(failure),
        }
    }

    /// All pieces have come.
    pub(super) fn into_result(self) -> Got {
        let Head { object, range, served } = self.head;
        Got { object, range, bytes: self.bytes, served }
    }
}

impl Client {
    /// Reads what is too long for one GET where it is to lie, in ranges of at most `longest` bytes.
    pub(super) async fn get_by_ranges(
        &self,
        link: &Arc<Link>,
        names: (&str, &str),
        into: Buffer,
        options: &GetOptions,
        max_len: usize,
    ) -> (Option<Buffer>, Result<Got, Failure>) {
        let version = match PinnedVersion::find(self, link, names, options, into.len()).await {
            Ok(version) => version,
            Err(failure) => return (Some(into), Err(failure)),
        };
        let mut buffer = Some(into);
        for chunk in version.chunks(max_len) {
            let Some(into) = buffer.take() else { return (None, Err(unexpected())) };
            let options = version.options(&chunk);
            let (returned, got) = self.get_range(link, names, (into, chunk.clone()), &options).await;
            buffer = returned;
            if let Err(failure) = version.check(&chunk, got) {
                return (buffer, Err(failure));
            }
        }
        (buffer, Ok(version.into_result()))
    }
}

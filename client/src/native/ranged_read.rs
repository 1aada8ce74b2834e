//! Reads an object with several GETs. Every GET has an `If-Match` condition on the same ETag, so
//! they all read the same version. If the object changes, the whole read is retried.
//!
//! A growing object would restart the read with each append, so it is pinned with a handle. That is
//! not possible over HTTP.

use super::binding::SessionPin;
use super::config::GetOptions;
use super::error::{AttemptFailure, Error, buffer_too_small_failure, unexpected_response};
use super::link::Link;
use super::results::{Got, Head};
use super::{Buffer, Client};
use std::ops;
use std::sync::Arc;
use tenfour_types::native::handles::NO_SUCH_HANDLE;
use tenfour_types::native::{Capabilities, Conditions, Range, Tag, VersionSelector};

/// A read that is split into several GETs. An initial HEAD supplies the object's metadata and the
/// byte range to read. Every GET requires the ETag from that HEAD.
pub(super) struct SplitRead {
    head_response: Head,
    total_bytes: usize,
    pin: Option<SessionPin>,
}

impl SplitRead {
    /// Sends a HEAD to learn the object's current ETag and the range to read. Fails if that range
    /// does not fit in `buffer_bytes` bytes.
    pub(super) async fn start_with_head(
        client: &Client,
        link: &Arc<Link>,
        (bucket, key): (&str, &str),
        options: &GetOptions,
        buffer_bytes: usize,
    ) -> Result<Self, AttemptFailure> {
        let head_response = client.head_over_rdma(link, bucket, key, options).await?;
        // The ETag of an object that has been appended to ends in `-1`.
        let may_be_growing = head_response.object.etag.parts == Some(1)
            && link.capabilities.contains(Capabilities::APPENDS)
            && VersionSelector::split_bucket_field(bucket).1 == VersionSelector::None;
        // A handle cannot be read by part number.
        if may_be_growing
            && !matches!(options.range, Range::Part(_))
            && let Some(pin) = SessionPin::try_open_current(client, link, bucket, key).await
        {
            let head_response = client
                .head_over_rdma(link, &pin.bucket_with_selector, key, options)
                .await?;
            return Ok(Self {
                pin: Some(pin),
                ..Self::from_head(head_response, buffer_bytes)?
            });
        }
        Self::from_head(head_response, buffer_bytes)
    }

    /// Returns the bucket field and the key for the chunks' GETs.
    pub(super) fn source<'a>(&'a self, (bucket, key): (&'a str, &'a str)) -> (&'a str, &'a str) {
        match &self.pin {
            Some(pin) => (&pin.bucket_with_selector, key),
            None => (bucket, key),
        }
    }

    /// Plans the read of the version and range that `head_response` describes. Fails if the range
    /// does not fit in `buffer_bytes` bytes.
    pub(super) fn from_head(
        head_response: Head,
        buffer_bytes: usize,
    ) -> Result<Self, AttemptFailure> {
        let range_len = head_response.range.1.saturating_sub(head_response.range.0);
        let total_bytes = usize::try_from(range_len)
            .ok()
            .filter(|len| *len <= buffer_bytes);
        Ok(Self {
            head_response,
            pin: None,
            total_bytes: total_bytes
                .ok_or_else(|| buffer_too_small_failure(range_len, buffer_bytes))?,
        })
    }

    /// Splits the read into chunks, and returns each chunk's range in the caller's buffer.
    pub(super) fn chunk_ranges(
        &self,
        max_chunk_bytes: usize,
    ) -> impl Iterator<Item = ops::Range<usize>> + use<> {
        let total_bytes = self.total_bytes;
        (0..total_bytes)
            .step_by(max_chunk_bytes)
            .map(move |start| start..total_bytes.min(start + max_chunk_bytes))
    }

    fn range_in_object(&self, chunk_range: &ops::Range<usize>) -> (u64, u64) {
        let start = self.head_response.range.0;
        (
            start + chunk_range.start as u64,
            start + chunk_range.end as u64,
        )
    }

    /// Returns the options for a GET of `chunk_range` that fails if the object's ETag has changed.
    pub(super) fn chunk_options(&self, chunk_range: &ops::Range<usize>) -> GetOptions {
        let (start, end) = self.range_in_object(chunk_range);
        let if_match = Some(Tag::OneOf(vec![self.head_response.object.etag]));
        let conditions = Conditions {
            matches: if_match,
            ..Conditions::default()
        };
        GetOptions {
            range: Range::From(start, Some(end)),
            conditions,
            ..GetOptions::default()
        }
    }

    /// Checks that a chunk's GET succeeded and returned the requested range.
    pub(super) fn check_chunk(
        &self,
        chunk_range: &ops::Range<usize>,
        result: Result<Got, AttemptFailure>,
    ) -> Result<(), AttemptFailure> {
        match result {
            Ok(read_output) if read_output.range == self.range_in_object(chunk_range) => Ok(()),
            Ok(_) => Err(unexpected_response()),
            // The object was replaced during the read. Report a retryable failure, so that the
            // whole read restarts.
            Err(AttemptFailure {
                error: Error::Refused(error),
                ..
            }) if error.code == "PreconditionFailed" => {
                Err(AttemptFailure::connection_broken(false))
            }
            Err(failure) if self.pin.is_some() && failure.error.code() == Some(NO_SUCH_HANDLE) => {
                Err(AttemptFailure::connection_broken(false))
            }
            Err(failure) => Err(failure),
        }
    }

    /// Returns the result of the whole read, once all chunks have arrived.
    pub(super) fn into_result(self) -> Got {
        let Head {
            object,
            range,
            served,
        } = self.head_response;
        Got {
            object,
            range,
            bytes: self.total_bytes,
            served,
        }
    }
}

impl Client {
    /// Reads an object that is too large for one GET, in chunks of at most `max_chunk_bytes`. Each
    /// chunk goes directly into its place in `destination`.
    pub(super) async fn get_in_chunks(
        &self,
        link: &Arc<Link>,
        bucket_and_key: (&str, &str),
        destination: Buffer,
        options: &GetOptions,
        max_chunk_bytes: usize,
    ) -> (Option<Buffer>, Result<Got, AttemptFailure>) {
        let split_read = match SplitRead::start_with_head(
            self,
            link,
            bucket_and_key,
            options,
            destination.len(),
        )
        .await
        {
            Ok(split_read) => split_read,
            Err(failure) => return (Some(destination), Err(failure)),
        };
        let mut buffer = Some(destination);
        for chunk_range in split_read.chunk_ranges(max_chunk_bytes) {
            let Some(destination) = buffer.take() else {
                return (None, Err(unexpected_response()));
            };
            let chunk_options = split_read.chunk_options(&chunk_range);
            let (returned_buffer, result) = self
                .get_into_buffer_range(
                    link,
                    split_read.source(bucket_and_key),
                    destination,
                    chunk_range.clone(),
                    &chunk_options,
                )
                .await;
            buffer = returned_buffer;
            if let Err(failure) = split_read.check_chunk(&chunk_range, result) {
                return (buffer, Err(failure));
            }
        }
        (buffer, Ok(split_read.into_result()))
    }
}

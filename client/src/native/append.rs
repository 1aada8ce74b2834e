//! Appends to an object, and reads that wait for appended bytes.
//!
//! Every append names its offset, which must equal the object's size. Of two writers at one offset,
//! exactly one succeeds. Every append also carries a random writer id, by which the cluster
//! recognizes a retry, so a lost response never duplicates data.
//!
//! An [`Appender`] has one request in flight. Records that are queued meanwhile form the next
//! request (group commit).

use super::config::{GetOptions, PutDestination, PutOptions};
use super::digest::DigestKind;
use super::error::{AttemptFailure, Error, permanent_error, unexpected_response};
use super::link::{GRANT_TTL, Link, RequestGrants, WAITING_READS_MAX};
use super::objects::{object_request, verify_gateway_read};
use super::put::PutCall;
use super::results::{Got, Served};
use super::retry::{RetrySafety, RetryState};
use super::{Client, Route};
use rand::RngExt as _;
use rand::rand_core::UnwrapErr;
use rand::rngs::SysRng;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tenfour_rdma::Frozen;
use tenfour_types::append::WAIT_MS_MAX;
use tenfour_types::limits::PUT_BYTES_MAX;
use tenfour_types::native::{Operation, Range};
use tenfour_types::{Checksum, ETag, Headers, Scaled as _};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep};

const QUEUE_BYTES_MAX: usize = 1 << 30;
const USER_METADATA_PREFIX: &str = "x-amz-meta-";
/// Size of the buffer that a read holds while it waits. A longer backlog takes a second request.
const WAITING_BUFFER_BYTES_MAX: usize = 64 << 10;
/// Maximum number of bytes that one `read_beyond` returns.
const READ_BYTES_MAX: usize = 8 << 20;
/// Minimum interval between the requests of a waiting read, in case they return without waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Result of a durable append.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Appended {
    /// The object's size after this append, which is the offset for the next one.
    pub size: u64,
    /// The object's ETag after this append. It is no MD5 of the data.
    pub etag: ETag,
    /// Checksums of the appended bytes, not of the whole object.
    pub checksums: Vec<Checksum>,
    /// The transports used.
    pub served: Served,
}

/// Options for [`Client::appender`].
#[derive(Clone, Debug)]
pub struct AppenderOptions {
    /// The offset of the first record, which must be the object's size when that record is stored.
    /// By default, a HEAD request finds the size, and a missing object counts as empty.
    pub offset: Option<u64>,
    /// As in [`PutOptions::headers`]. They go with every request. An existing object rejects those
    /// that differ from its own.
    pub headers: Headers,
    /// How many bytes may be queued behind the request in flight: 1 to 1 GiB, and 4 MiB by default.
    /// A larger record is accepted once the queue is empty.
    pub queue_bytes: usize,
}

impl Default for AppenderOptions {
    fn default() -> Self {
        Self {
            offset: None,
            headers: Headers::default(),
            queue_bytes: 4 << 20,
        }
    }
}

impl Client {
    /// Appends `body` to an object whose size is `offset`, or fails with `InvalidWriteOffset`.
    /// Offset 0 creates a missing object. On success, the bytes are durable and visible. The
    /// checksums in `options` cover only `body`.
    ///
    /// Fails with `NotImplemented` if the server does not support appends, and with
    /// `InvalidRequest` in a versioned bucket.
    pub async fn append_object(
        &self,
        bucket: &str,
        key: &str,
        offset: u64,
        body: &Frozen,
        options: &PutOptions,
    ) -> Result<Appended, Error> {
        self.append_as_writer(random_writer_id(), bucket, key, offset, body, options)
            .await
    }

    async fn append_as_writer(
        &self,
        writer_id: u128,
        bucket: &str,
        key: &str,
        offset: u64,
        body: &Frozen,
        options: &PutOptions,
    ) -> Result<Appended, Error> {
        let size = end_of_record(offset, body)?;
        let put_call = PutCall {
            object_or_part: PutDestination::Append { offset, writer_id },
            bucket,
            key,
            options,
        };
        let mut retry_state = RetryState::new(self, RetrySafety::Safe);
        let (stored, _) = self.put(&mut retry_state, put_call, body).await?;
        Ok(Appended {
            size,
            etag: stored.etag,
            checksums: stored.checksums,
            served: stored.served,
        })
    }

    /// Opens a stream of appends. Opening changes nothing: the first record creates a missing
    /// object, and fences any earlier writer.
    pub async fn appender(
        &self,
        bucket: &str,
        key: &str,
        options: &AppenderOptions,
    ) -> Result<Appender, Error> {
        if !(1..=QUEUE_BYTES_MAX).contains(&options.queue_bytes) {
            return Err(Error::Config(
                "an appender's queue_bytes must be between 1 and 1 GiB".to_owned(),
            ));
        }
        let offset = match options.offset {
            Some(offset) => offset,
            None => match self.object_size(bucket, key).await {
                Err(error) if error.code() == Some("NoSuchKey") => 0,
                result => result?,
            },
        };
        let stream = Arc::new(AppendStream {
            bucket: bucket.to_owned(),
            key: key.to_owned(),
            queue: Mutex::new(RecordQueue {
                bytes: Vec::new(),
                end_offset: offset,
                is_closed: false,
            }),
            queue_bytes: options.queue_bytes,
            free_queue_bytes: Semaphore::new(options.queue_bytes),
            queue_changed: Notify::new(),
        });
        let (progress_tx, progress_rx) = watch::channel(Progress {
            durable_offset: offset,
            failure: None,
        });
        let sender = RecordSender {
            client: self.clone(),
            stream: stream.clone(),
            progress_tx,
        };
        tokio::spawn(sender.run(offset, options.headers.clone()));
        Ok(Appender {
            stream,
            progress_rx,
        })
    }

    /// Returns the object's bytes from `offset` on, waiting up to `timeout` for there to be any.
    /// The result is empty only after the timeout. It has at most `max_bytes` bytes, and may end
    /// before the object does, or within a record. Retries during an outage can outlast the timeout.
    ///
    /// At offset 0, the call also waits for a missing object. At other offsets it fails with
    /// `NoSuchKey` if the object is missing, and with `InvalidRange` if it is shorter than `offset`.
    /// It cannot tell an object that grew from one that was replaced by a longer one.
    ///
    /// Up to 32 reads per connection wait in the gateway. Further ones poll ten times a second, so
    /// that other calls are not delayed.
    pub async fn read_beyond(
        &self,
        bucket: &str,
        key: &str,
        offset: u64,
        max_bytes: usize,
        timeout: Duration,
    ) -> Result<Vec<u8>, Error> {
        if max_bytes == 0 {
            return Err(Error::Buffer("max_bytes must be at least 1"));
        }
        let pool_bytes = self.inner.domain.pool().capacity_bytes();
        let max_bytes = max_bytes.min(READ_BYTES_MAX).min(pool_bytes.div_ceil(2));
        // All waiting reads together hold at most a quarter of the pool.
        let waiting_bytes = max_bytes
            .min(WAITING_BUFFER_BYTES_MAX)
            .min(pool_bytes.div_ceil(4 * WAITING_READS_MAX));
        let started_at = Instant::now();
        let time_left = || timeout.saturating_sub(started_at.elapsed());
        loop {
            let requested_at = Instant::now();
            let mut result = self
                .get_waiting(bucket, key, offset, waiting_bytes, time_left)
                .await;
            if let Ok((bytes, size)) = &result {
                let backlog_bytes = size.saturating_sub(offset).min(max_bytes as u64) as usize;
                if backlog_bytes > bytes.len() {
                    // Start at `offset` again, so that all bytes come from one state of the object.
                    result = self
                        .get_waiting(bucket, key, offset, backlog_bytes, || Duration::ZERO)
                        .await;
                }
            }
            match result {
                Ok((bytes, _)) if !bytes.is_empty() => return Ok(bytes),
                Ok(_) => {}
                Err(error) => match error.code() {
                    Some("NoSuchKey" | "InvalidRange") if offset == 0 => {}
                    Some("InvalidRange") => self.check_not_shorter(bucket, key, offset).await?,
                    _ => return Err(error),
                },
            }
            if time_left().is_zero() {
                return Ok(Vec::new());
            }
            let pause = POLL_INTERVAL.saturating_sub(requested_at.elapsed());
            sleep(pause.min(time_left())).await;
        }
    }

    async fn object_size(&self, bucket: &str, key: &str) -> Result<u64, Error> {
        let options = GetOptions::default();
        Ok(self.head_object(bucket, key, &options).await?.object.size)
    }

    async fn check_not_shorter(&self, bucket: &str, key: &str, offset: u64) -> Result<(), Error> {
        let size = self.object_size(bucket, key).await?;
        if size >= offset {
            return Ok(());
        }
        let message = format!(
            "Cannot read {key} beyond offset {offset}: it has only {size} bytes. It may have been \
             replaced."
        );
        Err(permanent_error("InvalidRange", message))
    }

    /// Sends one waiting GET, with retries. Returns the bytes and the object's size.
    async fn get_waiting(
        &self,
        bucket: &str,
        key: &str,
        offset: u64,
        length: usize,
        time_left: impl Fn() -> Duration + Copy,
    ) -> Result<(Vec<u8>, u64), Error> {
        let options = &GetOptions {
            range: Range::From(offset, Some(offset.saturating_add(length as u64))),
            ..GetOptions::default()
        };
        let attempt_once = |route| async move {
            // Stay clear of the response timeout, which closes the connection.
            let wait = time_left().min(self.config().answer_deadline.scaled() / 2);
            let wait_ms = wait.as_micros().div_ceil(1000).min(WAIT_MS_MAX.into()) as u32;
            let mut bytes = vec![0; length];
            let got = match route {
                Route::Http(http) => {
                    http.get_into(bucket, key, &mut bytes, options, wait_ms)
                        .await?
                }
                Route::Rdma(link) => {
                    self.get_waiting_over_rdma(&link, bucket, key, &mut bytes, options, wait_ms)
                        .await?
                }
            };
            let got = got.check_range(options)?;
            bytes.truncate(got.bytes);
            Ok((bytes, got.object.size))
        };
        let mut retry_state = RetryState::new(self, RetrySafety::ReadOnly);
        self.with_retries(&mut retry_state, attempt_once).await
    }

    async fn get_waiting_over_rdma(
        &self,
        link: &Arc<Link>,
        bucket: &str,
        key: &str,
        output: &mut [u8],
        options: &GetOptions,
        wait_ms: u32,
    ) -> Result<Got, AttemptFailure> {
        link.check_supports_appends()?;
        let buffer = self.buffer(output.len()).await?;
        let connection = &link.core.connection;
        let grant = connection
            .grant_write(buffer, 0..output.len(), GRANT_TTL)
            .map_err(|failure| failure.error)?;
        let read = options.into();
        let destination = Some(grant.remote());
        let operation = match link.digest_kind {
            DigestKind::Blake3 => Operation::Get { read, destination },
            DigestKind::Crc64 => Operation::GetCrc64 { read, destination },
        };
        let grants = RequestGrants {
            write_grant: Some(grant),
            ..RequestGrants::default()
        };
        let mut call = link.register_call(grants).await?;
        call.send_waiting(object_request(bucket, key, operation), wait_ms)
            .await?;
        let reply = call
            .wait_for_reply(self.response_timeout(output.len()))
            .await
            .map_err(|_| AttemptFailure::connection_broken(false))?;
        let buffer = reply.grants.revoke_into_buffer().await;
        let buffer = buffer.ok_or_else(unexpected_response)?;
        let served = link.served(reply.node_transport);
        let got = verify_gateway_read(reply.result?, &buffer, served, link.digest_kind).await?;
        output[..got.bytes].copy_from_slice(&buffer[..got.bytes]);
        Ok(got)
    }
}

/// An ordered stream of appends to one object. A record is stored completely or not at all, and
/// only if all earlier records are.
///
/// Requests are retried across gateways, within the client's [`RetryPolicy`](super::RetryPolicy).
/// Once a request has failed for good, the queue is discarded, and calls return that error.
/// `InvalidWriteOffset` means that another writer has changed the object. After
/// [`Error::OutcomeUnknown`], some records beyond the durable offset may have been stored.
///
/// After a drop, queued records are still sent while the runtime lasts, but nothing reports the
/// result. Call [`Appender::close`] to get it.
pub struct Appender {
    stream: Arc<AppendStream>,
    progress_rx: watch::Receiver<Progress>,
}

/// The state that an [`Appender`] shares with its [`RecordSender`].
struct AppendStream {
    bucket: String,
    key: String,
    queue: Mutex<RecordQueue>,
    queue_bytes: usize,
    /// A record holds a permit for each of its bytes, or all permits if it exceeds `queue_bytes`.
    free_queue_bytes: Semaphore,
    queue_changed: Notify,
}

struct RecordQueue {
    /// The records of the next request, concatenated.
    bytes: Vec<u8>,
    end_offset: u64,
    is_closed: bool,
}

struct Progress {
    durable_offset: u64,
    failure: Option<Error>,
}

impl Appender {
    /// Copies a record into the queue, and returns the offset of its end. Waits while the queue is
    /// full, but not until the record is durable. If the future is dropped, nothing is queued. An
    /// empty record has no effect.
    pub async fn append(&self, record: &[u8]) -> Result<u64, Error> {
        let stream = &*self.stream;
        let permit_count = record.len().min(stream.queue_bytes) as u32;
        let permits = stream.free_queue_bytes.acquire_many(permit_count).await;
        let permits = permits.map_err(|_| self.closed_error())?;
        let mut queue = stream.lock_queue();
        if queue.is_closed {
            return Err(self.closed_error());
        }
        queue.end_offset = end_of_record(queue.end_offset, record)?;
        queue.bytes.extend_from_slice(record);
        permits.forget();
        stream.queue_changed.notify_one();
        Ok(queue.end_offset)
    }

    /// Returns the offset at which the next record will start.
    pub fn end_offset(&self) -> u64 {
        self.stream.lock_queue().end_offset
    }

    /// Returns the offset up to which all records are durable and visible.
    pub fn durable_offset(&self) -> u64 {
        self.progress_rx.borrow().durable_offset
    }

    /// Waits until the durable offset is at least `offset`, and returns the durable offset. That
    /// succeeds even if a later record has failed. An offset beyond [`Appender::end_offset`] is
    /// rejected with `InvalidArgument`.
    pub async fn wait_durable(&self, offset: u64) -> Result<u64, Error> {
        let end_offset = self.end_offset();
        if offset > end_offset {
            let message = format!(
                "Cannot wait for offset {offset} of {}: the appender's records end at {end_offset}.",
                self.stream.key
            );
            return Err(permanent_error("InvalidArgument", message));
        }
        let mut progress_rx = self.progress_rx.clone();
        let is_durable = |progress: &Progress| progress.durable_offset >= offset;
        match progress_rx.wait_for(is_durable).await {
            Ok(progress) => Ok(progress.durable_offset),
            // Without a failure, the sender was dropped with its runtime.
            Err(_) => Err(self.failure().unwrap_or(Error::OutcomeUnknown)),
        }
    }

    /// Waits until all records queued so far are durable, and returns the durable offset.
    pub async fn flush(&self) -> Result<u64, Error> {
        self.wait_durable(self.end_offset()).await
    }

    /// Flushes, and rejects further records with `InvalidRequest`. Closing again returns the same
    /// result.
    pub async fn close(&self) -> Result<u64, Error> {
        self.stream.close_queue();
        self.flush().await
    }

    fn failure(&self) -> Option<Error> {
        self.progress_rx.borrow().failure.clone()
    }

    fn closed_error(&self) -> Error {
        self.failure().unwrap_or_else(|| {
            let key = &self.stream.key;
            let message = format!("Cannot append to {key}: the appender is closed.");
            permanent_error("InvalidRequest", message)
        })
    }
}

impl Drop for Appender {
    fn drop(&mut self) {
        self.stream.close_queue();
    }
}

impl fmt::Debug for Appender {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Appender")
            .field("bucket", &self.stream.bucket)
            .field("key", &self.stream.key)
            .field("durable_offset", &self.durable_offset())
            .field("end_offset", &self.end_offset())
            .finish()
    }
}

impl AppendStream {
    fn lock_queue(&self) -> MutexGuard<'_, RecordQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn close_queue(&self) {
        self.lock_queue().is_closed = true;
        self.free_queue_bytes.close();
        self.queue_changed.notify_one();
    }

    /// Takes all queued records. Returns `None` once the queue is closed and empty.
    async fn take_records(&self) -> Option<Vec<u8>> {
        loop {
            {
                let mut queue = self.lock_queue();
                if !queue.bytes.is_empty() {
                    self.free_queue_bytes
                        .add_permits(queue.bytes.len().min(self.queue_bytes));
                    return Some(std::mem::take(&mut queue.bytes));
                }
                if queue.is_closed {
                    return None;
                }
            }
            self.queue_changed.notified().await;
        }
    }
}

/// The task that stores an appender's records. Dropping it wakes all waiting calls.
struct RecordSender {
    client: Client,
    stream: Arc<AppendStream>,
    progress_tx: watch::Sender<Progress>,
}

impl RecordSender {
    async fn run(self, offset: u64, headers: Headers) {
        let failure = self.send_until_closed(offset, headers).await.err();
        self.progress_tx
            .send_modify(|progress| progress.failure = failure);
    }

    async fn send_until_closed(&self, mut offset: u64, headers: Headers) -> Result<(), Error> {
        let AppendStream { bucket, key, .. } = &*self.stream;
        let writer_id = random_writer_id();
        let mut options = PutOptions {
            headers,
            ..PutOptions::default()
        };
        let first_offset = offset;
        while let Some(records) = self.stream.take_records().await {
            let body = self.to_body(records);
            offset = loop {
                let result = self
                    .client
                    .append_as_writer(writer_id, bucket, key, offset, &body, &options)
                    .await;
                // Below level 6, an existing object rejects even the metadata that this stream has
                // given it.
                let is_rejected = result
                    .as_ref()
                    .is_err_and(|error| error.code() == Some("InvalidRequest"));
                if !(is_rejected && offset > first_offset && remove_metadata(&mut options.headers))
                {
                    break result?.size;
                }
            };
            self.progress_tx
                .send_modify(|progress| progress.durable_offset = offset);
        }
        Ok(())
    }

    /// Prefers the pool, which the gateway can read without a new memory registration.
    fn to_body(&self, records: Vec<u8>) -> Frozen {
        match self.client.inner.domain.pool().try_lease(records.len()) {
            Some(mut buffer) => {
                buffer.copy_from_slice(&records);
                buffer.freeze()
            }
            None => self.client.adopt_bytes(records.into()).freeze(),
        }
    }
}

impl Drop for RecordSender {
    fn drop(&mut self) {
        self.stream.close_queue();
        self.stream.lock_queue().bytes = Vec::new();
    }
}

/// Returns whether there was any user metadata.
fn remove_metadata(headers: &mut Headers) -> bool {
    let header_count = headers.0.len();
    headers
        .0
        .retain(|(name, _)| !name.to_ascii_lowercase().starts_with(USER_METADATA_PREFIX));
    headers.0.len() < header_count
}

fn end_of_record(offset: u64, record: &[u8]) -> Result<u64, Error> {
    let length = record.len() as u64;
    if length > PUT_BYTES_MAX {
        return Err(Error::Buffer("a single append is limited to 5 GiB"));
    }
    offset.checked_add(length).ok_or_else(|| {
        let message = format!("The offset {offset} exceeds the size of any object.");
        permanent_error("InvalidWriteOffset", message)
    })
}

/// Uses the operating system's generator, so that a forked child does not repeat its parent's ids.
fn random_writer_id() -> u128 {
    UnwrapErr(SysRng).random()
}

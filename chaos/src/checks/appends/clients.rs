//! The writers and the follower of one log.
//!
//! A request is retried on successive gateways until its response is conclusive. So once the
//! writers have returned, every offset that they tried is taken, and no delayed request can change
//! the log.

use super::history::{Append, AppendOutcome, LogHistory, Read, parse_records};
use crate::checks::availability::RECOVERY_TIMEOUT;
use crate::load::value::{OBJECT_BYTES_MIN, Value};
use crate::load::versioned::error_code;
use crate::load::workload::HistoryRecorder;
use anyhow::{Context, Result, bail, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tenfour_client::native::Appender;
use tenfour_client::{Answer, Body, ClientError, S3};
use tenfour_types::append::{OFFSET_HEADER, WAIT_HEADER, WRITER_HEADER};
use tokio::time::{Instant, sleep, timeout};

/// The timeout of a request's nth attempt is n times this.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Allows for several faults in a row, and for the recovery from them.
pub const RETRY_TIMEOUT: Duration = RECOVERY_TIMEOUT.saturating_mul(3);
const FOLLOWER_WAIT_MS: &str = "1000";
const RECORDS_PER_BURST: usize = 3;
/// Most records share stripes. A few are large enough for a stripe of their own.
const SMALL_RECORD_BYTES_MAX: u64 = 2 << 10;
const LARGE_RECORD_BYTES_MAX: u64 = 400 << 10;

pub struct Log {
    pub key: String,
    pub gateways: Vec<S3>,
    pub clock: HistoryRecorder,
    /// Whether requests ask for encryption. If not, the gateways' default applies.
    pub requests_encryption: bool,
    pub tick: Duration,
    pub rng: RefCell<StdRng>,
    pub history: RefCell<LogHistory>,
    /// Number of appends that were sent more than once under a writer id.
    pub resent_count: Cell<usize>,
}

impl Log {
    /// Creates the log with an ordinary PUT.
    pub async fn put_first_record(&self) -> Result<()> {
        let record = self.new_record(0, 0);
        let headers = [("if-none-match", "*")];
        self.retry("PUT", self.random_gateway(), async |gateway| {
            match self.send(gateway, "PUT", &headers, record.pattern()).await {
                Err(error) if error_code(&error) == "PreconditionFailed" => Ok(()),
                result => result.map(drop),
            }
        })
        .await?;
        self.record_append(record, 0, AppendOutcome::Acknowledged);
        Ok(())
    }

    pub async fn run_writer(&self, number: u16, has_id: bool, deadline: Instant) -> Result<()> {
        let writer_id = has_id.then(|| format!("{:032x}", self.rng.borrow_mut().random::<u128>()));
        let mut sequence_number = 0;
        while Instant::now() < deadline {
            self.wait_for_tick().await;
            if self.one_in(2) {
                sequence_number += 1;
                let record = self.new_record(number, sequence_number);
                let offset = self.read_size().await?;
                self.append(record, offset, writer_id.as_deref()).await?;
            }
        }
        Ok(())
    }

    /// Writes bursts of records through the SDK, which does its own retries.
    pub async fn run_appender(&self, appender: Appender, deadline: Instant) -> Result<()> {
        let mut sequence_number = 0;
        while Instant::now() < deadline {
            let mut burst = Vec::new();
            for _ in 0..RECORDS_PER_BURST {
                sequence_number += 1;
                let record = self.new_record(1, sequence_number);
                let end_offset = appender.append(&record.pattern().to_bytes()).await?;
                burst.push((record, end_offset));
                // Let the first request start, so that the other records queue behind it.
                tokio::task::yield_now().await;
            }
            for (record, end_offset) in burst {
                appender.wait_durable(end_offset).await?;
                let offset = end_offset - record.object_bytes();
                self.record_append(record, offset, AppendOutcome::Acknowledged);
            }
            sleep(2 * self.tick).await;
        }
        Ok(())
    }

    /// All writers wake at the same time, so that they compete for one offset.
    async fn wait_for_tick(&self) {
        let since_tick_us = self.clock.now_us() % self.tick.as_micros() as u64;
        sleep(self.tick - Duration::from_micros(since_tick_us)).await;
    }

    async fn append(&self, record: Value, offset: u64, writer_id: Option<&str>) -> Result<()> {
        let offset_text = offset.to_string();
        let mut headers = vec![(OFFSET_HEADER, offset_text.as_str())];
        headers.extend(writer_id.map(|id| (WRITER_HEADER, id)));
        if self.requests_encryption {
            headers.push(("x-amz-server-side-encryption", "AES256"));
        }
        let attempt_count = Cell::new(0);
        let attempt = async |gateway: &S3| {
            attempt_count.set(attempt_count.get() + 1);
            match self.send(gateway, "PUT", &headers, record.pattern()).await {
                Err(error) if error_code(&error) == "InvalidWriteOffset" => Ok(None),
                result => result.map(Some),
            }
        };
        let send = || self.retry("append", self.random_gateway(), &attempt);
        if self.one_in(8) {
            // Abandon a first attempt, which may then race with its retry.
            let abandon_after = self.rng.borrow_mut().random_range(1..20);
            let _ = timeout(Duration::from_millis(abandon_after), send()).await;
        }
        let response = send().await?;
        let outcome = match response {
            Some(_) => AppendOutcome::Acknowledged,
            None if writer_id.is_none() && attempt_count.get() > 1 => AppendOutcome::Unknown,
            None => AppendOutcome::Rejected,
        };
        self.record_append(record, offset, outcome);
        if let Some(response) = response {
            let size = response.header("x-amz-object-size");
            ensure!(
                size == Some(&(offset + record.object_bytes()).to_string()),
                "wrong size: {record:?} at offset {offset} was acknowledged with size {size:?}"
            );
            if writer_id.is_some() && self.one_in(4) {
                // Act as if the response was lost. Others may append or merge before the retry.
                sleep(self.tick).await;
                let repeated = send().await?;
                ensure!(
                    repeated.as_ref().map(|repeated| repeated.header("etag"))
                        == Some(response.header("etag")),
                    "retry not recognized: {record:?} at offset {offset} got {response:?}, then {repeated:?}"
                );
            }
        }
        if writer_id.is_some() && attempt_count.get() > 1 {
            self.resent_count.set(self.resent_count.get() + 1);
        }
        Ok(())
    }

    /// Follows the log with waiting reads. Returns only on failure.
    pub async fn follow(&self) -> Result<()> {
        let mut offset = 0;
        loop {
            // Starting over reads the part that is being merged.
            if self.one_in(16) {
                offset = 0;
            }
            let range = format!("bytes={offset}-");
            let headers = [("range", range.as_str()), (WAIT_HEADER, FOLLOWER_WAIT_MS)];
            let read = self.read(self.random_gateway(), offset, &headers).await?;
            if read.records.is_empty() {
                sleep(RETRY_DELAY).await;
            }
            offset = read.end_offset();
            self.history.borrow_mut().reads.push(read);
        }
    }

    /// Reads the whole log once per gateway, and checks the history against it. Returns the number
    /// of records.
    pub async fn verify(&self) -> Result<usize> {
        let mut record_count = 0;
        for gateway_index in 0..self.gateways.len() {
            let read = self.read(gateway_index, 0, &[]).await?;
            let mut history = self.history.borrow_mut();
            history.check(&read.records)?;
            record_count = read.records.len();
            history.reads.push(read);
        }
        Ok(record_count)
    }

    /// Deletes the log, or overwrites it with an empty object.
    pub async fn discard(&self) -> Result<()> {
        let method = if self.one_in(3) { "PUT" } else { "DELETE" };
        self.retry(method, self.random_gateway(), async |gateway| {
            self.send(gateway, method, &[], Body::empty()).await
        })
        .await
        .map(drop)
    }

    async fn read(
        &self,
        gateway_index: usize,
        offset: u64,
        headers: &[(&str, &str)],
    ) -> Result<Read> {
        let start_us = self.clock.now_us();
        let attempt =
            async |gateway: &S3| match self.send(gateway, "GET", headers, Body::empty()).await {
                Ok(response) => Ok((offset, response.body)),
                Err(error) => match error_code(&error) {
                    "InvalidRange" => Ok((offset, Default::default())),
                    "NoSuchKey" => Ok((0, Default::default())),
                    _ => Err(error),
                },
            };
        let (offset, data) = self.retry("GET", gateway_index, attempt).await?;
        Ok(Read {
            offset,
            records: parse_records(&data, offset)?,
            start_us,
            end_us: self.clock.now_us(),
        })
    }

    async fn read_size(&self) -> Result<u64> {
        let start_us = self.clock.now_us();
        let attempt =
            async |gateway: &S3| match self.send(gateway, "HEAD", &[], Body::empty()).await {
                Err(ClientError::Status { status, .. }) if status == 404 => Ok(None),
                result => result.map(Some),
            };
        let size = match self.retry("HEAD", self.random_gateway(), attempt).await? {
            Some(response) => response
                .header("content-length")
                .context("wrong size: HEAD returned no length")?
                .parse()?,
            None => 0,
        };
        self.history.borrow_mut().reads.push(Read {
            offset: size,
            records: Vec::new(),
            start_us,
            end_us: self.clock.now_us(),
        });
        Ok(size)
    }

    async fn send(
        &self,
        gateway: &S3,
        method: &str,
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> Result<Answer, ClientError> {
        gateway
            .ask(method, Some(&self.key), &[], headers, body)
            .await
    }

    async fn retry<T>(
        &self,
        operation: &str,
        first_gateway_index: usize,
        attempt: impl AsyncFn(&S3) -> Result<T, ClientError>,
    ) -> Result<T> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let gateways = self.gateways.iter().cycle().skip(first_gateway_index);
        for (attempt_number, gateway) in (1..).zip(gateways) {
            let result = timeout(ATTEMPT_TIMEOUT * attempt_number, attempt(gateway)).await;
            match result.unwrap_or(Err(ClientError::TimedOut)) {
                Ok(response) => return Ok(response),
                Err(error) if is_retryable(&error) && Instant::now() < deadline => {}
                Err(error) => {
                    bail!("request failed: {operation}, attempt {attempt_number}: {error}")
                }
            }
            sleep(RETRY_DELAY).await;
        }
        bail!("the cluster has no gateway")
    }

    fn record_append(&self, record: Value, offset: u64, outcome: AppendOutcome) {
        self.history.borrow_mut().appends.push(Append {
            record,
            offset,
            outcome,
            end_us: self.clock.now_us(),
        });
    }

    fn new_record(&self, writer_number: u16, sequence_number: u32) -> Value {
        let bytes_max = if self.one_in(32) {
            LARGE_RECORD_BYTES_MAX
        } else {
            SMALL_RECORD_BYTES_MAX
        };
        let bytes = self
            .rng
            .borrow_mut()
            .random_range(OBJECT_BYTES_MIN..bytes_max);
        Value::new(writer_number, sequence_number, bytes)
    }

    fn random_gateway(&self) -> usize {
        self.rng.borrow_mut().random_range(0..self.gateways.len())
    }

    fn one_in(&self, count: u32) -> bool {
        self.rng.borrow_mut().random_ratio(1, count)
    }
}

/// Whether a fault can explain the error. A gateway with a wrong clock responds with 403, and one
/// that was paused may time out on the request's body.
fn is_retryable(error: &ClientError) -> bool {
    match error {
        ClientError::Status { status, .. } if status.is_client_error() => {
            *status == 403 || error_code(error) == "RequestTimeout"
        }
        _ => true,
    }
}

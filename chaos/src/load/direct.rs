//! A client for direct reads, in which the storage nodes write the data straight into the client's
//! memory. It checks two invariants from `docs/TESTING.md`. A read never returns wrong data (I3).
//! Nothing writes to a buffer after its read has returned or was cancelled (I14).
//!
//! After each read, the buffer is filled with `CANARY_BYTE` and left unused for several seconds.
//! The buffer must be unchanged when it is reused. The wait outlasts most injected node pauses, so
//! it catches a late write from a node that was paused.

use crate::cluster::ROOT_CREDENTIALS;
use crate::violation::Violation;
use anyhow::{Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::VecDeque;
use std::time::Duration;
use tenfour_client::Pattern;
use tenfour_client::native::{
    Buffer, Client, ClientConfig, GetOptions, PutOptions, Range, WireEncryption,
};
use tokio::time::{Instant, sleep, timeout};

const BUCKET: &str = "chaos-direct";
const OBJECT_COUNT: u64 = 3;
/// Not a multiple of the block size, so that the last shard has padding.
const OBJECT_BYTES: usize = (3 << 19) + 1000;
/// Length of the shortest range that gateways serve as a direct read by default.
const RANGE_BYTES_MIN: usize = 1 << 20;
const BUFFER_BYTES: usize = OBJECT_BYTES.next_multiple_of(4096);
const BUFFER_COUNT: usize = 24;
const CANARY_BYTE: u8 = 0xa5;
const PAUSE_RANGE_MS: std::ops::Range<u64> = 60..140;
/// One read in five is cancelled, after a random delay in this range.
const CANCEL_DELAY_RANGE_MS: std::ops::Range<u64> = 1..30;
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of reads that `connect_and_store_objects` tries until one is served directly. One
/// attempt is not enough: on a loaded machine even healthy nodes can respond late, and the gateway
/// then sends the data itself.
const INITIAL_READ_ATTEMPTS_MAX: u64 = 6;

pub struct DirectReader {
    client: Client,
    endpoint: String,
    rng: StdRng,
    /// Buffers filled with `CANARY_BYTE`, least recently used first. Together they take up the
    /// client's whole buffer pool. The first allocation after a cancelled read therefore gets the
    /// memory of that read.
    buffers: VecDeque<Buffer>,
    report: DirectReadReport,
}

/// The counters and violations that a [`DirectReader`] has collected.
#[derive(Default)]
pub struct DirectReadReport {
    /// Number of successful reads in which the nodes delivered at least part of the data directly.
    pub direct_read_count: usize,
    pub cancelled_read_count: usize,
    pub violations: Vec<Violation>,
}

impl DirectReader {
    /// Connects to a gateway's native-protocol endpoint, and stores the test objects. Then reads
    /// them until one read is served directly, and fails if none is.
    pub async fn connect_and_store_objects(endpoint: &str, seed: u64) -> Result<Self> {
        let mut config = ClientConfig::new(ROOT_CREDENTIALS.0, ROOT_CREDENTIALS.1);
        config.endpoints = vec![endpoint.parse()?];
        config.encryption = WireEncryption::Never;
        config.pool_bytes = BUFFER_COUNT * BUFFER_BYTES;
        config.retry.attempts_max = 1;
        config.answer_deadline = Duration::from_secs(5);
        let client = Client::connect(config).await?;
        if let Err(error) = client.create_bucket(BUCKET).await {
            ensure!(error.code() == Some("BucketAlreadyOwnedByYou"), error);
        }
        put_objects(&client, BUCKET, OBJECT_COUNT, OBJECT_BYTES).await?;
        for attempt_index in 0_u64.. {
            let buffer = client.buffer(BUFFER_BYTES).await?;
            let options = GetOptions::default();
            // Rotate through the objects. Once the gateway has sent an object twice, it serves that
            // object from its cache instead of directly.
            let key = (attempt_index % OBJECT_COUNT).to_string();
            let (_, result) = client.get_object(BUCKET, &key, buffer, &options).await;
            let delivery_info = result?.served;
            if delivery_info.fabric == "direct" {
                break;
            }
            ensure!(
                attempt_index + 1 < INITIAL_READ_ATTEMPTS_MAX,
                "the cluster is healthy, but no read via {endpoint} was served directly by the \
                 nodes: {delivery_info:?}"
            );
            sleep(Duration::from_secs(1)).await;
        }
        let mut buffers = VecDeque::new();
        for _ in 0..BUFFER_COUNT {
            let mut buffer = client.buffer(BUFFER_BYTES).await?;
            buffer.fill(CANARY_BYTE);
            buffers.push_back(buffer);
        }
        Ok(Self {
            client,
            endpoint: endpoint.to_owned(),
            rng: StdRng::seed_from_u64(seed),
            buffers,
            report: DirectReadReport::default(),
        })
    }

    /// Reads random ranges until `deadline`, or until the first violation.
    pub async fn run(mut self, deadline: Instant) -> DirectReadReport {
        while Instant::now() < deadline
            && self.report.violations.is_empty()
            && let Some(buffer) = self.buffers.pop_front()
        {
            self.check_canary(&buffer);
            let buffer = match self.read_and_verify_range(buffer).await {
                Some(buffer) => Some(buffer),
                None => self.reacquire_cancelled_buffer().await,
            };
            if let Some(mut buffer) = buffer {
                buffer.fill(CANARY_BYTE);
                self.buffers.push_back(buffer);
            }
            sleep(Duration::from_millis(self.rng.random_range(PAUSE_RANGE_MS))).await;
        }
        for buffer in std::mem::take(&mut self.buffers) {
            self.check_canary(&buffer);
        }
        self.report
    }

    /// Reads and verifies a range. Returns the buffer, unless the read was cancelled.
    async fn read_and_verify_range(&mut self, buffer: Buffer) -> Option<Buffer> {
        let object_number = self.rng.random_range(0..OBJECT_COUNT);
        let start = self.rng.random_range(0..=OBJECT_BYTES - RANGE_BYTES_MIN);
        let end = self
            .rng
            .random_range(start + RANGE_BYTES_MIN..=OBJECT_BYTES);
        let options = GetOptions {
            range: Range::From(start as u64, Some(end as u64)),
            ..GetOptions::default()
        };
        let time_limit = if self.rng.random_ratio(1, 5) {
            Duration::from_millis(self.rng.random_range(CANCEL_DELAY_RANGE_MS))
        } else {
            READ_TIMEOUT
        };
        let key = object_number.to_string();
        let read_future = self.client.get_object(BUCKET, &key, buffer, &options);
        let (buffer, result) = timeout(time_limit, read_future).await.ok()?;
        let buffer = buffer?;
        let is_direct = result
            .as_ref()
            .is_ok_and(|response| response.served.fabric == "direct");
        self.report.direct_read_count += usize::from(is_direct);
        let (data, unused_tail) = buffer.split_at(end - start);
        if result.is_ok_and(|response| {
            response.bytes != data.len()
                || !object_content(object_number, OBJECT_BYTES).matches(start as u64, data)
        }) {
            self.add_violation(
                "I3",
                &format!("wrong data for bytes {start}..{end} of object {key}"),
            );
        }
        if !is_filled_with_canary(unused_tail) {
            self.add_violation(
                "I3",
                &format!(
                    "a read of {} bytes wrote outside its range of the client's buffer",
                    data.len()
                ),
            );
        }
        Some(buffer)
    }

    async fn reacquire_cancelled_buffer(&mut self) -> Option<Buffer> {
        self.report.cancelled_read_count += 1;
        let allocation_result = timeout(READ_TIMEOUT, self.client.buffer(BUFFER_BYTES)).await;
        let buffer = allocation_result.ok().and_then(Result::ok);
        if buffer.is_none() {
            self.add_violation("I9", "the buffer of a cancelled read was never released");
        }
        buffer
    }

    fn check_canary(&mut self, buffer: &[u8]) {
        if !is_filled_with_canary(buffer) {
            self.add_violation("I14", "a buffer was written to after its read had ended");
        }
    }

    fn add_violation(&mut self, invariant_id: &'static str, problem: &str) {
        let text = format!("direct read via endpoint {}: {problem}", self.endpoint);
        self.report
            .violations
            .push(Violation::new(invariant_id, text));
    }
}

/// Stores objects whose keys are the numbers `0..object_count`.
pub(crate) async fn put_objects(
    client: &Client,
    bucket: &str,
    object_count: u64,
    object_bytes: usize,
) -> Result<()> {
    for object_number in 0..object_count {
        let mut body = client.buffer(object_bytes).await?;
        object_content(object_number, object_bytes).copy_to(&mut body);
        let key = object_number.to_string();
        let options = PutOptions::default();
        client
            .put_object(bucket, &key, &body.freeze(), &options)
            .await?;
    }
    Ok(())
}

/// Returns the content of an object that [`put_objects`] stored.
pub(crate) fn object_content(object_number: u64, object_bytes: usize) -> Pattern {
    Pattern::new(object_number + 1, object_bytes as u64)
}

fn is_filled_with_canary(bytes: &[u8]) -> bool {
    const CANARY_PAGE: [u8; 4096] = [CANARY_BYTE; 4096];
    bytes
        .chunks(CANARY_PAGE.len())
        .all(|page| CANARY_PAGE.starts_with(page))
}

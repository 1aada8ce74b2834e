//! Closed-loop load generator: each worker sends its next request as soon as the previous one
//! completes.
//!
//! Objects are numbered. An object's content is derived from its number, so every byte read can be
//! verified. All contents are slices of one precomputed block, which keeps the generator's own CPU
//! use low. Even so, the generator competes with the servers for this machine's CPUs, so the
//! measured rates are lower bounds.

use super::cost::OperationCost;
use super::processes::{CpuSecondsByRole, MeasuredProcesses};
use anyhow::Result;
use hdrhistogram::Histogram;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tenfour_client::{Pattern, S3};
use tenfour_report::units::ByteSize;

/// Maximum number of keys in one measurement. Further PUTs overwrite earlier objects.
const KEY_COUNT_MAX: u64 = 4096;
/// Step between the object numbers of consecutive GETs. It is a prime larger than any key count, so
/// the GETs read every object once, in scattered order, before they repeat.
const GET_KEY_STRIDE: u64 = 2_654_435_761;
/// Maximum total size of the objects of one measurement.
const STORED_BYTES_MAX: u64 = 4 << 30;
/// A worker stops after this many failures.
const WORKER_FAILURES_MAX: u64 = 100;
/// Bodies up to this size are built in memory. Larger bodies are generated while they are sent.
const BUFFERED_BODY_BYTES_MAX: u64 = 64 << 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Operation {
    Put,
    Get,
}

impl Operation {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Put => "PUT",
            Self::Get => "GET",
        }
    }
}

/// How long a load run lasts.
#[derive(Clone, Copy)]
pub(super) enum RunLength {
    Time(Duration),
    /// Until one request has been sent for each object in the [`ObjectSet`].
    OnePass,
}

/// A client through which a worker sends PUTs and GETs.
pub(super) trait LoadClient: Send + 'static {
    /// Writes the object's content into the buffer that the next PUT sends. This step is not timed.
    /// The default does nothing, for clients that generate the content during the PUT.
    fn prepare_put_buffer(&mut self, _content: Pattern) -> impl Future<Output = Result<()>> + Send {
        std::future::ready(Ok(()))
    }
    fn put(&mut self, key: &str, content: Pattern) -> impl Future<Output = Result<()>> + Send;
    /// Reads an object and verifies every byte.
    fn get(&mut self, key: &str, content: Pattern) -> impl Future<Output = Result<()>> + Send;
    /// Sends one batch of PUTs or of GETs. The contents that GETs return are verified.
    fn send_batch(
        &mut self,
        _: Operation,
        _: &[(String, Pattern)],
    ) -> impl Future<Output = Result<()>> + Send {
        std::future::ready(Err(anyhow::anyhow!(
            "this benchmark client does not support batch requests"
        )))
    }
}

impl LoadClient for S3 {
    async fn put(&mut self, key: &str, content: Pattern) -> Result<()> {
        match content.len() <= BUFFERED_BODY_BYTES_MAX {
            true => S3::put(self, key, content.to_bytes()).await?,
            false => S3::put(self, key, content).await?,
        };
        Ok(())
    }

    async fn get(&mut self, key: &str, content: Pattern) -> Result<()> {
        self.get_compare(key, &content).await?;
        Ok(())
    }
}

/// The objects that a benchmark stores and then reads. Clones share their counters.
#[derive(Clone)]
pub(super) struct ObjectSet {
    key_prefix: String,
    object_bytes: u64,
    key_count: u64,
    /// Number of objects in each batch request, or `None` to send single-object requests.
    batch_size: Option<usize>,
    /// Number of PUTs sent so far. It determines the next PUT's key. GETs have their own counter,
    /// so that interleaved GETs do not make PUTs skip keys.
    put_count: Arc<AtomicU64>,
    get_count: Arc<AtomicU64>,
    /// One more than the highest object number stored so far. GETs read the objects below it.
    stored_count: Arc<AtomicU64>,
}

impl ObjectSet {
    pub(super) fn new(key_prefix: String, size: ByteSize) -> Self {
        let key_count = (STORED_BYTES_MAX / size.0.max(1)).clamp(1, KEY_COUNT_MAX);
        Self {
            key_prefix,
            object_bytes: size.0,
            key_count,
            batch_size: None,
            put_count: Arc::default(),
            get_count: Arc::default(),
            stored_count: Arc::default(),
        }
    }

    /// Reduces the number of objects so that their total size is at most `max_total_size`. Keeps at
    /// least one object.
    pub(super) fn limited_to(self, max_total_size: ByteSize) -> Self {
        Self {
            key_count: (max_total_size.0 / self.object_bytes.max(1)).clamp(1, self.key_count),
            ..self
        }
    }

    /// Returns a clone for which each request is a batch of `batch_size` objects.
    pub(super) fn in_batches(&self, batch_size: usize) -> Self {
        Self {
            batch_size: Some(batch_size),
            ..self.clone()
        }
    }

    /// Sends one request and returns its latency.
    async fn send_timed_request<W: LoadClient>(
        &self,
        client: &mut W,
        operation: Operation,
    ) -> Result<Duration> {
        let key_and_content = |object_number| {
            (
                self.key(object_number),
                Pattern::new(object_number, self.object_bytes),
            )
        };
        if let Some(batch_size) = self.batch_size {
            let object_numbers = (0..batch_size).map(|_| self.next_object_number(operation));
            let objects: Vec<_> = object_numbers.map(key_and_content).collect();
            let start_time = Instant::now();
            client.send_batch(operation, &objects).await?;
            return Ok(start_time.elapsed());
        }
        let object_number = self.next_object_number(operation);
        let (key, content) = key_and_content(object_number);
        if operation == Operation::Put {
            client.prepare_put_buffer(content).await?;
        }
        let start_time = Instant::now();
        match operation {
            Operation::Put => {
                client.put(&key, content).await?;
                self.stored_count
                    .fetch_max(object_number + 1, Ordering::Relaxed);
            }
            Operation::Get => client.get(&key, content).await?,
        }
        Ok(start_time.elapsed())
    }

    fn next_object_number(&self, operation: Operation) -> u64 {
        match operation {
            Operation::Put => self.put_count.fetch_add(1, Ordering::Relaxed) % self.key_count,
            Operation::Get => {
                let stored_count = self.stored_count.load(Ordering::Relaxed).max(1);
                let position_in_pass =
                    self.get_count.fetch_add(1, Ordering::Relaxed) % stored_count;
                position_in_pass * GET_KEY_STRIDE % stored_count
            }
        }
    }

    fn key(&self, object_number: u64) -> String {
        format!("{}/{object_number:08}", self.key_prefix)
    }
}

/// Results of a load run.
pub(super) struct LoadMeasurement {
    pub(super) elapsed_seconds: f64,
    pub(super) latency_ns: Histogram<u64>,
    pub(super) failure_count: u64,
    pub(super) first_failure: Option<String>,
    pub(super) server_cpu_by_role: CpuSecondsByRole,
    /// CPU time of this process, which generates the load.
    pub(super) client_cpu_seconds: f64,
}

impl LoadMeasurement {
    pub(super) fn empty() -> Result<Self> {
        Ok(Self {
            elapsed_seconds: 0.0,
            latency_ns: Histogram::new(3)?,
            failure_count: 0,
            first_failure: None,
            server_cpu_by_role: CpuSecondsByRole::new(),
            client_cpu_seconds: 0.0,
        })
    }

    pub(super) fn merge(&mut self, other: Self) -> Result<()> {
        self.elapsed_seconds += other.elapsed_seconds;
        self.latency_ns.add(other.latency_ns)?;
        self.failure_count += other.failure_count;
        self.first_failure = self.first_failure.take().or(other.first_failure);
        other
            .server_cpu_by_role
            .into_iter()
            .for_each(|(role, seconds)| {
                *self.server_cpu_by_role.entry(role).or_default() += seconds;
            });
        self.client_cpu_seconds += other.client_cpu_seconds;
        Ok(())
    }

    pub(super) fn successful_operation_count(&self) -> u64 {
        self.latency_ns.len()
    }

    pub(super) fn operations_per_second(&self) -> f64 {
        self.successful_operation_count() as f64 / self.elapsed_seconds
    }

    pub(super) fn quantile_us(&self, quantile: f64) -> f64 {
        self.latency_ns.value_at_quantile(quantile) as f64 / 1e3
    }

    pub(super) fn total_server_cpu_seconds(&self) -> f64 {
        self.server_cpu_by_role.values().sum()
    }
}

/// Runs one worker per client. Returns the combined measurement, and the clients for reuse.
pub(super) async fn run<W: LoadClient>(
    operation: Operation,
    objects: &ObjectSet,
    clients: Vec<W>,
    run_length: RunLength,
    server_processes: &MeasuredProcesses,
) -> Result<(LoadMeasurement, Vec<W>)> {
    let all_workers = async {
        let mut measurement = LoadMeasurement::empty()?;
        let mut idle_clients = Vec::with_capacity(clients.len());
        let start_time = Instant::now();
        let request_count = Arc::new(AtomicU64::new(0));
        let mut workers = tokio::task::JoinSet::new();
        for client in clients {
            let request_count = request_count.clone();
            let key_count = objects.key_count;
            let should_continue = move || match run_length {
                RunLength::Time(duration) => start_time.elapsed() < duration,
                RunLength::OnePass => request_count.fetch_add(1, Ordering::Relaxed) < key_count,
            };
            workers.spawn(run_worker(
                client,
                operation,
                objects.clone(),
                should_continue,
            ));
        }
        while let Some(result) = workers.join_next().await {
            let (client, worker_measurement) = result??;
            idle_clients.push(client);
            measurement.merge(worker_measurement)?;
        }
        anyhow::Ok((measurement, idle_clients))
    };
    let ((mut measurement, idle_clients), cost) =
        OperationCost::measure(server_processes, all_workers).await?;
    measurement.elapsed_seconds = cost.elapsed_seconds;
    measurement.client_cpu_seconds = cost.client_cpu_seconds;
    measurement.server_cpu_by_role = cost.server_cpu_seconds_by_role;
    Ok((measurement, idle_clients))
}

async fn run_worker<W: LoadClient>(
    mut client: W,
    operation: Operation,
    objects: ObjectSet,
    should_continue: impl Fn() -> bool,
) -> Result<(W, LoadMeasurement)> {
    let mut worker_measurement = LoadMeasurement::empty()?;
    while worker_measurement.failure_count < WORKER_FAILURES_MAX && should_continue() {
        match objects.send_timed_request(&mut client, operation).await {
            Ok(elapsed) => worker_measurement
                .latency_ns
                .record(elapsed.as_nanos() as u64)?,
            Err(error) => {
                worker_measurement.failure_count += 1;
                worker_measurement
                    .first_failure
                    .get_or_insert_with(|| format!("{} {error:#}", operation.name()));
            }
        }
    }
    Ok((client, worker_measurement))
}

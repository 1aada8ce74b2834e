//! Checks the object handles of tenfour's native client library. A handle refers to the version of
//! an object that was current when the handle was opened.
//!
//! Through each gateway, a user (the holder) opens objects and keeps reading them. In each round,
//! the root user overwrites and deletes an open object, and may then revoke the holder's access.
//!
//! A read must return bytes of the opened version (invariant I3 in `docs/TESTING.md`). Once the
//! gateway has denied the holder's requests for one second, reads through open handles must fail
//! too (I12).
//!
//! Each round uses a new object key. Otherwise, a bucket policy update that timed out in an earlier
//! round could take effect late and restore access.

use crate::cluster::ROOT_CREDENTIALS;
use crate::load::endpoint::BUCKET;
use crate::load::value::Value;
use crate::load::workload::HistoryRecorder;
use crate::violation::Violation;
use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::time::Duration;
use tenfour_client::S3;
use tenfour_client::native::{
    Client, ClientConfig, GetOptions, ObjectHandle, OpenOptions, WireEncryption,
};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::{ClusterCommand, User};
use tokio::time::{Instant, sleep, timeout};

const HOLDER_CREDENTIALS: (&str, &str) = ("holder", "a-holder-of-handles");
const FIRST_CLIENT_ID: u16 = 3200;
const ROUND_TIMEOUT: Duration = Duration::from_secs(20);
const STEP_INTERVAL: Duration = Duration::from_millis(100);
/// Number of `STEP_INTERVAL` pauses in one second, the time within which a handle must stop working
/// after access is revoked.
const REVOCATION_PAUSE_COUNT: u32 = 10;
/// Number of small objects that stay open for the whole run. Each starts as the only object in its
/// stripe. Background repacking then moves them into shared stripes, which tests that handles
/// survive such a move.
const LONG_LIVED_HANDLE_COUNT: u32 = 16;

#[derive(Default)]
pub struct HandleReport {
    violations: Vec<Violation>,
    pub verified_read_count: u64,
    pub verified_revocation_count: u64,
    /// Errors of failed operations. Failures are acceptable only in a run with injected faults.
    pub operation_errors: Vec<String>,
}

impl HandleReport {
    /// Returns the violations. In a run without faults, failed operations are violations too.
    pub fn into_violations(mut self, had_faults: bool) -> Vec<Violation> {
        let unexcused_errors = self.operation_errors.into_iter().filter(|_| !had_faults);
        let to_violation = |error| Violation::new("I7", format!("handle workload: {error}"));
        self.violations.extend(unexcused_errors.map(to_violation));
        self.violations
    }
}

/// Runs the workload until `deadline`. `gateway_addresses` holds the HTTP address and the RDMA
/// address of each gateway.
pub async fn run_handle_workload(
    metadata: Metadata,
    gateway_addresses: Vec<(String, String)>,
    history_recorder: HistoryRecorder,
    seed: u64,
    deadline: Instant,
) -> HandleReport {
    let mut report = HandleReport::default();
    let run_holder = |(client_id, http_and_rdma_addresses)| {
        let holder = HandleHolder {
            client_id,
            http_and_rdma_addresses,
            history_recorder: &history_recorder,
            rng: StdRng::seed_from_u64(seed ^ u64::from(client_id) << 40),
            last_sequence_number: 0,
            report: HandleReport::default(),
        };
        holder.run(&metadata, deadline)
    };
    for holder_report in join_all((FIRST_CLIENT_ID..).zip(&gateway_addresses).map(run_holder)).await
    {
        report.violations.extend(holder_report.violations);
        report.verified_read_count += holder_report.verified_read_count;
        report.verified_revocation_count += holder_report.verified_revocation_count;
        report
            .operation_errors
            .extend(holder_report.operation_errors);
    }
    report
}

struct HandleHolder<'a> {
    client_id: u16,
    http_and_rdma_addresses: &'a (String, String),
    history_recorder: &'a HistoryRecorder,
    rng: StdRng,
    last_sequence_number: u32,
    report: HandleReport,
}

/// The state that a holder keeps between rounds.
struct HolderSession {
    root_s3_client: S3,
    holder_client: Client,
    long_lived_handles: Vec<(ObjectHandle, Value)>,
}

impl HandleHolder<'_> {
    async fn run(mut self, metadata: &Metadata, deadline: Instant) -> HandleReport {
        let mut session = None;
        while Instant::now() < deadline {
            let step_future = async {
                match &session {
                    Some(session) => self.run_round(session).await,
                    None => {
                        session = Some(self.create_session(metadata).await?);
                        Ok(())
                    }
                }
            };
            let result = timeout(ROUND_TIMEOUT, step_future).await;
            if let Err(error) = result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                self.report.operation_errors.push(format!("{error:#}"));
                sleep(STEP_INTERVAL).await;
            }
        }
        // Close the connection now, so that versions pinned by open handles do not delay garbage
        // collection, which the run checks later.
        if let Some(session) = session {
            session.holder_client.disconnect().await;
        }
        self.report
    }

    async fn create_session(&mut self, metadata: &Metadata) -> Result<HolderSession> {
        let (access_key, secret_key) = HOLDER_CREDENTIALS;
        let user = User {
            access_key: access_key.to_owned(),
            secret_key: secret_key.to_owned(),
            display_name: access_key.to_owned(),
            enabled: true,
            root: false,
        };
        let command = ClusterCommand::PutUser { user };
        metadata.cluster_command(command).await??;
        let bucket_suffix = self.next_sequence_number();
        let bucket_name = format!("{BUCKET}-handles-{}-{bucket_suffix}", self.client_id);
        let root_s3_client = S3::new(
            &self.http_and_rdma_addresses.0,
            "us-east-1",
            &bucket_name,
            ROOT_CREDENTIALS.0,
            ROOT_CREDENTIALS.1,
        )?;
        root_s3_client.create_bucket().await?;
        allow_reads_only_of(&root_s3_client, "none").await?;
        let mut client_config = ClientConfig::new(access_key, secret_key);
        client_config.endpoints = vec![self.http_and_rdma_addresses.1.parse()?];
        (client_config.pool_bytes, client_config.encryption) = (4 << 20, WireEncryption::Never);
        client_config.retry.patience = Duration::from_secs(2);
        let mut session = HolderSession {
            root_s3_client,
            holder_client: Client::connect(client_config).await?,
            long_lived_handles: Vec::new(),
        };
        for object_index in 0..LONG_LIVED_HANDLE_COUNT {
            let key = format!("kept/{object_index}");
            let handle_and_value = self.store_and_open(&session, &key, 64 << 10, false).await?;
            session.long_lived_handles.push(handle_and_value);
        }
        Ok(session)
    }

    async fn run_round(&mut self, session: &HolderSession) -> Result<()> {
        let key = format!("round-{}", self.next_sequence_number());
        allow_reads_only_of(&session.root_s3_client, &key).await?;
        let object_bytes = self.rng.random_range(8..400 << 10);
        let mut handles_and_values = Vec::new();
        for _ in 0..3 {
            let is_one_sided = self.rng.random_bool(0.7);
            handles_and_values.push(
                self.store_and_open(session, &key, object_bytes, is_one_sided)
                    .await?,
            );
        }
        session.root_s3_client.delete(&key).await?;
        for _ in 0..3 {
            for (handle, value) in handles_and_values.iter().chain(&session.long_lived_handles) {
                if let Err(error) = self.verify_read(handle, *value).await {
                    self.report.operation_errors.push(format!("{error:#}"));
                }
            }
            sleep(STEP_INTERVAL).await;
        }
        if self.rng.random_bool(0.5) {
            self.verify_revocation(session, &key, &handles_and_values)
                .await?;
        }
        Ok(())
    }

    async fn store_and_open(
        &mut self,
        session: &HolderSession,
        key: &str,
        object_bytes: u64,
        is_one_sided: bool,
    ) -> Result<(ObjectHandle, Value)> {
        let value = Value::new(self.client_id, self.next_sequence_number(), object_bytes);
        session
            .root_s3_client
            .put(key, value.pattern().to_bytes())
            .await?;
        let options = OpenOptions {
            one_sided: is_one_sided,
            emulates_one_sided: true,
            ..OpenOptions::default()
        };
        let pending_open =
            session
                .holder_client
                .open(session.root_s3_client.bucket(), key, &options);
        let handle = pending_open.await?;
        if handle.object().etag.to_string() != value.etag() {
            self.add_violation("I2", &handle, "did not open the latest version");
        }
        Ok((handle, value))
    }

    async fn verify_read(&mut self, handle: &ObjectHandle, value: Value) -> Result<()> {
        let start_offset = self.rng.random_range(0..value.object_bytes());
        let end_offset = self
            .rng
            .random_range(start_offset + 1..=value.object_bytes());
        let validation_failures_before = handle.validation_failures();
        let data = if self.rng.random_bool(0.5) {
            handle.view(start_offset..end_offset).await?.to_vec()
        } else {
            let mut data = vec![0; (end_offset - start_offset) as usize];
            let bytes_read = handle.read_at(start_offset, &mut data).await?;
            data.truncate(bytes_read);
            data
        };
        if data.len() as u64 != end_offset - start_offset
            || !value.pattern().matches(start_offset, &data)
        {
            self.add_violation("I3", handle, "returned bytes of another version");
        }
        // The client validates the data that it reads from the gateway's memory, and silently
        // retries if validation fails. A failed validation is still a violation, because no
        // injected fault corrupts memory.
        if handle.validation_failures() > validation_failures_before {
            self.add_violation(
                "I3",
                handle,
                "read data from the gateway's memory that failed validation",
            );
        }
        self.report.verified_read_count += 1;
        Ok(())
    }

    async fn verify_revocation(
        &mut self,
        session: &HolderSession,
        key: &str,
        handles_and_values: &[(ObjectHandle, Value)],
    ) -> Result<()> {
        allow_reads_only_of(&session.root_s3_client, "none").await?;
        // A paused or partitioned gateway cannot revoke handles, so count only the time during
        // which the gateway denies requests.
        for _ in 0..REVOCATION_PAUSE_COUNT {
            let bucket = session.root_s3_client.bucket();
            let options = GetOptions::default();
            let result = session
                .holder_client
                .head_object(bucket, key, &options)
                .await;
            let error = result.err().context("HEAD of a deleted object succeeded")?;
            ensure!(error.code() == Some("AccessDenied"), error);
            sleep(STEP_INTERVAL).await;
        }
        for (handle, _) in handles_and_values {
            if handle.read_at(0, &mut [0; 8]).await.is_ok() {
                self.add_violation(
                    "I12",
                    handle,
                    "was still readable one second after access was revoked",
                );
            }
        }
        self.report.verified_revocation_count += 1;
        Ok(())
    }

    fn next_sequence_number(&mut self) -> u32 {
        self.last_sequence_number += 1;
        self.last_sequence_number
    }

    fn add_violation(&mut self, invariant_id: &'static str, handle: &ObjectHandle, problem: &str) {
        self.report.violations.push(Violation {
            invariant: invariant_id,
            text: format!(
                "handle {handle:?} on gateway {} {problem}",
                self.http_and_rdma_addresses.1
            ),
            at: self.history_recorder.now_us(),
        });
    }
}

/// Replaces the bucket's policy with one that lets the holder read only `key` and the objects under
/// `kept/`. The policy also grants `s3:ListBucket`, so that a missing key is not reported as
/// `AccessDenied`.
async fn allow_reads_only_of(root_s3_client: &S3, key: &str) -> Result<()> {
    let bucket_arn = format!("arn:aws:s3:::{}", root_s3_client.bucket());
    let user_name = HOLDER_CREDENTIALS.0;
    let policy = serde_json::json!({
        "Version": "2012-10-17",
        "Statement": [{
            "Effect": "Allow",
            "Principal": { "AWS": format!("arn:aws:iam::000000000000:user/{user_name}") },
            "Action": ["s3:GetObject", "s3:ListBucket"],
            "Resource": [&bucket_arn, format!("{bucket_arn}/{key}"), format!("{bucket_arn}/kept/*")],
        }],
    });
    let query = [("policy", "")];
    root_s3_client
        .ask("PUT", None, &query, &[], policy.to_string())
        .await?;
    Ok(())
}

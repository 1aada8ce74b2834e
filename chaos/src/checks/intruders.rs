//! Misbehaving clients ("intruders"), which check two invariants from `docs/TESTING.md`:
//!
//! - I10: every gateway must reject requests with a wrong secret or an expired presigned URL.
//! - I4: an upload that is aborted mid-body must never become visible. This also holds if the
//!   client slows to one byte at a time before it disconnects.
//!
//! Each intruder talks to one gateway over plain HTTP, alongside the regular workload and under the
//! same faults. An unreachable gateway is not a violation.

use crate::checks::Violation;
use crate::cluster::ROOT_CREDENTIALS;
use crate::load::endpoint::BUCKET;
use crate::load::history::{Action, Condition, OperationRecord, Outcome};
use crate::load::sent::VersionRegistry;
use crate::load::value::Value;
use crate::load::workload::{HistoryRecorder, unversioned_keys};
use anyhow::{Context, Result};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

/// Range of pauses between an intruder's requests.
const PAUSE_RANGE_MS: std::ops::Range<u64> = 100..600;
/// Delay after which a presigned URL with a one-second lifetime has certainly expired.
const URL_EXPIRY_DELAY: Duration = Duration::from_millis(2500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum `Content-Length` of an aborted upload.
const ABORTED_UPLOAD_BYTES_MAX: u64 = 3 << 20;
/// The maximum number of bytes that an aborted upload sends one at a time, and the pause after each
/// byte.
const TRICKLE_BYTES_AND_PAUSE: (u32, Duration) = (6, Duration::from_secs(1));
/// Client id of the first intruder.
const FIRST_INTRUDER_ID: u16 = 2000;

#[derive(Clone, Debug, Default)]
pub struct IntruderReport {
    /// Number of requests that were correctly rejected.
    pub rejected_request_count: usize,
    /// Number of uploads that were aborted mid-body.
    pub aborted_upload_count: usize,
    /// Requests that should have been rejected but were not.
    pub violations: Vec<Violation>,
}

impl IntruderReport {
    pub fn merge(&mut self, other: Self) {
        self.rejected_request_count += other.rejected_request_count;
        self.aborted_upload_count += other.aborted_upload_count;
        self.violations.extend(other.violations);
    }
}

/// A misbehaving client of one gateway.
pub struct Intruder {
    client_id: u16,
    bucket: Bucket,
    history_recorder: HistoryRecorder,
    version_registry: VersionRegistry,
    rng: StdRng,
    last_upload_sequence: u32,
    report: IntruderReport,
}

impl Intruder {
    /// Creates an intruder for the gateway at `address`. Its client id is `FIRST_INTRUDER_ID` plus
    /// `intruder_index`.
    pub fn new(
        intruder_index: u16,
        address: &str,
        history_recorder: HistoryRecorder,
        version_registry: VersionRegistry,
        seed: u64,
    ) -> Result<Self> {
        let bucket = Bucket::new(address.parse()?, UrlStyle::Path, BUCKET, "us-east-1")?;
        let client_id = FIRST_INTRUDER_ID + intruder_index;
        let rng = StdRng::seed_from_u64(seed ^ u64::from(client_id) << 40);
        Ok(Self {
            client_id,
            bucket,
            history_recorder,
            version_registry,
            rng,
            last_upload_sequence: 0,
            report: IntruderReport::default(),
        })
    }

    /// Sends requests until `deadline`.
    pub async fn run(mut self, deadline: Instant) -> IntruderReport {
        while Instant::now() < deadline {
            match self.rng.random_range(0..3) {
                0 => self.start_and_abort_upload().await,
                1 => {
                    self.verify_request_is_denied(
                        "with a wrong secret",
                        "a-wrong-secret",
                        Duration::ZERO,
                    )
                    .await;
                }
                _ => {
                    self.verify_request_is_denied(
                        "with an expired URL",
                        ROOT_CREDENTIALS.1,
                        URL_EXPIRY_DELAY,
                    )
                    .await;
                }
            }
            sleep(Duration::from_millis(self.rng.random_range(PAUSE_RANGE_MS))).await;
        }
        self.report
    }

    fn random_key(&mut self) -> String {
        unversioned_keys()
            .choose(&mut self.rng)
            .cloned()
            .unwrap_or_default()
    }

    /// Sends a request to a URL presigned with `secret_key`, and checks that it is denied. The
    /// caller makes the request invalid in one of two ways: it passes a wrong secret, or a non-zero
    /// `send_delay` during which the URL expires.
    async fn verify_request_is_denied(
        &mut self,
        defect_description: &str,
        secret_key: &str,
        send_delay: Duration,
    ) {
        let key = self.random_key();
        let credentials = Credentials::new(ROOT_CREDENTIALS.0, secret_key);
        let url_lifetime = Duration::from_secs(if send_delay.is_zero() { 60 } else { 1 });
        let method = *["GET", "PUT", "DELETE"]
            .choose(&mut self.rng)
            .unwrap_or(&"GET");
        let url = match method {
            "GET" => self
                .bucket
                .get_object(Some(&credentials), &key)
                .sign(url_lifetime),
            "PUT" => self
                .bucket
                .put_object(Some(&credentials), &key)
                .sign(url_lifetime),
            _ => self
                .bucket
                .delete_object(Some(&credentials), &key)
                .sign(url_lifetime),
        };
        sleep(send_delay).await;
        let body: &[u8] = if method == "PUT" { b"intruded" } else { b"" };
        let request_future = async {
            let mut stream = send_request_head(method, url.as_str(), body.len() as u64).await?;
            stream.write_all(body).await?;
            read_status(&mut stream).await
        };
        match timeout(REQUEST_TIMEOUT, request_future).await {
            // A 404 is a violation too: an unauthorized client must not learn whether the object
            // exists.
            Ok(Ok(status)) if status < 400 || status == 404 => {
                let text = format!(
                    "{method} {key} {defect_description} should have been denied, but returned status {status}"
                );
                let violation_time_us = self.history_recorder.now_us();
                self.report.violations.push(Violation {
                    invariant: "I10",
                    text,
                    at: violation_time_us,
                });
            }
            Ok(Ok(403)) => self.report.rejected_request_count += 1,
            _ => {}
        }
    }

    /// Starts a PUT, and disconnects before the body is complete. The object must never appear.
    async fn start_and_abort_upload(&mut self) {
        self.last_upload_sequence += 1;
        let key = self.random_key();
        let object_size = self.rng.random_range(1000..ABORTED_UPLOAD_BYTES_MAX);
        let value = Value::new(self.client_id, self.last_upload_sequence, object_size);
        self.version_registry.register(&key, value, value.etag());
        let url = self
            .bucket
            .put_object(
                Some(&Credentials::new(ROOT_CREDENTIALS.0, ROOT_CREDENTIALS.1)),
                &key,
            )
            .sign(REQUEST_TIMEOUT);
        let body = value.pattern().to_bytes();
        let initial_byte_count = self.rng.random_range(0..body.len());
        let trickled_byte_count = if self.rng.random_ratio(1, 4) {
            TRICKLE_BYTES_AND_PAUSE.0
        } else {
            0
        };
        let start_us = self.history_recorder.now_us();
        let request_future = async {
            let mut stream = send_request_head("PUT", url.as_str(), object_size).await?;
            stream
                .write_all(body.get(..initial_byte_count).unwrap_or_default())
                .await?;
            // The last byte is never sent.
            for byte in body
                .iter()
                .take(body.len() - 1)
                .skip(initial_byte_count)
                .take(trickled_byte_count as usize)
            {
                stream.write_all(&[*byte]).await?;
                sleep(TRICKLE_BYTES_AND_PAUSE.1).await;
            }
            anyhow::Ok(())
        };
        self.report.aborted_upload_count += usize::from(matches!(
            timeout(REQUEST_TIMEOUT, request_future).await,
            Ok(Ok(()))
        ));
        self.history_recorder.add(OperationRecord {
            client: self.client_id,
            endpoint: "a broken connection".to_owned(),
            key,
            action: Action::Put {
                value,
                condition: Condition::None,
                parts: false,
            },
            start_us,
            end_us: self.history_recorder.now_us(),
            outcome: Outcome::Failed("the client aborted the upload".to_owned()),
        });
    }
}

/// Connects, and sends the request line and headers.
async fn send_request_head(method: &str, url: &str, content_length: u64) -> Result<TcpStream> {
    let (host, path) = url
        .strip_prefix("http://")
        .and_then(|rest| rest.split_once('/'))
        .context("the presigned URL is not a plain HTTP URL")?;
    let mut stream = TcpStream::connect(host).await?;
    stream.set_nodelay(true)?;
    let request_head = format!(
        "{method} /{path} HTTP/1.1\r\nhost: {host}\r\ncontent-length: {content_length}\r\nconnection: \
         close\r\n\r\n"
    );
    stream.write_all(request_head.as_bytes()).await?;
    Ok(stream)
}

/// Reads the response's status code.
async fn read_status(stream: &mut TcpStream) -> Result<u16> {
    let mut status_line_prefix = [0; 12];
    stream.read_exact(&mut status_line_prefix).await?;
    let status_digits = status_line_prefix
        .get(9..)
        .and_then(|digits| std::str::from_utf8(digits).ok());
    status_digits
        .and_then(|digits| digits.parse().ok())
        .context("the gateway's response has no valid HTTP status line")
}

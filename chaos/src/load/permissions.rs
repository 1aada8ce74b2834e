//! Permission workload. An admin client repeatedly disables and enables a test user (the guest).
//! Meanwhile the guest reads from its own bucket through every gateway.
//!
//! A change with an unknown outcome may take effect much later, which leaves the guest's state
//! uncertain. After such a change, the workload therefore switches to a new guest.

use crate::load::endpoint::BUCKET;
use crate::load::history::{Action, OperationRecord, Outcome};
use crate::load::versioned::error_code;
use crate::load::workload::HistoryRecorder;
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tenfour_client::{ClientError, S3};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::{ClusterCommand, User};
use tokio::time::{Instant, sleep, timeout};

/// Time between permission changes.
const CHANGE_INTERVAL_RANGE_MS: std::ops::Range<u64> = 80..400;
/// Pause between the guest's requests to one gateway.
const REQUEST_PAUSE_RANGE_MS: std::ops::Range<u64> = 5..40;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The admin's client id in the recorded history. The guest has one client per gateway, and those
/// clients take the following ids.
const ADMIN_CLIENT_ID: u16 = 3000;
const GUEST_SECRET_KEY: &str = "a-guest-and-no-more";
const MULTI_OBJECT_GET_HEADERS: [(&str, &str); 2] = [
    ("x-tigris-bundle-format", "tar"),
    ("x-tigris-bundle-on-error", "fail"),
];

/// Runs the workload until `deadline`, with one guest client per gateway.
pub async fn run_permission_workload(
    metadata: Metadata,
    gateway_addresses: Vec<String>,
    recorder: HistoryRecorder,
    seed: u64,
    deadline: Instant,
) {
    // Number of the current guest; 0 until the first guest has been created.
    let current_guest_number = AtomicU32::new(0);
    let guest_client_futures =
        (1..)
            .zip(&gateway_addresses)
            .map(|(gateway_number, gateway_address)| {
                let rng =
                    StdRng::seed_from_u64(seed ^ u64::from(ADMIN_CLIENT_ID + gateway_number) << 40);
                let guest_client = GuestClient {
                    gateway_number,
                    gateway_address,
                    recorder: &recorder,
                    rng,
                };
                guest_client.run(&current_guest_number, deadline)
            });
    let rng = StdRng::seed_from_u64(seed ^ u64::from(ADMIN_CLIENT_ID) << 40);
    let admin = AdminClient {
        metadata,
        gateway_addresses: &gateway_addresses,
        recorder: &recorder,
        rng,
    };
    tokio::join!(
        admin.run(&current_guest_number, deadline),
        join_all(guest_client_futures)
    );
}

fn guest_name(guest_number: u32) -> String {
    format!("guest-{guest_number}")
}

/// The client that changes the guest's permissions.
struct AdminClient<'a> {
    metadata: Metadata,
    gateway_addresses: &'a [String],
    recorder: &'a HistoryRecorder,
    rng: StdRng,
}

impl AdminClient<'_> {
    async fn run(mut self, current_guest_number: &AtomicU32, deadline: Instant) {
        for guest_number in 1.. {
            let mut was_change_acknowledged = self.set_guest_enabled(guest_number, true).await
                && self.create_guest_bucket(guest_number).await;
            if was_change_acknowledged {
                current_guest_number.store(guest_number, Ordering::Relaxed);
            }
            let mut is_enabled = true;
            while was_change_acknowledged && Instant::now() < deadline {
                self.pause_between_changes().await;
                is_enabled = !is_enabled;
                was_change_acknowledged = self.set_guest_enabled(guest_number, is_enabled).await;
            }
            self.pause_between_changes().await;
            if Instant::now() >= deadline {
                return;
            }
        }
    }

    async fn pause_between_changes(&mut self) {
        sleep(Duration::from_millis(
            self.rng.random_range(CHANGE_INTERVAL_RANGE_MS),
        ))
        .await;
    }

    /// Creates the guest's bucket, owned by the guest. Returns whether that succeeded.
    async fn create_guest_bucket(&mut self, guest_number: u32) -> bool {
        let Some(address) = self
            .gateway_addresses
            .iter()
            .cycle()
            .nth(guest_number as usize)
        else {
            return false;
        };
        let access_key = guest_name(guest_number);
        let Ok(s3) = S3::new(
            address,
            "us-east-1",
            &format!("{BUCKET}-{access_key}"),
            &access_key,
            GUEST_SECRET_KEY,
        ) else {
            return false;
        };
        matches!(
            timeout(REQUEST_TIMEOUT, s3.create_bucket()).await,
            Ok(Ok(_))
        )
    }

    /// Enables or disables the guest. Returns whether the change was acknowledged.
    async fn set_guest_enabled(&mut self, guest_number: u32, is_enabled: bool) -> bool {
        let access_key = guest_name(guest_number);
        let start_us = self.recorder.now_us();
        let user = User {
            access_key: access_key.clone(),
            secret_key: GUEST_SECRET_KEY.to_owned(),
            display_name: access_key.clone(),
            enabled: is_enabled,
            root: false,
        };
        let outcome = match self
            .metadata
            .cluster_command(ClusterCommand::PutUser { user })
            .await
        {
            Ok(Ok(_)) => Outcome::Done,
            Ok(Err(rejection)) => Outcome::Unknown(rejection.to_string()),
            Err(error) => Outcome::Unknown(error.to_string()),
        };
        let is_acknowledged = outcome == Outcome::Done;
        self.recorder.add(OperationRecord {
            client: ADMIN_CLIENT_ID,
            endpoint: "metadata".to_owned(),
            key: access_key,
            action: if is_enabled {
                Action::Allow
            } else {
                Action::Forbid
            },
            start_us,
            end_us: self.recorder.now_us(),
            outcome,
        });
        is_acknowledged
    }
}

/// The guest's client for one gateway.
struct GuestClient<'a> {
    gateway_number: u16,
    gateway_address: &'a str,
    recorder: &'a HistoryRecorder,
    rng: StdRng,
}

impl GuestClient<'_> {
    async fn run(mut self, current_guest_number: &AtomicU32, deadline: Instant) {
        while Instant::now() < deadline {
            sleep(Duration::from_millis(
                self.rng.random_range(REQUEST_PAUSE_RANGE_MS),
            ))
            .await;
            let guest_number = current_guest_number.load(Ordering::Relaxed);
            if guest_number > 0 {
                let use_multi_object_get = self.rng.random_ratio(1, 3);
                self.read_and_record(guest_name(guest_number), use_multi_object_get)
                    .await;
            }
        }
    }

    async fn read_and_record(&self, guest_name: String, use_multi_object_get: bool) {
        let Ok(s3) = S3::new(
            self.gateway_address,
            "us-east-1",
            &format!("{BUCKET}-{guest_name}"),
            &guest_name,
            GUEST_SECRET_KEY,
        ) else {
            return;
        };
        let start_us = self.recorder.now_us();
        let request_future = if use_multi_object_get {
            let body = r#"{"keys": ["nothing"]}"#.to_owned();
            s3.ask(
                "POST",
                None,
                &[("bundle", "")],
                &MULTI_OBJECT_GET_HEADERS,
                body,
            )
        } else {
            s3.ask("GET", Some("nothing"), &[], &[], String::new())
        };
        let outcome = match timeout(REQUEST_TIMEOUT, request_future).await {
            Ok(Ok(_)) => Outcome::Done,
            Ok(Err(error)) => classify_guest_read_error(&error),
            Err(_) => Outcome::Failed("the guest's read timed out".to_owned()),
        };
        self.recorder.add(OperationRecord {
            client: ADMIN_CLIENT_ID + self.gateway_number,
            endpoint: format!("gateway-{}", self.gateway_number),
            key: guest_name,
            action: Action::Use,
            start_us,
            end_us: self.recorder.now_us(),
            outcome,
        });
    }
}

/// Classifies the error of a guest's read. The guest reads an object that does not exist, so a
/// not-found error counts as success: it shows that the request was authorized.
fn classify_guest_read_error(error: &ClientError) -> Outcome {
    match error_code(error) {
        "NoSuchKey" | "BundleKeyNotFound" => Outcome::Done,
        "AccessDenied" | "InvalidAccessKeyId" => Outcome::Rejected,
        _ => Outcome::Failed(error.to_string()),
    }
}

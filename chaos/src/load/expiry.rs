//! Workload for objects that a lifecycle rule expires after one day. The workload runs only in the
//! cluster simulator, which shortens a day to `LIFECYCLE_DAY`.

use crate::cluster;
use crate::load::endpoint::BUCKET;
use crate::load::history::{Action, OperationRecord, Outcome};
use anyhow::Result;
use std::collections::HashMap;
use std::time::{Duration, SystemTime};
use tenfour_client::S3;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::ClusterCommand;
use tokio::time::{sleep, timeout};

/// Length of a lifecycle day in simulated clusters.
pub const LIFECYCLE_DAY: Duration = Duration::from_secs(1);
pub const EXPIRING_KEY_PREFIX: &str = "expiring/";
pub const EXPIRING_KEY_COUNT: u32 = 6;
/// Timeout of the `SetTime` command that `advance_days` sends to the metadata service. A lost
/// command is harmless, because another is sent one `LIFECYCLE_DAY` later.
const SET_TIME_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns all expiring keys.
pub fn keys() -> impl Iterator<Item = String> {
    (0..EXPIRING_KEY_COUNT).map(|key_number| format!("{EXPIRING_KEY_PREFIX}{key_number}"))
}

/// Returns the keys to write during the current `LIFECYCLE_DAY`. Even-numbered and odd-numbered
/// keys are written on alternate days. Each key thus has a day without writes, during which its
/// object becomes due to expire. When that day ends, the expiration races with new writes.
pub fn todays_keys() -> Vec<String> {
    let day_number = now_ms() / LIFECYCLE_DAY.as_millis() as u64;
    keys().skip((day_number % 2) as usize).step_by(2).collect()
}

fn now_ms() -> u64 {
    let since_epoch = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// Updates the time stored in the cluster's metadata at the start of each `LIFECYCLE_DAY`.
/// Lifecycle rules are evaluated against that time. The metadata leader updates it only twice a
/// minute, which is too seldom for days this short.
pub async fn advance_days(metadata: Metadata) {
    let day_ms = LIFECYCLE_DAY.as_millis() as u64;
    loop {
        sleep(Duration::from_millis(day_ms - now_ms() % day_ms)).await;
        let command_future = metadata.cluster_command(ClusterCommand::SetTime { now_ms: now_ms() });
        let _ = timeout(SET_TIME_TIMEOUT, command_future).await;
    }
}

/// Sets the lifecycle rule on the workload's bucket, through the gateway at `address`.
pub async fn put_lifecycle_rule(address: &str) -> Result<()> {
    let lifecycle_xml = format!(
        "<LifecycleConfiguration><Rule><ID>chaos</ID><Status>Enabled</Status><Filter><Prefix>{EXPIRING_KEY_PREFIX}</Prefix></Filter>\
         <Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>"
    );
    let (access_key, secret_key) = cluster::ROOT_CREDENTIALS;
    let s3_client = S3::new(address, "us-east-1", BUCKET, access_key, secret_key)?;
    s3_client
        .ask("PUT", None, &[("lifecycle", "")], &[], lifecycle_xml)
        .await?;
    Ok(())
}

/// Returns the expirations that may have happened, as history records with an unknown outcome.
///
/// If the gateways' clocks are correct, an object can expire no earlier than one `LIFECYCLE_DAY`
/// after it was stored. With skewed clocks, it can expire at any time after it was stored.
pub fn possible_expirations(
    history: &[OperationRecord],
    are_clocks_correct: bool,
) -> Vec<OperationRecord> {
    let min_age = if are_clocks_correct {
        LIFECYCLE_DAY
    } else {
        Duration::ZERO
    };
    // Allow 1 ms of slack, because the store's timestamps have millisecond resolution.
    let min_age_us = u64::try_from(min_age.saturating_sub(Duration::from_millis(1)).as_micros())
        .unwrap_or(u64::MAX);
    let expiring_records = history
        .iter()
        .filter(|record| record.key.starts_with(EXPIRING_KEY_PREFIX));
    let mut writes_by_key: HashMap<&str, Vec<&OperationRecord>> = HashMap::new();
    for record in expiring_records
        .clone()
        .filter(|record| record.action.is_write() && record.outcome == Outcome::Done)
    {
        writes_by_key.entry(&record.key).or_default().push(record);
    }
    // An object that was overwritten before its earliest expiry time cannot expire, so omit its
    // expiration. This applies to most objects, and saves the history checkers thousands of cases.
    let is_overwritten_before = |record: &OperationRecord, deadline_us: u64| {
        let mut key_writes = writes_by_key.get(record.key.as_str()).into_iter().flatten();
        record.outcome == Outcome::Done
            && key_writes
                .any(|write| write.start_us >= record.end_us && write.end_us <= deadline_us)
    };
    let expirations = expiring_records.filter_map(|record| {
        let earliest_expiry_us = record.start_us.saturating_add(min_age_us);
        if is_overwritten_before(record, earliest_expiry_us) {
            return None;
        }
        let action = Action::Expire(record.action.added_version()?);
        let outcome = Outcome::Unknown(String::new());
        Some(OperationRecord {
            action,
            start_us: earliest_expiry_us,
            end_us: earliest_expiry_us,
            outcome,
            ..record.clone()
        })
    });
    expirations.collect()
}

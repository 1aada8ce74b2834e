//! Objects that a lifecycle rule removes after a day, which is short here.

use crate::cluster;
use crate::load::endpoint::BUCKET;
use crate::load::history::{Action, Outcome, Record};
use anyhow::Result;
use std::collections::HashMap;
use std::time::{Duration, SystemTime};
use tenfour_client::S3;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::ClusterCommand;
use tokio::time::{sleep, timeout};

/// How long a day of lifecycle rules is in the clusters under test.
pub const DAY: Duration = Duration::from_secs(1);
/// What the keys begin with.
pub const PREFIX: &str = "expiring/";
/// How many there are.
pub const KEYS: u32 = 6;
/// Whoever does not learn within this time that it is midnight is told at the next one.
const SET_TIME_TIMEOUT: Duration = Duration::from_millis(500);

/// Every key.
pub fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("{PREFIX}{number}"))
}

/// The keys that are written today: every other one. So each has a day without writes, after which its object expires, and at that midnight
/// others replace it.
pub fn todays_keys() -> Vec<String> {
    let day = now_ms() / DAY.as_millis() as u64;
    keys().skip((day % 2) as usize).step_by(2).collect()
}

fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// Tells the cluster at each midnight that it is: its own leader does so twice a minute, which is too seldom for days that are so short.
pub async fn advance_days(metadata: Metadata) {
    let day_ms = DAY.as_millis() as u64;
    loop {
        sleep(Duration::from_millis(day_ms - now_ms() % day_ms)).await;
        let command = metadata.cluster(ClusterCommand::SetTime { now_ms: now_ms() });
        let _ = timeout(SET_TIME_TIMEOUT, command).await;
    }
}

/// Gives the bucket of the load its rule, at the address of a gateway.
pub async fn put_lifecycle_rule(address: &str) -> Result<()> {
    let rules = format!(
        "<LifecycleConfiguration><Rule><ID>chaos</ID><Status>Enabled</Status><Filter><Prefix>{PREFIX}</Prefix></Filter>\
         <Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>"
    );
    let (access_key, secret_key) = cluster::KEYS;
    let s3 = S3::new(address, "us-east-1", BUCKET, access_key, secret_key)?;
    s3.ask("PUT", None, &[("lifecycle", "")], &[], rules).await?;
    Ok(())
}

/// What the rule may have done, as records whose outcome is unknown: each object may go a day after it was stored, and not before. Where
/// clocks of gateways were wrong, what they stored may go at once.
pub fn possible_expirations(history: &[Record], are_clocks_correct: bool) -> Vec<Record> {
    let day = if are_clocks_correct { DAY } else { Duration::ZERO };
    // Stores count in whole milliseconds.
    let after = u64::try_from(day.saturating_sub(Duration::from_millis(1)).as_micros()).unwrap_or(u64::MAX);
    let stored = history.iter().filter(|record| record.key.starts_with(PREFIX));
    let mut writes: HashMap<&str, Vec<&Record>> = HashMap::new();
    for record in stored.clone().filter(|record| record.action.is_write() && record.outcome == Outcome::Done)
    {
        writes.entry(&record.key).or_default().push(record);
    }
    // What was replaced before its day was over cannot expire, and most of it was: judges would follow thousands of cases for nothing.
    let is_replaced = |record: &Record, by: u64| {
        let mut later = writes.get(record.key.as_str()).into_iter().flatten();
        record.outcome == Outcome::Done && later.any(|write| write.began >= record.ended && write.ended <= by)
    };
    let expires = stored.filter_map(|record| {
        let started = record.began.saturating_add(after);
        if is_replaced(record, started) {
            return None;
        }
        let (action, outcome) = (Action::Expire(record.action.adds()?), Outcome::Unknown(String::new()));
        Some(Record { action, began: started, ended: started, outcome, ..record.clone() })
    });
    expires.collect()
}

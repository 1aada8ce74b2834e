//! How the cluster fares, and what its buckets hold.

use super::super::answer::ApiError;
use super::super::call::Parameters;
use super::{invalid, limit};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tenfour_kms::keyring::Keyring;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::Config;
use tenfour_report::ReportError;
use tenfour_report::overview::{Look, Overview};
use tenfour_report::usage::{self, Held};
use tenfour_types::BucketName;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

/// An overview is told to all who ask within this time.
const SHARED_FOR: Duration = Duration::from_secs(1);
/// And within so many times as long as it took to get it: those of large clusters cost something. An error is told to those alone who waited.
const SHARED_TIMES: u32 = 3;
/// Buckets in an answer, unless said otherwise.
const BUCKETS_USUAL: usize = 1000;
/// And at most.
const BUCKETS_MAX: usize = 10_000;

type Told = Result<Arc<Value>, ApiError>;

/// The newest overview, got once for all who ask at the same time.
#[derive(Default)]
pub struct Overviews(Mutex<Option<Known>>);

struct Known {
    told: Told,
    at: Instant,
    until: Instant,
}

impl Overviews {
    /// How the cluster fares, as of a moment ago.
    pub async fn newest(&self, metadata: &Metadata, config: &Arc<Config>) -> Told {
        let called = Instant::now();
        let mut known = self.0.lock().await;
        // Who waited while it was got has that one, also when it is an error: each may take long.
        if let Some(known) = known.as_ref().filter(|known| known.until > called || known.at > called) {
            return known.told.clone();
        }
        let (asked, config, begun) = (metadata.clone(), config.clone(), Instant::now());
        // What would move is computed for it, which takes long in large clusters: other requests go on.
        let got = spawn_blocking(move || {
            let overview = Handle::current().block_on(Overview::of(&asked, Look::Quick))?;
            let mut told = overview.as_json();
            told["encryption_keys"] = Keyring::of(&config).as_json();
            Ok::<_, ReportError>(Arc::new(told))
        });
        let told = match got.await {
            Ok(told) => told.map_err(ApiError::from),
            Err(error) => Err(ApiError::new("InternalError", 500, error.to_string())),
        };
        let at = Instant::now();
        let until = if told.is_ok() { at + SHARED_FOR.max((at - begun) * SHARED_TIMES) } else { at };
        *known = Some(Known { told: told.clone(), at, until });
        told
    }

    /// Something was changed: the next one is got anew.
    pub async fn forget(&self) {
        *self.0.lock().await = None;
    }
}

impl From<ReportError> for ApiError {
    fn from(error: ReportError) -> Self {
        Self::new("ServiceUnavailable", 503, error.to_string())
    }
}

/// What buckets hold, and what they may, by their names.
pub async fn usage(metadata: &Metadata, config: &Config, asked: &Parameters) -> Result<Value, ApiError> {
    let most = limit(asked, BUCKETS_USUAL, BUCKETS_MAX)?;
    let after = asked.get("after").map(BucketName::new).transpose();
    let after = after.map_err(|error| invalid(format!("after: {error}")))?;
    let held = usage::page(metadata, config, after.as_ref(), most).await?.ok_or_else(|| {
        let text = "The cluster still counts what its buckets hold, as it does once after an upgrade: try again in a few minutes.";
        ApiError::new("ServiceUnavailable", 503, text)
    })?;
    let next = held.last().filter(|_| held.len() == most).map(|last| last.bucket.name.to_string());
    let bucket = |Held { bucket, used, quota }: &Held| {
        json!({
            "name": bucket.name.to_string(), "owner": bucket.owner, "objects": used.objects, "bytes": used.bytes,
            "quota_objects": quota.objects, "quota_bytes": quota.bytes,
        })
    };
    Ok(json!({ "buckets": held.iter().map(bucket).collect::<Vec<_>>(), "next": next }))
}

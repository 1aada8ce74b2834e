//! A claim is a gateway's temporary, exclusive right to replicate an object version. The
//! replication queue has one task for each version, and the claim is stored in that task's
//! `attempt` field.
//!
//! The claim also records what another gateway needs to take over if this one is killed:
//!
//! - the multipart upload id;
//! - the id of the key's newest version at the destination before the attempt.

use super::failure::ReplicationFailure;
use super::source::SourceBucket;
use std::time::Duration;
use tenfour_metadata_client::api::index::replication::{Task, TaskChange, TaskClaim};
use tenfour_ops::now_ms;
use tenfour_types::{BucketId, ObjectKey, Scaled as _};
use tokio::sync::Mutex;
use tokio::time::sleep;

/// How long a claim lasts without renewal. If a gateway is killed, its last request has this long
/// to take effect at the destination before another gateway checks for the result.
const CLAIM_DURATION: Duration = Duration::from_secs(15);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(4);

pub(super) struct Claim<'a> {
    source: &'a SourceBucket,
    task: &'a Task,
    /// The mutex is held while a change to the claim is committed, so that changes apply in order.
    claim_record: Mutex<TaskClaim>,
}

/// Keeps this gateway's other replication workers from working on a key. A `Claim` is not enough,
/// because it excludes only other gateways. Two local workers can have tasks for the same key while
/// the key's metadata Raft group is being split.
pub(super) struct KeyLock<'a> {
    source: &'a SourceBucket,
    bucket_and_key: (BucketId, ObjectKey),
}

impl<'a> KeyLock<'a> {
    pub(super) fn try_acquire(
        source: &'a SourceBucket,
        task: &Task,
    ) -> Result<Self, ReplicationFailure> {
        let bucket_and_key = (source.bucket_id, task.key.clone());
        if !source
            .shared_state
            .locked_keys
            .lock()
            .insert(bucket_and_key.clone())
        {
            return Err(ReplicationFailure::Superseded);
        }
        Ok(Self {
            source,
            bucket_and_key,
        })
    }
}

impl Drop for KeyLock<'_> {
    fn drop(&mut self) {
        self.source
            .shared_state
            .locked_keys
            .lock()
            .remove(&self.bucket_and_key);
    }
}

impl<'a> Claim<'a> {
    /// Fails if another gateway holds an unexpired claim on the task.
    pub(super) fn check_available(
        source: &SourceBucket,
        task: &Task,
    ) -> Result<(), ReplicationFailure> {
        match &task.claim {
            Some(attempt)
                if attempt.holder_lease != source.host().lease_id()
                    && attempt.expires_ms > now_ms() =>
            {
                Err(ReplicationFailure::Superseded)
            }
            _ => Ok(()),
        }
    }

    pub(super) async fn acquire(
        source: &'a SourceBucket,
        task: &'a Task,
        previous_destination_version_id: Option<String>,
    ) -> Result<Self, ReplicationFailure> {
        let claim_record = TaskClaim {
            holder_lease: source.host().lease_id(),
            expires_ms: new_claim_expiry_ms(),
            previous_destination_version_id,
            upload_id: task
                .claim
                .as_ref()
                .and_then(|attempt| attempt.upload_id.clone()),
        };
        let change = TaskChange::Claim {
            expected_revision: Some(task.revision),
            expected_claim: task.claim.clone(),
            claim: claim_record.clone(),
        };
        source.change_task(task, change).await?;
        Ok(Self {
            source,
            task,
            claim_record: Mutex::new(claim_record),
        })
    }

    /// Records the multipart upload id in the claim, so that the next attempt can abort the upload.
    pub(super) async fn record_upload_id(&self, upload_id: &str) -> Result<(), ReplicationFailure> {
        self.renew(Some(upload_id)).await
    }

    /// Renews the claim periodically, and returns only when a renewal fails. The caller must then
    /// stop sending the version.
    pub(super) async fn renew_until_failure(&self) -> ReplicationFailure {
        loop {
            sleep(RENEWAL_INTERVAL.scaled()).await;
            if let Err(failure) = self.renew(None).await {
                return failure;
            }
        }
    }

    async fn renew(&self, new_upload_id: Option<&str>) -> Result<(), ReplicationFailure> {
        let mut claim_record = self.claim_record.lock().await;
        let expected_claim = Some(claim_record.clone());
        claim_record.expires_ms = new_claim_expiry_ms();
        if let Some(upload_id) = new_upload_id {
            claim_record.upload_id = Some(upload_id.to_owned());
        }
        let change = TaskChange::Claim {
            expected_revision: None,
            expected_claim,
            claim: claim_record.clone(),
        };
        self.source.change_task(self.task, change).await
    }
}

fn new_claim_expiry_ms() -> u64 {
    now_ms() + CLAIM_DURATION.scaled().as_millis() as u64
}

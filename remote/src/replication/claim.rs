//! A gateway's temporary, exclusive right to send a version. The claim also records what the next
//! gateway must know if this one is killed.

use super::failure::Failure;
use super::source::Source;
use std::time::Duration;
use tenfour_metadata_client::api::index::replication::{Attempt, Task, TaskChange};
use tenfour_ops::now_ms;
use tenfour_types::Scaled as _;
use tokio::sync::Mutex;
use tokio::time::sleep;

/// How long a claim lasts without renewal. It is also the time that the last request of a killed
/// gateway has to take effect before another gateway looks for its result.
const CLAIM_DURATION: Duration = Duration::from_secs(30);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Claim<'a> {
    source: &'a Source,
    task: &'a Task,
    /// Locked while a change is committed, so that changes apply in order.
    attempt: Mutex<Attempt>,
}

impl<'a> Claim<'a> {
    /// Fails while another gateway's claim on the task lasts.
    pub(super) fn check_available(source: &Source, task: &Task) -> Result<(), Failure> {
        match &task.attempt {
            Some(attempt)
                if attempt.holder != source.host().lease_id() && attempt.expires_ms > now_ms() =>
            {
                Err(Failure::Superseded)
            }
            _ => Ok(()),
        }
    }

    pub(super) async fn acquire(
        source: &'a Source,
        task: &'a Task,
        previous_id: Option<String>,
    ) -> Result<Self, Failure> {
        let attempt = Attempt {
            holder: source.host().lease_id(),
            expires_ms: expiry_ms(),
            previous_id,
            upload_id: task
                .attempt
                .as_ref()
                .and_then(|attempt| attempt.upload_id.clone()),
        };
        let change = TaskChange::Claim {
            expected: task.attempt.clone(),
            attempt: attempt.clone(),
        };
        source.change_task(task, change).await?;
        Ok(Self {
            source,
            task,
            attempt: Mutex::new(attempt),
        })
    }

    /// Records the multipart upload, so that the next attempt can abort it.
    pub(super) async fn set_upload(&self, upload_id: &str) -> Result<(), Failure> {
        self.attempt.lock().await.upload_id = Some(upload_id.to_owned());
        self.renew().await
    }

    /// Renews the claim until that fails, and returns why. The transfer must then stop.
    pub(super) async fn keep(&self) -> Failure {
        loop {
            sleep(RENEWAL_INTERVAL.scaled()).await;
            if let Err(failure) = self.renew().await {
                return failure;
            }
        }
    }

    async fn renew(&self) -> Result<(), Failure> {
        let mut attempt = self.attempt.lock().await;
        let expected = Some(attempt.clone());
        attempt.expires_ms = expiry_ms();
        let change = TaskChange::Claim {
            expected,
            attempt: attempt.clone(),
        };
        self.source.change_task(self.task, change).await
    }
}

fn expiry_ms() -> u64 {
    now_ms() + CLAIM_DURATION.scaled().as_millis() as u64
}

//! Waiting for the metadata service: a process that starts before it, or before the names of its hosts are known, has nothing wrong with it.

use crate::connect::NotFounded;
use anyhow::Result;
use std::future::Future;
use std::time::Duration;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::backoff::Backoff;
use tenfour_types::{LogLimiter, Scaled};
use tokio::time::{Instant, sleep};

/// The first and the longest pause before the next attempt to connect. All processes of a cluster may be waiting.
const AGAIN_AFTER: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(2));
/// The same before metadata that gave no answer is asked again.
const ASK_AGAIN: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(4));

/// Connects, and tries again while the error may pass by itself.
pub async fn connect_when_ready(connect: impl AsyncFn() -> Result<Metadata>) -> Result<Metadata> {
    let (mut told, mut pauses) = (LogLimiter::default(), Backoff::new(AGAIN_AFTER.0, AGAIN_AFTER.1));
    loop {
        match connect().await {
            Err(error) if passes(&error) => {
                let why = format!("{error:#}");
                if let Some(left_out) = told.admit(&why, Instant::now().into_std()) {
                    tracing::warn!(left_out, "waiting for the metadata service: {why}");
                }
            }
            outcome => return outcome,
        }
        sleep(pauses.pause(rand::random())).await;
    }
}

/// Asks until metadata answers: it may be silent just now, which is no reason not to serve the disks that are open.
pub(super) async fn until_answered<T, A: Future<Output = Result<T, MetadataError>>>(
    ask: impl Fn() -> A,
) -> Result<T, MetadataError> {
    let (mut told, mut pauses) = (LogLimiter::default(), Backoff::new(ASK_AGAIN.0, ASK_AGAIN.1));
    loop {
        match ask().await {
            Err(error) if error.is_retryable() => {
                if let Some(left_out) = told.admit(&error.to_string(), Instant::now().into_std()) {
                    tracing::warn!(%error, left_out, "the node asks metadata again");
                }
            }
            answer => return answer,
        }
        sleep(pauses.pause(rand::random()).scaled()).await;
    }
}

fn passes(error: &anyhow::Error) -> bool {
    let metadata = error.downcast_ref::<MetadataError>();
    error.is::<NotFounded>()
        || matches!(metadata, Some(MetadataError::Unavailable(_) | MetadataError::OutcomeUnknown))
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::{Context, anyhow};
    use std::sync::Mutex;

    #[tokio::test]
    async fn only_what_passes_is_waited_for() {
        let silent = || Err(MetadataError::Unavailable("no such host".to_owned())).context("at meta-1:9101");
        let outcomes = Mutex::new(vec![Err(anyhow!("no key")), silent(), Err(NotFounded.into()), silent()]);
        let ended = connect_when_ready(async || outcomes.lock().unwrap().pop().unwrap()).await;
        assert_eq!(ended.err().unwrap().to_string(), "no key");
        assert!(outcomes.lock().unwrap().is_empty());
    }

    #[tokio::test]
    async fn a_node_whose_metadata_is_silent_asks_again_and_takes_a_refusal() {
        let silent = || MetadataError::Unavailable("no leader".to_owned());
        let refused = MetadataError::Refused("never".to_owned());
        let answers = Mutex::new(vec![Ok(7), Err(silent()), Err(refused.clone()), Err(silent())]);
        let ask = async || answers.lock().unwrap().pop().unwrap();
        assert_eq!(until_answered(ask).await, Err(refused));
        assert_eq!(until_answered(ask).await, Ok(7));
    }
}

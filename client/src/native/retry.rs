//! Retry policy: which failed calls are retried, and why that is safe.
//!
//! Any call can be retried if the failed attempt had no effect. That is certain in three cases:
//!
//! - The attempt failed *before* its request was sent.
//! - The gateway rejected the request with a retryable error.
//! - A PUT in push mode, in which the client writes the chunks, failed before its last chunk. The
//!   gateway commits nothing until it has every byte.
//!
//! The outcome is unknown if the connection broke *after* the request was sent, or if the gateway
//! reports it as unknown. The change is atomic, but it may have been applied, or may still be
//! applied later. These calls are retried nevertheless:
//!
//! - GET, HEAD and LIST: they change nothing.
//! - PUT or DELETE with `If-Match`, and PUT with `If-None-Match: *`: if another client wrote in
//!   between, the retry's precondition fails. It can still hold if the other client restored
//!   exactly the expected state, because ETags depend only on content. That is harmless, because
//!   the caller has agreed to replace that state.
//! - Appends: the object remembers the last append of its 16 latest writers, and acknowledges a
//!   repetition without storing it. If it has forgotten the writer, the retry fails on its offset.
//! - DELETE of a specific version: it cannot remove another client's newer version.
//! - UploadPart: it stores the same bytes under the same part number, and only the upload's creator
//!   uses the upload id.
//! - CompleteMultipartUpload: completing again returns the same result and changes nothing.
//! - AbortMultipartUpload: `NoSuchUpload` on a retry means that the abort succeeded.
//! - CreateMultipartUpload: the first attempt may leave an orphaned upload, which holds no data. It
//!   is removed with the bucket, or by listing and aborting it.
//!
//! Retrying a PUT or DELETE without a precondition could undo another client's acknowledged write.
//! So could retrying a PUT with `If-Match: *`. These calls are retried only if
//! `RetryPolicy::overwrite` is set. Otherwise the caller gets [`super::Error::OutcomeUnknown`].
//!
//! Each item of a batch is retried like the corresponding single-object call. Only the items that
//! failed are sent again.
//!
//! If one attempt has an unknown outcome and a later one is rejected, it remains unknown whether
//! the first was applied. For example, a precondition may fail because of the first attempt, or
//! because of another client. The user may also have been disabled between the attempts. The caller
//! therefore gets [`super::Error::OutcomeUnknown`]. Two cases count as success instead: a delete or
//! abort that finds nothing left to remove, and a `create_bucket` that gets
//! `BucketAlreadyOwnedByYou`.
//!
//! A gateway restart takes seconds. To outlast one, retries do not count against the attempt limit
//! during the retry timeout (`RetryPolicy::patience`), which starts at the first failure. Until the
//! client has received its first response, the retry timeout is capped at
//! `ClientConfig::connect_deadline`, so that wrong addresses fail fast.
//!
//! The backoff doubles up to one second. It has jitter, so that clients that lost the same gateway
//! do not all reconnect at once.

use super::error::{AttemptFailure, Error};
use super::{Client, ClientConfig, Route};
use std::time::Duration;
use tenfour_types::Scaled as _;
use tokio::time::Instant;

/// Maximum delay between two attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Whether a call may be retried when its outcome is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RetrySafety {
    /// The call changes nothing, so its outcome is never unknown.
    ReadOnly,
    /// Retrying is harmless.
    Safe,
    /// Retrying could undo another client's write.
    Unsafe,
}

impl RetrySafety {
    pub(super) fn safe_if(is_safe: bool) -> Self {
        if is_safe { Self::Safe } else { Self::Unsafe }
    }
}

/// Retry state of one call.
pub(super) struct RetryState {
    safety: RetrySafety,
    attempts_left: u32,
    retry_timeout: Duration,
    next_backoff: Duration,
    /// Time of the first failure.
    first_failure_time: Option<Instant>,
    /// Whether any attempt may have applied the change.
    may_have_applied: bool,
    /// Error code of the final attempt. Set only when the call gives up.
    last_error_code: Option<String>,
}

impl RetryState {
    pub(super) fn new(client: &Client, safety: RetrySafety) -> Self {
        let ClientConfig {
            retry: policy,
            connect_deadline,
            ..
        } = client.config();
        let max_retry_timeout = if client.has_reached_server() {
            Duration::MAX
        } else {
            *connect_deadline
        };
        Self {
            safety,
            attempts_left: policy.attempts_max.max(1),
            retry_timeout: policy.patience.min(max_retry_timeout).scaled(),
            next_backoff: policy.pause,
            first_failure_time: None,
            may_have_applied: false,
            last_error_code: None,
        }
    }

    /// Backs off before the next attempt, or returns the final error if the call must not be
    /// retried.
    pub(super) async fn wait_for_retry(&mut self, failure: AttemptFailure) -> Result<(), Error> {
        let is_within_retry_timeout = self
            .first_failure_time
            .is_some_and(|first_failure_time| first_failure_time.elapsed() < self.retry_timeout);
        self.first_failure_time.get_or_insert_with(Instant::now);
        // To allow for a gateway restart, failures within `retry_timeout` of the first failure do
        // not count against the attempt limit. Corrupt data does not suggest a restart, so that
        // failure always counts.
        self.attempts_left -=
            u32::from(!is_within_retry_timeout || matches!(failure.error, Error::Corrupt));
        let attempt_may_have_applied =
            failure.may_have_applied && self.safety != RetrySafety::ReadOnly;
        self.may_have_applied |= attempt_may_have_applied;
        let is_unsafe_to_retry = attempt_may_have_applied && self.safety == RetrySafety::Unsafe;
        if self.attempts_left == 0 || is_unsafe_to_retry || !failure.error.is_retryable() {
            self.last_error_code = failure.error.code().map(str::to_owned);
            return Err(if self.may_have_applied {
                Error::OutcomeUnknown
            } else {
                failure.error
            });
        }
        let jitter_factor = 0.5 + rand::random::<f64>() / 2.0;
        tokio::time::sleep(self.next_backoff.mul_f64(jitter_factor)).await;
        self.next_backoff = (self.next_backoff * 2).min(BACKOFF_MAX);
        Ok(())
    }

    /// Counts a call as successful if an attempt had an unknown outcome, and the last one was
    /// rejected with `code`, which shows that the change is in place.
    pub(super) fn ok_if_applied<T: Default>(
        &self,
        result: Result<T, Error>,
        code: &str,
    ) -> Result<T, Error> {
        let is_applied = self.may_have_applied && self.last_error_code.as_deref() == Some(code);
        match result {
            Err(Error::OutcomeUnknown) if is_applied => Ok(T::default()),
            result => result,
        }
    }
}

impl Client {
    /// Repeats a call until it succeeds, fails permanently, or runs out of attempts.
    ///
    /// `attempt_once` is a closure that returns a future, not an `AsyncFnMut`. With an async
    /// closure that borrows its environment, the compiler could not prove that the call's future is
    /// `Send`. Callers could then not spawn the call.
    pub(super) async fn with_retries<'a, T, C: Future<Output = Result<T, AttemptFailure>>>(
        &'a self,
        retry_state: &mut RetryState,
        mut attempt_once: impl FnMut(Route<'a>) -> C,
    ) -> Result<T, Error> {
        loop {
            let result = match self.choose_route().await {
                Ok(route) => attempt_once(route).await,
                Err(failure) => Err(failure),
            };
            match result {
                Ok(value) => return Ok(value),
                Err(failure) => retry_state.wait_for_retry(failure).await?,
            }
        }
    }
}

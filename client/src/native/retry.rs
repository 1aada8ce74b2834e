//! What is sent again when a try failed, and why that is safe.
//!
//! A try that failed *before* its request was on its way, and one that the gateway refused with "later", did nothing: the call is made
//! again, whatever it is. When the connection broke *after* the request was sent, or the gateway says that it does not know the
//! outcome, the change was made wholly or not at all, or will still be made. Then:
//!
//! | call | again? | because |
//! |---|---|---|
//! | GET, HEAD, LIST | yes | it changes nothing |
//! | PUT or DELETE with `If-Match`, PUT with `If-None-Match: *` | yes | the second does not undo what somebody else wrote after the first: then its condition does not hold. Unless they put back just what the condition names, as an ETag is one of content: an object of the same bytes, or none, is what the caller agreed to replace |
//! | PUT without a condition, or with `If-Match: *` | no, unless `RetryPolicy::overwrite` | between the two somebody else may have written, and been told so; the second would undo that. The caller gets [`super::Error::OutcomeUnknown`] |
//! | DELETE without a condition | no, unless `RetryPolicy::overwrite` | the same: it would remove what somebody else wrote |
//! | a push that broke before its last chunk was written | yes, whatever its condition | the gateway commits nothing before it has every byte |
//! | upload a part | yes | the same number of the same upload with the same bytes; an upload's id is its creator's alone |
//! | complete an upload | yes | completing again what was completed answers as before and changes nothing |
//! | abort an upload | yes | that there is no such upload then means that it is gone |
//! | create an upload | yes | the first may have made an upload that nobody knows: it holds no bytes, and goes with the bucket, or when somebody lists and aborts it |
//!
//! Once the outcome of one try is unknown, what refuses a later one tells nothing of it: whether the condition does not hold because the
//! first try was made or because of somebody else, or the user was disabled in between, the caller gets
//! [`super::Error::OutcomeUnknown`]. Only that what was to be removed is not there says that it is done.
//!
//! A gateway that restarts is away for seconds: tries go on for `RetryPolicy::patience` after the first that failed, and only then
//! are they counted. Before anybody has answered a client, its addresses may be wrong, and there is no more patience than
//! `ClientConfig::connect_deadline`. The pauses double up to a second, with chance in them, so that clients that lost the same gateway do
//! not come back as one.

use super::error::{Error, Failure};
use super::{Client, ClientConfig, Route};
use std::time::Duration;
use tenfour_types::Scaled as _;
use tokio::time::Instant;

/// Longest pause between two attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Whether a call may be made again when its outcome is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RetrySafety {
    /// It changes nothing: there is no outcome to be unknown.
    ReadOnly,
    /// It cannot do harm.
    Safe,
    /// It could undo what somebody else did.
    Unsafe,
}

/// Counts the tries of one call.
pub(super) struct Attempts {
    safety: RetrySafety,
    remaining: u32,
    timeout: Duration,
    backoff: Duration,
    /// When the first failed.
    failing_since: Option<Instant>,
    /// A try may have made the change.
    may_have_happened: bool,
    /// The code with which the last try was refused.
    last_error_code: Option<String>,
}

impl Attempts {
    pub(super) fn new(client: &Client, safety: RetrySafety) -> Self {
        let ClientConfig { retry: policy, connect_deadline, .. } = client.config();
        let timeout_max = if client.has_reached_server() { Duration::MAX } else { *connect_deadline };
        Self {
            safety,
            remaining: policy.attempts_max.max(1),
            timeout: policy.patience.min(timeout_max).scaled(),
            backoff: policy.pause,
            failing_since: None,
            may_have_happened: false,
            last_error_code: None,
        }
    }

    /// Waits, and returns for the next try; fails when there is none.
    pub(super) async fn wait_for_retry(&mut self, failure: Failure) -> Result<(), Error> {
        let is_within_timeout = self.failing_since.is_some_and(|since| since.elapsed() < self.timeout);
        self.failing_since.get_or_insert_with(Instant::now);
        // No gateway is away that sends wrong bytes.
        self.remaining -= u32::from(!is_within_timeout || matches!(failure.error, Error::Corrupt));
        let may_have_happened = failure.may_have_happened && self.safety != RetrySafety::ReadOnly;
        self.may_have_happened |= may_have_happened;
        let is_unsafe_to_retry = may_have_happened && self.safety == RetrySafety::Unsafe;
        if self.remaining == 0 || is_unsafe_to_retry || !failure.error.is_retryable() {
            self.last_error_code = failure.error.code().map(str::to_owned);
            return Err(if self.may_have_happened { Error::OutcomeUnknown } else { failure.error });
        }
        let fraction = 0.5 + rand::random::<f64>() / 2.0;
        tokio::time::sleep(self.backoff.mul_f64(fraction)).await;
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
        Ok(())
    }

    /// Whether the outcome of a try was unknown and another was then refused with this code.
    pub(super) fn retry_failed_with(&self, code: &str) -> bool {
        self.may_have_happened && self.last_error_code.as_deref() == Some(code)
    }
}

impl Client {
    /// Makes a call until it succeeds, fails for good, or has been tried often enough. No `AsyncFnMut`: of a future with one in it that borrows,
    /// the compiler does not see that it is `Send`, and no task could make the call.
    pub(super) async fn with_retries<'a, T, C: Future<Output = Result<T, Failure>>>(
        &'a self,
        attempts: &mut Attempts,
        mut call: impl FnMut(Route<'a>) -> C,
    ) -> Result<T, Error> {
        loop {
            let result = match self.route().await {
                Ok(route) => call(route).await,
                Err(failure) => Err(failure),
            };
            match result {
                Ok(value) => return Ok(value),
                Err(failure) => attempts.wait_for_retry(failure).await?,
            }
        }
    }
}

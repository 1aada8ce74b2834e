//! The runtime of the background jobs of gateways and nodes.
//!
//! A job's task is supervised. It is cancelled while an operator has paused the job, and started
//! again when the job is resumed or after a panic. A job must therefore tolerate cancellation at
//! any await point, as it must tolerate a crash, and resume from the progress that it has saved.
//!
//! Each process reports on its jobs to group 0, and receives the operators' settings in return.

mod kind;
mod rate_limiter;
mod task;

pub use kind::{JobKind, JobUnit};
pub use rate_limiter::RateLimiter;
pub use task::BackgroundTask;

use crate::api::jobs::{JobReport, JobReports, JobSettings, Panics};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::backoff::Backoff;
use tenfour_types::{MetaGroupId, Scaled as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// Bounds of the delay before a task that has panicked is started again.
const RESTART_DELAY_MIN: Duration = Duration::from_secs(1);
const RESTART_DELAY_MAX: Duration = Duration::from_mins(1);
const MESSAGE_CHARS_MAX: usize = 200;
/// Fewer failed passes in a row are not reported, since an election or a restart causes some.
const FAILED_PASSES_MIN: u64 = 6;
/// A failpoint for tests: the first run of the job that this variable names panics.
const PANIC_FAILPOINT_VARIABLE: &str = "TENFOUR_PANIC_IN_JOB";

/// The jobs of one process.
pub(crate) struct JobRegistry {
    /// `None` while a starting process waits for the settings, so that it runs no paused job.
    settings: watch::Sender<Option<JobSettings>>,
    states: [Mutex<JobState>; JobKind::ALL.len()],
    limiters: [RateLimiter; JobKind::ALL.len()],
}

#[derive(Default)]
struct JobState {
    has_started: bool,
    configured_limit: u64,
    unreported_units: u64,
    is_waiting_for_space: bool,
    panic_count: u64,
    last_panic: Option<(String, Instant)>,
    failed_passes: BTreeMap<MetaGroupId, FailedPasses>,
}

/// The consecutive failed passes of a job over one metadata group.
#[derive(Default)]
struct FailedPasses {
    count: u64,
    last_reason: String,
}

impl JobState {
    fn persistent_failure(&self) -> Option<String> {
        let mut groups = self.failed_passes.iter();
        let (group_id, passes) = groups.find(|(_, passes)| passes.count >= FAILED_PASSES_MIN)?;
        let message = format!("metadata group {}: {}", group_id.0, passes.last_reason);
        Some(to_status_text(&message))
    }
}

impl Default for JobRegistry {
    fn default() -> Self {
        Self {
            settings: watch::Sender::new(Some(JobSettings::default())),
            states: Default::default(),
            limiters: JobKind::ALL.map(|_| RateLimiter::new(0)),
        }
    }
}

impl JobRegistry {
    /// Keeps all jobs from running until [`Self::apply_settings`] is called.
    pub(crate) fn await_settings(&self) {
        self.settings.send_replace(None);
    }

    /// With `None`, keeps the current settings, or starts with the defaults.
    pub(crate) fn apply_settings(&self, settings: Option<JobSettings>) {
        self.settings.send_if_modified(|current| {
            let settings = settings.or_else(|| current.clone()).unwrap_or_default();
            current.replace(settings) != *current
        });
    }

    pub(crate) fn take_reports(&self, elapsed: Duration) -> JobReports {
        let report_of = |kind: JobKind| {
            let mut state = self.states[kind as usize].lock();
            let units = std::mem::take(&mut state.unreported_units);
            let report = JobReport {
                rate: (units as f64 / elapsed.as_secs_f64().max(0.001)) as u64,
                is_waiting_for_space: state.is_waiting_for_space,
                failure: state.persistent_failure(),
                panics: state.last_panic.as_ref().map(|(message, at)| Panics {
                    count: state.panic_count,
                    last_message: message.clone(),
                    seconds_since_last: at.elapsed().as_secs(),
                }),
            };
            state.has_started.then(|| (kind.name().to_owned(), report))
        };
        JobKind::ALL.into_iter().filter_map(report_of).collect()
    }
}

/// A process's handle to one kind of job. All its tasks share the job's rate limit.
#[derive(Clone)]
pub struct Job {
    registry: Arc<JobRegistry>,
    kind: JobKind,
}

impl Job {
    pub(crate) fn new(registry: Arc<JobRegistry>, kind: JobKind) -> Self {
        registry.states[kind as usize].lock().has_started = true;
        Self { registry, kind }
    }

    fn state(&self) -> parking_lot::MutexGuard<'_, JobState> {
        self.registry.states[self.kind as usize].lock()
    }

    /// Runs the futures that `start` returns, one after another, until one of them completes.
    pub fn spawn<F: Future<Output = ()> + Send + 'static>(
        &self,
        mut start: impl FnMut() -> F + Send + 'static,
    ) -> BackgroundTask {
        self.spawn_boxed(Box::new(move || start().boxed()))
    }

    fn spawn_boxed(
        &self,
        mut start: Box<dyn FnMut() -> BoxFuture<'static, ()> + Send>,
    ) -> BackgroundTask {
        let job = self.clone();
        BackgroundTask::spawn(async move {
            let mut backoff = Backoff::new(RESTART_DELAY_MIN.scaled(), RESTART_DELAY_MAX.scaled());
            loop {
                job.wait_until_paused(false).await;
                let run = AssertUnwindSafe(async {
                    job.pass_failpoint();
                    start().await;
                });
                let result = tokio::select! {
                    result = run.catch_unwind() => result,
                    () = job.wait_until_paused(true) => continue,
                };
                let Err(payload) = result else { return };
                job.record_panic(payload);
                sleep(backoff.next_delay(rand::random())).await;
            }
        })
    }

    fn pass_failpoint(&self) {
        let is_armed =
            std::env::var(PANIC_FAILPOINT_VARIABLE).is_ok_and(|name| name == self.kind.name());
        assert!(
            !is_armed || self.state().panic_count > 0,
            "{PANIC_FAILPOINT_VARIABLE} is set"
        );
    }

    /// Makes `status` show the panic of a task that the job has spawned itself.
    pub fn record_panic(&self, payload: Box<dyn Any + Send>) {
        let message = match payload.downcast::<String>() {
            Ok(message) => *message,
            Err(payload) => payload
                .downcast_ref::<&str>()
                .copied()
                .unwrap_or("no message")
                .to_owned(),
        };
        tracing::error!(
            job = self.kind.name(),
            panic = message,
            "a background job panicked; restarting it"
        );
        let mut state = self.state();
        state.panic_count += 1;
        state.last_panic = Some((to_status_text(&message), Instant::now()));
    }

    /// Logs a failed pass over a metadata group, and makes `status` warn while that group's passes
    /// keep failing.
    pub fn record_pass(&self, group_id: MetaGroupId, result: Result<(), impl Display>) {
        let mut state = self.state();
        let Err(error) = result else {
            if state.failed_passes.remove(&group_id).is_some() {
                drop(state);
                tracing::info!(job = self.kind.name(), group = %group_id, "a background job no longer fails");
            }
            return;
        };
        let passes = state.failed_passes.entry(group_id).or_default();
        passes.count += 1;
        passes.last_reason = error.to_string();
        let count = passes.count;
        drop(state);
        // Some jobs retry every few seconds, so log a lasting failure less and less often.
        if count.is_power_of_two() {
            tracing::warn!(job = self.kind.name(), group = %group_id, failures_in_a_row = count, %error, "a background job failed; will retry");
        }
    }

    async fn wait_until_paused(&self, should_be_paused: bool) {
        let is_paused = |settings: &Option<JobSettings>| {
            settings
                .as_ref()
                .is_none_or(|settings| settings.paused.contains(self.kind.name()))
        };
        let mut receiver = self.registry.settings.subscribe();
        // This cannot fail, because `self` keeps the sender alive.
        let _ = receiver
            .wait_for(|settings| is_paused(settings) == should_be_paused)
            .await;
    }

    /// Sets the limit that applies while operators have set none. 0 means unlimited.
    pub fn with_configured_limit(self, units_per_second: u64) -> Self {
        self.state().configured_limit = units_per_second;
        self
    }

    /// Returns the limit that an operator has set, in units per second.
    pub fn operator_limit(&self) -> Option<u64> {
        let settings = self.registry.settings.borrow();
        settings.as_ref()?.limits.get(self.kind.name()).copied()
    }

    /// Returns the job's rate limiter, at its current limit.
    pub fn limiter(&self) -> &RateLimiter {
        let limiter = &self.registry.limiters[self.kind as usize];
        let configured_limit = self.state().configured_limit;
        limiter.set_rate(self.operator_limit().unwrap_or(configured_limit));
        limiter
    }

    /// Waits until the job is not paused, and its limit allows `unit_count` more units.
    pub async fn throttle(&self, unit_count: usize) {
        loop {
            self.wait_until_paused(false).await;
            let mut settings = self.registry.settings.subscribe();
            tokio::select! {
                biased;
                () = self.limiter().acquire(unit_count) => break,
                _ = settings.changed() => {}
            }
        }
        self.state().unreported_units += unit_count as u64;
    }

    pub fn set_waiting_for_space(&self, is_waiting: bool) {
        self.state().is_waiting_for_space = is_waiting;
    }
}

fn to_status_text(message: &str) -> String {
    let chars = message.chars().take(MESSAGE_CHARS_MAX);
    chars
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::jobs::JobChange;
    use tokio::sync::mpsc;

    fn change(job: &Job, change: JobChange) {
        job.registry
            .settings
            .send_modify(|settings| settings.as_mut().unwrap().apply(change));
    }

    #[tokio::test]
    async fn task_is_restarted_after_a_panic_and_after_a_pause() {
        let job = Job::new(Arc::default(), JobKind::Repair);
        let (sender, mut runs) = mpsc::unbounded_channel();
        let mut run_count = 0;
        let _task = job.spawn(move || {
            run_count += 1;
            let (alive, dropped) = tokio::sync::oneshot::channel::<()>();
            sender.send(dropped).unwrap();
            async move {
                let _alive = alive;
                assert!(run_count > 1, "first\nrun");
                std::future::pending::<()>().await;
            }
        });
        runs.recv().await.unwrap();
        let second_run = runs.recv().await.unwrap();
        let panics = job.registry.take_reports(Duration::ZERO)["repair"]
            .panics
            .clone()
            .unwrap();
        assert_eq!(
            (panics.count, panics.last_message.as_str()),
            (1, "first run")
        );

        change(
            &job,
            JobChange::Pause {
                job: "repair".into(),
            },
        );
        second_run.await.unwrap_err();
        assert!(runs.is_empty());
        change(
            &job,
            JobChange::Resume {
                job: "repair".into(),
            },
        );
        runs.recv().await.unwrap();
    }

    #[test]
    fn failure_is_reported_only_while_it_persists() {
        let job = Job::new(Arc::default(), JobKind::Merge);
        let failure = || {
            job.registry.take_reports(Duration::ZERO)["merge"]
                .failure
                .clone()
        };
        let success = Ok::<(), &str>(());
        for _ in 0..2 {
            for _ in 0..FAILED_PASSES_MIN {
                assert_eq!(failure(), None);
                job.record_pass(MetaGroupId(2), Err("no\nkey"));
                // A healthy group must not hide the failing one.
                job.record_pass(MetaGroupId(1), success);
            }
            assert_eq!(failure().as_deref(), Some("metadata group 2: no key"));
            job.record_pass(MetaGroupId(2), success);
        }
    }

    #[tokio::test]
    async fn raising_the_limit_wakes_a_throttled_task() {
        let job = Job::new(Arc::default(), JobKind::Scrub).with_configured_limit(1);
        job.throttle(1 << 20).await;
        let mut throttled = Box::pin(job.throttle(1));
        assert!((&mut throttled).now_or_never().is_none());
        change(
            &job,
            JobChange::Limit {
                job: "scrub".into(),
                per_second: Some(0),
            },
        );
        tokio::time::timeout(Duration::from_secs(10), throttled)
            .await
            .unwrap();
    }
}

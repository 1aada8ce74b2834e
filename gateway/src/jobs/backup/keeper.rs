//! Has a backup of the metadata taken every so often, by one gateway of all, and says how long what the newest one names is held.
//!
//! Every gateway looks; who finds the newest backup too old begins one, and of several who do, group 0 lets one. Clocks decide when, and
//! nothing else. From level 3 on that is an increment, and a full backup is stored beside them from time to time.

use super::BackupError;
use super::full::FullTask;
use super::hold::Hold;
use super::series::{Series, lost_targets};
use crate::gateway::Gateway;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tenfour_metadata_client::api::{BackupSeries, Backups};
use tenfour_ops::now_ms;
use tenfour_types::Scaled;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// Looks between two backups.
const LOOKS: u32 = 10;
/// The pause between two looks, at least and at most.
const LOOK: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(60));
/// How often it is looked whether a target was full.
const SPACE_LOOK: Duration = Duration::from_secs(1);
/// So many intervals without a new backup, and the newest one holds nothing any more.
const HELD_INTERVALS: u32 = 6;
/// When one full backup after the other was given up for another, the last has up to so many times as long: else none would ever become whole where
/// they take longer than expected.
const PATIENCE_FACTOR_MAX: u32 = 8;
/// Slower than this no backup is expected to be.
const BYTES_PER_SECOND: u64 = 20 << 20;

/// So old may the newest backup get where none is taken by itself, before it holds nothing any more: an operator's own.
const HELD: Duration = Duration::from_secs(3600);

/// Takes backups for as long as it is held.
pub struct BackupKeeper(JoinHandle<()>);

impl Drop for BackupKeeper {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Gateway {
    /// Sees to it, from now on, that the newest backup of the metadata is not much older than this; with zero, only to what is held for those
    /// that an operator takes. For so long at least it stays possible to go back to each, if not too many full ones are needed for that.
    pub fn keep_backups(&self, every: Duration, kept: Duration) -> BackupKeeper {
        let is_on = !every.is_zero();
        let keeper = Keeper {
            gateway: self.clone(),
            is_on,
            kept,
            seen: Seen::new(if is_on { every } else { HELD / HELD_INTERVALS }.scaled(), Instant::now()),
            hold: Hold::default(),
            refused_as_full: 0,
            full: FullTask::default(),
            unknown_since: None,
        };
        BackupKeeper(tokio::spawn(keeper.run()))
    }
}

struct Keeper {
    gateway: Gateway,
    /// Whether it takes backups itself.
    is_on: bool,
    kept: Duration,
    seen: Seen,
    hold: Hold,
    /// Shards that were refused for want of space, as far as that was acted on.
    refused_as_full: u64,
    full: FullTask,
    /// The newest backup when no replica knew what had changed since.
    unknown_since: Option<u64>,
}

/// What this gateway has seen of backups, by its own clock.
struct Seen {
    every: Duration,
    /// The number that was given out last, and since when that is known here.
    begun: (u64, Instant),
    /// The same of the newest whole one.
    newest: (u64, Instant),
    /// The same of the full backup that was begun last.
    full: (u64, Instant),
    /// How many were begun since one became whole.
    fulls: u32,
    /// The number of this gateway's own last attempt that came to nothing.
    failed: u64,
    /// How long this gateway rests after that, and until when. Each attempt may leave pieces behind, which only a whole backup clears away.
    rest: (Duration, Instant),
}

impl Keeper {
    async fn run(mut self) {
        let look = self.seen.look();
        let space_look = if self.is_on { SPACE_LOOK } else { look };
        loop {
            let next = Instant::now() + look;
            while Instant::now() < next {
                sleep(space_look.min(next - Instant::now())).await;
                self.give_way().await;
            }
            let series = match Series::read(&self.gateway, self.kept).await {
                Ok(series) => series,
                Err(error) => {
                    tracing::warn!(%error, "the age of the metadata's backup is not known");
                    continue;
                }
            };
            self.seen.note(&series.known.backups, Instant::now());
            self.seen.note_full(&series.known, Instant::now());
            self.hold(&series).await;
            if !self.is_on {
                continue;
            }
            if series.is_incremental {
                self.back_up_in_series(&series).await;
            } else if self.seen.is_due(&series.known.backups, Instant::now()) {
                let taken = self.gateway.back_up_all(&series, None, &AtomicU64::default()).await;
                self.tell(series.known.backups.begun + 1, taken.err());
            }
        }
    }

    /// Takes an increment when it is time, and begins a full backup beside them when there is need.
    async fn back_up_in_series(&mut self, series: &Series) {
        while let Some((number, failed)) = self.full.ended() {
            self.tell(number, failed);
        }
        let backups = &series.known.backups;
        let (newest, can_follow) = (backups.newest().map(|newest| newest.number), self.can_follow(series));
        if can_follow && self.seen.is_due(backups, Instant::now()) {
            match self.gateway.back_up_changes(series).await {
                Ok(Some(_)) => {}
                // Somebody else may have taken one meanwhile. If not, a full one is needed.
                Ok(None) => self.unknown_since = newest,
                Err(error) => self.tell(backups.begun + 1, Some(error)),
            }
            return;
        }
        if let Some(number) = self.full.make_way(can_follow) {
            tracing::info!(number, "a full backup makes way for another one, on which increments can follow");
            self.seen.failed = number;
        }
        if self.full.is_under_way() || self.seen.is_full_under_way(series, can_follow, Instant::now()) {
            return;
        }
        let wants_full = match lost_targets(&self.gateway).await {
            Ok(lost) => !can_follow || series.wants_full(&lost),
            Err(_) => false,
        };
        if wants_full && self.seen.is_rested(Instant::now()) {
            let (gateway, kept) = (self.gateway.clone(), self.kept);
            self.full = FullTask::begin(can_follow, |begun| async move {
                let series = Series::read(&gateway, kept).await?;
                gateway.back_up_all(&series, Some(series.pace(can_follow)), &begun).await
            });
        }
    }

    /// Whether the next backup can be an increment, as far as this gateway knows.
    fn can_follow(&self, series: &Series) -> bool {
        let newest = series.to_follow().map(|(newest, _)| newest.number);
        newest.is_some() && self.unknown_since != newest
    }

    fn tell(&mut self, number: u64, failed: Option<BackupError>) {
        let Some(error) = failed else { return };
        // Who was faster takes one now.
        if !matches!(error, BackupError::Refused(_)) {
            self.seen.fail(number, Instant::now());
        }
        tracing::warn!(%error, "the metadata was not backed up; it is tried again");
    }

    /// Until the first backup is whole, what the attempts hold is given up as after it.
    async fn hold(&mut self, series: &Series) {
        let (now, known) = (Instant::now(), &series.known.backups);
        let is_fresh = self.seen.is_fresh(now);
        let is_under_way = self.seen.is_under_way(known, now)
            || self.seen.is_full_under_way(series, self.can_follow(series), now);
        let held = match known.newest() {
            Some(newest) if is_fresh => self.hold.follow(&self.gateway, newest).await,
            _ if is_fresh || is_under_way => Ok(()),
            _ => self.hold.give_up(&self.gateway).await.map(drop),
        };
        if let Err(error) = held {
            tracing::warn!(%error, "what was replaced before the newest backup keeps its space for now");
        }
    }

    /// Lets go what is held only for the backup, when a target was found full.
    async fn give_way(&mut self) {
        let refused = self.gateway.shared.refused_as_full.load(Ordering::Relaxed);
        if self.refused_as_full == refused {
            return;
        }
        match self.hold.give_up(&self.gateway).await {
            Ok(there_was_some) => {
                self.refused_as_full = refused;
                if there_was_some {
                    tracing::warn!("a target is full: what was deleted since the last backup is given up");
                }
            }
            Err(error) => {
                tracing::warn!(%error, "a target is full, and what was deleted keeps its space for now");
            }
        }
    }
}

impl Seen {
    fn new(every: Duration, now: Instant) -> Self {
        let (begun, newest, full) = ((0, now), (0, now), (0, now));
        Self { every, begun, newest, full, fulls: 0, failed: 0, rest: (Duration::ZERO, now) }
    }

    fn look(&self) -> Duration {
        (self.every / LOOKS).clamp(LOOK.0, LOOK.1)
    }

    /// Notes that this gateway's own attempt came to nothing.
    fn fail(&mut self, number: u64, now: Instant) {
        self.failed = number;
        let rest = (self.rest.0 * 2).max(self.look()).min(self.every);
        self.rest = (rest, now + rest);
    }

    fn note(&mut self, known: &Backups, now: Instant) {
        if self.begun.0 != known.begun {
            self.begun = (known.begun, now);
        }
        let newest = known.newest().map_or(0, |newest| newest.number);
        if self.newest.0 != newest {
            self.newest = (newest, now);
            self.rest = (Duration::ZERO, now);
        }
    }

    fn note_full(&mut self, known: &BackupSeries, now: Instant) {
        if self.full.0 != known.full.begun {
            self.full = (known.full.begun, now);
            self.fulls += 1;
        }
        if !known.is_full_begun() {
            self.fulls = 0;
        }
    }

    /// Whether this gateway has rested enough after an attempt that came to nothing.
    fn is_rested(&self, now: Instant) -> bool {
        now >= self.rest.1
    }

    /// Whether somebody seems to store a full backup beside the increments.
    fn is_full_under_way(&self, series: &Series, can_follow: bool, now: Instant) -> bool {
        let patience = self.every + series.patience(can_follow).scaled();
        let is_patient = now - self.full.1 < patience * self.fulls.clamp(1, PATIENCE_FACTOR_MAX);
        series.known.is_full_begun() && self.full.0 != self.failed && is_patient
    }

    /// Whether the newest whole one still holds what it names.
    fn is_fresh(&self, now: Instant) -> bool {
        now - self.newest.1 < self.every * HELD_INTERVALS
    }

    /// Whether somebody seems to take one: it has the time that one as large as the last takes.
    fn is_under_way(&self, known: &Backups, now: Instant) -> bool {
        let bytes = known.newest().map_or(0, |newest| newest.bytes);
        let patience = self.every + Duration::from_secs(bytes / BYTES_PER_SECOND).scaled();
        // A full backup takes its time, and others go on.
        let is_awaited = known.begun > known.highest() && known.begun != self.full.0;
        is_awaited && known.begun != self.failed && now - self.begun.1 < patience
    }

    /// Whether it is time for another one.
    fn is_due(&self, known: &Backups, now: Instant) -> bool {
        if self.is_under_way(known, now) || !self.is_rested(now) {
            return false;
        }
        let age_ms = known.newest().map(|newest| now_ms().abs_diff(newest.taken_ms));
        age_ms.is_none_or(|age_ms| u128::from(age_ms) >= self.every.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::BackupInfo;

    const EVERY: Duration = Duration::from_secs(600);

    fn known(begun: u64, bytes: u64) -> Backups {
        let newest = BackupInfo { number: 4, taken_ms: 1, bytes, applied: Vec::new() };
        Backups { begun, kept: vec![newest] }
    }

    #[test]
    fn an_attempt_of_another_has_the_time_that_its_size_takes() {
        let began = Instant::now();
        for (bytes, hours) in [(1 << 20, 0), (100 << 30, 1)] {
            let (known, mut seen) = (known(5, bytes), Seen::new(EVERY, began));
            seen.note(&known, began);
            assert!(!seen.is_due(&known, began));
            assert!(!seen.is_due(&known, began + Duration::from_secs(hours * 3600)));
            assert!(seen.is_due(&known, began + Duration::from_secs(hours * 7200 + 600)));
        }
    }

    #[test]
    fn a_full_backup_that_takes_longer_than_expected_becomes_whole_in_the_end() {
        let began = Instant::now();
        let mut seen = Seen::new(EVERY, began);
        let mut known = BackupSeries::default();
        for begun in 1..=3 {
            (known.backups.begun, known.full.begun) = (begun, begun);
            seen.note_full(&known, began);
            let series = Series { known: known.clone(), is_incremental: true, kept: Duration::ZERO };
            let patience = EVERY * begun as u32;
            assert!(seen.is_full_under_way(&series, false, began + patience - Duration::from_secs(1)));
            assert!(!seen.is_full_under_way(&series, false, began + patience));
        }
    }

    #[test]
    fn after_an_own_attempt_that_failed_the_next_one_waits_for_nobody_but_longer_each_time() {
        let mut now = Instant::now();
        let mut seen = Seen::new(EVERY, now);
        for (number, minutes) in (5..).zip([1, 2, 4, 8, 10, 10]) {
            let known = known(number, 1 << 20);
            seen.note(&known, now);
            assert!(!seen.is_due(&known, now), "it may be another's");
            seen.fail(number, now);
            let rest = Duration::from_secs(minutes * 60);
            assert!(!seen.is_due(&known, now + rest - Duration::from_secs(1)));
            now += rest;
            assert!(seen.is_due(&known, now));
        }
        seen.note(&known(11, 1 << 20), now);
        assert!(!seen.is_due(&known(11, 1 << 20), now), "somebody else takes one");
    }
}

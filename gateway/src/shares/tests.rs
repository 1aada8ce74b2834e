//! Runs the ledger on a simulated clock, against a server that divides its rate equally among the
//! running turns, as a saturated CPU does.

use super::ledger::{Backlog, Blocked, Ledger, Work};
use std::time::Duration;
use tenfour_ops::share::{AccountId, Share};
use tokio::time::Instant;

const MIB: u64 = 1 << 20;
const STRIPE: Work = Work::Write(10 * MIB);
const SMALL_READ: Work = Work::Read(100 << 10);
/// The server moves 1 MiB per tick.
const TICK: Duration = Duration::from_millis(1);
/// Long enough to dwarf the turns that the first user starts while it is still alone.
const TICK_COUNT: u32 = 50_000;

struct User {
    share: Share,
    work: Work,
    concurrency: usize,
    /// The user starts turns only in every nth tick.
    period: u32,
    /// The number, first tick and remaining bytes of each turn.
    running: Vec<(u64, u32, u64)>,
    latencies: Vec<u32>,
}

impl User {
    fn new(weight: u8, work: Work, concurrency: usize) -> Self {
        let share = Share {
            weight: Some(weight),
            ..Share::default()
        };
        Self {
            share,
            work,
            concurrency,
            period: 1,
            running: Vec::new(),
            latencies: Vec::new(),
        }
    }

    fn fraction_of_server(&self) -> f64 {
        (self.latencies.len() as u64 * self.work.bytes() / MIB) as f64 / f64::from(TICK_COUNT)
    }
}

fn simulate<const N: usize>(core_count: usize, mut users: [User; N]) -> [User; N] {
    let mut now = Instant::now();
    let mut ledger = Ledger::new(core_count, now);
    for tick in 0..TICK_COUNT {
        for (id, user) in (1..).map(AccountId).zip(&mut users) {
            while tick % user.period == 0
                && user.running.len() < user.concurrency
                && ledger.check(id, user.share, now).is_ok()
            {
                let number = ledger.start(id, user.share, user.work, now);
                ledger.mark_busy(id, number, now);
                user.running.push((number, tick, user.work.bytes()));
            }
        }
        now += TICK;
        let running_count: u64 = users.iter().map(|user| user.running.len() as u64).sum();
        for (id, user) in (1..).map(AccountId).zip(&mut users) {
            user.running.retain_mut(|(number, first_tick, bytes)| {
                *bytes = bytes.saturating_sub(MIB / running_count);
                if *bytes == 0 {
                    ledger.finish(id, *number, now);
                    user.latencies.push(tick + 1 - *first_tick);
                }
                *bytes > 0
            });
        }
    }
    users
}

#[track_caller]
fn assert_within_a_tenth(actual: f64, expected: f64) {
    assert!(
        (actual / expected - 1.0).abs() <= 0.1,
        "{actual} instead of {expected}"
    );
}

#[test]
fn saturating_users_share_by_weight_whatever_their_concurrency() {
    for work in [STRIPE, Work::Read(MIB)] {
        for concurrency in [8, 32] {
            let [light, heavy] =
                simulate(2, [User::new(1, work, concurrency), User::new(3, work, 8)]);
            assert_within_a_tenth(heavy.fraction_of_server() / light.fraction_of_server(), 3.0);
            assert_within_a_tenth(heavy.fraction_of_server() + light.fraction_of_server(), 1.0);
        }
    }
}

#[test]
fn capacity_above_a_ceiling_goes_to_others_by_weight() {
    let mut capped = User::new(100, STRIPE, 8);
    capped.share.bytes_per_second = Some(100 * MIB);
    let [capped, light, heavy] = simulate(
        2,
        [capped, User::new(1, STRIPE, 8), User::new(3, STRIPE, 8)],
    );
    assert_within_a_tenth(capped.fraction_of_server(), 0.1);
    assert_within_a_tenth(light.fraction_of_server(), 0.9 * 0.25);
    assert_within_a_tenth(heavy.fraction_of_server(), 0.9 * 0.75);
}

#[test]
fn small_reader_keeps_its_latency_and_starves_nobody() {
    for (core_count, period, writer_fraction_min) in [(2, 1, 0.04), (2, 50, 0.9), (4, 1, 0.7)] {
        let reader = User {
            period,
            ..User::new(1, SMALL_READ, 1)
        };
        let [mut reader, writer] = simulate(core_count, [reader, User::new(1, STRIPE, 64)]);
        reader.latencies.sort_unstable();
        assert!(reader.latencies[reader.latencies.len() * 99 / 100] <= 3);
        assert!(writer.fraction_of_server() > writer_fraction_min);
    }
}

#[test]
fn lone_user_never_waits() {
    let now = Instant::now();
    let mut ledger = Ledger::new(1, now);
    for _ in 0..1000 {
        assert_eq!(ledger.check(AccountId(1), Share::default(), now), Ok(()));
        ledger.start(AccountId(1), Share::default(), STRIPE, now);
    }
}

#[test]
fn turns_that_wait_for_a_client_or_hang_hold_nobody_back() {
    let now = Instant::now();
    let mut ledger = Ledger::new(2, now);
    let share = Share::default();
    let run_and_check_other_user = |ledger: &mut Ledger, now| {
        let number = ledger.start(AccountId(2), share, STRIPE, now);
        ledger.finish(AccountId(2), number, now);
        ledger.check(AccountId(2), share, now)
    };
    let numbers = [(); 8].map(|()| ledger.start(AccountId(1), share, STRIPE, now));
    assert_eq!(run_and_check_other_user(&mut ledger, now), Ok(()));
    for number in numbers {
        ledger.mark_busy(AccountId(1), number, now);
    }
    assert_eq!(
        run_and_check_other_user(&mut ledger, now),
        Err(Blocked::ByOtherUsers)
    );
    for _ in 0..20 {
        assert_eq!(
            run_and_check_other_user(&mut ledger, now + Duration::from_secs(2)),
            Ok(())
        );
    }
}

#[test]
fn waiting_requests_are_charged_only_when_they_start() {
    let now = Instant::now();
    let mut ledger = Ledger::new(2, now);
    let account = ledger.account(AccountId(1), now);
    let share = Share {
        requests_per_second: Some(10),
        ..Share::default()
    };
    let seconds = Duration::from_secs;
    assert_eq!(account.try_admit(share, 30, now), Ok(()));
    for _ in 0..100 {
        assert_eq!(account.try_admit(share, 1, now), Err(seconds(2)));
    }
    assert_eq!(account.try_admit(share, 100, now + seconds(2)), Ok(()));
    assert_eq!(
        account.try_admit(Share::default(), 1, now + seconds(2)),
        Ok(())
    );
}

#[test]
fn only_a_backlog_of_minutes_is_rejected() {
    let now = Instant::now();
    let mut ledger = Ledger::new(2, now);
    let account = ledger.account(AccountId(1), now);
    let share = Share {
        requests_per_second: Some(1),
        bytes_per_second: Some(MIB),
        weight: None,
    };
    for (requests, bytes, is_full) in [
        (200, 200 * MIB, false),
        (300, 0, true),
        (0, 300 * MIB, true),
    ] {
        account.backlog = Backlog {
            requests,
            turns: 1,
            bytes,
        };
        assert_eq!(account.is_backlog_full(share, now), is_full);
        assert!(!account.is_backlog_full(Share::default(), now));
    }
}

/// Clients time out after 30 s or more without progress.
#[test]
fn concurrent_uploads_all_progress_within_their_ceiling() {
    for (rate, upload_count) in [(MIB, 10), (2 * MIB, 16), (20 * MIB, 256)] {
        let started_at = Instant::now();
        let mut now = started_at;
        let mut ledger = Ledger::new(2, now);
        let id = AccountId(1);
        let share = Share {
            bytes_per_second: Some(rate),
            ..Share::default()
        };
        let mut queue = std::collections::VecDeque::new();
        let mut total_bytes = 0;
        for _ in 0..3 * upload_count {
            while queue.len() < upload_count {
                let account = ledger.account(id, now);
                account.backlog.turns = queue.len() as u64;
                queue.push_back((now, account.write_turn_bytes(rate).min(STRIPE.bytes())));
            }
            if let Err(Blocked::ByCeiling(delay)) = ledger.check(id, share, now) {
                now += delay;
            }
            let (queued_at, bytes) = queue.pop_front().unwrap();
            assert!(now - queued_at < Duration::from_secs(30));
            assert!(total_bytes as f64 <= rate as f64 * ((now - started_at).as_secs_f64() + 1.01));
            let number = ledger.start(id, share, Work::Write(bytes), now);
            ledger.finish(id, number, now);
            total_bytes += bytes;
        }
    }
}

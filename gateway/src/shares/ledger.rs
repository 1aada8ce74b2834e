//! Decides whether a user's next turn may start. It reads no clock and never waits.
//!
//! A user's *virtual time* is the cost of its turns divided by its weight. The user who is furthest
//! behind is limited only by its ceilings. Any other user gets the *slots* that the users behind it
//! leave free (ADR 32).

use super::ceiling::Ceiling;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tenfour_ops::share::{AccountId, Share};
use tenfour_types::Scaled as _;
use tenfour_types::limits::{SHARD_BYTES_MAX, STRIPE_DATA_BYTES_MAX};
use tokio::time::Instant;

const SLOTS_PER_CORE: usize = 2;
/// Shorter turns count as this long.
const TURN_BYTES_MIN: u64 = 64 << 10;
/// With parity and hashing, writing a byte takes about twice the CPU time of reading it.
const WRITE_COST_FACTOR: u64 = 2;
/// A lead of this cost is ignored, so that users with small requests do not run in lockstep.
const LEAD_COST_MAX: u64 = 4 << 20;
/// Limits the virtual time that a user can save up by using less than its share.
const LAG_MAX: u64 = 128 << 20;
/// A user still competes for this long after a turn, since its next one is likely to follow.
const ACTIVITY_WINDOW: Duration = Duration::from_millis(100);
/// A user keeps the slots of finished turns for this long. Turns often finish together, and others
/// would otherwise take every slot before the user's next requests arrive.
const SLOT_HOLD_TIME: Duration = Duration::from_millis(10);
/// An older turn probably waits for a client or a hung node, and no longer takes a slot.
const TURN_AGE_MAX: Duration = Duration::from_secs(2);
/// A user gets a turn at least this often, however far ahead it is.
const STARVATION_TIMEOUT: Duration = Duration::from_millis(500);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);
/// Slots also become free as time passes, so a waiting user checks at this interval.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A request that would wait longer for a ceiling is rejected. Clients that limit their concurrency
/// stay far below this.
const BACKLOG_MAX: Duration = Duration::from_mins(4);
/// Under a ceiling, turns are shortened so that all of a user's uploads get one within this time.
/// Clients time out if the gateway accepts no data for 30 to 60 s.
const WRITE_ROUND_SECONDS: u64 = 5;

/// A stripe cannot be preempted, and takes as long as many small reads. Each small read therefore
/// keeps some slots free for the next one, for a time that adds up to a limit.
const SMALL_READ_BYTES_MAX: u64 = 512 << 10;
const RESERVED_SLOTS: usize = 2 * SLOTS_PER_CORE;
const RESERVATION_PER_STEP: Duration = Duration::from_millis(2);
/// A delayed read reserves a multiple of its delay. Otherwise a reader that others have slowed down
/// would never read often enough to hold them back.
const RESERVATION_PER_DELAY: u32 = 4;
const RESERVATION_MAX: Duration = Duration::from_millis(100);

/// What a turn does, and to how many bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Work {
    Read(u64),
    Write(u64),
}

impl Work {
    pub(super) fn bytes(self) -> u64 {
        let (Self::Read(bytes) | Self::Write(bytes)) = self;
        bytes
    }

    fn is_small_read(self) -> bool {
        matches!(self, Self::Read(1..=SMALL_READ_BYTES_MAX))
    }

    fn cost(self) -> u64 {
        match self {
            Self::Read(bytes) => bytes.max(TURN_BYTES_MIN),
            Self::Write(bytes) => bytes.max(TURN_BYTES_MIN) * WRITE_COST_FACTOR,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Blocked {
    ByCeiling(Duration),
    ByOtherUsers,
}

/// Work that waits, and has not been charged yet.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Backlog {
    pub(super) requests: u64,
    pub(super) turns: u64,
    pub(super) bytes: u64,
}

impl Backlog {
    pub(super) fn add(&mut self, other: Self) {
        self.requests += other.requests;
        self.turns += other.turns;
        self.bytes += other.bytes;
    }

    pub(super) fn remove(&mut self, other: Self) {
        self.requests -= other.requests;
        self.turns -= other.turns;
        self.bytes -= other.bytes;
    }
}

struct RunningTurn {
    work: Work,
    started_at: Instant,
    /// False while the turn waits for its client, so that slow clients hold nobody back.
    is_busy: bool,
}

pub(super) struct Account {
    /// Orders the user's waiting turns. Only the holder polls the ledger.
    pub(super) turn_queue: Arc<tokio::sync::Mutex<()>>,
    /// Likewise for new requests.
    pub(super) request_queue: Arc<tokio::sync::Mutex<()>>,
    pub(super) backlog: Backlog,
    virtual_time: u64,
    turns: BTreeMap<u64, RunningTurn>,
    last_started_at: Instant,
    active_until: Instant,
    reserved_until: Instant,
    held_slots: usize,
    held_until: Instant,
    /// In the future while the user waits for a slot.
    waiting_until: Instant,
    byte_ceiling: Ceiling,
    request_ceiling: Ceiling,
}

impl Account {
    fn recent_turns(&self, now: Instant) -> impl Iterator<Item = &RunningTurn> {
        self.turns
            .values()
            .filter(move |turn| now < turn.started_at + TURN_AGE_MAX.scaled())
    }

    /// Extends the reservation if `work` is a small read, one step of which took `delay`.
    pub(super) fn reserve_slots(&mut self, work: Work, delay: Duration, now: Instant) {
        if work.is_small_read() {
            let time = RESERVATION_PER_STEP.scaled() + RESERVATION_PER_DELAY * delay;
            self.reserved_until =
                (self.reserved_until.max(now) + time).min(now + RESERVATION_MAX.scaled());
        }
    }

    /// Whether new requests must be rejected, because the user's ceilings cannot catch up.
    pub(super) fn is_backlog_full(&mut self, share: Share, now: Instant) -> bool {
        self.request_ceiling
            .set_rate(share.requests_per_second, now);
        self.byte_ceiling.set_rate(share.bytes_per_second, now);
        self.request_ceiling.delay(self.backlog.requests, now) > BACKLOG_MAX
            || self.byte_ceiling.delay(self.backlog.bytes, now) > BACKLOG_MAX
    }

    /// Charges requests that may start now. Otherwise returns how long they must wait, and charges
    /// nothing, so that a client that gives up and retries does not pay twice.
    pub(super) fn try_admit(
        &mut self,
        share: Share,
        request_count: u64,
        now: Instant,
    ) -> Result<(), Duration> {
        self.request_ceiling
            .set_rate(share.requests_per_second, now);
        let delay = self.request_ceiling.delay(0, now);
        if !delay.is_zero() {
            return Err(delay);
        }
        self.request_ceiling.charge(request_count, now);
        Ok(())
    }

    /// Returns the maximum length of a write's next turn under a ceiling.
    pub(super) fn write_turn_bytes(&self, bytes_per_second: u64) -> u64 {
        let round_bytes = bytes_per_second.saturating_mul(WRITE_ROUND_SECONDS);
        (round_bytes / (self.backlog.turns + 1)).max(SHARD_BYTES_MAX as u64)
    }

    fn busy_turn_count(&self, now: Instant) -> usize {
        self.recent_turns(now).filter(|turn| turn.is_busy).count()
    }

    fn held_slot_count(&self, now: Instant) -> usize {
        if now < self.held_until {
            self.held_slots
        } else {
            0
        }
    }

    fn is_active(&self, now: Instant) -> bool {
        now < self.active_until.max(self.waiting_until)
            || self.recent_turns(now).any(|turn| turn.is_busy)
    }

    fn can_be_forgotten(&self, now: Instant) -> bool {
        now >= self.active_until + CLEANUP_INTERVAL
            && self.backlog == Backlog::default()
            && self.turns.is_empty()
            && self.byte_ceiling.is_drained(now)
            && self.request_ceiling.is_drained(now)
    }
}

pub(super) struct Ledger {
    accounts: BTreeMap<AccountId, Account>,
    slot_count: usize,
    virtual_time_min: u64,
    last_cleanup_at: Instant,
}

impl Ledger {
    pub(super) fn new(core_count: usize, now: Instant) -> Self {
        Self {
            accounts: BTreeMap::new(),
            slot_count: (core_count * SLOTS_PER_CORE).max(RESERVED_SLOTS),
            virtual_time_min: 0,
            last_cleanup_at: now,
        }
    }

    /// A new account starts level with the active user who is furthest behind.
    pub(super) fn account(&mut self, id: AccountId, now: Instant) -> &mut Account {
        if now >= self.last_cleanup_at + CLEANUP_INTERVAL {
            self.last_cleanup_at = now;
            self.accounts
                .retain(|_, account| !account.can_be_forgotten(now));
        }
        let mut virtual_time = 0;
        if !self.accounts.contains_key(&id) {
            let active_accounts = self.accounts.values().filter(|other| other.is_active(now));
            virtual_time = active_accounts
                .map(|other| other.virtual_time)
                .min()
                .unwrap_or(0);
        }
        let account = self.accounts.entry(id).or_insert_with(|| Account {
            turn_queue: Arc::default(),
            request_queue: Arc::default(),
            backlog: Backlog::default(),
            virtual_time,
            turns: BTreeMap::new(),
            last_started_at: now,
            active_until: now,
            reserved_until: now,
            held_slots: 0,
            held_until: now,
            waiting_until: now,
            byte_ceiling: Ceiling::new(now),
            request_ceiling: Ceiling::new(now),
        });
        account.virtual_time = account.virtual_time.max(self.virtual_time_min);
        account
    }

    pub(super) fn check(
        &mut self,
        id: AccountId,
        share: Share,
        now: Instant,
    ) -> Result<(), Blocked> {
        let account = self.account(id, now);
        account.byte_ceiling.set_rate(share.bytes_per_second, now);
        let delay = account.byte_ceiling.delay(0, now);
        if !delay.is_zero() {
            return Err(Blocked::ByCeiling(delay));
        }
        let ignored_lead = LEAD_COST_MAX / u64::from(share.effective_weight());
        let virtual_time = account.virtual_time.saturating_sub(ignored_lead);
        if now >= account.last_started_at + STARVATION_TIMEOUT.scaled()
            || self.has_free_slot(virtual_time, now)
        {
            return Ok(());
        }
        self.account(id, now).waiting_until = now + 2 * POLL_INTERVAL;
        Err(Blocked::ByOtherUsers)
    }

    /// Users behind `virtual_time` take a slot for each turn, and the others for each stripe's
    /// worth of bytes.
    fn has_free_slot(&self, virtual_time: u64, now: Instant) -> bool {
        let is_behind =
            |account: &Account| account.virtual_time.max(self.virtual_time_min) < virtual_time;
        if !self
            .accounts
            .values()
            .any(|account| is_behind(account) && account.is_active(now))
        {
            return true;
        }
        let mut busy_slots = 0;
        let mut reserved_slots = 0;
        let mut bytes_ahead = 0;
        for account in self.accounts.values() {
            let turns = account.recent_turns(now);
            if !is_behind(account) {
                bytes_ahead += turns
                    .map(|turn| turn.work.bytes().max(TURN_BYTES_MIN) as usize)
                    .sum::<usize>();
                continue;
            }
            if now < account.waiting_until {
                return false;
            }
            busy_slots += account
                .busy_turn_count(now)
                .max(account.held_slot_count(now));
            if now < account.reserved_until
                || account
                    .recent_turns(now)
                    .any(|turn| turn.work.is_small_read())
            {
                reserved_slots = RESERVED_SLOTS;
            }
        }
        busy_slots + reserved_slots + bytes_ahead / STRIPE_DATA_BYTES_MAX < self.slot_count
    }

    /// Charges a turn, and returns its number.
    pub(super) fn start(&mut self, id: AccountId, share: Share, work: Work, now: Instant) -> u64 {
        let account = self.account(id, now);
        let start_time = account.virtual_time;
        account.virtual_time += work.cost() / u64::from(share.effective_weight());
        account.byte_ceiling.charge(work.bytes(), now);
        account.last_started_at = now;
        account.waiting_until = now;
        account.active_until = now + ACTIVITY_WINDOW.scaled();

        let number = account
            .turns
            .last_key_value()
            .map_or(0, |(last, _)| last + 1);
        let turn = RunningTurn {
            work,
            started_at: now,
            is_busy: false,
        };
        account.turns.insert(number, turn);
        self.virtual_time_min = self
            .virtual_time_min
            .max(start_time.saturating_sub(LAG_MAX));
        number
    }

    pub(super) fn mark_busy(&mut self, id: AccountId, number: u64, now: Instant) {
        if let Some(turn) = self.account(id, now).turns.get_mut(&number) {
            turn.is_busy = true;
            turn.started_at = now;
        }
    }

    pub(super) fn finish(&mut self, id: AccountId, number: u64, now: Instant) {
        let account = self.account(id, now);
        let busy_count = account.busy_turn_count(now);
        if busy_count >= account.held_slot_count(now) {
            account.held_slots = busy_count;
            account.held_until = now + SLOT_HOLD_TIME.scaled();
        }
        if let Some(turn) = account.turns.remove(&number) {
            account.reserve_slots(turn.work, now - turn.started_at, now);
        }
        account.active_until = now + ACTIVITY_WINDOW.scaled();
    }
}

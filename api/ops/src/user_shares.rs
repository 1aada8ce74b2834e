//! Divides a limited resource, such as connections or bytes of memory, among users.
//!
//! A user must leave one unit free for every seven that it holds. A lone user thus gets seven
//! eighths, and several stalled users still leave something for the next. Among waiting users, the
//! one who holds least is served first, and equal ones take turns.

use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::Arc;
use tokio::sync::oneshot;

const HELD_UNITS_PER_FREE_UNIT: usize = 7;

/// Identifies a holder. The default, `String`, is a
/// [`Requester::account_name`](crate::requester::Requester::account_name).
pub trait UserKey: Clone + Eq + Hash {}

impl<K: Clone + Eq + Hash> UserKey for K {}

/// A semaphore that no user can exhaust.
pub struct UserShares<K: UserKey = String>(Mutex<State<K>>);

struct State<K: UserKey> {
    free_units: usize,
    held_by_user: HashMap<K, usize>,
    /// One FIFO queue per waiting user, the least recently served first.
    queues: Vec<(K, VecDeque<Waiter<K>>)>,
}

struct Waiter<K: UserKey> {
    units: usize,
    sender: oneshot::Sender<UserShare<K>>,
}

/// Units that a user holds, released on drop.
pub struct UserShare<K: UserKey = String> {
    shares: Arc<UserShares<K>>,
    user: K,
    units: usize,
}

impl<K: UserKey> State<K> {
    fn held_units(&self, user: &K) -> usize {
        self.held_by_user.get(user).copied().unwrap_or(0)
    }

    fn allows(&self, user: &K, units: usize) -> bool {
        let held_units = self.held_units(user);
        self.free_units.checked_sub(units).is_some_and(|remaining| {
            held_units == 0 || (held_units + units) / HELD_UNITS_PER_FREE_UNIT <= remaining
        })
    }

    fn take(&mut self, shares: &Arc<UserShares<K>>, user: K, units: usize) -> UserShare<K> {
        self.free_units -= units;
        *self.held_by_user.entry(user.clone()).or_default() += units;
        UserShare {
            shares: shares.clone(),
            user,
            units,
        }
    }

    fn pop_next_waiter(&mut self) -> Option<(K, Waiter<K>)> {
        self.queues.retain_mut(|(_, queue)| {
            while queue.front().is_some_and(|head| head.sender.is_closed()) {
                queue.pop_front();
            }
            !queue.is_empty()
        });
        let (index, _) = self
            .queues
            .iter()
            .enumerate()
            .filter(|(_, (user, queue))| {
                queue
                    .front()
                    .is_some_and(|head| self.allows(user, head.units))
            })
            .min_by_key(|(_, (user, _))| self.held_units(user))?;
        let (user, mut queue) = self.queues.remove(index);
        let waiter = queue.pop_front()?;
        if !queue.is_empty() {
            self.queues.push((user.clone(), queue));
        }
        Some((user, waiter))
    }
}

impl<K: UserKey> UserShares<K> {
    /// Shares `total` units, or one if that is zero.
    pub fn with_reserve(total: usize) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State {
            free_units: total.max(1),
            held_by_user: HashMap::new(),
            queues: Vec::new(),
        })))
    }

    pub fn free_units(&self) -> usize {
        self.0.lock().free_units
    }

    /// Takes one unit. Returns `None` if the user already holds its whole share.
    pub fn try_acquire(self: &Arc<Self>, user: K) -> Option<UserShare<K>> {
        self.try_acquire_many(user, 1)
    }

    pub fn try_acquire_many(self: &Arc<Self>, user: K, units: usize) -> Option<UserShare<K>> {
        let mut state = self.0.lock();
        state
            .allows(&user, units)
            .then(|| state.take(self, user, units))
    }

    /// Waits for `units`. The caller must limit the wait, and should hold no units meanwhile. Cancel
    /// safe.
    pub async fn acquire_many(self: &Arc<Self>, user: K, units: usize) -> UserShare<K> {
        let receiver = {
            let mut state = self.0.lock();
            if state.queues.is_empty() && state.allows(&user, units) {
                return state.take(self, user, units);
            }
            let (sender, receiver) = oneshot::channel();
            let waiter = Waiter { units, sender };
            match state.queues.iter_mut().find(|(other, _)| *other == user) {
                Some((_, queue)) => queue.push_back(waiter),
                None => state.queues.push((user, [waiter].into())),
            }
            receiver
        };
        let mut wait = Wait {
            shares: self,
            receiver,
        };
        self.serve_waiters();
        match (&mut wait.receiver).await {
            Ok(share) => share,
            // A sender is dropped unused only after its receiver.
            Err(_) => std::future::pending().await,
        }
    }

    fn serve_waiters(self: &Arc<Self>) {
        loop {
            let mut state = self.0.lock();
            let Some((user, waiter)) = state.pop_next_waiter() else {
                return;
            };
            let share = state.take(self, user, waiter.units);
            // If the waiter was just cancelled, its share is dropped here, which takes the lock.
            drop(state);
            drop(waiter.sender.send(share));
        }
    }
}

/// Serves the requests behind a waiter that gives up.
struct Wait<'a, K: UserKey> {
    shares: &'a Arc<UserShares<K>>,
    receiver: oneshot::Receiver<UserShare<K>>,
}

impl<K: UserKey> Drop for Wait<'_, K> {
    fn drop(&mut self) {
        self.receiver.close();
        self.shares.serve_waiters();
    }
}

impl<K: UserKey> Drop for UserShare<K> {
    fn drop(&mut self) {
        let mut state = self.shares.0.lock();
        state.free_units += self.units;
        match state.held_by_user.get_mut(&self.user) {
            Some(units) if *units > self.units => *units -= self.units,
            _ => drop(state.held_by_user.remove(&self.user)),
        }
        if !state.queues.is_empty() {
            drop(state);
            self.shares.serve_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use futures::future::join_all;

    #[test]
    fn stalled_users_leave_units_for_the_next() {
        let shares = UserShares::with_reserve(1024);
        let take_all = |user| Vec::from_iter(std::iter::from_fn(|| shares.try_acquire(user)));
        let held_shares = ["a", "b", "c"].map(take_all);
        assert_eq!(held_shares.each_ref().map(Vec::len), [896, 112, 14]);
        assert!(shares.try_acquire("d").is_some());
        drop(held_shares);
        assert_eq!(take_all("a").len(), 896);
    }

    #[tokio::test]
    async fn user_who_holds_least_is_served_first() {
        let shares = UserShares::with_reserve(80);
        let _stalled = shares.acquire_many("a", 40).await;
        let finishing = shares.acquire_many("b", 35).await;
        let mut earlier = Box::pin(shares.acquire_many("a", 25));
        let mut later = Box::pin(shares.acquire_many("c", 25));
        assert!((&mut earlier).now_or_never().is_none());
        assert!((&mut later).now_or_never().is_none());
        assert!(shares.acquire_many("d", 5).now_or_never().is_some());
        drop(finishing);
        assert!((&mut earlier).now_or_never().is_none());
        drop(later.now_or_never().unwrap());
        assert!(earlier.now_or_never().is_some());
    }

    #[tokio::test]
    async fn waiting_users_take_turns() {
        let shares = UserShares::with_reserve(1);
        let first_share = shares.acquire_many('x', 1).await;
        let order = Mutex::new(String::new());
        let waiters = join_all("aaaabbc".chars().map(async |user| {
            let _share = shares.acquire_many(user, 1).await;
            order.lock().push(user);
        }));
        tokio::join!(biased; waiters, async { drop(first_share) });
        assert_eq!(*order.lock(), "abcabaa");
    }

    #[tokio::test]
    async fn cancelled_waiter_blocks_nobody_and_leaks_nothing() {
        let shares = UserShares::with_reserve(10);
        let mut oversized = Box::pin(shares.acquire_many("a", 11));
        let mut behind = Box::pin(shares.acquire_many("a", 3));
        assert!((&mut oversized).now_or_never().is_none());
        assert!((&mut behind).now_or_never().is_none());
        drop(oversized);
        assert_eq!(shares.free_units(), 7);
        drop(behind);
        assert_eq!(shares.free_units(), 10);
    }
}

//! Limits how many units of a shared resource, such as connections, one user may hold.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// Counts the units that each user holds, by
/// [`Requester::account_name`](crate::requester::Requester::account_name).
pub struct UserShares {
    counts_by_user: Mutex<HashMap<String, usize>>,
    per_user_max: usize,
}

/// One unit of a user's share, released on drop.
pub struct UserShare {
    shares: Arc<UserShares>,
    user: String,
}

impl UserShares {
    /// Keeps an eighth of `total` units from any one user, so that others can still be served.
    pub fn with_reserve(total: usize) -> Arc<Self> {
        Arc::new(Self {
            counts_by_user: Mutex::default(),
            per_user_max: (total - total / 8).max(1),
        })
    }

    /// Returns `None` if the user already holds its whole share.
    pub fn try_acquire(self: &Arc<Self>, user: String) -> Option<UserShare> {
        let mut counts_by_user = self.counts_by_user.lock();
        match counts_by_user.get_mut(&user) {
            Some(count) if *count >= self.per_user_max => return None,
            Some(count) => *count += 1,
            None => drop(counts_by_user.insert(user.clone(), 1)),
        }
        Some(UserShare {
            shares: self.clone(),
            user,
        })
    }
}

impl Drop for UserShare {
    fn drop(&mut self) {
        let mut counts_by_user = self.shares.counts_by_user.lock();
        match counts_by_user.get_mut(&self.user) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts_by_user.remove(&self.user)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_cannot_take_the_reserve() {
        let shares = UserShares::with_reserve(16);
        let acquire = |user: &str| shares.try_acquire(user.to_owned());
        let mut held_shares: Vec<_> = std::iter::from_fn(|| acquire("greedy")).collect();
        assert_eq!(held_shares.len(), 14);
        assert!(acquire("other").is_some());
        held_shares.pop();
        assert!(acquire("greedy").is_some());
    }
}

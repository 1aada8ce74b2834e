//! Tracks whose request each connection is serving. No user can take all of a gateway's
//! connections, and requests end soon after their credentials are revoked.

use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tenfour_metadata_client::api::Config;
use tenfour_ops::Backend;
use tenfour_ops::rejection::{Rejection, slow_down_with_reason};
use tenfour_ops::requester::Requester;
use tenfour_ops::user_shares::{UserShare, UserShares};
use tokio::sync::Notify;

/// A request is aborted if its credentials are invalid at two checks in a row. A short request thus
/// has time to finish, and to get a proper error.
const REVOCATION_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The requests in progress on all connections of one server.
pub struct ActiveRequests {
    shares: Arc<UserShares>,
    /// Closed connections are removed at each check.
    connections: Mutex<Vec<Weak<ConnectionUser>>>,
}

/// The user of one connection. It is in the extensions of each request.
pub struct ConnectionUser {
    shares: Arc<UserShares>,
    current_request: Mutex<Option<AdmittedUser>>,
    revocation: Notify,
}

struct AdmittedUser {
    requester: Requester,
    was_revoked_at_last_check: bool,
    _share: Option<UserShare>,
}

impl ActiveRequests {
    pub fn new(max_connections: usize) -> Self {
        Self {
            shares: UserShares::with_reserve(max_connections),
            connections: Mutex::default(),
        }
    }

    pub fn add_connection(&self) -> Arc<ConnectionUser> {
        let connection_user = Arc::new(ConnectionUser {
            shares: self.shares.clone(),
            current_request: Mutex::default(),
            revocation: Notify::new(),
        });
        self.connections
            .lock()
            .push(Arc::downgrade(&connection_user));
        connection_user
    }

    /// Aborts the requests whose credentials have been revoked. Never returns.
    pub async fn abort_revoked_requests(&self, backend: &dyn Backend) {
        loop {
            tokio::time::sleep(REVOCATION_CHECK_INTERVAL).await;
            let config = backend.config();
            self.connections.lock().retain(|connection_user| {
                let connection_user = connection_user.upgrade();
                connection_user
                    .inspect(|user| user.check(&config))
                    .is_some()
            });
        }
    }
}

impl ConnectionUser {
    /// Counts the current request against its user's share of the connections. Root has no limit.
    pub fn admit(&self, requester: &Requester, config: &Config) -> Result<(), Rejection> {
        self.finish_request();
        let share = self.shares.try_acquire(requester.account_name(config));
        if share.is_none() && !requester.is_root(config) {
            return Err(slow_down_with_reason(
                "this user has too many requests in progress on this gateway",
            ));
        }
        *self.current_request.lock() = Some(AdmittedUser {
            requester: requester.clone(),
            was_revoked_at_last_check: false,
            _share: share,
        });
        Ok(())
    }

    pub fn finish_request(&self) {
        self.current_request.lock().take();
    }

    /// Resolves when the connection must be closed, because its user has lost access.
    pub async fn wait_for_revocation(&self) {
        self.revocation.notified().await;
    }

    fn check(&self, config: &Config) {
        if let Some(user) = &mut *self.current_request.lock() {
            let is_revoked = user.requester.identity(config).is_err();
            if std::mem::replace(&mut user.was_revoked_at_last_check, is_revoked) && is_revoked {
                self.revocation.notify_one();
            }
        }
    }
}

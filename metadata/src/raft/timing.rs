//! Raft heartbeat and election timeouts.

use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// The actual gap between heartbeats can be up to 1.5 times this long.
    pub heartbeat_interval: Duration,
    /// A follower starts an election once the leader has been silent for `election_timeout_max`
    /// plus a random delay between `election_timeout_min` and `election_timeout_max`.
    pub election_timeout_min: Duration,
    /// See `election_timeout_min`.
    pub election_timeout_max: Duration,
}

impl Default for RaftTiming {
    /// With these values, a killed leader is replaced within 1.6 to 2.4 seconds.
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(250),
            election_timeout_min: Duration::from_millis(600),
            election_timeout_max: Duration::from_millis(1000),
        }
    }
}

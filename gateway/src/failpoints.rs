//! Failpoints in the PUT protocol, at which tests abort the process to check what a crash leaves
//! behind.
//!
//! With `TENFOUR_STOP_AT=NAME`, the process aborts the first time that it reaches the failpoint
//! NAME. With `NAME:3`, it aborts the third time. The variable is read once. If it is not set, a
//! failpoint costs one memory load.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// A stripe id has been allocated, from the range of ids that the gateway has leased. None of the
/// body has been received.
pub const LEASED: &str = "put.leased";
/// A stripe's bytes are in memory.
pub const RECEIVED: &str = "put.received";
/// A stripe is encoded.
pub const ENCODED: &str = "put.encoded";
/// A stripe's disks are chosen, and a receive buffer is reserved for each shard on its storage
/// node. Such a reservation is called a credit.
pub const CREDITED: &str = "put.credited";
/// Reached before each of the 14 shards is sent. With `put.sending:N`, the process aborts after it
/// has sent N - 1 shards.
pub const SENDING: &str = "put.sending";
/// All 14 shards of a stripe were sent.
pub const SENT: &str = "put.sent";
/// All 14 shards of a stripe are durable.
pub const DURABLE: &str = "put.durable";
/// The whole body was received and verified, but nothing is committed yet.
pub const VERIFIED: &str = "put.verified";
/// The commit was sent to the metadata service, which has not responded.
pub const COMMITTING: &str = "put.committing";
/// The commit succeeded, but the client has no response yet.
pub const COMMITTED: &str = "put.committed";

/// All failpoints, in protocol order.
pub const ALL_FAILPOINT_NAMES: [&str; 10] = [
    LEASED, RECEIVED, ENCODED, CREDITED, SENDING, SENT, DURABLE, VERIFIED, COMMITTING, COMMITTED,
];

struct ArmedFailpoint {
    name: String,
    hits_left: AtomicU64,
}

static ARMED_FAILPOINT: OnceLock<Option<ArmedFailpoint>> = OnceLock::new();

fn armed_failpoint() -> Option<&'static ArmedFailpoint> {
    ARMED_FAILPOINT
        .get_or_init(|| {
            std::env::var("TENFOUR_STOP_AT")
                .ok()
                .map(|text| parse_failpoint(&text))
        })
        .as_ref()
}

fn parse_failpoint(text: &str) -> ArmedFailpoint {
    let (name, hit_count) = text.rsplit_once(':').unwrap_or((text, "1"));
    ArmedFailpoint {
        name: name.to_owned(),
        hits_left: AtomicU64::new(hit_count.parse().unwrap_or(1).max(1)),
    }
}

/// Returns whether `TENFOUR_STOP_AT` names this failpoint.
pub fn is_armed(name: &str) -> bool {
    armed_failpoint().is_some_and(|failpoint| failpoint.name == name)
}

/// Counts a hit if `TENFOUR_STOP_AT` names this failpoint. Aborts the process once the configured
/// number of hits is reached.
pub fn trigger(name: &str) {
    let Some(failpoint) = armed_failpoint().filter(|failpoint| failpoint.name == name) else {
        return;
    };
    if failpoint.hits_left.fetch_sub(1, Ordering::Relaxed) == 1 {
        tracing::warn!(
            name,
            "TENFOUR_STOP_AT: failpoint reached; aborting the process"
        );
        std::process::abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failpoint_parses_with_or_without_count() {
        let failpoint = parse_failpoint("put.sending:3");
        assert_eq!(
            (failpoint.name.as_str(), failpoint.hits_left.into_inner()),
            ("put.sending", 3)
        );
        let failpoint = parse_failpoint("put.durable");
        assert_eq!(
            (failpoint.name.as_str(), failpoint.hits_left.into_inner()),
            ("put.durable", 1)
        );
    }

    #[test]
    fn failpoints_are_disabled_by_default() {
        assert!(ALL_FAILPOINT_NAMES.iter().all(|name| !is_armed(name)));
        ALL_FAILPOINT_NAMES.iter().for_each(|name| trigger(name));
    }
}

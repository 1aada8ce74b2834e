//! What an operator should know about this process's RDMA transport: faults of a device, limits
//! that clients have reached, and why a host that has an RDMA device uses TCP. Gateways and nodes
//! send their notices to the metadata service, and `tenfour status` shows them.

use crate::list_ports;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use tenfour_types::Notice;

/// How long a warning stays after its cause last occurred.
const WARNING_LIFETIME: Duration = Duration::from_mins(10);
/// Failed RDMA connections are retried several times within this period.
const PEER_FALLBACK_LIFETIME: Duration = Duration::from_mins(1);
const NOTICES_MAX: usize = 16;

/// Each notice and its expiry time, if it has one.
static NOTICES: Mutex<BTreeMap<Notice, Option<Instant>>> = Mutex::new(BTreeMap::new());

pub(crate) fn unexpired() -> Vec<Notice> {
    let mut notices = NOTICES.lock();
    remove_expired(&mut notices);
    notices.keys().cloned().collect()
}

/// Records a problem, and logs it unless it is already recorded.
pub fn warn(text: String) {
    let notice = Notice {
        is_warning: true,
        text,
    };
    if record(&notice, Some(WARNING_LIFETIME)) {
        tracing::warn!("{}", notice.text);
    }
}

/// Records why a listener or fabric of this process will not use its host's RDMA devices, if the host has any.
pub fn explain_unused_device(reason: impl Display) {
    explain_tcp(&reason, None);
}

/// Records why a connection does not use this host's RDMA devices, if the host has any.
pub(crate) fn explain_peer_fallback(reason: impl Display) {
    explain_tcp(&reason, Some(PEER_FALLBACK_LIFETIME));
}

fn explain_tcp(reason: &dyn Display, lifetime: Option<Duration>) {
    static HAS_DEVICE: LazyLock<bool> = LazyLock::new(|| !list_ports(Path::new("/")).is_empty());
    if *HAS_DEVICE {
        let text = format!("some traffic bypasses the host's RDMA device, because {reason}");
        record(
            &Notice {
                is_warning: false,
                text,
            },
            lifetime,
        );
    }
}

/// Returns whether the notice is new. Warnings and other notices have a limit each.
fn record(notice: &Notice, lifetime: Option<Duration>) -> bool {
    let mut notices = NOTICES.lock();
    remove_expired(&mut notices);
    let count = notices
        .keys()
        .filter(|other| other.is_warning == notice.is_warning)
        .count();
    let expiry = lifetime.map(|lifetime| Instant::now() + lifetime);
    (count < NOTICES_MAX || notices.contains_key(notice))
        && notices.insert(notice.clone(), expiry).is_none()
}

fn remove_expired(notices: &mut BTreeMap<Notice, Option<Instant>>) {
    notices.retain(|_, expiry| expiry.is_none_or(|expiry| Instant::now() < expiry));
}

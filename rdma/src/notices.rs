//! What an operator should know about this process's RDMA transport: faults of a device or path,
//! limits that clients have reached, and why a host that has an RDMA device uses TCP. Gateways and
//! nodes send their notices to the metadata service, and `tenfour status` shows them.

use crate::{Endpoint, list_ports};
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
/// Maximum number of endpoints that a warning about failed paths names.
const PATHS_NAMED_MAX: usize = 4;

/// Each notice and its expiry time, if it has one.
static NOTICES: Mutex<BTreeMap<Notice, Option<Instant>>> = Mutex::new(BTreeMap::new());

/// The cause and expiry time for each endpoint whose path has failed. They are kept apart from
/// `NOTICES`, which the paths to hundreds of nodes would fill.
static FAILED_PATHS: Mutex<BTreeMap<String, (String, Instant)>> = Mutex::new(BTreeMap::new());

pub(crate) fn unexpired() -> Vec<Notice> {
    let mut path_warnings = failed_path_warnings();
    let mut notices = NOTICES.lock();
    remove_expired(&mut notices);
    path_warnings.extend(notices.keys().cloned());
    path_warnings
}

/// Returns one warning for each cause of failed paths.
fn failed_path_warnings() -> Vec<Notice> {
    let mut failed_paths = FAILED_PATHS.lock();
    failed_paths.retain(|_, (_, expiry)| Instant::now() < *expiry);
    let mut endpoints_by_cause: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (endpoint, (cause, _)) in &*failed_paths {
        endpoints_by_cause.entry(cause).or_default().push(endpoint);
    }
    let to_warning = |(cause, mut endpoints): (&str, Vec<&str>)| {
        let unnamed_count = endpoints.len().saturating_sub(PATHS_NAMED_MAX);
        endpoints.truncate(PATHS_NAMED_MAX);
        let mut names = endpoints.join(", ");
        if unnamed_count > 0 {
            names = format!("{names} and {unnamed_count} more");
        }
        Notice {
            is_warning: true,
            text: format!("RDMA to {names} is suspended, because {cause}"),
        }
    };
    endpoints_by_cause.into_iter().map(to_warning).collect()
}

/// Records that the path to `endpoint` is not used for `suspension`. Logs it if the cause is new.
pub(crate) fn report_failed_path(endpoint: &Endpoint, cause: String, suspension: Duration) {
    let expiry = Instant::now() + suspension + WARNING_LIFETIME;
    let mut failed_paths = FAILED_PATHS.lock();
    let name = endpoint.to_string();
    if failed_paths.get(&name).is_none_or(|(old, _)| *old != cause) {
        tracing::warn!("RDMA to {endpoint} is suspended, because {cause}");
    }
    failed_paths.insert(name, (cause, expiry));
}

pub(crate) fn clear_failed_path(endpoint: &Endpoint) {
    if FAILED_PATHS.lock().remove(&endpoint.to_string()).is_some() {
        tracing::info!(%endpoint, "the RDMA path works again");
    }
}

/// Records a problem, and logs it unless it is already recorded.
pub fn warn(text: String) {
    record_warning(text, Some(WARNING_LIFETIME));
}

/// Like [`warn`], for a problem that lasts as long as the process.
pub(crate) fn warn_permanently(text: String) {
    record_warning(text, None);
}

fn record_warning(text: String, lifetime: Option<Duration>) {
    let notice = Notice {
        is_warning: true,
        text,
    };
    if record(&notice, lifetime) {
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

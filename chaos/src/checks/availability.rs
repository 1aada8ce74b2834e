//! Checks availability (invariant I7 in `docs/TESTING.md`).
//!
//! The fault budget is the set of concurrent faults that the store must tolerate. While the faults
//! stay within the budget, requests through a healthy gateway must succeed. A failed request is
//! therefore excused only if its gateway was still recovering from a fault, or if the faults
//! exceeded the budget.
//!
//! An endpoint is a connection to one gateway over one protocol. After all faults have ended, a
//! final read pass must read all data through every endpoint. A final write pass must store an
//! object through each of them.

use crate::checks::Violation;
use crate::faults::InjectedFault;
use crate::load::endpoint::Endpoint;
use crate::load::history::{Action, Condition, OperationRecord, Outcome};
use crate::load::value::Value;
use crate::load::versioned;
use crate::load::workload::{HistoryRecorder, WorkloadClient, unversioned_keys};
use crate::schedule::FaultKind;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time after the last fault within which all requests must be served again.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum time for which the final read and write passes retry each request. This applies even
/// after the deadline of the whole pass.
const REQUEST_RETRY_TIME_MIN: Duration = Duration::from_secs(10);
/// Time after a fault during which the affected process may still fail requests. It is this long
/// because the supervisor waits several seconds before it restarts a process that has exited twice.
const RESTART_GRACE_US: u64 = 25_000_000;
/// Like `RESTART_GRACE_US`, but for `FaultKind::CrashGatewayAtFailpoint`, which restarts the
/// gateway twice. The first restart arms a failpoint. The second follows the gateway's exit at that
/// failpoint.
const DOUBLE_RESTART_GRACE_US: u64 = 60_000_000;
/// If a fault exceeds the fault budget, any gateway may fail requests for this long afterwards.
const OUTAGE_GRACE_US: u64 = 40_000_000;
/// Clients with this id or higher are exempt from the availability check. They either connect
/// through a proxy that injects network faults, or are not part of the regular workload.
pub const FIRST_EXEMPT_CLIENT_ID: u16 = 900;
/// First client ids of the final read pass and the final write pass. Each pass uses one client per
/// endpoint.
const FIRST_READER_ID: u16 = 1000;
const FIRST_WRITER_ID: u16 = 1500;
/// Delay between retries in the final passes.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Finds the failed requests that no fault explains. If there are any, returns one violation with
/// their number and a description of the first failure.
pub fn check_availability(
    history: &[OperationRecord],
    faults: &[InjectedFault],
) -> Option<Violation> {
    let is_failure = |record: &&OperationRecord| {
        record.client < FIRST_EXEMPT_CLIENT_ID
            && !matches!(record.action, Action::Expire(_))
            && matches!(record.outcome, Outcome::Failed(_) | Outcome::Unknown(_))
    };
    let unexplained_failures: Vec<&OperationRecord> = history
        .iter()
        .filter(is_failure)
        .filter(|record| !is_explained_by_fault(record, faults))
        .collect();
    let first_failure = unexplained_failures
        .iter()
        .min_by_key(|record| record.start_us)?;
    let text = format!(
        "{} requests to healthy gateways failed; the first was {} {} via endpoint {}, with \
         outcome {:?}",
        unexplained_failures.len(),
        first_failure.action.kind_name(),
        first_failure.key,
        first_failure.endpoint,
        first_failure.outcome
    );
    Some(Violation {
        invariant: "I7",
        text,
        at: first_failure.start_us,
    })
}

fn is_explained_by_fault(record: &OperationRecord, faults: &[InjectedFault]) -> bool {
    is_gateway_faulted(record, faults)
        || overlaps_fault_or_recovery(
            record,
            faults.iter().filter(|fault| fault.kind.causes_outage()),
        )
}

/// Whether a fault hit the request's gateway, and the gateway may not have recovered by the time of
/// the request.
pub fn is_gateway_faulted(record: &OperationRecord, faults: &[InjectedFault]) -> bool {
    let gateway_name = record.endpoint.split(' ').next().unwrap_or_default();
    overlaps_fault_or_recovery(
        record,
        faults.iter().filter(|fault| fault.victim == gateway_name),
    )
}

/// Whether the request overlaps one of these faults or its recovery period.
fn overlaps_fault_or_recovery<'a>(
    record: &OperationRecord,
    faults: impl Iterator<Item = &'a InjectedFault>,
) -> bool {
    faults.filter(|fault| fault.was_injected).any(|fault| {
        let grace_us = match fault.kind {
            FaultKind::CrashGatewayAtFailpoint => DOUBLE_RESTART_GRACE_US,
            kind if kind.causes_outage() => OUTAGE_GRACE_US,
            _ => RESTART_GRACE_US,
        };
        fault.at <= record.end_us && record.start_us <= fault.until + grace_us
    })
}

/// Reads and lists every key and version through every endpoint. Returns the number of successful
/// reads, and a violation for each read that still failed at its deadline.
pub async fn verify_all_data_readable(
    endpoints: &[Endpoint],
    history_recorder: &HistoryRecorder,
    seed: u64,
) -> (usize, Vec<Violation>) {
    let mut successful_read_count = 0;
    let mut violations = Vec::new();
    let pass_deadline = Instant::now() + RECOVERY_TIMEOUT;
    for (endpoint_index, endpoint) in (0..).zip(endpoints) {
        let mut reader = WorkloadClient::new(
            FIRST_READER_ID + endpoint_index,
            endpoint.clone(),
            history_recorder.clone(),
            seed,
        );
        let get_actions = unversioned_keys().into_iter().map(|key| (key, Action::Get));
        let mut pending_reads: VecDeque<(String, Action)> =
            get_actions.chain([(String::new(), Action::List)]).collect();
        if endpoint.versioned_bucket.is_some() {
            pending_reads.extend(
                versioned::versioned_keys()
                    .into_iter()
                    .map(|key| (key, Action::Get)),
            );
            pending_reads.extend(
                [Action::ListLatest, Action::ListVersions].map(|action| (String::new(), action)),
            );
        }
        while let Some((key, action)) = pending_reads.pop_front() {
            let deadline = pass_deadline.max(Instant::now() + REQUEST_RETRY_TIME_MIN);
            match retry_until_deadline(&mut reader, &key, |_| action.clone(), deadline).await {
                Ok(outcome) => {
                    successful_read_count += 1;
                    pending_reads.extend(reads_of_listed_versions(outcome));
                }
                Err(violation) => violations.push(violation),
            }
        }
    }
    (successful_read_count, violations)
}

/// If `outcome` is a version listing, returns a read action for each listed version.
fn reads_of_listed_versions(outcome: Outcome) -> Vec<(String, Action)> {
    let Outcome::ListedVersions(listed_versions) = outcome else {
        return Vec::new();
    };
    let known_versions = listed_versions
        .into_iter()
        .filter(|entry| entry.version != Value::default());
    known_versions
        .map(|entry| (entry.key, Action::GetVersion(entry.version)))
        .collect()
}

/// Stores an object through every endpoint, since a cluster that can only serve reads has not fully
/// recovered. Returns a violation for each write that did not succeed in time.
pub async fn verify_endpoints_accept_writes(
    endpoints: &[Endpoint],
    history_recorder: &HistoryRecorder,
    seed: u64,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    let pass_deadline = Instant::now() + RECOVERY_TIMEOUT;
    for ((endpoint_index, endpoint), key) in
        (0..).zip(endpoints).zip(unversioned_keys().iter().cycle())
    {
        let mut writer = WorkloadClient::new(
            FIRST_WRITER_ID + endpoint_index,
            endpoint.clone(),
            history_recorder.clone(),
            seed,
        );
        let make_put = |writer: &mut WorkloadClient| writer.new_small_put_action(Condition::None);
        violations.extend(
            retry_until_deadline(
                &mut writer,
                key,
                make_put,
                pass_deadline.max(Instant::now() + REQUEST_RETRY_TIME_MIN),
            )
            .await
            .err(),
        );
    }
    violations
}

/// Retries an action until it succeeds or the deadline passes.
async fn retry_until_deadline(
    client: &mut WorkloadClient,
    key: &str,
    mut make_action: impl FnMut(&mut WorkloadClient) -> Action,
    deadline: Instant,
) -> Result<Outcome, Violation> {
    loop {
        let action = make_action(client);
        match client.perform_and_record(key, action.clone()).await {
            Outcome::Failed(_) | Outcome::Unknown(_) if Instant::now() < deadline => {
                sleep(RETRY_DELAY).await;
            }
            Outcome::Failed(reason) | Outcome::Unknown(reason) => {
                let text = format!(
                    "{} {key} via endpoint {}: {reason}",
                    action.kind_name(),
                    client.endpoint.name
                );
                return Err(Violation::new("I7", text));
            }
            outcome => return Ok(outcome),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::sent::VersionRegistry;

    #[test]
    fn failure_is_tolerated_only_during_gateway_fault_or_outage() {
        let failed_record = |endpoint_name: &str, start_us| OperationRecord {
            client: 1,
            endpoint: endpoint_name.to_owned(),
            key: "k".to_owned(),
            action: Action::Get,
            start_us,
            end_us: start_us + 10,
            outcome: Outcome::Failed("injected failure".to_owned()),
        };
        let injected_fault = |kind: FaultKind, victim_name: &str| InjectedFault {
            kind,
            victim: victim_name.to_owned(),
            at: 1_000_000,
            until: 1_000_000,
            note: String::new(),
            was_injected: true,
        };
        let is_violation = |endpoint_name, start_us, fault| {
            check_availability(&[failed_record(endpoint_name, start_us)], &[fault]).is_some()
        };
        assert!(!is_violation(
            "gateway-1 http",
            2_000_000,
            injected_fault(FaultKind::KillGateway, "gateway-1")
        ));
        assert!(is_violation(
            "gateway-2 http",
            2_000_000,
            injected_fault(FaultKind::KillGateway, "gateway-1")
        ));
        assert!(is_violation(
            "gateway-1 http",
            40_000_000,
            injected_fault(FaultKind::KillGateway, "gateway-1")
        ));
        assert!(is_violation(
            "gateway-1 http",
            2_000_000,
            injected_fault(FaultKind::KillNode, "node-01")
        ));
        assert!(!is_violation(
            "gateway-1 http",
            2_000_000,
            injected_fault(FaultKind::KillMany, "node-01")
        ));
        let exempt_client_record = OperationRecord {
            client: 2000,
            ..failed_record("gateway-1 http", 1)
        };
        assert!(check_availability(&[exempt_client_record], &[]).is_none());
    }

    #[tokio::test]
    async fn write_that_never_succeeds_is_a_violation() {
        // The listener is dropped immediately, so the port is closed.
        let closed_address = std::net::TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        let address = format!("http://{closed_address}");
        let endpoint = Endpoint::open("gateway-1".to_owned(), &address, VersionRegistry::default())
            .await
            .unwrap();
        let mut writer =
            WorkloadClient::new(FIRST_WRITER_ID, endpoint, HistoryRecorder::default(), 1);
        let make_put = |writer: &mut WorkloadClient| writer.new_small_put_action(Condition::None);
        let violation = retry_until_deadline(&mut writer, "hot/0", make_put, Instant::now())
            .await
            .unwrap_err();
        assert!(
            violation.invariant == "I7"
                && violation
                    .text
                    .starts_with("PUT hot/0 via endpoint gateway-1: "),
            "{violation:?}"
        );
    }
}

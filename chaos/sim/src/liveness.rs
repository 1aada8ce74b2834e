//! The checks of `--permanent`, in which faults never end (invariant I16 in `docs/TESTING.md`). The
//! healthy majority must still serve every request, and restore every stripe.

use std::time::Duration;
use tenfour_chaos::checks::Violation;
use tenfour_chaos::checks::convergence::{REPAIR_TIMEOUT, StripeTable};
use tenfour_chaos::load::endpoint::Endpoint;
use tenfour_chaos::load::history::Outcome;
use tenfour_chaos::load::workload::{HistoryRecorder, WorkloadClient};
use tenfour_chaos::schedule::is_small_cluster;
use tenfour_metadata_client::Metadata;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// Time after the load in which the cluster must have adapted to the faults.
pub const SETTLE_TIME: Duration = Duration::from_secs(20);
const LOAD_DURATION: Duration = Duration::from_millis(500);
const FIRST_CLIENT_ID: u16 = 500;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a client on every gateway, without retries. None of its requests may fail.
pub async fn verify_service(
    endpoints: &[Endpoint],
    recorder: &HistoryRecorder,
    seed: u64,
) -> Option<Violation> {
    let client_ids = FIRST_CLIENT_ID..FIRST_CLIENT_ID + endpoints.len() as u16;
    let mut clients = JoinSet::new();
    for (client_id, endpoint) in client_ids.clone().zip(endpoints) {
        let client = WorkloadClient::new(client_id, endpoint.clone(), recorder.clone(), seed);
        clients.spawn_local(
            client
                .with_max_object_bytes(1 << 20)
                .run(Instant::now() + LOAD_DURATION),
        );
    }
    clients.join_all().await;
    let failure = recorder.records().into_iter().find(|record| {
        client_ids.contains(&record.client)
            && matches!(record.outcome, Outcome::Failed(_) | Outcome::Unknown(_))
    })?;
    let text = format!(
        "a request through {} still fails {} s after the faults began: {:?} -> {:?}",
        failure.endpoint,
        SETTLE_TIME.as_secs(),
        failure.action,
        failure.outcome
    );
    Some(Violation::new("I16", text))
}

/// Waits until every stripe has all its shards on usable disks. A small cluster has no nodes to
/// spare for that.
pub async fn verify_convergence(metadata: &Metadata) -> Option<Violation> {
    let deadline = Instant::now() + REPAIR_TIMEOUT;
    loop {
        let problem = match StripeTable::read(metadata).await {
            Ok(table) if is_small_cluster(table.map.nodes.len()) => return None,
            Ok(StripeTable { map, rows }) => {
                let rows = rows.iter();
                match rows
                    .filter(|row| map.redundancy(row).missing_count > 0)
                    .count()
                {
                    0 => return None,
                    count => format!("{count} stripes still lack shards"),
                }
            }
            Err(error) => format!("{error:#}"),
        };
        if Instant::now() > deadline {
            return Some(Violation::new("I16", problem));
        }
        sleep(POLL_INTERVAL).await;
    }
}

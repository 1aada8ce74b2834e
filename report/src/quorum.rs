//! Explains an outage of the metadata service. Each replica reports its own status without a
//! majority, so this works when nothing else does.

use std::collections::BTreeMap;
use std::time::Duration;
use tenfour_metadata_client::{GroupStatus, Metadata, MetadataError, MetadataStatus};
use tenfour_types::{MetaGroupId, Scaled};
use thiserror::Error;

/// Longer than an election. It leaves time to query the replicas within the ten seconds of
/// `status --check`.
const DIAGNOSIS_DELAY: Duration = Duration::from_secs(5);

/// Metadata group 0 cannot serve requests. The text contains the replicas' addresses.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum Outage {
    #[error("no majority of the metadata replicas responded: {0}")]
    NoMajority(String),
    #[error("no metadata replica is the leader, so check the links between them: {0}")]
    NoLeader(String),
}

impl Outage {
    /// Queries the replicas. `metadata` need not be connected.
    pub async fn detect(metadata: &Metadata) -> Option<Self> {
        match metadata.status().await {
            Ok(status) => Self::from_status(&status),
            Err(MetadataError::Unavailable(reason)) => Some(Self::NoMajority(reason)),
            Err(_) => None,
        }
    }

    pub(crate) fn from_status(status: &MetadataStatus) -> Option<Self> {
        let group = MetaGroupId(0);
        let group_status = status.group_status(group);
        if !group_status.is_some_and(|group_status| has_majority(status, group_status)) {
            return Some(Self::NoMajority(describe_replicas(status)));
        }
        // A leader that this process cannot reach still serves it through a follower.
        let mut views = status
            .replicas
            .iter()
            .flat_map(|(_, replica)| &replica.groups);
        let has_leader = views.any(|view| view.group == group && view.leader_id.is_some());
        (!has_leader).then(|| Self::NoLeader(describe_replicas(status)))
    }
}

/// Runs `request`, which needs the metadata service. If it takes long because of an outage, gives
/// up before the request's own timeout, whose error would not say which replicas run.
pub async fn unless_outage<T>(
    metadata: &Metadata,
    request: impl Future<Output = T>,
) -> Result<T, Outage> {
    let outage = async {
        loop {
            tokio::time::sleep(DIAGNOSIS_DELAY.scaled()).await;
            // On an overloaded machine, running replicas can miss one status request.
            if Outage::detect(metadata).await.is_some()
                && let Some(outage) = Outage::detect(metadata).await
            {
                return outage;
            }
        }
    };
    tokio::select! {
        biased;
        response = request => Ok(response),
        outage = outage => Err(outage),
    }
}

/// Whether most of the group's voters respond, even if some of them lag.
pub(crate) fn has_majority(status: &MetadataStatus, group: &GroupStatus) -> bool {
    let (current_count, lagging_count) = status.count_current_and_lagging_voters(group);
    2 * (current_count + lagging_count) > group.voters.len()
}

/// Lists the replicas that run, and the addresses at which none responds.
pub(crate) fn describe_replicas(status: &MetadataStatus) -> String {
    // A replica with several addresses responds at each.
    let replicas: BTreeMap<u64, String> = status
        .replicas
        .iter()
        .map(|(address, replica)| {
            let id = replica.replica_id;
            (id, format!("replica {id} at {address}"))
        })
        .collect();
    let verb = if replicas.len() == 1 { "is" } else { "are" };
    let running = Vec::from_iter(replicas.into_values()).join(", ");
    let addresses = status.unreachable_addresses.iter();
    let silent = Vec::from_iter(addresses.map(ToString::to_string)).join(", ");
    if silent.is_empty() {
        format!("{running} {verb} running")
    } else {
        format!("{running} {verb} running, but none responds at {silent}")
    }
}

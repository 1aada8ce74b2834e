//! Admin endpoints that report the metadata service's replicas and backups, and how the cluster was
//! deployed.

use crate::response::ApiError;
use serde::Serialize;
use serde_json::{Value, json};
use tenfour_metadata_client::{Metadata, MetadataStatus};
use tenfour_report::ReportError;
use tenfour_report::backups::KeptBackups;

/// How this gateway was deployed. The web console uses this to suggest which commands to run and
/// which files to edit. The console assumes that the cluster's other processes were deployed in the
/// same way.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Deployment {
    /// Started by `tenfour up` in `directory`.
    Local { directory: String },
    /// All hosts share one configuration file.
    SharedFile { file: String },
    /// Each process has its own configuration file. `file` is the gateway's file.
    SeparateFiles { file: String },
    /// Deployed by the Helm chart. `pod` is the gateway's pod.
    Kubernetes { pod: String },
    /// Not known, for example because the gateway is embedded in another program.
    #[default]
    Unknown,
}

/// Returns the metadata replicas and the restorable backups. The backups are listed newest first.
pub async fn replicas_and_backups(metadata: &Metadata) -> Result<Value, ApiError> {
    let (status, backups) = tokio::try_join!(metadata.status(), KeptBackups::fetch(metadata))
        .map_err(ReportError::from)?;
    let backups_json = backups.restorable.retained.iter().rev().map(|backup| json!({ "number": backup.number, "taken_ms": backup.taken_ms, "bytes": backup.bytes }));
    Ok(json!({ "replicas": replicas_json(&status), "backups": backups_json.collect::<Vec<_>>() }))
}

fn replicas_json(status: &MetadataStatus) -> Vec<Value> {
    let responding_replicas = status.replicas.iter().map(|(address, replica_status)| {
        let raft_groups_json = replica_status.groups.iter().map(|group_status| {
            let authoritative_status = status.group_status(group_status.group).unwrap_or(group_status);
            json!({
                "group": group_status.group.0,
                "leader": status.leader_id(group_status.group) == Some(replica_status.replica_id),
                "voter": authoritative_status.voters.contains(&replica_status.replica_id),
                "entries_behind": authoritative_status.applied_index.saturating_sub(group_status.applied_index),
            })
        });
        json!({ "id": replica_status.replica_id, "address": address.to_string(), "groups": raft_groups_json.collect::<Vec<_>>() })
    });
    let unreachable_replicas = status
        .unreachable_addresses
        .iter()
        .map(|address| json!({ "id": null, "address": address.to_string(), "groups": [] }));
    responding_replicas.chain(unreachable_replicas).collect()
}

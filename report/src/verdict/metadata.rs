//! Health checks of the metadata replicas.

use super::{Finding, Severity, join_with_commas};
use crate::links::describe_low_metadata_disks;
use crate::model::ClusterHealth;
use crate::quorum::describe_replicas;
use crate::racks::RackTolerance;

pub(super) fn check_replicas(health: &ClusterHealth) -> Option<Finding> {
    let replicas = &health.metadata_status;
    let unreachable_text = join_with_commas(&replicas.unreachable_addresses);
    let is_up_to_date = health.are_all_replicas_up_to_date();
    let (severity, text) = match (replicas.tolerated_failures(), unreachable_text.is_empty()) {
        (None, _) => (
            Severity::Critical,
            format!(
                "A metadata group has no majority of its replicas: {}.",
                describe_replicas(replicas)
            ),
        ),
        _ if !health.unavailable_groups.is_empty() => (
            Severity::Critical,
            format!(
                "Metadata groups are not responding ({}): requests for their objects fail.",
                join_with_commas(&health.unavailable_groups)
            ),
        ),
        (Some(0), false) => (
            Severity::Critical,
            format!(
                "The cluster cannot tolerate another metadata replica failure: {unreachable_text} \
                 is not responding."
            ),
        ),
        (Some(0), true) => {
            let reason = if is_up_to_date {
                "it has fewer than three replicas"
            } else {
                "a replica is still catching up"
            };
            let text = format!("The cluster cannot tolerate a metadata replica failure: {reason}.");
            (Severity::Warning, text)
        }
        (Some(_), false) => (
            Severity::Warning,
            format!("A metadata replica is not responding: {unreachable_text}."),
        ),
        (Some(_), true) if is_up_to_date => return None,
        (Some(_), true) => (
            Severity::Warning,
            "A metadata replica is catching up.".to_owned(),
        ),
    };
    Some((severity, text))
}

pub(super) fn check_space(health: &ClusterHealth) -> Option<Finding> {
    let low_disks = describe_low_metadata_disks(&health.status.links);
    let severity = match health.is_metadata_full() {
        _ if low_disks.is_empty() => return None,
        true => Severity::Critical,
        false => Severity::Warning,
    };
    let text = format!(
        "A metadata disk is low on space ({}): free or add space.",
        low_disks.join(", ")
    );
    Some((severity, text))
}

pub(super) fn describe_shared_rack(health: &ClusterHealth) -> Option<String> {
    let racks = RackTolerance::of(health).filter(RackTolerance::has_concentrated_replicas)?;
    Some(format!(
        "most metadata replicas are in rack {:?}, so its loss would stop the cluster: move replicas \
         to other racks",
        racks.essential_for_metadata.first()?
    ))
}

//! Warnings for a new cluster that is too small to survive a failure.

use tenfour_placement::Tolerance;

/// Returns one warning for each kind of failure (host, metadata replica) that the cluster cannot
/// survive. `replica_count` is the number of metadata replicas, if known.
pub fn fault_tolerance_warnings(tolerance: Tolerance, replica_count: Option<usize>) -> Vec<String> {
    let mut warnings = Vec::new();
    if tolerance.nodes == 0 {
        let disk_tolerance_text = match tolerance.disks {
            0 => "It does not survive the loss of a disk either".to_owned(),
            1 => "It survives the loss of any 1 disk".to_owned(),
            disk_count => format!("It survives the loss of any {disk_count} disks"),
        };
        warnings.push(format!(
            "warning: this cluster does not survive the loss of a host. For host fault tolerance, \
             run storage nodes on at least two hosts, or at least four if the cluster's feature \
             level is below 4. {disk_tolerance_text}."
        ));
    }
    if let Some(replica_count @ 1..=2) = replica_count {
        warnings.push(format!(
            "warning: the metadata does not survive the loss of a replica or its disk. Fault \
             tolerance requires three metadata replicas, and this cluster has {replica_count}."
        ));
    }
    warnings
}

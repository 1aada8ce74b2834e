//! Warnings for a new cluster that is too small to survive a failure.

use tenfour_placement::{ClusterMap, Tolerance};
use tenfour_types::level::{Level, SHORTENED_STRIPES_LEVEL};

/// Returns a warning if the cluster cannot survive the loss of a host, and another if it cannot
/// survive the loss of a metadata replica. `replica_count` is the number of metadata replicas, if
/// known.
pub fn fault_tolerance_warnings(
    tolerance: Tolerance,
    replica_count: Option<usize>,
    feature_level: Level,
) -> Vec<String> {
    let mut warnings = Vec::new();
    if tolerance.node_losses == 0 {
        let disk_tolerance_text = match tolerance.disk_losses {
            0 => "It does not survive the loss of a disk either".to_owned(),
            1 => "It survives the loss of any 1 disk".to_owned(),
            disk_count => format!("It survives the loss of any {disk_count} disks"),
        };
        let min_host_count = if feature_level >= SHORTENED_STRIPES_LEVEL {
            "two"
        } else {
            "four"
        };
        warnings.push(format!(
            "warning: this cluster does not survive the loss of a host. For host fault tolerance, \
             run storage nodes on at least {min_host_count} hosts. {disk_tolerance_text}."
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

/// Returns a warning if the nodes are on several hosts, but on too few to survive the loss of one.
pub fn shared_hosts_warning(map: &ClusterMap) -> Option<String> {
    (map.has_shared_hosts() && map.host_count() > 1 && !map.has_enough_hosts()).then(|| {
        "warning: this cluster does not survive the loss of a host. Nodes that share hosts must be \
         on at least three."
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recommended_host_count_depends_on_feature_level() {
        for (feature_level, expected_text) in [
            (Level::FIRST, "four hosts"),
            (SHORTENED_STRIPES_LEVEL, "two hosts"),
        ] {
            let warnings =
                fault_tolerance_warnings(Tolerance::default(), None, feature_level).concat();
            assert!(warnings.contains(expected_text), "{warnings}");
        }
    }
}

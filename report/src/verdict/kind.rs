//! The kinds of finding. The exporter serves one series for each, and a test requires an alert on
//! each series in `deploy/prometheus/tenfour.rules.yml`.

/// Defines the enum together with `ALL`, so that no kind can be missing from it.
macro_rules! finding_kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal,)*) => {
        /// The subject of a finding. Equally severe findings are reported in this order.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum FindingKind {
            $($(#[$doc])* $kind,)*
        }

        impl FindingKind {
            pub const ALL: &'static [Self] = &[$(Self::$kind,)*];

            /// Returns the name in metrics and JSON. Alerts depend on it, so it must not change.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }
        }
    };
}

finding_kinds! {
    /// Nodes and disks in service, and how many more may be lost.
    Nodes = "nodes",
    WritesFail = "writes_fail",
    MetadataReplicas = "metadata_replicas",
    MetadataSpace = "metadata_space",
    UnrestorableBackup = "backups",
    ClonedNode = "cloned_node",
    /// A disk went back in time or has a torn record, and repair has not checked it yet.
    UnverifiedDisk = "unverified_disk",
    BrokenLink = "broken_link",
    WrongClock = "wrong_clock",
    JobPaused = "job_paused",
    JobFailing = "job_failing",
    JobPanicked = "job_panicked",
    Maintenance = "maintenance",
    RepairStalled = "repair_stalled",
    /// A process warns about its own limits or devices.
    ProcessWarning = "process_warning",
    MetadataRack = "metadata_rack",
    Space = "space",
    SlowDisk = "slow_disk",
    SilentGateway = "silent_gateway",
    StripesNotCounted = "stripes_not_counted",
    DamagedShards = "damaged_shards",
    WideStripes = "wide_stripes",
    CollectionSuspended = "collection_suspended",
    Events = "events",
    Replication = "replication",
    Import = "import",
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_kind_has_an_alert_and_is_documented() {
        let read = |path: &str| {
            std::fs::read_to_string(format!("{}/../{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
        };
        let rules = read("deploy/prometheus/tenfour.rules.yml");
        let kinds_with_alerts: BTreeSet<&str> = rules
            .lines()
            .filter_map(|line| {
                let expression = line.trim().strip_prefix("expr: ")?;
                let rest = expression.strip_prefix("tenfour_health_finding{kind=\"")?;
                Some(rest.split_once("\"} > 0")?.0)
            })
            .collect();
        let kinds: BTreeSet<&str> = FindingKind::ALL.iter().map(|kind| kind.name()).collect();
        assert_eq!(kinds.len(), FindingKind::ALL.len(), "names must be unique");
        assert_eq!(kinds, kinds_with_alerts);
        let manual = read("docs/operations/monitoring.md");
        for kind in kinds {
            assert!(manual.contains(&format!("| `{kind}` |")), "{kind}");
        }
    }
}

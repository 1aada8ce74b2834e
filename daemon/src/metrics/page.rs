//! Builds the metrics page for one scrape. Metric names follow Prometheus conventions: they use
//! base units, and counters end in `_total`.
//!
//! In metric names and labels, "target" means a disk. The exception is the event metrics, where it
//! means a destination for bucket notifications.

use crate::report::counters::Counters;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::time::{SystemTime, UNIX_EPOCH};
use tenfour_metadata_client::FlushWait;
use tenfour_metadata_client::api::BackupCatalog;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::index::EventBacklog;
use tenfour_metadata_client::api::links::DiskSpace;
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_report::imports::ImportStatus;
use tenfour_report::lifecycle::LifecycleProgress;
use tenfour_report::model::ClusterHealth;
use tenfour_report::racks::RackTolerance;
use tenfour_report::replication::{BucketReplicationStatus, ReplicationByBucket};
use tenfour_report::space::{SpaceUsage, free_object_capacity};
use tenfour_report::usage::BucketUsageReport;
use tenfour_report::verdict::{FindingKind, Severity, Verdict};

pub(super) type Labels = Vec<(&'static str, String)>;
type GaugeFamily = Family<Labels, Gauge<f64, AtomicU64>>;
type CounterFamily = Family<Labels, Counter<f64, AtomicU64>>;

/// The metrics of one scrape.
#[derive(Default)]
pub struct MetricsPage(pub(super) Registry);

impl MetricsPage {
    /// Encodes the page in the OpenMetrics text format.
    pub fn into_text(self) -> String {
        let mut text = String::new();
        // Writing to a `String` cannot fail.
        let _ = encode(&mut text, &self.0);
        text
    }

    pub(super) fn add_gauges(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (Labels, f64)>,
    ) {
        let family = GaugeFamily::default();
        for (labels, value) in samples {
            family.get_or_create(&labels).set(value);
        }
        self.0.register(format!("tenfour_{name}"), help, family);
    }

    fn add_gauge(&mut self, name: &str, help: &str, value: f64) {
        self.add_gauges(name, help, [(Vec::new(), value)]);
    }

    /// Adds a counter family. The encoder appends `_total` to `name`.
    pub(super) fn add_counters(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (Labels, f64)>,
    ) {
        let family = CounterFamily::default();
        for (labels, value) in samples {
            family.get_or_create(&labels).inc_by(value);
        }
        self.0.register(format!("tenfour_{name}"), help, family);
    }

    /// Adds a gauge that shows whether the metadata service responded. If it did not, also reports
    /// the cluster's health as critical.
    pub fn add_metadata_up(&mut self, is_up: bool) {
        let help = "1 if the metadata service responded to this scrape; otherwise only gateway metrics \
             are present";
        self.add_gauge("metadata_answers", help, f64::from(u8::from(is_up)));
        if !is_up {
            self.add_health_state(Severity::Critical);
            let kinds = [FindingKind::WritesFail, FindingKind::MetadataReplicas];
            self.add_findings(&kinds, &|_| Severity::Critical);
        }
    }

    fn add_findings(
        &mut self,
        kinds: &[FindingKind],
        severity_of: &dyn Fn(FindingKind) -> Severity,
    ) {
        let samples = kinds.iter().map(|kind| {
            let labels = vec![("kind", kind.name().to_owned())];
            (labels, f64::from(severity_of(*kind) as u8))
        });
        let help = "The worst finding of each kind that `tenfour status` reports: 0 none, 1 warning, 2 critical";
        self.add_gauges("health_finding", help, samples);
    }

    fn add_health_state(&mut self, severity: Severity) {
        let help = "The health that `tenfour status` reports: 0 ok, 1 warning, 2 critical";
        self.add_gauge("health_state", help, f64::from(severity as u8));
    }

    /// Adds all metrics that are computed from the cluster's `ClusterHealth`.
    pub fn add_health(&mut self, health: &ClusterHealth) {
        let verdict = Verdict::new(health);
        self.add_health_state(verdict.worst_severity);
        self.add_findings(FindingKind::ALL, &|kind| verdict.severity_of(kind));
        self.add_node_metrics(&health.status, &health.effective_map);
        self.add_disk_usage(&health.status);
        self.add_disk_io_metrics(&health.status);
        self.add_event_backlogs(&health.event_backlogs);
        if let Some(replication) = &health.replication {
            self.add_replication(replication);
        }
        self.add_imports(&health.imports);
        self.add_fault_tolerance(health);
        self.add_partial_failures(health);
    }

    /// Adds the age of the newest metadata backup.
    pub fn add_backups(&mut self, backups: &BackupCatalog) {
        if let Some(newest_backup) = backups.newest() {
            let now_seconds = SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs_f64();
            let age_seconds = now_seconds - newest_backup.taken_ms as f64 / 1e3;
            self.add_gauge(
                "metadata_backup_age_seconds",
                "Age of the newest backup of the metadata",
                age_seconds.max(0.0),
            );
        }
    }

    /// Adds the progress of the latest lifecycle scan, the daily pass that applies the buckets'
    /// lifecycle rules. Adds nothing if no bucket has ever had such rules.
    pub fn add_lifecycle(&mut self, lifecycle: &LifecycleProgress) {
        let Some(scan_start_ms) = lifecycle.latest_scan_start_ms() else {
            return;
        };
        let help = "Unix time of the midnight at which the latest lifecycle scan was due";
        self.add_gauge(
            "lifecycle_round_timestamp_seconds",
            help,
            scan_start_ms as f64 / 1e3,
        );
        let help = "Metadata groups that have finished the latest lifecycle scan";
        self.add_gauge(
            "lifecycle_groups_done",
            help,
            lifecycle.finished_group_count() as f64,
        );
    }

    /// Adds metrics on the undelivered events of each notification target.
    fn add_event_backlogs(&mut self, backlogs: &BTreeMap<String, EventBacklog>) {
        let collect_samples = |read_field: fn(&EventBacklog) -> f64| {
            backlogs.iter().map(move |(target_name, backlog)| {
                (vec![("target", target_name.clone())], read_field(backlog))
            })
        };
        self.add_gauges(
            "events_waiting",
            "Events waiting for delivery to a notification target",
            collect_samples(|backlog| backlog.pending_count as f64),
        );
        let help = "Events dropped because the notification target's backlog was full or the target rejected them";
        self.add_counters(
            "events_dropped",
            help,
            collect_samples(|backlog| backlog.dropped_count as f64),
        );
        let help = "1 while delivery to a notification target is failing; `tenfour status` shows the error";
        self.add_gauges(
            "event_target_failing",
            help,
            collect_samples(|backlog| f64::from(u8::from(!backlog.error.is_empty()))),
        );
    }

    fn add_imports(&mut self, imports: &[ImportStatus]) {
        let mut add_import_gauges =
            |name: &str, help: &str, read_field: fn(&ImportStatus) -> u64| {
                let samples = imports.iter().map(|import| {
                    (
                        vec![("bucket", import.bucket.to_string())],
                        read_field(import) as f64,
                    )
                });
                self.add_gauges(name, help, samples);
            };
        add_import_gauges(
            "import_remaining_versions",
            "Versions counted at the source that the current pass has not reached",
            |import| {
                import
                    .progress
                    .count_scan
                    .version_count
                    .saturating_sub(import.progress.copy_scan.version_count)
            },
        );
        add_import_gauges(
            "import_failed_keys",
            "Keys that the current import pass failed to copy",
            |import| import.progress.failed_key_count,
        );
        add_import_gauges(
            "import_interrupted",
            "1 if the import is interrupted by an outage or a quota",
            |import| u64::from(import.state_label() == "interrupted"),
        );
    }

    /// Adds the replication backlog metrics of each replicated bucket.
    fn add_replication(&mut self, replication: &ReplicationByBucket) {
        let mut add_bucket_gauges =
            |name: &str, help: &str, read_field: fn(&BucketReplicationStatus) -> u64| {
                let samples = replication.iter().map(|(bucket, status)| {
                    (vec![("bucket", bucket.clone())], read_field(status) as f64)
                });
                self.add_gauges(name, help, samples);
            };
        add_bucket_gauges(
            "replication_oldest_pending_seconds",
            "Age of the oldest change that has not reached the bucket's replication destination",
            |status| status.oldest_pending_seconds,
        );
        add_bucket_gauges(
            "replication_pending_versions",
            "Versions waiting to be replicated",
            |status| status.pending.version_count,
        );
        add_bucket_gauges(
            "replication_pending_bytes",
            "Size of the versions waiting to be replicated",
            |status| status.pending.bytes,
        );
        add_bucket_gauges(
            "replication_failed_versions",
            "Versions that could not be replicated, and are not retried automatically",
            |status| status.failed.version_count,
        );
        add_bucket_gauges(
            "replication_failed_bytes",
            "Size of the versions that could not be replicated",
            |status| status.failed.bytes,
        );
    }

    /// Adds the usage and quotas of each bucket.
    pub fn add_bucket_usage(&mut self, bucket_reports: &[BucketUsageReport]) {
        let collect_samples = |read_field: fn(&BucketUsageReport) -> Option<u64>| {
            let to_sample = |report: &BucketUsageReport| {
                Some((
                    vec![("bucket", report.bucket.name.to_string())],
                    read_field(report)? as f64,
                ))
            };
            bucket_reports
                .iter()
                .filter_map(to_sample)
                .collect::<Vec<_>>()
        };
        let help = "Objects in the bucket, including all versions and delete markers";
        self.add_gauges(
            "bucket_objects",
            help,
            collect_samples(|report| Some(report.usage.objects)),
        );
        let help =
            "Bytes in the bucket, including all versions and the parts of incomplete uploads";
        self.add_gauges(
            "bucket_bytes",
            help,
            collect_samples(|report| Some(report.usage.bytes)),
        );
        let help = "The bucket's object quota, if it has one";
        self.add_gauges(
            "bucket_quota_objects",
            help,
            collect_samples(|report| report.quota.max_objects),
        );
        let help = "The bucket's byte quota, if it has one";
        self.add_gauges(
            "bucket_quota_bytes",
            help,
            collect_samples(|report| report.quota.max_bytes),
        );
    }

    /// Adds one gauge for each metadata Raft group on each replica. The gauge shows how long the
    /// group's full LSM memtables have been waiting to be flushed.
    pub fn add_flush_waits(&mut self, waits: &[FlushWait]) {
        let samples = waits.iter().map(|wait| {
            let labels = vec![
                ("replica", wait.replica_id.to_string()),
                ("group", wait.group.0.to_string()),
            ];
            (labels, wait.duration.as_secs_f64())
        });
        let help = "Time for which a group's full memtables on a metadata replica have waited without any being flushed; \
             a value of minutes means that flushing has stopped, and memory and disk will fill up";
        self.add_gauges("metadata_flush_wait_seconds", help, samples);
    }

    fn add_partial_failures(&mut self, health: &ClusterHealth) {
        let links = &health.status.links;
        let broken_links = tenfour_report::links::broken_links(links);
        let help = "Number of network links over which one running process cannot reach another";
        self.add_gauge("broken_links", help, broken_links.len() as f64);
        let help = "Number of gateways and nodes whose clock is off by more than a minute";
        self.add_gauge("wrong_clocks", help, links.clock_offsets_ms.len() as f64);
        let jobs = &health.status.jobs;
        let help = "Number of background jobs that an operator has paused";
        self.add_gauge("jobs_paused", help, jobs.settings.paused.len() as f64);
        let panic_count: u64 = jobs
            .summaries
            .values()
            .map(tenfour_report::jobs::panic_count)
            .sum();
        let help = "Number of panics of background jobs in the processes that are running";
        self.add_gauge("job_panics", help, panic_count as f64);
        let replica_samples = |bytes_of: fn(DiskSpace) -> u64| {
            links.replicas.iter().map(move |(id, report)| {
                (
                    vec![("replica", id.to_string())],
                    bytes_of(report.disk) as f64,
                )
            })
        };
        let help = "Free space on a metadata replica's file system";
        self.add_gauges(
            "metadata_disk_free_bytes",
            help,
            replica_samples(|disk| disk.free_bytes),
        );
        let help = "Size of a metadata replica's file system";
        let capacities = replica_samples(|disk| disk.capacity_bytes);
        self.add_gauges("metadata_disk_capacity_bytes", help, capacities);
        if let Some(racks) = RackTolerance::of(health) {
            let help = "1 if objects and metadata stay available when any one rack is lost";
            self.add_gauge(
                "rack_may_be_lost",
                help,
                f64::from(u8::from(racks.survives_rack_loss())),
            );
        }
    }

    fn add_fault_tolerance(&mut self, health: &ClusterHealth) {
        let ClusterHealth {
            effective_map,
            stripe_redundancy,
            tolerance,
            ..
        } = health;
        // If data is already unavailable, the number of tolerated failures is undefined. Export -1
        // instead of omitting the metric, because a missing metric triggers no alert.
        let count_or_minus_one = |count: Option<usize>| count.map_or(-1.0, |count| count as f64);
        if !effective_map.groups.is_empty() {
            let help = "Number of additional nodes that can fail without data loss; -1 if some objects are \
                 unreadable now";
            self.add_gauge(
                "nodes_that_may_be_lost",
                help,
                count_or_minus_one(tolerance.map(|tolerance| tolerance.node_losses)),
            );
            let help = "Number of additional hosts that can fail without data loss; -1 if some objects are \
                 unreadable now";
            self.add_gauge(
                "hosts_that_may_be_lost",
                help,
                count_or_minus_one(health.tolerated_host_losses()),
            );
            let help = "Number of additional disks that can fail without data loss; -1 if some objects are \
                 unreadable now";
            self.add_gauge(
                "disks_that_may_be_lost",
                help,
                count_or_minus_one(tolerance.map(|tolerance| tolerance.disk_losses)),
            );
        }
        let help = "1 if all stripes that affect the fault tolerance were checked; otherwise the real \
             tolerance may be lower";
        self.add_gauge(
            "stripes_counted_all",
            help,
            f64::from(u8::from(stripe_redundancy.has_scanned_all_misplaced)),
        );
        let help = "Number of additional metadata replicas that can fail; -1 if a metadata group is \
             unavailable now";
        self.add_gauge(
            "metadata_replicas_that_may_be_lost",
            help,
            count_or_minus_one(health.tolerated_replica_failures()),
        );
        self.add_gauge(
            "placement_groups",
            "Number of placement groups",
            effective_map.groups.len() as f64,
        );
        let help = "Placement groups with all 14 disks in service";
        self.add_gauge(
            "placement_groups_at_full_width",
            help,
            effective_map.healthy_group_count() as f64,
        );
        self.add_gauge(
            "slots_moving",
            "Shard positions (slots) in placement groups that are being moved to another disk",
            effective_map.moving_slot_count() as f64,
        );
        self.add_gauge(
            "epoch",
            "Version of the cluster map",
            effective_map.epoch.0 as f64,
        );
    }

    fn add_node_metrics(&mut self, status: &ClusterStatus, effective_map: &ClusterMap) {
        let labelled_nodes = || {
            effective_map
                .nodes
                .iter()
                .map(|(id, node)| (vec![("node", id.0.to_string())], id, node))
        };
        let up_flags = labelled_nodes().map(|(mut labels, _, node)| {
            labels.push(("rack", node.rack.clone()));
            (labels, f64::from(u8::from(node.state == NodeState::Up)))
        });
        self.add_gauges("node_up", "1 if the node is up", up_flags);
        let heartbeat_ages = labelled_nodes().filter_map(|(labels, id, _)| {
            Some((labels, *status.node_silence_ms.get(id)? as f64 / 1e3))
        });
        self.add_gauges(
            "node_silent_seconds",
            "Time since the node's last heartbeat",
            heartbeat_ages,
        );
        let labelled_repair_progress = || {
            labelled_nodes().filter_map(|(labels, id, _)| Some((labels, status.repair.get(id)?)))
        };
        let shards_left =
            labelled_repair_progress().map(|(labels, repair)| (labels, repair.shards_left as f64));
        self.add_gauges(
            "repair_shards_left",
            "Shards that the node still has to find or rebuild",
            shards_left,
        );
        let rebuilt_bytes = labelled_repair_progress()
            .map(|(labels, repair)| (labels, repair.bytes_rebuilt as f64));
        self.add_counters(
            "repair_rebuilt_bytes",
            "Bytes of shards rebuilt since the node started",
            rebuilt_bytes,
        );
        let labelled_scrub_progress =
            labelled_nodes().filter_map(|(labels, id, _)| Some((labels, status.scrub.get(id)?)));
        let bad_shard_counts = labelled_scrub_progress.map(|(labels, scrub)| {
            (
                labels,
                (scrub.damaged_shards + scrub.unreadable_shards + scrub.missing_shards) as f64,
            )
        });
        self.add_counters(
            "scrub_bad_shards",
            "Shards that scrubbing found damaged, unreadable or missing",
            bad_shard_counts,
        );
    }

    fn add_disk_usage(&mut self, status: &ClusterStatus) {
        let labelled_disks = || {
            let node_disks = status.disks.iter();
            node_disks
                .flat_map(|(node, disks)| disks.iter().map(|disk| (node.0, disk)))
                .map(|(node_id, disk)| {
                    (
                        vec![
                            ("node", node_id.to_string()),
                            ("target", disk.disk.0.to_string()),
                        ],
                        disk,
                    )
                })
        };
        let health_flags =
            labelled_disks().map(|(labels, disk)| (labels, f64::from(u8::from(disk.healthy))));
        self.add_gauges(
            "target_healthy",
            "1 if the disk is in service",
            health_flags,
        );
        let is_opening = |disk_id| {
            status
                .offline_disks
                .values()
                .flatten()
                .any(|disk| disk.is_opening && disk.disk == disk_id)
        };
        let opening_flags = labelled_disks()
            .map(|(labels, disk)| (labels, f64::from(u8::from(is_opening(disk.disk)))));
        let help = "1 while the disk is opening or rebuilding its shard index; it returns to service afterwards";
        self.add_gauges("target_late", help, opening_flags);
        let used_bytes = labelled_disks().map(|(labels, disk)| (labels, disk.used_bytes as f64));
        self.add_gauges(
            "target_used_bytes",
            "Bytes used by shards on the disk",
            used_bytes,
        );
        let capacity_bytes =
            labelled_disks().map(|(labels, disk)| (labels, disk.capacity_bytes as f64));
        self.add_gauges(
            "target_capacity_bytes",
            "Capacity of the disk for shards, in bytes",
            capacity_bytes,
        );
        let usage = SpaceUsage::for_cluster(status);
        let help = "Bytes used by shards on all disks that accept new shards";
        self.add_gauge("space_used_bytes", help, usage.used_bytes as f64);
        self.add_gauge(
            "space_capacity_bytes",
            "Capacity of all disks that accept new shards, in bytes",
            usage.capacity_bytes as f64,
        );
        let remaining_capacity = free_object_capacity(status);
        let help = "Bytes of objects that can still be stored before PUTs are rejected";
        self.add_gauge(
            "object_bytes_left",
            help,
            remaining_capacity.total_bytes as f64,
        );
        let help =
            "Bytes that can still be stored without reducing the number of node failures tolerated";
        self.add_gauge(
            "object_bytes_left_at_full_width",
            help,
            remaining_capacity.full_tolerance_bytes_left as f64,
        );
    }

    /// Adds one metric family for each counter name that the first gateway reports. Each family has
    /// one sample per gateway.
    pub fn add_gateway_counters(&mut self, counters_per_gateway: &[(String, Counters)]) {
        let counter_names = counters_per_gateway
            .first()
            .into_iter()
            .flat_map(|(_, counters)| counters.keys());
        for name in counter_names {
            let counter_value =
                |counters: &Counters| counters.get(name).copied().unwrap_or(0) as f64;
            let scaled_samples = |scale: f64| {
                let gateway_counters = counters_per_gateway.iter();
                gateway_counters.map(move |(gateway_name, counters)| {
                    (
                        vec![("gateway", gateway_name.clone())],
                        counter_value(counters) * scale,
                    )
                })
            };
            let help = "See `Counters` in api/ops/src/counters.rs";
            match name.strip_suffix("_nanos") {
                Some(stage) => {
                    self.add_counters(
                        &format!("gateway_{stage}_seconds"),
                        help,
                        scaled_samples(1e-9),
                    );
                }
                // These values can decrease, so they are gauges.
                None if name == "cache_bytes"
                    || name.starts_with("open_")
                    || name.starts_with("master_key_") =>
                {
                    self.add_gauges(&format!("gateway_{name}"), help, scaled_samples(1.0));
                }
                None => self.add_counters(&format!("gateway_{name}"), help, scaled_samples(1.0)),
            }
        }
    }
}

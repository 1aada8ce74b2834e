# Alerts for a tenfour cluster. `severity: page` means that one more failure may cause data loss or an outage.
groups:
  - name: tenfour
    rules:
      - alert: TenfourObjectsUnreadable
        expr: tenfour_nodes_that_may_be_lost < 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Some objects are unreadable because too many nodes are down
          description: "Run `tenfour status` to list the nodes that are down, and start them first."
      - alert: TenfourNoNodeMayBeLost
        # A healthy cluster of up to three nodes may tolerate no node failure: if it has one node, or is below feature level 4.
        expr: |
          tenfour_nodes_that_may_be_lost == 0
            and on(job, instance) (
              count by(job, instance) (tenfour_node_up) > 3
              or on(job, instance) min by(job, instance) (tenfour_node_up) == 0
            )
        for: 5m
        labels: {severity: page}
        annotations:
          summary: One more node failure will make objects unreadable
      - alert: TenfourNoDiskMayBeLost
        # For clusters of up to three nodes. The health condition excludes those too small ever to tolerate a disk failure.
        expr: |
          tenfour_disks_that_may_be_lost == 0
            and on(job, instance) tenfour_health_state == 2
            and on(job, instance) count by(job, instance) (tenfour_node_up) <= 3
        for: 5m
        labels: {severity: page}
        annotations:
          summary: One more disk failure will make objects unreadable
      - alert: TenfourStripesNotCounted
        expr: tenfour_stripes_counted_all == 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: The cluster may tolerate fewer node failures than reported
          description: "Too many shards are misplaced to check them all within one scrape. Run `tenfour status`, which scans for longer."
      - alert: TenfourNodeDown
        expr: tenfour_node_up == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Node {{ $labels.node }} in {{ $labels.rack }} is down"
      - alert: TenfourDiskOut
        expr: tenfour_target_healthy == 0 unless tenfour_target_late == 1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "Disk {{ $labels.target }} of node {{ $labels.node }} is out of service"
      - alert: TenfourMetadataAtRisk
        expr: tenfour_metadata_replicas_that_may_be_lost < 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: The metadata service has lost quorum, or will lose it if one more replica fails
      - alert: TenfourMetadataSilent
        expr: tenfour_metadata_answers == 0 or absent(tenfour_metadata_answers)
        for: 2m
        labels: {severity: page}
        annotations:
          summary: The metadata service is not responding, or its exporter is not being scraped
      - alert: TenfourMetadataNotWrittenOut
        expr: tenfour_metadata_flush_wait_seconds > 300
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "Metadata replica {{ $labels.replica }} has stopped flushing group {{ $labels.group }}"
          description: "Its memory and disk usage will grow until it exits. Restart it; the other replicas keep serving."
      # Remove the next two rules if backups are disabled (`metadata_backup_every = "0"`).
      - alert: TenfourMetadataBackupOld
        expr: tenfour_metadata_backup_age_seconds > 6 * 3600
        labels: {severity: ticket}
        annotations:
          summary: The latest metadata backup is {{ $value | humanizeDuration }} old
      - alert: TenfourMetadataBackupMissing
        expr: tenfour_metadata_answers == 1 unless on(job, instance) tenfour_metadata_backup_age_seconds
        for: 6h
        labels: {severity: ticket}
        annotations:
          summary: No metadata backup exists
      - alert: TenfourEventsNotTaken
        expr: tenfour_event_target_failing == 1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "Event target {{ $labels.target }} is not accepting events"
          description: "Run `tenfour status` for the cause. Up to 100,000 events are queued per metadata group; after that, new events are dropped."
      - alert: TenfourReplicationBehind
        expr: tenfour_replication_oldest_pending_seconds > 900
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Replication of {{ $labels.bucket }} is {{ $value | humanizeDuration }} behind"
          description: "Run `tenfour admin replication status` for the cause. Nothing is dropped, but a failover would lack these changes."
      - alert: TenfourReplicationFailed
        expr: tenfour_replication_failed_versions > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} versions of {{ $labels.bucket }} could not be replicated"
          description: "`tenfour admin replication failures` lists them with the reasons. They are not sent again until you run `tenfour admin replication retry`."
      - alert: TenfourWrongMasterKey
        expr: tenfour_gateway_master_key_wrong == 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.gateway }} cannot read encrypted objects"
          description: "Its master key is not the one that wraps the cluster's encryption keys. Its log names the expected key; check the key file with `tenfour admin kms status`."
      - alert: TenfourFillingUp
        # Free space on a few large disks is unusable while the others are full, since stripes could not be spread. Ten of fourteen shards are data.
        expr: tenfour_object_bytes_left / (tenfour_object_bytes_left + tenfour_space_used_bytes / 1.4) < 0.2
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the usable capacity is free"
          description: Add nodes or disks, or delete objects.
      - alert: TenfourFullDisksNarrow
        expr: tenfour_object_bytes_left_at_full_width == 0 and tenfour_object_bytes_left > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Some disks are full, so new objects tolerate fewer node failures
          description: "Run `tenfour status` to find the fullest disk. Add nodes or disks, or delete objects."
      # Reclaiming deleted data requires compacting segments, which itself needs space, so writes may fail from 90% usage.
      - alert: TenfourNearlyFull
        expr: tenfour_object_bytes_left / (tenfour_object_bytes_left + tenfour_space_used_bytes / 1.4) < 0.1
        for: 15m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the usable capacity is free; PUTs will be rejected soon"
      - alert: TenfourDiskNearlyFull
        expr: tenfour_target_used_bytes / tenfour_target_capacity_bytes > 0.9
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "Disk {{ $labels.target }} of node {{ $labels.node }} is {{ $value | humanizePercentage }} full"
      - alert: TenfourDiskSlow
        # A slow disk stays in service, and every PUT with a shard on it waits for it or for a substitute.
        expr: |
          (
            rate(tenfour_target_flush_seconds_sum[10m]) / rate(tenfour_target_flush_seconds_count[10m])
              > on(job, instance) group_left
            5 * quantile by(job, instance) (0.5, rate(tenfour_target_flush_seconds_sum[10m]) / rate(tenfour_target_flush_seconds_count[10m]))
          ) > 0.05
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Disk {{ $labels.target }} of node {{ $labels.node }} takes {{ $value | humanizeDuration }} per flush, over five times the median"
      - alert: TenfourDiskHangs
        expr: tenfour_target_busy_seconds > 30
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "Disk {{ $labels.target }} of node {{ $labels.node }} has not responded for {{ $value | humanizeDuration }}"
      - alert: TenfourDiskErrors
        expr: increase(tenfour_target_errors_total[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "Disk {{ $labels.target }} of node {{ $labels.node }} has read or write errors"
          description: "Unreadable shards are rebuilt from other disks. Replace the disk if the errors continue."
      - alert: TenfourRequestsFail
        expr: |
          sum by(job, instance, gateway) (rate(tenfour_gateway_request_duration_seconds_count{status="5xx"}[5m]))
            / sum by(job, instance, gateway) (rate(tenfour_gateway_request_duration_seconds_count[5m])) > 0.01
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.gateway }} fails {{ $value | humanizePercentage }} of its requests"
          description: "See `tenfour_gateway_request_errors_total` for the error codes, and the gateway's log for the causes."
      - alert: TenfourMetadataSlow
        expr: rate(tenfour_metadata_log_flush_seconds_sum[10m]) / rate(tenfour_metadata_log_flush_seconds_count[10m]) > 0.1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "Metadata replica {{ $labels.replica }} takes {{ $value | humanizeDuration }} to flush its Raft log"
          description: "Every PUT waits for a majority of the replicas. Check whether this replica's disk is slow or shared with another workload."
  # One alert for each kind of finding of `tenfour status`. Some stay silent while a more specific alert above is active.
  - name: tenfour-findings
    rules:
      - alert: TenfourHealthCritical
        expr: tenfour_health_finding{kind!="writes_fail"} == 2 unless on(job, instance) ALERTS{alertname=~"Tenfour(ObjectsUnreadable|NoNodeMayBeLost|NoDiskMayBeLost|MetadataAtRisk|MetadataSilent|NearlyFull|WritesFail)"}
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "The cluster's health is critical: {{ $labels.kind }}"
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourRedundancyReduced
        expr: tenfour_health_finding{kind="nodes"} > 0 unless on(job, instance) ALERTS{alertname=~"Tenfour(NodeDown|DiskOut)"}
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Objects survive fewer failures than planned
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourWritesFail
        expr: tenfour_health_finding{kind="writes_fail"} > 0 unless on(job, instance) ALERTS{alertname="TenfourMetadataSilent"}
        for: 2m
        labels: {severity: page}
        annotations:
          summary: PUTs fail
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourMetadataReplicaDown
        expr: tenfour_health_finding{kind="metadata_replicas"} > 0 unless on(job, instance) ALERTS{alertname=~"Tenfour(MetadataAtRisk|MetadataSilent)"}
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: A metadata replica is down or catching up
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourMetadataDiskFillingUp
        expr: tenfour_health_finding{kind="metadata_space"} > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: A metadata replica is low on disk space
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourBackupUnrestorable
        expr: tenfour_health_finding{kind="backups"} > 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: A backup of the metadata lacks shards, or cannot be restored
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourNodeCloned
        expr: tenfour_health_finding{kind="cloned_node"} > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: A second copy of a node is running, and was rejected
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourDiskUnverified
        expr: tenfour_health_finding{kind="unverified_disk"} > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: A disk may have lost shards, and its check has not finished
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourLinkBroken
        expr: tenfour_health_finding{kind="broken_link"} > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Running processes cannot reach each other
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourClockWrong
        expr: tenfour_health_finding{kind="wrong_clock"} > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The clock of a node or gateway is off by more than a minute
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourJobPaused
        expr: tenfour_health_finding{kind="job_paused"} > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: A background job is paused
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourJobFailing
        expr: tenfour_health_finding{kind="job_failing"} > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: A background job keeps failing
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourJobPanicked
        expr: tenfour_health_finding{kind="job_panicked"} > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: A background job has panicked
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourMaintenanceLong
        expr: tenfour_health_finding{kind="maintenance"} > 0
        for: 4h
        labels: {severity: ticket}
        annotations:
          summary: Maintenance has lasted for hours, and nodes that are down are not rebuilt
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourRepairStalled
        expr: tenfour_health_finding{kind="repair_stalled"} > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Repair makes no progress
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourProcessWarning
        expr: tenfour_health_finding{kind="process_warning"} > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: A process has reached a limit, or has a problem with an RDMA device
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourMetadataInOneRack
        expr: tenfour_health_finding{kind="metadata_rack"} > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: Most metadata replicas are in one rack
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourSpaceLow
        expr: tenfour_health_finding{kind="space"} > 0 unless on(job, instance) ALERTS{alertname=~"Tenfour(FillingUp|FullDisksNarrow)"}
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Little space is left for objects
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourDiskSlowerThanOthers
        expr: tenfour_health_finding{kind="slow_disk"} > 0 unless on(job, instance) ALERTS{alertname="TenfourDiskSlow"}
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A disk is much slower than the others
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourGatewaySilent
        expr: tenfour_health_finding{kind="silent_gateway"} > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: A gateway is not responding, so deleted objects keep their space
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourToleranceUnknown
        expr: tenfour_health_finding{kind="stripes_not_counted"} > 0 unless on(job, instance) ALERTS{alertname="TenfourStripesNotCounted"}
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Not all stripes could be checked
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourShardsDamaged
        expr: tenfour_health_finding{kind="damaged_shards"} > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: Missing or damaged shards have not been rebuilt yet
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourStripesTooWide
        expr: tenfour_health_finding{kind="wide_stripes"} > 0
        for: 6h
        labels: {severity: ticket}
        annotations:
          summary: Some stripes are wider than the cluster's shape, and survive fewer node failures
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourCollectionSuspended
        expr: tenfour_health_finding{kind="collection_suspended"} > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Garbage collection is suspended, so deleted objects keep their space
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourEventsFailing
        expr: tenfour_health_finding{kind="events"} > 0 unless on(job, instance) ALERTS{alertname="TenfourEventsNotTaken"}
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Events are not delivered
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourReplicationFailing
        expr: tenfour_health_finding{kind="replication"} > 0 unless on(job, instance) ALERTS{alertname=~"Tenfour(ReplicationBehind|ReplicationFailed)"}
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Replication is failing
          description: "Run `tenfour status` for the details, and what to do."
      - alert: TenfourImportFailing
        expr: tenfour_health_finding{kind="import"} > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: An import is interrupted or incomplete
          description: "Run `tenfour status` for the details, and what to do."

# Alerts for a tenfour cluster. `severity: page` is worth waking somebody for: one more loss may cost data or service.
groups:
  - name: tenfour
    rules:
      - alert: TenfourObjectsUnreadable
        expr: tenfour_nodes_that_may_be_lost < 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Some objects cannot be read until nodes return
          description: "`tenfour status` names the nodes that are down. Start them before anything else."
      - alert: TenfourNoNodeMayBeLost
        # Up to three nodes hold so many shards each that it is never more.
        expr: tenfour_nodes_that_may_be_lost == 0 and on(job, instance) count by(job, instance) (tenfour_node_up) > 3
        for: 5m
        labels: {severity: page}
        annotations:
          summary: The next node that is lost makes objects unreadable
      - alert: TenfourNoDiskMayBeLost
        # For clusters of up to three nodes. Those that never survived a disk are not critical for that reason.
        expr: |
          tenfour_disks_that_may_be_lost == 0
            and on(job, instance) tenfour_health_state == 2
            and on(job, instance) count by(job, instance) (tenfour_node_up) <= 3
        for: 5m
        labels: {severity: page}
        annotations:
          summary: The next disk that is lost makes objects unreadable
      - alert: TenfourStripesNotCounted
        expr: tenfour_stripes_counted_all == 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Fewer nodes may be lost than is told
          description: "Too many shards are elsewhere than at home to be looked at in each scrape. `tenfour status` looks for longer."
      - alert: TenfourNodeDown
        expr: tenfour_node_up == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Node {{ $labels.node }} in {{ $labels.rack }} does not serve"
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
          summary: The next metadata replica that is lost stops the cluster, or it has stopped
      - alert: TenfourMetadataSilent
        expr: tenfour_metadata_answers == 0 or absent(tenfour_metadata_answers)
        for: 2m
        labels: {severity: page}
        annotations:
          summary: The metadata service does not answer, or nothing is heard of its exporter
      - alert: TenfourMetadataNotWrittenOut
        expr: tenfour_metadata_flush_wait_seconds > 300
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "Metadata replica {{ $labels.replica }} no longer writes out group {{ $labels.group }}"
          description: "Its memory and its disk fill up until it ends. Start it again; the others serve meanwhile."
      # Without these two where no backups are wanted (`metadata_backup_every = "0"`).
      - alert: TenfourMetadataBackupOld
        expr: tenfour_metadata_backup_age_seconds > 6 * 3600
        labels: {severity: ticket}
        annotations:
          summary: The newest backup of the metadata is {{ $value | humanizeDuration }} old
      - alert: TenfourMetadataBackupMissing
        expr: tenfour_metadata_answers == 1 unless on(job, instance) tenfour_metadata_backup_age_seconds
        for: 6h
        labels: {severity: ticket}
        annotations:
          summary: There is no backup of the metadata
      - alert: TenfourEventsNotTaken
        expr: tenfour_event_target_failing == 1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "The target {{ $labels.target }} does not take its events"
          description: "`tenfour status` says why. They wait for it, up to 100,000 in each metadata group; then new ones are dropped."
      - alert: TenfourWrongMasterKey
        expr: tenfour_gateway_master_key_wrong == 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.gateway }} cannot read encrypted objects"
          description: "It has another master key than the one that seals the cluster's encryption keys. Its log names that one; `tenfour admin kms status` checks the file."
      - alert: TenfourFillingUp
        # What is free on a few large disks while the others are full is no room: objects could not be spread. Ten of fourteen shards are data.
        expr: tenfour_object_bytes_left / (tenfour_object_bytes_left + tenfour_space_used_bytes / 1.4) < 0.2
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the room for objects is left"
          description: Add nodes or disks, or delete objects.
      - alert: TenfourFullDisksNarrow
        expr: tenfour_object_bytes_left_at_full_width == 0 and tenfour_object_bytes_left > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: New objects survive the loss of fewer nodes, since some disks are full
          description: "`tenfour status` names the fullest one. Add nodes or disks, or delete objects."
      # What was deleted here and there can be used again when segments are emptied, which takes room: nine tenths may be all there is.
      - alert: TenfourNearlyFull
        expr: tenfour_object_bytes_left / (tenfour_object_bytes_left + tenfour_space_used_bytes / 1.4) < 0.1
        for: 15m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the room for objects is left, and PUTs will be refused soon"
      - alert: TenfourDiskNearlyFull
        expr: tenfour_target_used_bytes / tenfour_target_capacity_bytes > 0.9
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "Disk {{ $labels.target }} of node {{ $labels.node }} is {{ $value | humanizePercentage }} full, others less"
      - alert: TenfourDiskSlow
        # Its node serves it all the same, and each PUT that it has a shard of waits for it or for a substitute.
        expr: |
          (
            rate(tenfour_target_flush_seconds_sum[10m]) / rate(tenfour_target_flush_seconds_count[10m])
              > on(job, instance) group_left
            5 * quantile by(job, instance) (0.5, rate(tenfour_target_flush_seconds_sum[10m]) / rate(tenfour_target_flush_seconds_count[10m]))
          ) > 0.05
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Disk {{ $labels.target }} of node {{ $labels.node }} takes {{ $value | humanizeDuration }} for a flush, five times as long as others"
      - alert: TenfourDiskHangs
        expr: tenfour_target_busy_seconds > 30
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "Disk {{ $labels.target }} of node {{ $labels.node }} has not answered for {{ $value | humanizeDuration }}"
      - alert: TenfourDiskErrors
        expr: increase(tenfour_target_errors_total[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "Disk {{ $labels.target }} of node {{ $labels.node }} fails reads or writes"
          description: "What it cannot read is rebuilt from other disks. Replace it when that goes on."
      - alert: TenfourRequestsFail
        expr: |
          sum by(job, instance, gateway) (rate(tenfour_gateway_request_duration_seconds_count{status="5xx"}[5m]))
            / sum by(job, instance, gateway) (rate(tenfour_gateway_request_duration_seconds_count[5m])) > 0.01
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.gateway }} fails {{ $value | humanizePercentage }} of its requests"
          description: "`tenfour_gateway_request_errors_total` has the codes, and the gateway's log the reasons."
      - alert: TenfourMetadataSlow
        expr: rate(tenfour_metadata_log_flush_seconds_sum[10m]) / rate(tenfour_metadata_log_flush_seconds_count[10m]) > 0.1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "Metadata replica {{ $labels.replica }} takes {{ $value | humanizeDuration }} to write its log"
          description: "Every PUT waits for most of the replicas. Its disk is slow, or shared with something that is not."

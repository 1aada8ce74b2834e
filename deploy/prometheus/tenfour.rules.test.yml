# Run with `promtool test rules tenfour.rules.test.yml`: a four-node cluster, first healthy and then with one fault at a time.
rule_files: [tenfour.rules.yml]
evaluation_interval: 1m
tests:
  # A healthy cluster fires no alerts.
  - name: healthy
    interval: 1m
    input_series:
      - {series: 'tenfour_metadata_answers{job="tenfour", instance="a:9014"}', values: '1x600'}
      - {series: 'tenfour_nodes_that_may_be_lost{job="tenfour", instance="a:9014"}', values: '4x600'}
      - {series: 'tenfour_stripes_counted_all{job="tenfour", instance="a:9014"}', values: '1x600'}
      - {series: 'tenfour_metadata_replicas_that_may_be_lost{job="tenfour", instance="a:9014"}', values: '1x600'}
      - {series: 'tenfour_metadata_flush_wait_seconds{job="tenfour", instance="a:9014", replica="1", group="1"}', values: '0x600'}
      - {series: 'tenfour_metadata_backup_age_seconds{job="tenfour", instance="a:9014"}', values: '300x600'}
      - {series: 'tenfour_event_target_failing{job="tenfour", instance="a:9014", target="hook"}', values: '0x600'}
      - {series: 'tenfour_replication_oldest_pending_seconds{job="tenfour", instance="a:9014", bucket="photos"}', values: '20x600'}
      - {series: 'tenfour_replication_failed_versions{job="tenfour", instance="a:9014", bucket="photos"}', values: '0x600'}
      - {series: 'tenfour_gateway_master_key_wrong{job="tenfour", instance="a:9014", gateway="gateway-1"}', values: '0x600'}
      - {series: 'tenfour_object_bytes_left{job="tenfour", instance="a:9014"}', values: '80x600'}
      - {series: 'tenfour_object_bytes_left_at_full_width{job="tenfour", instance="a:9014"}', values: '80x600'}
      - {series: 'tenfour_space_used_bytes{job="tenfour", instance="a:9014"}', values: '28x600'}
      - {series: 'tenfour_node_up{job="tenfour", instance="a:9014", node="1", rack="r"}', values: '1x600'}
      - {series: 'tenfour_target_healthy{job="tenfour", instance="a:9014", node="1", target="10"}', values: '1x600'}
      - {series: 'tenfour_target_late{job="tenfour", instance="a:9014", node="1", target="10"}', values: '0x600'}
      - {series: 'tenfour_target_used_bytes{job="tenfour", instance="a:9014", node="1", target="10"}', values: '20x600'}
      - {series: 'tenfour_target_capacity_bytes{job="tenfour", instance="a:9014", node="1", target="10"}', values: '100x600'}
      - {series: 'tenfour_target_busy_seconds{job="tenfour", instance="a:9014", node="1", target="10"}', values: '0x600'}
      - {series: 'tenfour_target_errors_total{job="tenfour", instance="a:9014", node="1", target="10"}', values: '3x600'}
      - {series: 'tenfour_target_flush_seconds_sum{job="tenfour", instance="a:9014", node="1", target="10"}', values: '0+0.18x600'}
      - {series: 'tenfour_target_flush_seconds_count{job="tenfour", instance="a:9014", node="1", target="10"}', values: '0+60x600'}
      - {series: 'tenfour_node_up{job="tenfour", instance="a:9014", node="2", rack="r"}', values: '1x600'}
      - {series: 'tenfour_target_healthy{job="tenfour", instance="a:9014", node="2", target="20"}', values: '1x600'}
      - {series: 'tenfour_target_late{job="tenfour", instance="a:9014", node="2", target="20"}', values: '0x600'}
      - {series: 'tenfour_target_used_bytes{job="tenfour", instance="a:9014", node="2", target="20"}', values: '20x600'}
      - {series: 'tenfour_target_capacity_bytes{job="tenfour", instance="a:9014", node="2", target="20"}', values: '100x600'}
      - {series: 'tenfour_target_busy_seconds{job="tenfour", instance="a:9014", node="2", target="20"}', values: '0x600'}
      - {series: 'tenfour_target_errors_total{job="tenfour", instance="a:9014", node="2", target="20"}', values: '3x600'}
      - {series: 'tenfour_target_flush_seconds_sum{job="tenfour", instance="a:9014", node="2", target="20"}', values: '0+0.18x600'}
      - {series: 'tenfour_target_flush_seconds_count{job="tenfour", instance="a:9014", node="2", target="20"}', values: '0+60x600'}
      - {series: 'tenfour_node_up{job="tenfour", instance="a:9014", node="3", rack="r"}', values: '1x600'}
      - {series: 'tenfour_target_healthy{job="tenfour", instance="a:9014", node="3", target="30"}', values: '1x600'}
      - {series: 'tenfour_target_late{job="tenfour", instance="a:9014", node="3", target="30"}', values: '0x600'}
      - {series: 'tenfour_target_used_bytes{job="tenfour", instance="a:9014", node="3", target="30"}', values: '20x600'}
      - {series: 'tenfour_target_capacity_bytes{job="tenfour", instance="a:9014", node="3", target="30"}', values: '100x600'}
      - {series: 'tenfour_target_busy_seconds{job="tenfour", instance="a:9014", node="3", target="30"}', values: '0x600'}
      - {series: 'tenfour_target_errors_total{job="tenfour", instance="a:9014", node="3", target="30"}', values: '3x600'}
      - {series: 'tenfour_target_flush_seconds_sum{job="tenfour", instance="a:9014", node="3", target="30"}', values: '0+0.18x600'}
      - {series: 'tenfour_target_flush_seconds_count{job="tenfour", instance="a:9014", node="3", target="30"}', values: '0+60x600'}
      - {series: 'tenfour_node_up{job="tenfour", instance="a:9014", node="4", rack="r"}', values: '1x600'}
      - {series: 'tenfour_target_healthy{job="tenfour", instance="a:9014", node="4", target="40"}', values: '1x600'}
      - {series: 'tenfour_target_late{job="tenfour", instance="a:9014", node="4", target="40"}', values: '0x600'}
      - {series: 'tenfour_target_used_bytes{job="tenfour", instance="a:9014", node="4", target="40"}', values: '20x600'}
      - {series: 'tenfour_target_capacity_bytes{job="tenfour", instance="a:9014", node="4", target="40"}', values: '100x600'}
      - {series: 'tenfour_target_busy_seconds{job="tenfour", instance="a:9014", node="4", target="40"}', values: '0x600'}
      - {series: 'tenfour_target_errors_total{job="tenfour", instance="a:9014", node="4", target="40"}', values: '3x600'}
      - {series: 'tenfour_target_flush_seconds_sum{job="tenfour", instance="a:9014", node="4", target="40"}', values: '0+0.18x600'}
      - {series: 'tenfour_target_flush_seconds_count{job="tenfour", instance="a:9014", node="4", target="40"}', values: '0+60x600'}
      - {series: 'tenfour_metadata_log_flush_seconds_sum{job="tenfour", instance="a:9014", replica="1"}', values: '0+0.3x600'}
      - {series: 'tenfour_metadata_log_flush_seconds_count{job="tenfour", instance="a:9014", replica="1"}', values: '0+60x600'}
      - {series: 'tenfour_gateway_request_duration_seconds_count{job="tenfour", instance="a:9014", gateway="gateway-1", operation="GetObject", status="2xx", transport="http"}', values: '0+600x600'}
      - {series: 'tenfour_gateway_request_duration_seconds_count{job="tenfour", instance="a:9014", gateway="gateway-1", operation="GetObject", status="5xx", transport="http"}', values: '0+3x600'}
    alert_rule_test:
      - {eval_time: 8h, alertname: TenfourObjectsUnreadable, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourNoNodeMayBeLost, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourStripesNotCounted, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourNodeDown, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourDiskOut, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourMetadataAtRisk, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourMetadataSilent, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourMetadataNotWrittenOut, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourMetadataBackupOld, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourMetadataBackupMissing, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourEventsNotTaken, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourReplicationBehind, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourReplicationFailed, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourWrongMasterKey, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourFillingUp, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourFullDisksNarrow, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourNearlyFull, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourDiskNearlyFull, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourDiskSlow, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourDiskHangs, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourDiskErrors, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourRequestsFail, exp_alerts: []}
      - {eval_time: 8h, alertname: TenfourMetadataSlow, exp_alerts: []}
  - name: TenfourObjectsUnreadable
    interval: 1m
    input_series:
      - {series: 'tenfour_nodes_that_may_be_lost{job="tenfour", instance="a:9014"}', values: '-1x600'}
    alert_rule_test:
      - eval_time: 5m
        alertname: TenfourObjectsUnreadable
        exp_alerts:
          - exp_labels: {severity: "page", job: "tenfour", instance: "a:9014"}
            exp_annotations:
              summary: "Some objects are unreadable because too many nodes are down"
              description: "Run `tenfour status` to list the nodes that are down, and start them first."
  - name: TenfourNoNodeMayBeLost
    interval: 1m
    input_series:
      - {series: 'tenfour_nodes_that_may_be_lost{job="tenfour", instance="a:9014"}', values: '0x600'}
      - {series: 'tenfour_node_up{job="tenfour", instance="a:9014", node="1", rack="r"}', values: '1x600'}
      - {series: 'tenfour_node_up{job="tenfour", instance="a:9014", node="2", rack="r"}', values: '1x600'}
      - {series: 'tenfour_node_up{job="tenfour", instance="a:9014", node="3", rack="r"}', values: '1x600'}
      - {series: 'tenfour_node_up{job="tenfour", instance="a:9014", node="4", rack="r"}', values: '1x600'}
    alert_rule_test:
      - {eval_time: 4m, alertname: TenfourNoNodeMayBeLost, exp_alerts: []}
      - eval_time: 10m
        alertname: TenfourNoNodeMayBeLost
        exp_alerts:
          - exp_labels: {severity: "page", job: "tenfour", instance: "a:9014"}
            exp_annotations:
              summary: "One more node failure will make objects unreadable"
  - name: TenfourNoDiskMayBeLost
    interval: 1m
    input_series:
      - {series: 'tenfour_disks_that_may_be_lost{job="tenfour", instance="a:9014"}', values: '0x600'}
      - {series: 'tenfour_health_state{job="tenfour", instance="a:9014"}', values: '0x10 2x590'}
      - {series: 'tenfour_node_up{job="tenfour", instance="a:9014", node="1", rack="r"}', values: '1x600'}
    alert_rule_test:
      - {eval_time: 9m, alertname: TenfourNoDiskMayBeLost, exp_alerts: []}
      - eval_time: 20m
        alertname: TenfourNoDiskMayBeLost
        exp_alerts:
          - exp_labels: {severity: "page", job: "tenfour", instance: "a:9014"}
            exp_annotations:
              summary: "One more disk failure will make objects unreadable"
  - name: TenfourStripesNotCounted
    interval: 1m
    input_series:
      - {series: 'tenfour_stripes_counted_all{job="tenfour", instance="a:9014"}', values: '0x600'}
    alert_rule_test:
      - eval_time: 20m
        alertname: TenfourStripesNotCounted
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "tenfour", instance: "a:9014"}
            exp_annotations:
              summary: "The cluster may tolerate fewer node failures than reported"
              description: "Too many shards are misplaced to check them all within one scrape. Run `tenfour status`, which scans for longer."
  - name: TenfourNodeDown
    interval: 1m
    input_series:
      - {series: 'tenfour_node_up{job="tenfour", instance="a:9014", node="1", rack="r"}', values: '1x600'}
      - {series: 'tenfour_node_up{job="tenfour", instance="a:9014", node="2", rack="r"}', values: '1x600'}
      - {series: 'tenfour_node_up{job="tenfour", instance="a:9014", node="3", rack="r"}', values: '0x600'}
      - {series: 'tenfour_node_up{job="tenfour", instance="a:9014", node="4", rack="r"}', values: '1x600'}
    alert_rule_test:
      - eval_time: 10m
        alertname: TenfourNodeDown
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "tenfour", instance: "a:9014", node: "3", rack: "r"}
            exp_annotations:
              summary: "Node 3 in r is down"
  - name: TenfourDiskOut
    interval: 1m
    input_series:
      - {series: 'tenfour_target_healthy{job="tenfour", instance="a:9014", node="1", target="10"}', values: '1x600'}
      - {series: 'tenfour_target_late{job="tenfour", instance="a:9014", node="1", target="10"}', values: '0x600'}
      - {series: 'tenfour_target_healthy{job="tenfour", instance="a:9014", node="2", target="20"}', values: '1x600'}
      - {series: 'tenfour_target_late{job="tenfour", instance="a:9014", node="2", target="20"}', values: '0x600'}
      - {series: 'tenfour_target_healthy{job="tenfour", instance="a:9014", node="3", target="30"}', values: '0x600'}
      - {series: 'tenfour_target_late{job="tenfour", instance="a:9014", node="3", target="30"}', values: '0x600'}
      - {series: 'tenfour_target_healthy{job="tenfour", instance="a:9014", node="4", target="40"}', values: '0x600'}
      - {series: 'tenfour_target_late{job="tenfour", instance="a:9014", node="4", target="40"}', values: '1x600'}
    alert_rule_test:
      - eval_time: 20m
        alertname: TenfourDiskOut
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "tenfour", instance: "a:9014", node: "3", target: "30"}
            exp_annotations:
              summary: "Disk 30 of node 3 is out of service"
  - name: TenfourMetadataAtRisk
    interval: 1m
    input_series:
      - {series: 'tenfour_metadata_replicas_that_may_be_lost{job="tenfour", instance="a:9014"}', values: '0x600'}
    alert_rule_test:
      - eval_time: 10m
        alertname: TenfourMetadataAtRisk
        exp_alerts:
          - exp_labels: {severity: "page", job: "tenfour", instance: "a:9014"}
            exp_annotations:
              summary: "The metadata service has lost quorum, or will lose it if one more replica fails"
  - name: TenfourMetadataSilent
    interval: 1m
    input_series:
      - {series: 'tenfour_metadata_answers{job="tenfour", instance="a:9014"}', values: '0x600'}
    alert_rule_test:
      - eval_time: 5m
        alertname: TenfourMetadataSilent
        exp_alerts:
          - exp_labels: {severity: "page", job: "tenfour", instance: "a:9014"}
            exp_annotations:
              summary: "The metadata service is not responding, or its exporter is not being scraped"
  - name: TenfourMetadataNotWrittenOut
    interval: 1m
    input_series:
      - {series: 'tenfour_metadata_flush_wait_seconds{job="tenfour", instance="a:9014", replica="1", group="1"}', values: '400x600'}
    alert_rule_test:
      - eval_time: 10m
        alertname: TenfourMetadataNotWrittenOut
        exp_alerts:
          - exp_labels: {severity: "page", job: "tenfour", instance: "a:9014", replica: "1", group: "1"}
            exp_annotations:
              summary: "Metadata replica 1 has stopped flushing group 1"
              description: "Its memory and disk usage will grow until it exits. Restart it; the other replicas keep serving."
  - name: TenfourMetadataBackupOld
    interval: 1m
    input_series:
      - {series: 'tenfour_metadata_backup_age_seconds{job="tenfour", instance="a:9014"}', values: '25200x600'}
    alert_rule_test:
      - eval_time: 10m
        alertname: TenfourMetadataBackupOld
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "tenfour", instance: "a:9014"}
            exp_annotations:
              summary: "The latest metadata backup is 7h 0m 0s old"
  - name: TenfourMetadataBackupMissing
    interval: 1m
    input_series:
      - {series: 'tenfour_metadata_answers{job="tenfour", instance="a:9014"}', values: '1x600'}
    alert_rule_test:
      - eval_time: 7h
        alertname: TenfourMetadataBackupMissing
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "tenfour", instance: "a:9014"}
            exp_annotations:
              summary: "No metadata backup exists"
  - name: TenfourEventsNotTaken
    interval: 1m
    input_series:
      - {series: 'tenfour_event_target_failing{job="tenfour", instance="a:9014", target="hook"}', values: '1x600'}
    alert_rule_test:
      - eval_time: 20m
        alertname: TenfourEventsNotTaken
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "tenfour", instance: "a:9014", target: "hook"}
            exp_annotations:
              summary: "Event target hook is not accepting events"
              description: "Run `tenfour status` for the cause. Up to 100,000 events are queued per metadata group; after that, new events are dropped."
  - name: TenfourReplicationBehind
    interval: 1m
    input_series:
      - {series: 'tenfour_replication_oldest_pending_seconds{job="tenfour", instance="a:9014", bucket="photos"}', values: '0+60x600'}
    alert_rule_test:
      - eval_time: 30m
        alertname: TenfourReplicationBehind
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "tenfour", instance: "a:9014", bucket: "photos"}
            exp_annotations:
              summary: "Replication of photos is 30m 0s behind"
              description: "Run `tenfour admin replication status` for the cause. Nothing is dropped, but a failover would lack these changes."
  - name: TenfourReplicationFailed
    interval: 1m
    input_series:
      - {series: 'tenfour_replication_failed_versions{job="tenfour", instance="a:9014", bucket="photos"}', values: '3x600'}
    alert_rule_test:
      - eval_time: 10m
        alertname: TenfourReplicationFailed
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "tenfour", instance: "a:9014", bucket: "photos"}
            exp_annotations:
              summary: "3 versions of photos could not be replicated"
              description: "`tenfour admin replication failures` lists them with the reasons. They are not sent again until you run `tenfour admin replication retry`."
  - name: TenfourWrongMasterKey
    interval: 1m
    input_series:
      - {series: 'tenfour_gateway_master_key_wrong{job="tenfour", instance="a:9014", gateway="gateway-1"}', values: '1x600'}
    alert_rule_test:
      - eval_time: 10m
        alertname: TenfourWrongMasterKey
        exp_alerts:
          - exp_labels: {severity: "page", job: "tenfour", instance: "a:9014", gateway: "gateway-1"}
            exp_annotations:
              summary: "gateway-1 cannot read encrypted objects"
              description: "Its master key is not the one that wraps the cluster's encryption keys. Its log names the expected key; check the key file with `tenfour admin kms status`."
  - name: TenfourFillingUp
    interval: 1m
    input_series:
      - {series: 'tenfour_object_bytes_left{job="tenfour", instance="a:9014"}', values: '15x600'}
      - {series: 'tenfour_space_used_bytes{job="tenfour", instance="a:9014"}', values: '119x600'}
    alert_rule_test:
      - eval_time: 20m
        alertname: TenfourFillingUp
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "tenfour", instance: "a:9014"}
            exp_annotations:
              summary: "15% of the usable capacity is free"
              description: "Add nodes or disks, or delete objects."
  - name: TenfourFullDisksNarrow
    interval: 1m
    input_series:
      - {series: 'tenfour_object_bytes_left{job="tenfour", instance="a:9014"}', values: '80x600'}
      - {series: 'tenfour_object_bytes_left_at_full_width{job="tenfour", instance="a:9014"}', values: '0x600'}
    alert_rule_test:
      - eval_time: 20m
        alertname: TenfourFullDisksNarrow
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "tenfour", instance: "a:9014"}
            exp_annotations:
              summary: "Some disks are full, so new objects tolerate fewer node failures"
              description: "Run `tenfour status` to find the fullest disk. Add nodes or disks, or delete objects."
  - name: TenfourNearlyFull
    interval: 1m
    input_series:
      - {series: 'tenfour_object_bytes_left{job="tenfour", instance="a:9014"}', values: '5x600'}
      - {series: 'tenfour_space_used_bytes{job="tenfour", instance="a:9014"}', values: '133x600'}
    alert_rule_test:
      - eval_time: 20m
        alertname: TenfourNearlyFull
        exp_alerts:
          - exp_labels: {severity: "page", job: "tenfour", instance: "a:9014"}
            exp_annotations:
              summary: "5% of the usable capacity is free; PUTs will be rejected soon"
  - name: TenfourDiskNearlyFull
    interval: 1m
    input_series:
      - {series: 'tenfour_target_used_bytes{job="tenfour", instance="a:9014", node="1", target="10"}', values: '20x600'}
      - {series: 'tenfour_target_capacity_bytes{job="tenfour", instance="a:9014", node="1", target="10"}', values: '100x600'}
      - {series: 'tenfour_target_used_bytes{job="tenfour", instance="a:9014", node="2", target="20"}', values: '95x600'}
      - {series: 'tenfour_target_capacity_bytes{job="tenfour", instance="a:9014", node="2", target="20"}', values: '100x600'}
      - {series: 'tenfour_target_used_bytes{job="tenfour", instance="a:9014", node="3", target="30"}', values: '20x600'}
      - {series: 'tenfour_target_capacity_bytes{job="tenfour", instance="a:9014", node="3", target="30"}', values: '100x600'}
      - {series: 'tenfour_target_used_bytes{job="tenfour", instance="a:9014", node="4", target="40"}', values: '20x600'}
      - {series: 'tenfour_target_capacity_bytes{job="tenfour", instance="a:9014", node="4", target="40"}', values: '100x600'}
    alert_rule_test:
      - eval_time: 20m
        alertname: TenfourDiskNearlyFull
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "tenfour", instance: "a:9014", node: "2", target: "20"}
            exp_annotations:
              summary: "Disk 20 of node 2 is 95% full"
  - name: TenfourDiskSlow
    interval: 1m
    input_series:
      - {series: 'tenfour_target_flush_seconds_sum{job="tenfour", instance="a:9014", node="1", target="10"}', values: '0+0.18x600'}
      - {series: 'tenfour_target_flush_seconds_count{job="tenfour", instance="a:9014", node="1", target="10"}', values: '0+60x600'}
      - {series: 'tenfour_target_flush_seconds_sum{job="tenfour", instance="a:9014", node="2", target="20"}', values: '0+12x600'}
      - {series: 'tenfour_target_flush_seconds_count{job="tenfour", instance="a:9014", node="2", target="20"}', values: '0+60x600'}
      - {series: 'tenfour_target_flush_seconds_sum{job="tenfour", instance="a:9014", node="3", target="30"}', values: '0+0.18x600'}
      - {series: 'tenfour_target_flush_seconds_count{job="tenfour", instance="a:9014", node="3", target="30"}', values: '0+60x600'}
      - {series: 'tenfour_target_flush_seconds_sum{job="tenfour", instance="a:9014", node="4", target="40"}', values: '0+0.18x600'}
      - {series: 'tenfour_target_flush_seconds_count{job="tenfour", instance="a:9014", node="4", target="40"}', values: '0+60x600'}
    alert_rule_test:
      - eval_time: 30m
        alertname: TenfourDiskSlow
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "tenfour", instance: "a:9014", node: "2", target: "20"}
            exp_annotations:
              summary: "Disk 20 of node 2 takes 200ms per flush, over five times the median"
  - name: TenfourDiskHangs
    interval: 1m
    input_series:
      - {series: 'tenfour_target_busy_seconds{job="tenfour", instance="a:9014", node="1", target="10"}', values: '0x600'}
      - {series: 'tenfour_target_busy_seconds{job="tenfour", instance="a:9014", node="2", target="20"}', values: '0 60x600'}
      - {series: 'tenfour_target_busy_seconds{job="tenfour", instance="a:9014", node="3", target="30"}', values: '0x600'}
      - {series: 'tenfour_target_busy_seconds{job="tenfour", instance="a:9014", node="4", target="40"}', values: '0x600'}
    alert_rule_test:
      - eval_time: 3m
        alertname: TenfourDiskHangs
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "tenfour", instance: "a:9014", node: "2", target: "20"}
            exp_annotations:
              summary: "Disk 20 of node 2 has not responded for 1m 0s"
  - name: TenfourDiskErrors
    interval: 1m
    input_series:
      - {series: 'tenfour_target_errors_total{job="tenfour", instance="a:9014", node="1", target="10"}', values: '3x600'}
      - {series: 'tenfour_target_errors_total{job="tenfour", instance="a:9014", node="2", target="20"}', values: '0x60 5x600'}
      - {series: 'tenfour_target_errors_total{job="tenfour", instance="a:9014", node="3", target="30"}', values: '3x600'}
      - {series: 'tenfour_target_errors_total{job="tenfour", instance="a:9014", node="4", target="40"}', values: '3x600'}
    alert_rule_test:
      - eval_time: 70m
        alertname: TenfourDiskErrors
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "tenfour", instance: "a:9014", node: "2", target: "20"}
            exp_annotations:
              summary: "Disk 20 of node 2 has read or write errors"
              description: "Unreadable shards are rebuilt from other disks. Replace the disk if the errors continue."
  - name: TenfourRequestsFail
    interval: 1m
    input_series:
      - {series: 'tenfour_gateway_request_duration_seconds_count{job="tenfour", instance="a:9014", gateway="gateway-1", operation="GetObject", status="2xx", transport="http"}', values: '0+600x600'}
      - {series: 'tenfour_gateway_request_duration_seconds_count{job="tenfour", instance="a:9014", gateway="gateway-1", operation="GetObject", status="5xx", transport="http"}', values: '0+200x600'}
    alert_rule_test:
      - eval_time: 20m
        alertname: TenfourRequestsFail
        exp_alerts:
          - exp_labels: {severity: "page", job: "tenfour", instance: "a:9014", gateway: "gateway-1"}
            exp_annotations:
              summary: "gateway-1 fails 25% of its requests"
              description: "See `tenfour_gateway_request_errors_total` for the error codes, and the gateway's log for the causes."
  - name: TenfourMetadataSlow
    interval: 1m
    input_series:
      - {series: 'tenfour_metadata_log_flush_seconds_sum{job="tenfour", instance="a:9014", replica="1"}', values: '0+12x600'}
      - {series: 'tenfour_metadata_log_flush_seconds_count{job="tenfour", instance="a:9014", replica="1"}', values: '0+60x600'}
    alert_rule_test:
      - eval_time: 30m
        alertname: TenfourMetadataSlow
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "tenfour", instance: "a:9014", replica: "1"}
            exp_annotations:
              summary: "Metadata replica 1 takes 200ms to flush its Raft log"
              description: "Every PUT waits for a majority of the replicas. Check whether this replica's disk is slow or shared with another workload."
  # Findings: each alert is silent while its series is 0.
  - name: findings
    interval: 1m
    input_series:
      - {series: 'tenfour_metadata_answers{job="tenfour", instance="a:9014"}', values: '1x400'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="nodes"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="writes_fail"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="metadata_replicas"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="metadata_space"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="backups"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="cloned_node"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="unverified_disk"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="broken_link"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="wrong_clock"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="job_paused"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="job_failing"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="job_panicked"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="maintenance"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="repair_stalled"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="process_warning"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="metadata_rack"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="space"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="slow_disk"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="silent_gateway"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="stripes_not_counted"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="damaged_shards"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="wide_stripes"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="collection_suspended"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="events"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="replication"}', values: '0x20 1x380'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="import"}', values: '0x20 1x380'}
    promql_expr_test:
      - {expr: 'count(ALERTS{kind!=""})', eval_time: 20m, exp_samples: []}
      - {expr: 'count(ALERTS{kind!="", alertstate="firing"})', eval_time: 400m, exp_samples: [{labels: '{}', value: 26}]}
  - name: a more specific alert replaces that of a finding
    interval: 1m
    input_series:
      - {series: 'tenfour_metadata_answers{job="tenfour", instance="a:9014"}', values: '1x60'}
      - {series: 'tenfour_node_up{job="tenfour", instance="a:9014", node="1", rack="r"}', values: '0x60'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="nodes"}', values: '1x60'}
      - {series: 'tenfour_health_finding{job="tenfour", instance="a:9014", kind="metadata_space"}', values: '2x60'}
    alert_rule_test:
      - {eval_time: 30m, alertname: TenfourRedundancyReduced, exp_alerts: []}
      - eval_time: 30m
        alertname: TenfourHealthCritical
        exp_alerts:
          - exp_labels: {severity: "page", job: "tenfour", instance: "a:9014", kind: "metadata_space"}
            exp_annotations:
              summary: "The cluster's health is critical: metadata_space"
              description: "Run `tenfour status` for the details, and what to do."

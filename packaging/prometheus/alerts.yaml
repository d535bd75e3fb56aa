# Prometheus alert rules for a forest. `make alerts` tests them by injecting faults into a real three-node forest.
# prometheus.yaml shows how to load them.
#
# Use one job for each forest, with a name that starts with "forest". ForestDown relies on this, because a forest that
# is completely down exports no metrics that could identify it.
groups:
  - name: forest
    rules:
      - alert: ForestDown
        expr: max by (job) (up{job=~"forest.*"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "no node of the scrape job {{ $labels.job }} responds"
          next: "morpheus doctor"
      - alert: ForestNodeFailing
        expr: (forest_agent_health_status == 2) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node_id }} is failing its health checks and cannot serve clients"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestNodeUnreachable
        # The ports of a hung node still accept its peers' connections, but its scrapes fail.
        expr: >-
          max by (forest_id, node_id) (label_replace(forest_agent_peer_up * on (instance, job) group_left (forest_id) forest_agent_node_info, "node_id", "$1", "peer", "(.*)")) == 0
          or max by (forest_id, node_id) (last_over_time(forest_agent_node_info[7d]) and on (instance, job) up == 0 and on (job) up == 1)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node_id }} does not respond"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestLeaderless
        expr: (forest_agent_check_reason{reason=~"quorum_lost|jetstream_no_leader"} == 1) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "JetStream is unavailable in {{ $labels.forest_id }}: {{ $labels.node_id }} sees no meta leader"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestStreamOffline
        expr: max by (forest_id) (forest_agent_stream_problems{reason="stream_offline"} * on (instance, job) group_left (forest_id) forest_agent_node_info) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "offline streams in {{ $labels.forest_id }}: {{ $value }}"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestStreamLeaderless
        expr: max by (forest_id) (forest_agent_stream_problems{reason="stream_leaderless"} * on (instance, job) group_left (forest_id) forest_agent_node_info) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "streams without a leader in {{ $labels.forest_id }}: {{ $value }}"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestMessagesNotFlowing
        expr: max by (forest_id, reason) (forest_agent_stream_problems{reason=~"stream_closed|stream_unreadable|consumer_missing|consumer_ahead|mirror_ahead|stream_missing|declared_consumer_missing|stream_full|account_full|origin_.*"} * on (instance, job) group_left (forest_id) forest_agent_node_info) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "applications of {{ $labels.forest_id }} may be unable to publish or consume: {{ $labels.reason }}"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestStreamRolledBack
        expr: max by (forest_id) (forest_agent_stream_problems{reason="stream_rolled_back"} * on (instance, job) group_left (forest_id) forest_agent_node_info) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "streams in {{ $labels.forest_id }} that have lost acknowledged messages: {{ $value }}"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestConsumerReplicaDown
        expr: max by (forest_id) (forest_agent_stream_problems{reason="consumer_replica_down"} * on (instance, job) group_left (forest_id) forest_agent_node_info) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "consumers in {{ $labels.forest_id }} with a replica that is not running: {{ $value }}"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestStreamUnderReplicated
        expr: max by (forest_id) (forest_agent_stream_problems{reason=~"stream_replica_down|stream_under_replicated"} * on (instance, job) group_left (forest_id) forest_agent_node_info) > 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "streams with missing replicas in {{ $labels.forest_id }}: {{ $value }}"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestStreamDiverged
        expr: max by (forest_id) (forest_agent_stream_problems{reason="stream_diverged"} * on (instance, job) group_left (forest_id) forest_agent_node_info) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "streams whose replicas differ in {{ $labels.forest_id }}: {{ $value }}"
          next: "morpheus stream verify {{ $labels.forest_id }}"
      - alert: ForestStreamSourceStalled
        expr: max by (forest_id) (forest_agent_stream_problems{reason="stream_source_stalled"} * on (instance, job) group_left (forest_id) forest_agent_node_info) > 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "streams that have stopped reading a source in {{ $labels.forest_id }}: {{ $value }}"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestStreamReplicaBehind
        expr: max by (forest_id) (forest_agent_stream_replicas_behind * on (instance, job) group_left (forest_id) forest_agent_node_info) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "stream replicas that have not caught up in {{ $labels.forest_id }}: {{ $value }}"
          next: "morpheus stream list {{ $labels.forest_id }}"
      - alert: ForestConsumerUnavailable
        expr: max by (forest_id) (forest_agent_stream_problems{reason="consumer_unavailable"} * on (instance, job) group_left (forest_id) forest_agent_node_info) > 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "offline or leaderless consumers in {{ $labels.forest_id }}: {{ $value }}"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestConsumerStuck
        expr: max by (forest_id) (forest_agent_stream_problems{reason="consumer_stuck"} * on (instance, job) group_left (forest_id) forest_agent_node_info) > 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "consumers that make no progress in {{ $labels.forest_id }}: {{ $value }}"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestJobsFailed
        expr: max by (forest_id) (forest_agent_stream_problems{reason="jobs_failed"} * on (instance, job) group_left (forest_id) forest_agent_node_info) > 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "work queues with failed jobs in {{ $labels.forest_id }}: {{ $value }}"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestStoreFull
        expr: (forest_agent_jetstream_storage_bytes / forest_agent_jetstream_storage_limit_bytes >= 1 or forest_agent_jetstream_memory_bytes / forest_agent_jetstream_memory_limit_bytes >= 1) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "a JetStream store on {{ $labels.node_id }} has reached its limit and refuses messages"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestStoreFailing
        expr: (forest_agent_check_reason{reason=~"engine_store|disk_full"} == 1) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "the JetStream store on {{ $labels.node_id }} cannot accept messages: its disk is full or failing"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestStoreFillingUp
        expr: (forest_agent_jetstream_storage_bytes / forest_agent_jetstream_storage_limit_bytes > 0.85 or forest_agent_jetstream_memory_bytes / forest_agent_jetstream_memory_limit_bytes > 0.85) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "a JetStream store on {{ $labels.node_id }} is at {{ $value | humanizePercentage }} of its limit"
          next: "morpheus stream list {{ $labels.forest_id }}"
      - alert: ForestEngineRestarting
        expr: (increase(forest_agent_engine_restarts_total[15m]) > 3) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info
        labels: { severity: warning }
        annotations:
          summary: "the engine on {{ $labels.node_id }} restarted {{ $value | humanize }} times in 15 minutes"
          next: "morpheus logs {{ $labels.forest_id }} {{ $labels.node_id }}"
      - alert: ForestCertificateExpiring
        expr: (forest_agent_certificate_expiry_timestamp_seconds - time() < 14 * 86400) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info
        labels: { severity: warning }
        annotations:
          summary: "the TLS certificate of {{ $labels.node_id }} expires in {{ $value | humanizeDuration }} and has not been renewed"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestBackupOverdue
        expr: max by (forest_id) (forest_agent_backup_overdue * on (instance, job) group_left (forest_id) forest_agent_node_info) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the last good backup of {{ $labels.forest_id }} is missing or older than two intervals of its schedule"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestBackupLost
        expr: max by (forest_id) (forest_agent_backup_lost * on (instance, job) group_left (forest_id) forest_agent_node_info) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "the last good backup of {{ $labels.forest_id }} has disappeared from the share"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestOperationInterrupted
        expr: max by (forest_id) (forest_agent_operation_interrupted * on (instance, job) group_left (forest_id) forest_agent_node_info) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "a command that changes {{ $labels.forest_id }} was interrupted and has not been finished"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestRegistryStale
        expr: (forest_agent_registry_age_seconds > 600) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node_id }} has not read the registry for {{ $value | humanizeDuration }}"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestNodeDegraded
        # Every node warns about a dead one, which has its own alert.
        expr: (forest_agent_health_status == 1) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info unless on (job) (max by (job, peer) (forest_agent_peer_up) == 0 or up == 0)
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node_id }} has reported health warnings for 30 minutes"
          next: "morpheus doctor {{ $labels.forest_id }}"

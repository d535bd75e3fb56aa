# Prometheus alert rules for a forest. `make alerts` tests them by injecting faults into a real three-node forest.
# To use them, add this to your Prometheus configuration:
#
#     rule_files: [alerts.yaml]
#     scrape_configs:
#       - job_name: forest
#         static_configs: [{targets: ["[NODE]:8223", ...]}]
groups:
  - name: forest
    rules:
      - alert: ForestNodeFailing
        expr: (forest_agent_health_status == 2) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node_id }} is failing its health checks and cannot serve clients"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestNodeUnreachable
        expr: (forest_agent_peers_known - forest_agent_peers_reachable > 0) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node_id }} cannot reach {{ $value }} of its peers"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestLeaderless
        expr: (forest_agent_check_reason{reason=~"quorum_lost|jetstream_no_leader"} == 1) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "JetStream is unavailable in {{ $labels.forest_id }}: {{ $labels.node_id }} sees no meta leader"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestStreamLeaderless
        expr: (forest_agent_jetstream_leaderless_streams > 0) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} streams of {{ $labels.forest_id }} have no leader and cannot accept messages (reported by {{ $labels.node_id }})"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestStoreFailing
        expr: (forest_agent_check_reason{reason="engine_store"} == 1) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "the JetStream store on {{ $labels.node_id }} cannot accept messages: its disk is full or failing"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestStoreFillingUp
        expr: (forest_agent_jetstream_storage_bytes / forest_agent_jetstream_storage_limit_bytes > 0.85) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "the JetStream store on {{ $labels.node_id }} is at {{ $value | humanizePercentage }} of its limit"
          next: "morpheus status {{ $labels.forest_id }} -o wide"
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
      - alert: ForestRegistryStale
        expr: (forest_agent_registry_age_seconds > 600) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node_id }} has not read the registry for {{ $value | humanizeDuration }}"
          next: "morpheus doctor {{ $labels.forest_id }}"
      - alert: ForestNodeDegraded
        expr: (forest_agent_health_status == 1) * on (instance, job) group_left (forest_id, node_id) forest_agent_node_info
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node_id }} has reported health warnings for 30 minutes"
          next: "morpheus doctor {{ $labels.forest_id }}"

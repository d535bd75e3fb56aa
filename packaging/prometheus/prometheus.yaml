# A Prometheus configuration for one forest. `make alerts` runs it against a real one.
#
# Add the address of your Prometheus host to `monitoring_from` in the forest's spec, and replace NODE with the address of
# any node or with a name from `clients.hostnames`. Prometheus keeps its targets while that node is down.
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: forest
    scrape_interval: 30s
    http_sd_configs:
      - url: http://NODE:8223/targets
        refresh_interval: 30s

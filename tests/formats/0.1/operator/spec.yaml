name: grove
provider: local
nodes: 2
jetstream: { sync: always, max_file_store: 1GiB, max_memory_store: 64MiB }
server: { max_payload: 2MB }
engine: { env: [SAMPLE_TOKEN] }
backup: { every: 6h, keep: 7 }
verify: { every: 1d }
streams:
  ORDERS:
    subjects: ["orders.>"]
    consumers: { billing: { ack_wait: 1m } }
kv: { config: { history: 5 } }
users:
  shop: { publish: ["orders.>"], kv: { config: read } }
  billing: { password: "${SAMPLE_PASSWORD}", consume: [ORDERS/billing] }
accounts:
  staging:
    limits: { max_file: 100MiB }

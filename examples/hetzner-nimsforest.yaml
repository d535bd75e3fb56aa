# NimsForest on three Hetzner Cloud servers, which are billed until `morpheus teardown nims`.
#
# Run `morpheus config init cloud` first, put NimsForest and its configuration next to this file, and export the variables.
# To see the price: morpheus apply -f hetzner-nimsforest.yaml --dry-run
name: nims
provider: hetzner
nodes: 3

hetzner:
  server_type: cpx22
  locations: [fsn1, nbg1]

engine:
  kind: nimsforest
  binary: forest # or an HTTPS URL, which may end in #sha256=DIGEST
  files: [config/forest.yaml]
  env: [ANTHROPIC_API_KEY, ANTHROPIC_MODEL] # such as claude-haiku-4-5-20251001; NimsForest's default is retired

# Only the nodes may reach the NATS monitoring port.
monitoring_from: []

machine:
  provider: hetzner
  hetzner: { server_type: cx23, server_type_fallback: [cx33], image: debian-13, location: fsn1 }
  ssh: { key_name: ops, key_path: /home/ops/.ssh/id_ed25519.pub }
  ipv4: { enabled: true }
registry:
  type: storagebox
  url: https://box.example.com/morpheus/registry.json
  storagebox_host: box.example.com
  username: u1
  password: "${STORAGEBOX_PASSWORD}"
engine: { kind: nats-server, binary: "${MORPHEUS_SERVER}" }
jetstream: { sync: always }
secrets:
  hetzner_api_token: "${HCLOUD_TOKEN}"
  operator_key: "${MORPHEUS_OPERATOR_KEY}"

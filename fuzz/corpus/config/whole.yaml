machine: { provider: hetzner, hetzner: { server_type: cx23, server_type_fallback: [cpx22], image: debian-12, location: fsn1 }, ssh: { key_name: a, key_path: ~/.ssh/id }, ipv4: { enabled: false } }
registry:
  type: storagebox
  url: "https://u1.example/morpheus/registry.json"
  username: u1
  password: "${STORAGEBOX_PASSWORD}"
engine: { kind: nats-server, binary: /usr/sbin/nats-server }
secrets: { hetzner_api_token: 'a' }

name: grove
provider: hetzner
nodes: 3
hetzner: { ipv4: true, load_balancer: true }
engine: { kind: nimsforest, encrypt_routes: false }
clients: { hostnames: [grove.example.org], local_users: [any] }
backup: { every: never }
verify: { every: 2w }

# Configuration of forest-agent: /etc/morpheus/agent.yaml, mode 0600. Only forest_id and node_id are required. Every
# other line shows the default or an example value.

forest_id: grove
node_id: grove-node-1

# An IP address of this machine, or auto. With auto, the agent prefers the interface of the default route, then any other
# interface that leads to a network. On that interface it prefers global IPv6, then unique-local IPv6, public IPv4 and
# private IPv4. It keeps the chosen address for as long as the machine has it. `forest-agent check` explains the choice.
address: auto

# Path of registry.json. With a share, it must be below the mountpoint.
registry: /mnt/forest/registry.json
# Interval between reconcile passes: 100ms to 10m. An idle node slows a shorter interval to about 5s, and then runs a
# pass only when something has changed, and once a minute.
poll_interval: 5s
# Restart a running engine if neither its monitoring port nor its client port has responded for this long: 1s to 1h, or 0
# to disable.
hung_after: 60s
# Validity period of the TLS certificate that identifies this node to the forest's other servers: 1m to 8760h. It is
# renewed after two thirds of the period, without closing any route.
certificate_lifetime: 2160h

# The operators whose signed document this node follows; morpheus writes this section. Leave it out on the
# nodes of a hand-made forest.
# operator: { keys: [OPERATOR_KEY], instance: 5f0c1e9a7b3d2468, min_counter: 1 }

# Whether a member keeps the share. `morpheus plant ssh` sets this in place of the `share` section.
built_in_share: false

# The CIFS share to mount. Omit this section if `registry` is in a local directory.
share:
  source: //u12345.your-storagebox.de/backup/morpheus
  mountpoint: /mnt/forest
  username: u12345
  password_file: /etc/morpheus/storagebox.password    # contains only the password, mode 0600
  options: [seal, vers=3.1.1, soft, echo_interval=5, closetimeo=0, nolease, file_mode=0600, dir_mode=0700]

engine:
  kind: nats-server                                   # or nimsforest
  binary: /opt/nimsforest/bin/nats-server             # for nimsforest: /opt/nimsforest/bin/forest
  data_dir: /var/lib/nimsforest/jetstream
  # The user that runs the engine and the witness, and owns data_dir. Under systemd the default is nimsforest, which
  # `forest-agent install` creates. Otherwise it is the agent's own user. After changing a path in this file, run
  # `forest-agent install` again, so that the systemd unit lets the agent write there.
  # user: nimsforest
  # Environment variables, mainly for NimsForest. Run `forest-agent restart` to apply a change. Set them inline (env), in
  # a file of NAME=value lines with mode 0600 (env_file), or by name from the forest's secrets (morpheus plant --env).
  # env: { ANTHROPIC_MODEL: claude-haiku-4-5-20251001 }
  # env_file: /etc/morpheus/engine.env
  # secrets: [ANTHROPIC_API_KEY]
  # Source of the engine binary (not an archive). If `binary` is missing, it is downloaded, verified and installed there.
  # download: { url: "file:///mnt/forest/bin/nats-server", sha256: "…" }
  # Only for nimsforest: the nats-server for the witness, the ingress server and the repair of a store. Three nodes without
  # users need none. Its minor version must match the server embedded in NimsForest (2.12.x for 2.12.3).
  # Defaults to this path. It also accepts `download`, as the engine does.
  # server: { binary: /opt/nimsforest/bin/nats-server }

# Durability and size limits of the JetStream store. Run `forest-agent restart` to apply a change.
# sync: `always` syncs each message to disk before it is acknowledged. An interval such as 2m is faster, but a power
# failure can then lose acknowledged messages. A limit is a size or a percentage. NimsForest accepts only a sync
# interval, for its active node. That defaults to 1s, and with three or more nodes to syncing every write.
# jetstream: { sync: always, max_file_store: 75%, max_memory_store: 1GiB }

# The witness: a small second nats-server that a forest with fewer than three nodes needs. Its binary is the
# engine's for kind nats-server, and otherwise that of engine.server. By default it listens on the hosts of `listen`.
# witness:
#   listen: { client: "127.0.0.1:4223", cluster: "[::]:6223" }

listen: { client: "127.0.0.1:4222", cluster: "[::]:6222", monitor: "[::]:8222", health: "[::]:8223" }

# The ingress server: a small nats-server that accepts external clients over TLS, each with its own key. It runs once a
# user exists (morpheus user add). The addresses default to these ports on the host of listen.cluster.
# ingress: { client: "[::]:4224", cluster: "[::]:6224", user: forest-ingress, max_connections: 4096, max_pending: 16MiB }

# The agent manages these rules with nftables, and with ufw if that is active. It does not touch any other port.
# - Cluster ports are open only to the forest's other nodes.
# - Client ports are open to any source if they listen on a non-loopback address, and closed otherwise.
# - The monitoring and health ports are open to the other nodes and to monitoring_from (any, addresses or networks).
#   If that list contains `peers`, only the engine's monitoring port (8222) is restricted, because it has no password and
#   exposes many details. /health then stays open to any source, and gives untrusted callers a redacted report.
# - The cloud metadata service is reachable only by root, and not from containers.
# `manage: false` removes these rules.
firewall: { manage: true, monitoring_from: [peers] }

state_dir: /var/lib/forest-agent
runtime_dir: /run/forest-agent
node_info: /etc/morpheus/node-info.json

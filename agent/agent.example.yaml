# forest-agent's settings: /etc/morpheus/agent.yaml, mode 0600. Only forest_id and node_id are required; every
# other line shows its default, or what it could be.

forest_id: grove
node_id: grove-node-1

# An IP address of this machine, or auto: one on the interface of the default route, else on another with a network
# behind it; there global IPv6, else unique-local IPv6, else public IPv4, else private IPv4. `forest-agent check` says
# which and why. It is kept while it stands, whatever others come.
address: auto

# registry.json; with a share it lies below the mountpoint.
registry: /mnt/forest/registry.json
# How often everything is looked at: 100ms to 10m. Where nothing has happened for long, about 5s if this is shorter;
# a share is then read when it changes, and once a minute.
poll_interval: 5s
# An engine whose process lives, and whose monitoring and client port were both silent for so long, is started anew:
# 1s to 1h, or 0 for never.
hung_after: 60s
# How long the certificate is good for by which the forest's other servers know this node's: 1m to 8760h. The next one is made
# at two thirds of that, and no route is closed for it.
certificate_lifetime: 2160h

# Left out: `registry` lies in a plain directory.
share:
  source: //u12345.your-storagebox.de/backup/morpheus
  mountpoint: /mnt/forest
  username: u12345
  password_file: /etc/morpheus/storagebox.password    # the password alone, mode 0600
  options: [seal, vers=3.1.1, soft, echo_interval=5, closetimeo=0, nolease, file_mode=0600, dir_mode=0700]

engine:
  kind: nats-server                                   # or nimsforest
  binary: /opt/nimsforest/bin/nats-server             # for nimsforest: /opt/nimsforest/bin/forest
  data_dir: /var/lib/nimsforest/jetstream
  # Who runs it and the witness, and whose data_dir is. Left out: under systemd nimsforest, whom `forest-agent install`
  # makes, else whoever runs the agent. After a change of paths here, run `forest-agent install` again: its unit lets the
  # agent write to them.
  # user: nimsforest
  # What it is given, NimsForest above all; a change is taken over by `forest-agent restart`. Variables: in plain sight, in
  # a file of NAME=value lines, mode 0600, or by name those among the forest's secrets (morpheus plant --env).
  # env: { ANTHROPIC_MODEL: claude-3-haiku-20240307 }
  # env_file: /etc/morpheus/engine.env
  # secrets: [ANTHROPIC_API_KEY]
  # Arguments, which everybody on this machine can read; nats-server takes those for debugging.
  # args: []
  # NimsForest's forest.yaml and what it names by relative paths, each copied by its sha256.
  # files:
  #   - { path: forest.yaml, source: /mnt/forest/bin/forest.yaml, sha256: "…" }
  #   - { path: scripts/parser.lua, source: /mnt/forest/bin/parser.lua, sha256: "…" }
  # A plain executable, fetched once if `binary` is missing, checked, and put in place.
  # download: { url: "file:///mnt/forest/bin/nats-server", sha256: "…" }
  # For nimsforest alone: the nats-server that stands in its place before each of its starts, and on the nodes that it
  # does not run on. It has to be of the minor version that NimsForest has inside (2.12.x for 2.12.3). Left out: the
  # witness's. `download` as for the witness.
  # server: { binary: /opt/nimsforest/bin/nats-server }

# The small nats-server that a forest below three nodes needs beside the engine. Left out: the engine's own binary
# for kind nats-server, else nats-server in PATH, on the hosts of `listen`. `download` is fetched like the engine's, by
# the node that has to run it: to `binary`, or with kind nimsforest to /opt/nimsforest/bin/nats-server.
# witness:
#   binary: /opt/nimsforest/bin/witness
#   download: { url: "file:///mnt/forest/bin/nats-server", sha256: "…" }
#   listen: { client: "127.0.0.1:4223", cluster: "[::]:6223" }

listen: { client: "127.0.0.1:4222", cluster: "[::]:6222", monitor: "[::]:8222", health: "[::]:8223" }

# Where the small nats-server listens that takes clients from outside, with TLS and a key each: it runs once there are such
# users (morpheus user add). Left out: at these ports, on the host of listen.cluster.
# outside: { client: "[::]:4224", cluster: "[::]:6224" }

# The agent lets in, by nftables (and ufw where it is active): to the cluster ports the forest's other nodes alone; to
# the client ports everybody if they listen beyond loopback, else nobody; to the ports of monitoring and health the
# other nodes and monitoring_from (any, addresses, networks). With `peers` among these only the engine's monitoring,
# 8222, is closed to all others: it has no password and tells much; /health stays open, and tells strangers little. The
# metadata service is for root only, and not for containers. No other port is touched. manage: false takes these rules out again.
firewall: { manage: true, monitoring_from: [any] }

state_dir: /var/lib/forest-agent
runtime_dir: /run/forest-agent
node_info: /etc/morpheus/node-info.json

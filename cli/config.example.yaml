# morpheus configuration: where forests are planted and which engine they run. Validate it with `morpheus config check`.
#
# Prefer environment variables for secrets, written as "${HETZNER_API_TOKEN}". The allowed variables are
# STORAGEBOX_PASSWORD, HETZNER_API_TOKEN, HCLOUD_TOKEN and any name that starts with MORPHEUS_.
# This file must be owned by you or root, and writable only by its owner. Use mode 0600 if it contains secrets.

machine:
  # local: nodes are processes on this machine. No other settings are needed.
  # ssh: nodes run on your existing machines. Without a `registry`, one of them keeps the share.
  # hetzner: nodes are Hetzner Cloud servers. Uncomment the settings below.
  provider: local

  # Defaults for new forests. An existing forest follows the `hetzner` section of its spec.
  # hetzner:
  #   server_type: cx23               # default: the cheapest type with 2 cores and 4 GB
  #   server_type_fallback: [cpx22]   # tried, cheapest first, if the preferred type is sold out
  #   image: debian-13                # or ubuntu-24.04
  #   location: fsn1                  # fsn1, nbg1, hel1, ash, …; nearby locations are used as a fallback

  # This computer's SSH key. Default: the first of ~/.ssh/id_ed25519.pub, id_ecdsa.pub, id_rsa.pub.
  # To create one, run: ssh-keygen -t ed25519
  # ssh: { key_name: workstation, key_path: /home/me/.ssh/id_ed25519.pub }

  # Servers are IPv6-only by default. Enable IPv4 if this machine has no IPv6 connectivity. It costs extra.
  # ipv4: { enabled: false }

# The share through which cloud nodes discover each other: a Storage Box (console.hetzner.com, Storage Boxes) with
# WebDAV, SMB and external reachability enabled. Use a dedicated subaccount, because every node may be given its
# password. The CLI uses WebDAV and nodes use SMB to access the same directory, which `morpheus plant` creates.
# registry:
#   type: storagebox
#   url: "https://u12345.your-storagebox.de/morpheus/registry.json"
#   storagebox_host: u12345.your-storagebox.de
#   username: u12345
#   password: "${STORAGEBOX_PASSWORD}"
#
# The registry can also be in a directory, either to inspect it or for the ssh provider. For ssh, mount the directory
# at the same path on this machine and on every node: { type: local, path: /mnt/forest/registry.json }

# The binary that provides the NATS server. Default: the nats-server in PATH. For cloud forests it is uploaded to the
# share, and must match the architecture of the servers. If none is found, morpheus offers to download the official
# release.
# engine: { kind: nats-server, binary: /usr/sbin/nats-server }
# engine: { kind: nimsforest, binary: /home/me/nimsforest/forest }
# engine: { kind: nimsforest, binary: "https://example.org/forest-linux-amd64" }   # may end in #sha256=DIGEST

# Durability and size limits of the JetStream stores of new forests.
# sync: `always` syncs each message to disk before it is acknowledged. An interval such as 2m is faster, but a power
# failure can then lose acknowledged messages. A limit is a size or a percentage.
# With NimsForest, `sync` must be an interval, and its default is 1s.
# jetstream: { sync: always, max_file_store: 75%, max_memory_store: 1GiB }

# The `secrets` section has two keys.
# operator_key: signs your forests' documents and unseals their secrets. morpheus creates it. Keep a copy in a safe place.
# hetzner_api_token: the API token of the Hetzner Cloud project (console.hetzner.cloud, the project, Security, API
# tokens, Read & Write). Order of precedence: the HCLOUD_TOKEN variable, this setting, the HETZNER_API_TOKEN variable.

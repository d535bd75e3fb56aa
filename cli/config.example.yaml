# morpheus: where forests are planted, and what with. `morpheus check` says what is wrong with it, and the fix.
#
# Mode 0600 if secrets stand here; better are variables of the environment, written like "${HETZNER_API_TOKEN}". Those
# that may stand here are STORAGEBOX_PASSWORD, HETZNER_API_TOKEN, HCLOUD_TOKEN and all whose names begin with MORPHEUS_.
# The file has to be yours or root's, and writable by nobody else.

machine:
  # local: nodes are processes of this machine, nothing else is needed.
  # ssh: nodes are machines that you have; then name them in `machines`, and a registry that they have in common.
  # hetzner: nodes are servers of Hetzner Cloud; then take out the # below.
  provider: local

  # hetzner:
  #   server_type: cx23               # left out: the cheapest with 2 cores and 4 GB
  #   server_type_fallback: [cpx22]   # where that is sold out, in this order
  #   image: debian-12                # or ubuntu-24.04
  #   location: fsn1                  # fsn1, nbg1, hel1, ash, …; its neighbours are tried too

  # Who may log in as root. Left out: the first of ~/.ssh/id_ed25519.pub, id_ecdsa.pub, id_rsa.pub.
  # None yet? ssh-keygen -t ed25519
  # ssh: { key_name: laptop, key_path: /home/me/.ssh/id_ed25519.pub }

  # Nodes have IPv6. Set this where the network of this laptop has none; an IPv4 costs a little more.
  # ipv4: { enabled: false }

# Machines that you have, as ssh is told; each can become a node. `ssh root@a true` has to work without a question.
# machines: [root@a, root@b, root@c]

# The API token of the Hetzner Cloud project: console.hetzner.cloud, the project, Security, API tokens, Read & Write.
# HCLOUD_TOKEN in the environment goes before it; HETZNER_API_TOKEN there does where nothing stands here.
# secrets: { hetzner_api_token: "${HETZNER_API_TOKEN}" }

# The share by which the nodes of the cloud find each other: a Storage Box (console.hetzner.com, Storage Boxes), with
# WebDAV, SMB and external reachability switched on in its settings. Best is a sub-account of its own: its password is
# known to every node. Laptops come by WebDAV, nodes by SMB, and both open the same directory, which plant makes.
# registry:
#   type: storagebox
#   url: "https://u12345.your-storagebox.de/morpheus/registry.json"
#   storagebox_host: u12345.your-storagebox.de
#   username: u12345
#   password: "${STORAGEBOX_PASSWORD}"
#
# A registry in a directory of this machine, to look into; or for machines that you have, on any share that is mounted
# at the same path here and on each of them: { type: local, path: /mnt/forest/registry.json }

# The program with the NATS server in it: nats-server, found in PATH, unless another is named. For the cloud it is put
# onto the share, and has to be one for the architecture of the machines. If there is none, morpheus offers to
# download the official release.
# engine: { kind: nats-server, binary: /usr/sbin/nats-server }
# engine: { kind: nimsforest, download_url: "https://example.org/forest", sha256: "what sha256sum prints" }

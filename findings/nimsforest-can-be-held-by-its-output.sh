#!/bin/sh
# NimsForest has no way to run only its server. But it prints a line before that server starts and another before its
# application does, so a pipe with room for one write holds it in between. Reading from the pipe releases it.
#
# Observed with commit e437216:
#
#     held: the server responds, and has 0 clients
#     released: the server responds, and has 1 clients
#
# Usage: sh nimsforest-can-be-held-by-its-output.sh NIMSFOREST. Needs python3, ip, and user namespaces.
set -eu
binary=$(realpath "$1")
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT
trap 'exit 130' INT TERM
cd "$tmp"
echo '{"forest_id": "f", "node_id": "n"}' >node-info.json

cat >hold.py <<'EOF'
import fcntl, json, os, subprocess, sys, time, urllib.request

def report(state: str) -> None:
    time.sleep(3)
    clients = json.load(urllib.request.urlopen("http://127.0.0.1:8222/connz"))["num_connections"]
    print(f"{state}: the server responds, and has {clients} clients")

reader, writer = os.pipe2(os.O_DIRECT)
fcntl.fcntl(reader, fcntl.F_SETPIPE_SZ, 4096)
env = {"NATS_CLUSTER_NODE_INFO": "node-info.json", "NATS_CLUSTER_REGISTRY": "none", "JETSTREAM_DIR": "store"}
process = subprocess.Popen([sys.argv[1], "run"], env=env, stdout=writer, stderr=subprocess.DEVNULL)
try:
    # The next line, "Starting embedded NATS server", stays in the pipe and fills it.
    while b"peers:" not in os.read(reader, 4096):
        pass
    report("held")
    subprocess.Popen(["cat"], stdin=reader, stdout=subprocess.DEVNULL)
    report("released")
finally:
    process.kill()
EOF

# NimsForest listens on all addresses, and needs one of IPv6.
actual=$(unshare --map-root-user --net sh -ec 'ip link set lo up; ip address add fd00::1 dev lo; exec "$@"' sh python3 hold.py "$binary")
echo "$actual"
[ "$actual" = 'held: the server responds, and has 0 clients
released: the server responds, and has 1 clients' ] || { echo "the behaviour has changed" >&2; exit 1; }

#!/bin/sh
# The workload that tools/layout.py traces. Its arguments are forest-agent, morpheus, nats-server and an empty
# directory. It sends SIGUSR1 to the tracer at the end of each stage.
set -eu
agent=$1
morpheus=$2
server=$3
export XDG_STATE_HOME="$4/state" XDG_CONFIG_HOME="$4/config"

run() {
    "$morpheus" --yes --quiet "$@" >/dev/null
}

plant() {
    run plant local "$@" --timeout 5m --agent-binary "$agent" --engine-binary "$server"
}

# The tracer closes stdin when it has attached.
cat >/dev/null
trap 'for forest in layout-one layout-three layout-five; do run teardown "$forest" || true; done' EXIT

plant --name layout-one --nodes 1
plant --name layout-three --nodes 3 --sync 2m
plant --name layout-five --nodes 5
# Every periodic task of an idle agent runs in this time.
sleep 100
kill -USR1 $PPID

config=$XDG_STATE_HOME/morpheus/local/forests/layout-five/layout-five-node-1/agent.yaml
address=$(sed -n 's/^address: "\(.*\)"/\1/p' "$config")
python3 - "$address" <<'PYTHON'
import socket, sys, urllib.request

with socket.create_connection((sys.argv[1], 4222), timeout=60) as connection, connection.makefile() as replies:
    connection.sendall(b'CONNECT {"verbose":false}\r\nSUB reply 1\r\n')
    for subject, body in [
        ("STREAM.CREATE.orders", '{"name":"orders","num_replicas":3}'),
        ("CONSUMER.CREATE.orders.shop", '{"stream_name":"orders","config":{"durable_name":"shop"}}'),
    ]:
        connection.sendall(f"PUB $JS.API.{subject} reply {len(body)}\r\n{body}\r\n".encode())
        reply = next(line for line in replies if line.startswith("{"))
        assert '"error"' not in reply, reply
direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
for path in ["metrics", "events", "readyz", "livez"]:
    direct.open(f"http://{sys.argv[1]}:8223/{path}").read()
PYTHON
"$agent" restart --config "$config" >/dev/null
"$agent" status --wait 60s --config "$config" >/dev/null
# The exit code is 4 while a peer has not noticed yet that the restart is over.
run status layout-five || [ $? = 4 ]
kill -USR1 $PPID

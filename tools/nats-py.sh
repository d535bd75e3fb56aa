#!/bin/sh
# Checks that a nats-py client with default options loses no acknowledged message while the engine of a NimsForest node
# is killed repeatedly. The engine is the fake NimsForest from the test kit. Run `make tools` first.
set -eu
cd "$(dirname "$0")/.."
dir=$(mktemp -d)
agent=
stop() {
    [ -z "$agent" ] || { kill "$agent" && wait "$agent" || true; }
    rm -rf "$dir"
}
trap stop EXIT INT TERM
tools/install.sh nats-py
server=$PWD/.tools/nats-server-2.12.8
cat >"$dir/forest" <<END
#!/bin/sh
export FAKE_NIMSFOREST_FAULT=server_only FAKE_NIMSFOREST_MONITOR=28222 FAKE_NIMSFOREST_CLUSTER=26222
export FAKE_NIMSFOREST_NATS_SERVER=$server
exec $PWD/target/debug/fake-nimsforest "\$@"
END
chmod 755 "$dir/forest"
cat >"$dir/agent.yaml" <<END
forest_id: grove
node_id: grove-node-1
address: 127.99.1.2
registry: $dir/share/registry.json
poll_interval: 500ms
engine: { kind: nimsforest, binary: $dir/forest, server: { binary: $server }, data_dir: $dir/jetstream }
witness: { listen: { client: "127.99.1.2:4223", cluster: "127.99.1.2:6223" } }
listen: { client: "127.99.1.2:4222", cluster: "[::]:26222", monitor: "[::]:28222", health: "127.99.1.2:8223" }
firewall: { manage: false }
state_dir: $dir/state
runtime_dir: $dir/run
node_info: $dir/node-info.json
END
target/debug/forest-agent run --config "$dir/agent.yaml" 2>"$dir/log" &
agent=$!
target/debug/forest-agent status --wait 60s --config "$dir/agent.yaml" >/dev/null
PYTHONPATH=.tools/nats-py python3 - <<'END'
import asyncio, json, os, signal, time, urllib.error, urllib.request
import nats


def engine_pid():
    while True:
        try:
            with urllib.request.urlopen("http://127.99.1.2:8223/health") as response:
                return json.load(response)["engine"]["pid"]
        except urllib.error.HTTPError:
            time.sleep(0.1)  # The engine has not restarted yet.


async def ignore_error(_error):
    pass


async def retry(call):
    """Retries until the call succeeds. JetStream has no leader for a few seconds after each kill."""
    while True:
        try:
            return await call()
        except Exception:
            await asyncio.sleep(0.05)


async def main():
    client = await nats.connect("nats://127.99.1.2:4222", error_cb=ignore_error)
    stream = client.jetstream()
    await retry(lambda: stream.add_stream(name="ORDERS", subjects=["orders"]))
    acknowledged, last, gap, kills = set(), time.monotonic(), 0, 0
    while len(acknowledged) < 2000:
        number = str(len(acknowledged))
        await retry(lambda: stream.publish("orders", number.encode(), 1, headers={"Nats-Msg-Id": number}))
        acknowledged.add(number)
        gap, last = max(gap, time.monotonic() - last), time.monotonic()
        if len(acknowledged) % 500 == 250:
            os.kill(engine_pid(), signal.SIGKILL)
            kills += 1
    stored = (await retry(lambda: stream.stream_info("ORDERS"))).state.messages
    print(f"{len(acknowledged)} acknowledged, {stored} in the stream, {kills} kills, longest gap {gap:.1f} s")
    await client.close()
    assert stored == len(acknowledged)


asyncio.run(main())
END

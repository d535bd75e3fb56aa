"""Tests the alert rules and the dashboard in packaging/prometheus against a real forest. tools/alerts.sh runs it.

usage: alerts.py STATE

STATE is the state directory of a healthy three-node forest named `grove`. The full-disk test runs only if STATE is a
mount point. The script first checks that every dashboard panel has data and that no alert fires. It then injects one
fault at a time, scrapes the nodes, and uses promtool to compute which alerts would fire five minutes later."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
from pathlib import Path

from publisher import Client, create_stream

RULES = Path("packaging/prometheus/alerts.yaml").resolve()
MORPHEUS = "target/debug/morpheus"
DAY = 86400
MIB = 1 << 20


def morpheus(*args):
    subprocess.run([MORPHEUS, *args, "--yes"], check=True, stdout=subprocess.DEVNULL)


def status():
    return json.loads(subprocess.run([MORPHEUS, "status", "grove", "--json"], capture_output=True, check=False).stdout)


def wait_until(description, check, timeout=180):
    """Polls check(), which returns the remaining problems, until there are none."""
    deadline = time.time() + timeout
    while problems := check():
        if time.time() > deadline:
            sys.exit(f'timed out after {timeout} s waiting for "{description}": {problems}')
        time.sleep(0.5)
    print(description)


def check_dashboard(nodes, state):
    """Runs Prometheus with the sample configuration, and checks the dashboard and the discovery of a new node."""
    config = RULES.with_name("prometheus.yaml").read_text().replace("alerts.yaml", str(RULES)).replace("30s", "2s")
    config = config.replace("NODE", next(iter(nodes.values()))) + "global: {evaluation_interval: 1s}\n"
    (state / "prometheus.yml").write_text(config)
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
    args = [f"--config.file={state}/prometheus.yml", f"--storage.tsdb.path={state}/data", f"--web.listen-address={address}"]
    panels = json.load(open("packaging/prometheus/dashboard.json"))["panels"]

    def get(path):
        try:
            return json.load(urllib.request.urlopen(f"http://{address}/api/v1/{path}", timeout=5))["data"]
        except OSError:
            return {}

    def query(expression):
        return get("query?" + urllib.parse.urlencode({"query": expression})).get("result", [])

    def lacks_data(target):
        return len(query(target["expr"])) < (len(nodes) if "node_id" in target["legendFormat"] else 1)

    def named_nodes():
        return {alert["metric"]["node_id"] for alert in query('ALERTS{node_id!=""}')}

    def problems():
        alerts = {alert["labels"]["alertname"] for alert in get("alerts").get("alerts", [])}
        empty = [panel["title"] for panel in panels if any(map(lacks_data, panel["targets"]))]
        return sorted(alerts) + [f"panel without data: {title}" for title in empty]

    with open(state / "prometheus.log", "w") as log, subprocess.Popen([".tools/prometheus", *args], stderr=log) as server:
        try:
            wait_until("healthy: every panel has data and no alert is active", problems)
            morpheus("grow", "grove", "--nodes", "1")
            wait_until("a new node is scraped", lambda: not query('gnatsd_varz_mem{instance="grove-node-4"}'))
            kill_node(state, "grove-node-4", signal.SIGSTOP)
            wait_until("only a hung node is named", lambda: named_nodes() ^ {"grove-node-4"})
            kill_node(state, "grove-node-4", signal.SIGCONT)
            morpheus("status", "grove", "--wait")
            morpheus("shrink", "grove", "grove-node-4")
            wait_until("a removed node is no longer scraped", lambda: query('up{instance="grove-node-4"}'))
        finally:
            server.terminate()


def scrape(nodes, time_offset=0):
    """Returns the metrics of all reachable nodes by series. Timestamps are relative to now plus `time_offset`."""
    series, now = {}, time.time() + time_offset
    for ip in nodes.values():
        request = urllib.request.Request(f"http://{ip}:8223/metrics", headers={"Accept": "text/plain"})
        up = f'up{{instance="{ip}:8223",job="forest"}}'
        series[up] = 0
        try:
            text = urllib.request.urlopen(request, timeout=5).read().decode()
        except OSError:
            continue
        series[up] = 1
        for line in text.splitlines():
            sample = re.match(r"(forest_agent_\w+)(?:\{(.*)\})? (\S+)$", line)
            if sample:
                name, labels, value = sample.groups()
                value = float(value) - (now if "timestamp" in name else 0)
                series[f'{name}{{{labels + "," if labels else ""}instance="{ip}:8223",job="forest"}}'] = value
    return series


def firing_alerts(series):
    """Returns the number of instances of each alert that fires after `series` has been constant for five minutes."""
    expected = {"expr": 'count by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "5m", "exp_samples": []}
    values = [{"series": name, "values": f"{value:f}+0x40"} for name, value in series.items()]
    test = {"interval": "15s", "input_series": values, "promql_expr_test": [expected]}
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        json.dump({"rule_files": [str(RULES)], "evaluation_interval": "15s", "tests": [test]}, file)
        file.flush()
        run = subprocess.run([".tools/promtool", "test", "rules", file.name], capture_output=True, text=True, check=False)
    output = run.stdout + run.stderr
    actual = output.split("got:", 1)[-1]
    alerts = dict(re.findall(r'alertname="(\w+)"[^}]*\} (\d+)', actual))
    if run.returncode and not alerts:
        sys.exit(f"promtool failed to evaluate the rules: {output}")
    return {name: int(count) for name, count in alerts.items()}


def expect_alerts(scenario, nodes, expected, time_offset=0):
    """Waits until exactly the expected alerts fire. A count of None matches any number of instances."""

    def problems():
        firing = firing_alerts(scrape(nodes, time_offset))
        same = firing.keys() == expected.keys() and all(count in (None, firing[name]) for name, count in expected.items())
        return None if same else f"got {firing}, expected {expected}"

    wait_until(f"{scenario}: {', '.join(expected) or 'no alerts'}", problems)


def kill_node(state, node, sent=signal.SIGKILL):
    """Simulates a host failure by signalling all processes of the node."""
    for process in Path("/proc").glob("[0-9]*"):
        try:
            cmdline = (process / "cmdline").read_bytes()
            if str(state).encode() in cmdline and f"/{node}/".encode() in cmdline:
                os.kill(int(process.name), sent)
        except OSError:
            pass


def fill_disk(state, ip):
    """Fills the disk, and then publishes more messages."""
    with open(state / "ballast", "wb", buffering=0) as ballast:
        try:
            while True:
                ballast.write(bytes(MIB))
        except OSError:
            pass
    try:
        client = Client(ip)
        for _ in range(32):
            client.publish("orders", bytes(MIB // 2))
    except OSError:
        pass


def check_backup_alert(state, nodes):
    """Schedules backups while a file takes the place of their directory, and then removes that file."""
    obstacle = next(state.rglob("registry.json")).with_name("backups")
    obstacle.touch()
    spec = state / "backup.yaml"
    for interval, scenario, expected in [("5s", "backups fail", {"ForestBackupOverdue": 1}), ("6h", "backups work again", {})]:
        spec.write_text(f"name: grove\nbackup: {{ every: {interval} }}\n")
        morpheus("apply", "--file", spec)
        expect_alerts(scenario, nodes, expected)
        if expected:
            obstacle.unlink()


def main(state):
    nodes = {node["node_id"]: node["ip"] for node in status()["nodes"]}
    first, second, third = nodes
    create_stream(nodes[first], "ORDERS", "orders")
    client = Client(nodes[first])
    client.publish("$JS.API.CONSUMER.CREATE.ORDERS.billing", b'{"stream_name": "ORDERS", "config": {"durable_name": "billing"}}')
    client.read_reply()
    check_dashboard(nodes, state)
    Client(nodes[first]).publish("$JS.API.CONSUMER.DELETE.ORDERS.billing", b"")
    expect_alerts("healthy", nodes, {})
    expect_alerts("80 days later without certificate renewal", nodes, {"ForestCertificateExpiring": 3}, time_offset=80 * DAY)
    check_backup_alert(state, nodes)
    kill_node(state, third)
    expect_alerts("one node is down", nodes, {"ForestNodeUnreachable": 1, "ForestStreamUnderReplicated": 1})
    kill_node(state, second)
    expect_alerts("two nodes are down", nodes, {"ForestNodeUnreachable": 2, "ForestLeaderless": 1, "ForestStreamLeaderless": 1})
    kill_node(state, first)
    expect_alerts("all nodes are down", nodes, {"ForestDown": 1})
    morpheus("node", "repair", "grove")
    expect_alerts("all nodes are repaired", nodes, {})
    if os.path.ismount(state):
        fill_disk(state, nodes[first])
        wait_until(
            "the disk is full: ForestStoreFailing",
            lambda: None if "ForestStoreFailing" in firing_alerts(scrape(nodes)) else "no alert",
        )
        (state / "ballast").unlink()
        expect_alerts("the disk has free space again", nodes, {})


main(Path(sys.argv[1]))

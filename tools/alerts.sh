#!/bin/sh
# `make alerts`: a real forest of three is looked at by packaging/prometheus, while it is well and with one fault after another
# (tools/alerts.py). Needs a build; filling its disk needs root.
set -eu
cd "$(dirname "$0")/.."
tools/install.sh prometheus
.tools/promtool check rules packaging/prometheus/alerts.yaml
dir=$(mktemp -d)
export XDG_STATE_HOME="$dir" XDG_CONFIG_HOME="$dir/config"
morpheus=target/debug/morpheus
end() {
    rm -f "$dir/ballast"
    $morpheus teardown grove --yes >/dev/null || true
    if mountpoint -q "$dir"; then umount -l "$dir"; fi
    rm -rf "$dir"
}
trap end EXIT
trap 'exit 130' INT TERM
if [ "$(id -u)" = 0 ]; then
    mount -t tmpfs -o size=1G,mode=0700 forest-alerts "$dir"
else
    echo "alerts: a disk that is full is tried as root alone"
fi
$morpheus plant local medium --name grove --engine-binary "$PWD/.tools/nats-server-2.15.1"
node=$($morpheus status grove --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["nodes"][0]["ip"])')
curl -fsS -H 'Accept: text/plain' "http://$node:8223/metrics" >"$dir/metrics"
.tools/promtool check metrics <"$dir/metrics"
python3 tools/alerts.py "$dir"

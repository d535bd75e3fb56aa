#!/bin/sh
# `make alerts`: tests the alert rules and the dashboard in packaging/prometheus against a real three-node forest, first
# healthy and then with one fault at a time (see tools/alerts.py). It needs a debug build. The full-disk test needs
# root.
set -eu
cd "$(dirname "$0")/.."
tools/install.sh prometheus
.tools/promtool check rules packaging/prometheus/alerts.yaml
dir=$(mktemp -d)
export XDG_STATE_HOME="$dir" XDG_CONFIG_HOME="$dir/config"
morpheus=target/debug/morpheus
cleanup() {
    rm -f "$dir/ballast"
    $morpheus teardown grove --yes >/dev/null || true
    if mountpoint -q "$dir"; then umount -l "$dir"; fi
    rm -rf "$dir"
}
trap cleanup EXIT
trap 'exit 130' INT TERM
if [ "$(id -u)" = 0 ]; then
    mount -t tmpfs -o size=1G,mode=0700 forest-alerts "$dir"
else
    echo "alerts: skipping the full-disk test, which needs root"
fi
$morpheus plant local medium --name grove --yes --engine-binary "$PWD/.tools/nats-server-2.15.1"
node=$($morpheus status grove --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["nodes"][0]["ip"])')
curl -fsS -H 'Accept: text/plain' "http://$node:8223/metrics" >"$dir/metrics"
# The other names are those of prometheus-nats-exporter, which do not follow the conventions that this checks.
grep forest_agent_ "$dir/metrics" | .tools/promtool check metrics
python3 tools/alerts.py "$dir"

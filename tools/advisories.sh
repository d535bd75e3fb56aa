#!/bin/sh
# Checks the dependencies for security advisories. Run `tools/install.sh deny` first. If the advisory database cannot be
# downloaded within a minute, the script prints a warning and succeeds. With --require, it fails instead.
set -eu
cd "$(dirname "$0")/.."
deny=$(ls -d .tools/cargo-deny-*)
output=$(mktemp)
trap 'rm -f "$output"' EXIT
status=0
# Never prompt for a git password.
GIT_TERMINAL_PROMPT=0 timeout --kill-after=5 60 "$deny" fetch db >"$output" 2>&1 </dev/null || status=$?
case $status in
    0) "$deny" --locked --offline check advisories; exit ;;
    124 | 137) cause="timed out after 60 s" ;;
    *) cause=$(grep -v '^$' "$output" | tail -n 1) ;;
esac
echo "advisories NOT checked: failed to download the advisory database ($cause)"
[ "${1:-}" != --require ]
